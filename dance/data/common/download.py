"""Downloads one file over HTTP and verifies its SHA-256. An interrupted download resumes from FILE.part."""

from __future__ import annotations

import gzip
import hashlib
import os
import shutil
import zlib
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING

from dance.data.common.reading import import_optional

if TYPE_CHECKING:
    import requests

_TIMEOUT_S = 30
_CHUNK_NBYTES = 1 << 16
_HTML_PREFIXES = (b"<!doctype html", b"<html")


class DownloadError(Exception):
    """A download from one mirror failed; the message gives the reason."""


def cache_dir() -> Path:
    """Returns the folder for downloads and classifiers: $DANCE_CACHE, else the platform's cache folder."""
    folder = os.environ.get("DANCE_CACHE")
    if folder:
        return Path(folder).expanduser()
    return Path(import_optional("platformdirs", "the cache folder").user_cache_dir("dance"))


def compute_sha256(path: Path) -> str:
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(_CHUNK_NBYTES):
            digest.update(chunk)
    return digest.hexdigest()


def download(
    url: str,
    sha256: str,
    target: Path,
    show_progress: bool,
    *,
    compute_digest: Callable[[Path], str] = compute_sha256,
) -> None:
    """Downloads a file beside `target`, and renames it once it is verified. Raises DownloadError."""
    part_path = target.with_name(f"{target.name}.part")
    is_resumed = part_path.exists() and part_path.stat().st_size > 0
    _download_remainder(url, part_path, show_progress)
    if compute_digest(part_path) == sha256 or _remove_extra_gzip(part_path, sha256, compute_digest):
        part_path.replace(target)
        return
    part_path.unlink()
    if not is_resumed:
        raise DownloadError("the SHA-256 does not match the published one")
    # The resumed part was of another file, so start over.
    download(url, sha256, target, show_progress, compute_digest=compute_digest)


def _download_remainder(url: str, part_path: Path, show_progress: bool) -> None:
    """Requests the bytes that `part_path` lacks, without content encoding, which would prevent resuming."""
    import requests
    import urllib3

    offset = part_path.stat().st_size if part_path.exists() else 0
    headers = {"Accept-Encoding": "identity"}
    if offset:
        headers["Range"] = f"bytes={offset}-"
    try:
        with requests.get(url, headers=headers, stream=True, timeout=_TIMEOUT_S) as response:
            if response.status_code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                return  # Nothing is left: the part is complete, or is of another file.
            response.raise_for_status()
            if response.status_code != HTTPStatus.PARTIAL_CONTENT:
                offset = 0  # The server sends the whole file.
            _write_response(response, part_path, offset, show_progress)
    except requests.ConnectionError as error:
        raise DownloadError(f"no connection ({type(error).__name__})") from error
    except urllib3.exceptions.HTTPError as error:
        raise DownloadError(f"the connection broke off ({error})") from error
    except requests.RequestException as error:
        raise DownloadError(str(error)) from error


def _write_response(response: requests.Response, part_path: Path, offset: int, show_progress: bool) -> None:
    """Writes the body after the first `offset` bytes. Raises DownloadError for a web page or a short body."""
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn

    content_length = int(response.headers.get("Content-Length") or 0)
    total_nbytes = offset + content_length if content_length else None
    name_column = TextColumn("{task.description}", markup=False)
    columns = (name_column, BarColumn(), DownloadColumn(), TransferSpeedColumn())
    with Progress(*columns, disable=not show_progress) as progress:
        task = progress.add_task(part_path.stem, completed=offset, total=total_nbytes)
        chunks = response.raw.stream(_CHUNK_NBYTES, decode_content=False)
        chunk = next(chunks, b"")
        has_html_type = "text/html" in response.headers.get("Content-Type", "")
        if has_html_type or chunk.lstrip().lower().startswith(_HTML_PREFIXES):
            raise DownloadError(
                "a web page came in place of the file; does this network or its proxy ask for a login?"
            )
        with open(part_path, "ab" if offset else "wb") as file:
            while chunk:
                file.write(chunk)
                progress.advance(task, len(chunk))
                chunk = next(chunks, b"")
    nbytes = part_path.stat().st_size
    if total_nbytes is not None and nbytes < total_nbytes:
        raise DownloadError(f"the connection broke off after {nbytes} of {total_nbytes} bytes")


def _remove_extra_gzip(path: Path, sha256: str, compute_digest: Callable[[Path], str]) -> bool:
    """Removes a gzip layer that the server added unasked, if the SHA-256 then matches; returns whether so."""
    unpacked_path = path.with_suffix(".unpacked")
    with suppress(gzip.BadGzipFile, EOFError, zlib.error), gzip.open(path) as gzip_file:
        with open(unpacked_path, "wb") as file:
            shutil.copyfileobj(gzip_file, file)
        if compute_digest(unpacked_path) == sha256:
            unpacked_path.replace(path)
            return True
    unpacked_path.unlink(missing_ok=True)
    return False
