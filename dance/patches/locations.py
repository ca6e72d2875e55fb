"""The files in a folder, an object store or on a web server; every call to fsspec is here.

Names are never patterns, nothing is answered from a cache, no bucket is created, and every failure is an
OSError whose message has no password or token.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any
from urllib.parse import urlsplit

from dance.errors import needed_by
from dance.patches.storage_errors import to_os_error

_USER_INFO = re.compile(r"(?<=://)[^/\s]*@")  # "user:password@" in a URL
_SILENT_S = 15.0  # after which a connection to a web server counts as broken, as s3fs has it for S3
_BLOCK_NBYTES = 1 << 23  # an object store gets a request for each
_LOCK_TIMEOUT_S = 15.0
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
        """Creates the file system of a URL."""
        from fsspec.core import url_to_fs  # an optional package

        if self.is_web:
            _check_web_address(url)
            url, question_mark, query = url.partition("?")
            self._query = question_mark + query
            options = _add_web_defaults(options)
        self.display_url = _USER_INFO.sub("", url).rstrip("/")
        try:
            self._fs, self._root = url_to_fs(url.rstrip("/"), **options)
        except (TypeError, ValueError):
            raise ValueError(
                f"fsspec refuses {self.display_url}; check its protocol, and the storage_options"
            ) from None
        except ImportError:
            raise
        except Exception as error:  # some file systems connect at once
            raise to_os_error(error, self.display_url) from None
        if self.is_web:
            self._fs.retries = 0  # fsspec would log the URL with its secrets; a follower retries by itself

    def read(self, name: str) -> bytes:
        """Returns a small file."""
        with self._translate_errors(name):
            self._fs.invalidate_cache()
            options = {}
            if self.is_web:
                options["headers"] = self._add_user_headers({"Cache-Control": "no-cache"})
            return bytes(self._fs.cat_file(self._join(name), **options))

    def stream(self, name: str) -> Generator[bytes]:
        """Yields a file in blocks, as it arrives."""
        options: dict[str, Any] = {"cache_type": "none"}
        if self.is_web:
            # With a size fsspec does not ask for it first; it would take any failure of that for a 404.
            headers = self._add_user_headers({"Accept-Encoding": "identity"})
            options = {"block_size": 0, "size": 1, "headers": headers}
        with self._translate_errors(name), closing(self._fs.open(self._join(name), "rb", **options)) as file:
            position = 0
            while block := file.read(_BLOCK_NBYTES):
                position += len(block)
                yield block
                file.seek(position)  # readers of memory:// may share one position

    def release(self) -> None:
        """Does nothing: a publisher of files waits for no follower."""

    def local_path(self, name: str) -> str | None:
        return self._join(name) if self.is_local else None

    def write(self, name: str, parts: Iterable[bytes]) -> int:
        """Writes a new file, and returns its size. If that fails, it deletes what it has written."""
        nbytes = 0
        with self._translate_errors(name):
            if self._has_folders:
                self._fs.makedirs(self._root, exist_ok=True)
            file = self._fs.open(self._join(name), "wb")
        try:
            for part in parts:
                with self._translate_errors(name):
                    file.write(part)
                nbytes += len(part)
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
            with suppress(OSError):
                self.remove(name)
            raise
        return nbytes

    def replace(self, name: str, data: bytes, version_number: int, **conditions: str) -> None:
        """Writes a small file atomically. ``conditions`` are arguments of S3's PutObject.

        A temporary file has ``version_number`` in its name, so that a later version deletes it if it is left.
        """
        if not self._has_folders:
            with self._translate_errors(name):
                self._fs.pipe_file(self._join(name), data, **conditions)
            return
        temp_name = f"{version_number:08d}-{secrets.token_hex(4)}.tmp"
        self.write(temp_name, [data])
        with self._translate_errors(name):
            rename = os.replace if self.is_local else self._fs.mv
            rename(self._join(temp_name), self._join(name))

    def replace_checked(
        self, name: str, data: bytes, version_number: int, check: Callable[[], object]
    ) -> bool:
        """Calls ``check``, which reads the file, and then replaces it; False if another writer came between.

        A folder has a lock for that, and S3 has conditional writes. The caller reads the file again.
        """
        with ExitStack() as stack:
            if self.is_local:
                with needed_by("publishing to a folder"):
                    from filelock import FileLock
                with suppress(OSError, NotImplementedError):  # some network file systems have no locks
                    stack.enter_context(FileLock(self._join(_LOCK_FILE), _LOCK_TIMEOUT_S))
            conditions = self._make_conditions(name) if self._is_s3 else {}
            check()
            try:
                self.replace(name, data, version_number, **conditions)
            except OSError as error:
                if conditions and error.errno in (errno.EEXIST, errno.ENOENT):
                    return False
                if error.errno != errno.ENOSYS:
                    raise
                self.replace(name, data, version_number)  # the server does not implement conditions
        return True

    def list_names(self) -> list[str]:
        with self._translate_errors(""):
            self._fs.invalidate_cache()
            return [os.path.basename(path) for path in self._fs.ls(self._root, detail=False)]

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError), self._translate_errors(name):
            self._fs.rm_file(self._join(name))

    def abort_uploads(self, names: re.Pattern[str]) -> None:
        """Ends the multipart uploads of files with such ``names`` on S3, if that is permitted."""
        if not self._is_s3:
            return
        with suppress(OSError), self._translate_errors(""):
            bucket, _, prefix = self._join("").partition("/")
            response = self._fs.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix)
            for upload in response.get("Uploads", ()):
                key = upload["Key"]
                if key.startswith(prefix) and names.fullmatch(key.removeprefix(prefix)):
                    self._fs.call_s3(
                        "abort_multipart_upload", Bucket=bucket, Key=key, UploadId=upload["UploadId"]
                    )

    def _join(self, name: str) -> str:
        return f"{self._root}/{name}{self._query}"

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

    @contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        """Turns any exception within the block into an OSError about the file ``name``."""
        try:
            yield
        except Exception as error:  # each client library has exceptions of its own
            raise to_os_error(error, f"{self.display_url}/{name}") from None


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
