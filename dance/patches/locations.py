"""The files in a folder, an object store or on a web server; every call to fsspec is here.

Names are never patterns, nothing is answered from a cache, no bucket is created, and every failure is an
OSError whose message has no password or token.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

from dance.errors import needed_by
from dance.patches.storage_errors import (
    USER_INFO,
    NoBucketError,
    describe_error,
    find_option_secrets,
    find_url_secrets,
    get_http_status,
    is_missing_bucket,
    redact,
)

_SILENT_S = 15.0  # after which a connection to a web server counts as broken, as s3fs has it for S3
# The size of a read adapts, so that it takes about `_READ_S`.
_MIN_READ_NBYTES = 1 << 16
_FIRST_READ_NBYTES = 1 << 20
_MAX_READ_NBYTES = 1 << 24
_READ_S = 1.0
_LOCK_FILE = "versions.lock"


class Location:
    """The files below a path or URL. ``display_url`` is that address without its secrets."""

    def __init__(self, url: str | os.PathLike[str], options: Mapping[str, Any] | None) -> None:
        if url == "":
            raise ValueError("expected a folder or a URL, got ''; the current folder is '.'")
        with needed_by("publishing to a folder or URL"):
            import fsspec
        url = os.fspath(url)
        options = dict(options or {})
        self.is_web = url.startswith(("http://", "https://"))
        self._query = ""  # with its "?"; it follows the name of each file
        self._read_nbytes = _FIRST_READ_NBYTES
        self._secrets = list(find_option_secrets(options))
        if "://" in url:
            self._connect(url, options)
        else:
            self._fs = fsspec.filesystem("file")
            self._root = os.path.abspath(os.path.expanduser(url))
            self.display_url = self._root
        self.is_local = bool(getattr(self._fs, "local_file", False))
        self._is_s3 = hasattr(self._fs, "call_s3")
        # Object stores replace a file at once, and have no folders. Their `mv` would expand patterns.
        can_rename = type(self._fs).mv is not fsspec.AbstractFileSystem.mv
        self._has_folders = can_rename and not self._fs.async_impl

    def _connect(self, url: str, options: dict[str, Any]) -> None:
        """Creates the file system of a URL, and notes the secrets in that URL."""
        from fsspec.core import url_to_fs  # an optional package

        query = ""
        if self.is_web:
            _check_web_address(url)
            url, question_mark, query = url.partition("?")
            self._query = question_mark + query
            options = _add_web_defaults(options)
        self._secrets += find_url_secrets(url, query)
        self.display_url = USER_INFO.sub("", url).rstrip("/")
        try:
            self._fs, self._root = url_to_fs(url.rstrip("/"), **options)
        except (TypeError, ValueError) as error:
            reason = redact(str(error), self._secrets)
            raise ValueError(f"{self.display_url}: {reason}; check the URL") from None
        except ImportError:
            raise
        except Exception as error:  # some file systems connect at once
            raise self._to_os_error(error, "") from None

    def read(self, name: str) -> bytes:
        """Returns a small file."""
        with self._translate_errors(name):
            self._fs.invalidate_cache()
            options = {}
            if self.is_web:
                options["headers"] = self._add_user_headers({"Cache-Control": "no-cache"})
            return bytes(self._fs.cat_file(self._join(name), **options))

    def stream(self, name: str, start: int) -> Iterator[bytes]:
        """Yields a file from byte ``start`` on, as it arrives."""
        with self._translate_errors(name):
            if self.is_web:
                yield from self._stream_from_web(name, start)
            else:
                yield from self._stream_in_ranges(name, start)

    def local_path(self, name: str) -> str | None:
        return self._join(name) if self.is_local else None

    def write(self, name: str, parts: Iterable[bytes]) -> None:
        """Writes a new file. If that fails, a part of it may be left."""
        with self._translate_errors(name):
            self._make_folder()
            file = self._fs.open(self._join(name), "wb")
        try:
            for part in parts:
                with self._translate_errors(name):
                    file.write(part)
            with self._translate_errors(name):
                if self.is_local:
                    file.flush()
                    os.fsync(file.fileno())
                file.close()
        except BaseException:
            with suppress(Exception):
                if self._fs.async_impl:  # ends a multipart upload, which closing would complete
                    file.closed = True
                    file.discard()
                file.close()
            raise

    def replace(self, name: str, data: bytes, version_number: int, **conditions: str) -> None:
        """Writes a small file atomically. ``conditions`` are arguments of S3's PutObject.

        A temporary file has ``version_number`` in its name, so that a later version can clean it up.
        """
        if not self._has_folders:
            with self._translate_errors(name):
                self._fs.pipe_file(self._join(name), data, **conditions)
            return
        temp_name = f"{version_number:08d}-{secrets.token_hex(4)}.tmp"
        try:
            self.write(temp_name, [data])
            with self._translate_errors(name):
                rename = os.replace if self.is_local else self._fs.mv
                rename(self._join(temp_name), self._join(name))
        except BaseException:
            with suppress(OSError):
                self.remove(temp_name)
            raise

    def replace_checked(
        self, name: str, data: bytes, version_number: int, check: Callable[[], object]
    ) -> bool:
        """Calls ``check``, which reads the file, and then replaces it; False if another writer came between.

        A folder has a lock for that, and S3 has conditional writes. Elsewhere this call waits until a writer
        that has checked at the same time is likely to have written. The caller reads the file again.
        """
        with ExitStack() as stack:
            is_locked = self.is_local and self._lock(stack)
            conditions = self._make_conditions(name) if self._is_s3 else {}
            start_s = time.monotonic()
            check()
            try:
                self.replace(name, data, version_number, **conditions)
            except OSError as error:
                if conditions and error.errno in (errno.EEXIST, errno.ENOENT):
                    return False
                if error.errno != errno.ENOSYS:
                    raise
                self.replace(name, data, version_number)  # the server does not implement conditions
        # Some S3 servers ignore conditions. Two publishers that begin together meet at the first version.
        if not (is_locked or "IfMatch" in conditions):
            time.sleep(time.monotonic() - start_s)
        return True

    def list_sizes(self) -> dict[str, int]:
        """Returns the bytes of each file by name; nothing if the folder is missing."""
        with suppress(FileNotFoundError), self._translate_errors(""):
            self._fs.invalidate_cache()
            if self.is_local:  # fsspec fails if another publisher deletes a file meanwhile
                return {name: self.get_size(name) or 0 for name in os.listdir(self._root)}
            listing = self._fs.ls(self._root, detail=True)
            return {os.path.basename(entry["name"]): entry["size"] for entry in listing}
        return {}

    def get_size(self, name: str) -> int | None:
        """Returns the bytes of a file; None if it is missing, which S3 may report as a lack of permission."""
        with suppress(FileNotFoundError, PermissionError), self._translate_errors(name):
            self._fs.invalidate_cache()
            return int(self._fs.size(self._join(name)))
        return None

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError), self._translate_errors(name):
            self._fs.rm_file(self._join(name))

    def abort_uploads(self, is_abandoned: Callable[[str], bool]) -> None:
        """Ends the multipart uploads that a killed publisher has left on S3, if that is permitted."""
        if not self._is_s3:
            return
        with suppress(OSError), self._translate_errors(""):
            bucket, _, prefix = self._join("").partition("/")
            response = self._fs.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix)
            for upload in response.get("Uploads", ()):
                key = upload["Key"]
                if key.startswith(prefix) and is_abandoned(key.removeprefix(prefix)):
                    self._fs.call_s3(
                        "abort_multipart_upload", Bucket=bucket, Key=key, UploadId=upload["UploadId"]
                    )

    def _join(self, name: str) -> str:
        return f"{self._root}/{name}{self._query}"

    def _make_folder(self) -> None:
        if self._has_folders:
            self._fs.makedirs(self._root, exist_ok=True)

    def _lock(self, stack: ExitStack) -> bool:
        """Locks the folder until ``stack`` closes. Returns False if that is not possible."""
        with suppress(OSError):  # some network file systems have no locks
            file = stack.enter_context(open(self._join(_LOCK_FILE), "ab"))  # noqa: SIM115
            fcntl.flock(file, fcntl.LOCK_EX)
            stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a forked process may hold the file, too
            return True
        return False

    def _make_conditions(self, name: str) -> dict[str, str]:
        """Returns the arguments with which S3 replaces a file only if it is still as it is now."""
        conditions = {"CacheControl": "no-cache"}
        try:
            with self._translate_errors(name):
                etag = self._fs.info(self._join(name), refresh=True).get("ETag")
            if etag:
                conditions["IfMatch"] = etag
        except (FileNotFoundError, PermissionError):
            conditions["IfNoneMatch"] = "*"
        return conditions

    def _add_user_headers(self, headers: Mapping[str, str]) -> dict[str, str]:
        return {**self._fs.kwargs.get("headers", {}), **headers}

    def _stream_from_web(self, name: str, start: int) -> Iterator[bytes]:
        """Yields a file from byte ``start`` on, with a single HTTP request."""
        headers = self._add_user_headers({"Accept-Encoding": "identity"})
        if start:
            headers["Range"] = f"bytes={start}-"
        try:
            # With a size fsspec does not ask for it first; it would take any failure of that for a 404.
            file = self._fs.open(self._join(name), "rb", block_size=0, size=1, headers=headers)
        except Exception as error:
            if get_http_status(error) == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                return  # the file ends before `start`
            raise
        with closing(file):
            response = file.r
            # A server without ranges sends all again.
            skip_nbytes = 0 if response.status == HTTPStatus.PARTIAL_CONTENT else start
            for data in _read_body(file):
                if len(data) > skip_nbytes:
                    yield data[skip_nbytes:]
                skip_nbytes = max(0, skip_nbytes - len(data))

    def _stream_in_ranges(self, name: str, start: int) -> Iterator[bytes]:
        """Yields a file from byte ``start`` on.

        Each read may be a request that fails as a whole, so its size follows the speed of the link.
        """
        with closing(self._fs.open(self._join(name), "rb", cache_type="none")) as file:
            while True:
                start_s = time.monotonic()
                nbytes = self._read_nbytes
                self._read_nbytes = max(nbytes // 2, _MIN_READ_NBYTES)  # unless this read succeeds soon
                file.seek(start)  # readers of memory:// may share one position
                data = file.read(nbytes)
                if time.monotonic() - start_s < _READ_S:
                    should_grow = len(data) == nbytes and not self.is_local
                    self._read_nbytes = min(2 * nbytes, _MAX_READ_NBYTES) if should_grow else nbytes
                if not data:
                    return
                start += len(data)
                yield data

    @contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        """Turns any exception within the block into an OSError about the file ``name``."""
        try:
            yield
        except Exception as error:  # each client library has exceptions of its own
            raise self._to_os_error(error, name) from None

    def _to_os_error(self, error: Exception, name: str) -> OSError:
        if is_missing_bucket(error):
            return NoBucketError(errno.ENOENT, "the bucket does not exist; check its name", self.display_url)
        code, text = describe_error(error, self.is_web)
        return OSError(code, redact(text, self._secrets), f"{self.display_url}/{name}")


def _check_web_address(url: str) -> None:
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.hostname and parts.port != 0:
            return
    raise ValueError("the URL has no valid host and port; in a password write / ? # as %2F %3F %23")


def _add_web_defaults(options: dict[str, Any]) -> dict[str, Any]:
    """Overrides the defaults of aiohttp, which end a request after five minutes and ignore proxies."""
    with needed_by("following a web server"):
        import aiohttp
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=_SILENT_S, sock_read=_SILENT_S)
    return {
        **options,
        "client_kwargs": {"timeout": timeout, "trust_env": True, **options.get("client_kwargs", {})},
    }


def _read_body(file: Any) -> Iterator[bytes]:
    """Yields the body of fsspec's HTTP file. If the connection breaks, it first yields what has arrived."""
    try:
        while data := file.read(_FIRST_READ_NBYTES):
            yield data
    except Exception:
        # aiohttp withholds its buffer after an error, and has no public way to get it.
        reader = file.r.content
        buffer = b"".join(getattr(reader, "_buffer", ()))
        offset = getattr(reader, "_buffer_offset", 0)
        yield buffer[offset:]
        raise
