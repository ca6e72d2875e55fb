"""Turns the exceptions of fsspec's client libraries into OSErrors that show no password or token."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote

USER_INFO = re.compile(r"(?<=://)([^/\s]*)@")  # "user:password@" in a URL
_URL_WITH_QUERY = re.compile(r"(://\S*?)\?\S*")
_SECRET_OPTION = re.compile("secret|password|token|key|auth|credential|cookie", re.IGNORECASE)
_MIN_SECRET_LENGTH = 4  # shorter strings would match all over a message
_ERRNOS: dict[int, int] = {
    HTTPStatus.UNAUTHORIZED: errno.EACCES,
    HTTPStatus.FORBIDDEN: errno.EACCES,
    HTTPStatus.NOT_FOUND: errno.ENOENT,
    HTTPStatus.GONE: errno.ENOENT,
    HTTPStatus.CONFLICT: errno.EEXIST,
    HTTPStatus.PRECONDITION_FAILED: errno.EEXIST,
    HTTPStatus.NOT_IMPLEMENTED: errno.ENOSYS,
}


class NoBucketError(FileNotFoundError):
    """The bucket does not exist, so nothing can ever be published at this address."""


def find_option_secrets(options: Mapping[str, object]) -> Iterator[str]:
    """Yields the values of those nested options whose names suggest a credential."""
    for name, value in options.items():
        if isinstance(value, Mapping):
            yield from find_option_secrets(value)
        elif isinstance(value, str) and _SECRET_OPTION.search(name):
            yield value


def find_url_secrets(url: str, query: str) -> Iterator[str]:
    """Yields the query, each of its values, and the password in ``url``. A user alone counts as a token."""
    yield query
    for parameter in query.split("&"):
        _, _, value = parameter.partition("=")
        yield value
    for user_info in USER_INFO.findall(url):
        _, _, password = user_info.partition(":")
        yield password if password else user_info


def redact(text: str, secrets: Iterable[str]) -> str:
    """Returns ``text`` without ``secrets``, and without the users and queries of its URLs."""
    text = USER_INFO.sub("", text)
    text = _URL_WITH_QUERY.sub(r"\1", text)
    spellings: set[str] = set()
    for secret in secrets:
        spellings.update((secret, unquote(secret)))
    for spelling in sorted(spellings, key=len, reverse=True):
        if len(spelling) >= _MIN_SECRET_LENGTH:
            text = text.replace(spelling, "***")
    return text


def describe_error(error: Exception, is_web: bool) -> tuple[int, str]:
    """Returns the errno and the message for an exception. The message may still contain secrets."""
    status = get_http_status(error)
    if status:
        code = _ERRNOS.get(status, errno.EIO)
        reason = getattr(error, "message", None) or error
        text = f"the server answers {status} ({reason})"
    elif isinstance(error, FileNotFoundError):
        return errno.ENOENT, os.strerror(errno.ENOENT)
    elif isinstance(error, OSError) and not is_web:  # TLS errors have numbers of their own
        default_code = errno.EACCES if isinstance(error, PermissionError) else errno.EIO
        code = error.errno or default_code
        text = error.strerror or str(error) or type(error).__name__
    else:
        code = errno.EIO
        text = f"{type(error).__name__}: {error}".removesuffix(": ")
    if code == errno.ENOENT:
        text = os.strerror(code)
    return code, text


def is_missing_bucket(error: Exception) -> bool:
    details = _find_s3_response(error).get("Error", {})
    return bool(details.get("Code") == "NoSuchBucket")


def get_http_status(error: Exception) -> int:
    """Returns the HTTP status of an error of aiohttp or botocore; 0 for other errors."""
    status = getattr(error, "status", None)
    if not status:
        status = _find_s3_response(error).get("ResponseMetadata", {}).get("HTTPStatusCode")
    return status if isinstance(status, int) else 0


def _find_s3_response(error: BaseException | None) -> dict[str, Any]:
    """Returns the response of S3, or an empty one. s3fs keeps botocore's error as the cause of its own."""
    while error is not None:
        response = getattr(error, "response", None)
        if isinstance(response, dict):
            return response
        error = error.__cause__
    return {}
