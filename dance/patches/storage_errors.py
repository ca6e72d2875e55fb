"""Turns the exceptions of fsspec's client libraries into OSErrors.

Their messages may repeat a password or a token, so only their types and codes are passed on.

Those for a broken connection or a status 503 are no OSError by themselves.
"""

from __future__ import annotations

import errno
import os
from http import HTTPStatus
from typing import Any

_ERRNOS: dict[int, int] = {
    HTTPStatus.UNAUTHORIZED: errno.EACCES,
    HTTPStatus.FORBIDDEN: errno.EACCES,
    HTTPStatus.NOT_FOUND: errno.ENOENT,
    HTTPStatus.GONE: errno.ENOENT,
    HTTPStatus.CONFLICT: errno.EEXIST,
    HTTPStatus.PRECONDITION_FAILED: errno.EEXIST,
    HTTPStatus.NOT_IMPLEMENTED: errno.ENOSYS,
}


def to_os_error(error: Exception, url: str) -> OSError:
    """Returns the error for a failed access to ``url``, which must have no secrets."""
    response = _find_s3_response(error)
    status = getattr(error, "status", None) or response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    if isinstance(status, int):
        reason = response.get("Error", {}).get("Code", "")  # such as NoSuchBucket
        return OSError(_ERRNOS.get(status, errno.EIO), f"the server answers {status} {reason}".strip(), url)
    if isinstance(error, FileNotFoundError):
        code = errno.ENOENT
    elif isinstance(error, PermissionError):
        code = errno.EACCES
    elif isinstance(error, OSError) and type(error).__module__ == "builtins" and error.errno:
        code = error.errno  # the errors of TLS and DNS have numbers of their own
    else:
        return OSError(errno.EIO, f"the access has failed with {type(error).__name__}", url)
    return OSError(code, os.strerror(code), url)


def _find_s3_response(error: BaseException | None) -> dict[str, Any]:
    """Returns the response of S3, or an empty one. s3fs keeps botocore's error as the cause of its own."""
    while error is not None:
        response = getattr(error, "response", None)
        if isinstance(response, dict):
            return response
        error = error.__cause__
    return {}
