"""The files in a folder, an object store or on a web server; every call to fsspec is here.

Names are never patterns, nothing is answered from a cache, no bucket is created, and every failure is an
OSError whose message has no password or token.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any
from urllib.parse import unquote, urlsplit

from dance.errors import needed_by

_SILENT_S = 15.0  # after which a connection to a web server counts as broken, as s3fs has it for S3
_CHUNK_NBYTES = 1 << 16, 1 << 20, 1 << 24  # of one read: the least, the first and the most
_LOCK = "versions.lock"
_USER = re.compile(r"(?<=://)([^/\s]*)@")
_SECRET = re.compile("secret|password|token|key|auth|credential|cookie", re.IGNORECASE)
_ERRNOS = {
    **dict.fromkeys((401, 403), errno.EACCES),
    **dict.fromkeys((404, 410), errno.ENOENT),
    **dict.fromkeys((409, 412), errno.EEXIST),
    501: errno.ENOSYS,
}


class NoBucketError(FileNotFoundError):
    """An address at which nothing can ever be published."""


class Location:
    """The files below a path or URL. ``shown`` is that address without its secrets."""

    def __init__(self, url: str | os.PathLike[str], options: Mapping[str, Any] | None) -> None:
        if url == "":
            raise ValueError("expected a folder or a URL, got ''; the current folder is '.'")
        with needed_by("publishing to a folder or URL"):
            import fsspec
        url, options = os.fspath(url), dict(options or {})
        self.is_web = url.startswith(("http://", "https://"))
        self._query, self._chunk_nbytes = "", _CHUNK_NBYTES[1]
        self._secrets = [*_secrets_in(options)]
        if "://" not in url:
            self._fs, self._root = fsspec.filesystem("file"), os.path.abspath(os.path.expanduser(url))
            self.shown = self._root
        else:
            if self.is_web:
                _check_web_address(url)
                url, mark, query = url.partition("?")
                self._query, options = mark + query, _web_options(options)
                self._secrets += [query, *(pair.partition("=")[2] for pair in query.split("&"))]
            self._secrets += [user.partition(":")[2] or user for user in _USER.findall(url)]
            self.shown = _USER.sub("", url).rstrip("/")
            try:
                self._fs, self._root = fsspec.core.url_to_fs(url.rstrip("/"), **options)
            except (TypeError, ValueError) as error:
                raise ValueError(f"{self.shown}: {self._hidden(str(error))}; check the URL") from None
            except ImportError:
                raise
            except Exception as error:  # some file systems connect at once
                raise self._translated(error, "") from None
        self.is_local = bool(getattr(self._fs, "local_file", False))
        self._is_s3 = hasattr(self._fs, "call_s3")
        # Object stores replace a file at once, and have no folders. Their `mv` would expand patterns.
        self._has_folders = not self._fs.async_impl and type(self._fs).mv is not fsspec.AbstractFileSystem.mv

    def read(self, name: str) -> bytes:
        """Returns a small file."""
        with self._failures(name):
            self._fs.invalidate_cache()
            options = {"headers": self._headers({"Cache-Control": "no-cache"})} if self.is_web else {}
            return bytes(self._fs.cat_file(self._path(name), **options))

    def stream(self, name: str, start: int) -> Iterator[bytes]:
        """Yields a file from byte ``start`` on, as it arrives."""
        with self._failures(name):
            yield from self._from_web(name, start) if self.is_web else self._in_ranges(name, start)

    def local_path(self, name: str) -> str | None:
        return self._path(name) if self.is_local else None

    def write(self, name: str, parts: Iterable[bytes]) -> None:
        """Writes a new file. If that fails, a part of it may be left."""
        with self._failures(name):
            self._make_folder()
            file = self._fs.open(self._path(name), "wb")
        try:
            for part in parts:
                with self._failures(name):
                    file.write(part)
            with self._failures(name):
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

    def replace(self, name: str, data: bytes, number: int, **conditions: str) -> None:
        """Writes a small file atomically, on behalf of the version ``number``."""
        if not self._has_folders:
            with self._failures(name):
                self._fs.pipe_file(self._path(name), data, **conditions)
            return
        temporary = f"{number:08d}-{secrets.token_hex(4)}.tmp"
        try:
            self.write(temporary, [data])
            with self._failures(name):
                (os.replace if self.is_local else self._fs.mv)(self._path(temporary), self._path(name))
        except BaseException:
            with suppress(OSError):
                self.remove(temporary)
            raise

    def replace_checked(self, name: str, data: bytes, number: int, check: Callable[[], object]) -> bool:
        """Calls ``check``, which reads the file, and then replaces it; False if another writer came between.

        A folder has a lock for that, and S3 has conditional writes. Elsewhere this call waits until a writer
        that has checked at the same time is likely to have written. The caller reads the file again.
        """
        with ExitStack() as stack:
            is_locked = self.is_local and self._lock(stack)
            conditions = self._conditions(name) if self._is_s3 else {}
            start_s = time.monotonic()
            check()
            try:
                self.replace(name, data, number, **conditions)
            except OSError as error:
                if conditions and error.errno in (errno.EEXIST, errno.ENOENT):
                    return False
                if error.errno != errno.ENOSYS:
                    raise
                self.replace(name, data, number)
        # Some S3 servers ignore conditions. Two publishers that begin together meet at the first version.
        if not (is_locked or "IfMatch" in conditions):
            time.sleep(time.monotonic() - start_s)
        return True

    def sizes(self) -> dict[str, int]:
        """Lists the files."""
        with suppress(FileNotFoundError), self._failures(""):
            self._fs.invalidate_cache()
            if self.is_local:  # fsspec fails if another publisher deletes a file meanwhile
                return {name: self.size(name) or 0 for name in os.listdir(self._root)}
            return {each["name"].rpartition("/")[2]: each["size"] for each in self._fs.ls(self._root, True)}
        return {}

    def size(self, name: str) -> int | None:
        """Returns the bytes of a file; None if it is missing, which S3 may report as a lack of permission."""
        with suppress(FileNotFoundError, PermissionError), self._failures(name):
            self._fs.invalidate_cache()
            return int(self._fs.size(self._path(name)))
        return None

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError), self._failures(name):
            self._fs.rm_file(self._path(name))

    def end_uploads(self, is_abandoned: Callable[[str], bool]) -> None:
        """Ends the multipart uploads that a killed publisher has left on S3, if that is permitted."""
        if not self._is_s3:
            return
        with suppress(OSError), self._failures(""):
            bucket, _, prefix = self._path("").partition("/")
            found = self._fs.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix)
            for key, number in ((each["Key"], each["UploadId"]) for each in found.get("Uploads", ())):
                if key.startswith(prefix) and is_abandoned(key.removeprefix(prefix)):
                    self._fs.call_s3("abort_multipart_upload", Bucket=bucket, Key=key, UploadId=number)

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}{self._query}"

    def _make_folder(self) -> None:
        if self._has_folders:
            self._fs.makedirs(self._root, exist_ok=True)

    def _lock(self, stack: ExitStack) -> bool:
        with suppress(OSError):  # some network file systems have no locks
            fcntl.flock(file := stack.enter_context(open(self._path(_LOCK), "ab")), fcntl.LOCK_EX)  # noqa: SIM115
            stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a forked process may hold the file, too
            return True
        return False

    def _conditions(self, name: str) -> dict[str, str]:
        """Returns the arguments with which S3 replaces a file only if it is still as it is now."""
        with suppress(FileNotFoundError, PermissionError), self._failures(name):
            tag = self._fs.info(self._path(name), refresh=True).get("ETag")
            return {"CacheControl": "no-cache", **({"IfMatch": tag} if tag else {})}
        return {"CacheControl": "no-cache", "IfNoneMatch": "*"}

    def _headers(self, more: Mapping[str, str]) -> dict[str, str]:
        return {**self._fs.kwargs.get("headers", {}), **more}

    def _from_web(self, name: str, start: int) -> Iterator[bytes]:
        headers = self._headers(
            {"Accept-Encoding": "identity", **({"Range": f"bytes={start}-"} if start else {})}
        )
        try:
            # With a size fsspec does not ask for it first; it would take any failure of that for a 404.
            file = self._fs.open(self._path(name), "rb", block_size=0, size=1, headers=headers)
        except Exception as error:
            if _status(error) == 416:  # the file ends before `start`
                return
            raise
        with closing(file):
            skipped = 0 if file.r.status == 206 else start  # a server without ranges sends all again
            for part in _arrived(file):
                if len(part) > skipped:
                    yield part[skipped:]
                skipped = max(0, skipped - len(part))

    def _in_ranges(self, name: str, start: int) -> Iterator[bytes]:
        """Each read may be a request that fails as a whole, so its size follows the link: about a second."""
        least, _, most = _CHUNK_NBYTES
        with closing(self._fs.open(self._path(name), "rb", cache_type="none")) as file:
            while True:
                start_s, nbytes = time.monotonic(), self._chunk_nbytes
                self._chunk_nbytes = max(nbytes // 2, least)  # unless this read succeeds soon
                file.seek(start)  # readers of memory:// may share one position
                part = file.read(nbytes)
                if time.monotonic() - start_s < 1:
                    grows = len(part) == nbytes and not self.is_local
                    self._chunk_nbytes = min(2 * nbytes, most) if grows else nbytes
                if not part:
                    return
                start += len(part)
                yield part

    @contextmanager
    def _failures(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # each client library has exceptions of its own
            raise self._translated(error, name) from None

    def _translated(self, error: Exception, name: str) -> OSError:
        place, status = f"{self.shown}/{name}", _status(error)
        if _answer(error).get("Error", {}).get("Code") == "NoSuchBucket":
            return NoBucketError(errno.ENOENT, "the bucket does not exist; check its name", self.shown)
        if status:
            number = _ERRNOS.get(status, errno.EIO)
            text = f"the server answers {status} ({getattr(error, 'message', None) or error})"
        elif isinstance(error, FileNotFoundError):
            number, text = errno.ENOENT, ""
        elif isinstance(error, OSError) and not self.is_web:  # TLS errors have numbers of their own
            number = error.errno or (errno.EACCES if isinstance(error, PermissionError) else errno.EIO)
            text = error.strerror or str(error) or type(error).__name__
        else:
            number, text = errno.EIO, f"{type(error).__name__}: {error}".removesuffix(": ")
        text = os.strerror(number) if number == errno.ENOENT else text
        return OSError(number, self._hidden(text), place)

    def _hidden(self, text: str) -> str:
        text = re.sub(r"(://\S*?)\?\S*", r"\1", _USER.sub("", text))
        forms = {form for each in self._secrets for form in (each, unquote(each)) if len(form) > 3}
        for secret in sorted(forms, key=len, reverse=True):
            text = text.replace(secret, "***")
        return text


def _check_web_address(url: str) -> None:
    with suppress(ValueError):
        if (parts := urlsplit(url)).hostname and parts.port != 0:
            return
    raise ValueError("the URL has no valid host and port; in a password write / ? # as %2F %3F %23")


def _web_options(options: dict[str, Any]) -> dict[str, Any]:
    """aiohttp ends every request after five minutes, and ignores the proxy of the environment."""
    with needed_by("following a web server"):
        import aiohttp
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=_SILENT_S, sock_read=_SILENT_S)
    return {
        **options,
        "client_kwargs": {"timeout": timeout, "trust_env": True, **options.get("client_kwargs", {})},
    }


def _arrived(file: Any) -> Iterator[bytes]:
    """Yields a body, also the part that aiohttp has buffered and withholds when the connection breaks."""
    try:
        yield from iter(lambda: file.read(_CHUNK_NBYTES[1]), b"")
    except Exception:
        content = file.r.content
        yield b"".join(getattr(content, "_buffer", ()))[getattr(content, "_buffer_offset", 0) :]
        raise


def _secrets_in(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        if isinstance(value, Mapping):
            yield from _secrets_in(value)
        elif isinstance(value, str) and _SECRET.search(name):
            yield value


def _answer(error: BaseException | None) -> Any:
    """Returns what S3 has answered; s3fs keeps botocore's error as the cause of its own."""
    while error is not None and not isinstance(getattr(error, "response", None), dict):
        error = error.__cause__
    return getattr(error, "response", {})


def _status(error: Exception) -> int:
    """Returns the HTTP status of an error of aiohttp or botocore; 0 for other errors."""
    status = getattr(error, "status", None) or _answer(error).get("ResponseMetadata", {}).get(
        "HTTPStatusCode"
    )
    return status if isinstance(status, int) else 0
