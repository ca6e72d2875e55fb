"""Downloads of data sets: checked by SHA-256, continued where they broke off, by one process at a time."""

from __future__ import annotations

import gzip
import shutil
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dance.data.sources import BUILT_IN, SOURCES, Source, fetch_folder, pooch_module
from dance.errors import DanceError

_TIMEOUT_S = 30
_CHUNK = 1 << 16
_PAGE = (b"<!doctype html", b"<html")


class _DownloadError(Exception):
    """The reason why a home did not give a file."""


def fetch(name: str, *, show_progress: bool = True) -> Path:
    """Downloads a public dataset and verifies its SHA-256.

    Existing files are kept and partial downloads resumed. Concurrent calls wait for the first.

    Args:
        name: "mnist", "fashion-mnist" or "cifar10".
        show_progress: Show the progress of the download.

    Returns:
        Its folder: $DANCE_DATA/NAME, or one in `cache_dir` if that variable is unset.

    Raises:
        ValueError: The name is unknown or needs no download.
        DanceError: The files cannot be downloaded or written.
    """
    if name in BUILT_IN:
        raise ValueError(f"data {name!r} needs no download; use it as --data {name}")
    source = SOURCES.get(name)
    if source is None:
        raise ValueError(f"unknown data {name!r}; dance data fetch knows: {', '.join(SOURCES)}")
    folder = fetch_folder(source)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with _alone(folder):
            for file in source.sha256:
                _fetch_file(source, file, folder, show_progress)
    except OSError as error:  # those of the network end in _fetch_file
        raise DanceError(
            f"data {name!r}: cannot write to {folder} ({error.strerror or error}); make room there, or set "
            "DANCE_DATA to another folder"
        ) from error
    return folder


def _fetch_file(source: Source, file: str, folder: Path, show_progress: bool) -> None:
    """Asks one home after the other. Raises DanceError with what each of them answered."""
    target, sha256 = folder / file, source.sha256[file]
    if target.exists() and _hash(target) == sha256:
        return
    failures: list[str] = []
    for home in source.homes:
        try:
            _download(home + file, sha256, target, show_progress)
        except _DownloadError as error:
            failures.append(f"{home}{file}: {error}")
            continue
        return
    raise DanceError(
        f"data {source.name!r}: could not download {file} ({'; '.join(failures)}). Check the network and "
        f"call it again, or put the files {', '.join(source.sha256)} into {folder} by hand; {source.hint}"
    )


def _download(url: str, sha256: str, target: Path, show_progress: bool) -> None:
    """Downloads a file beside `target`, and renames it when it is whole."""
    part = target.with_name(f"{target.name}.part")
    continued = part.exists() and part.stat().st_size > 0
    _receive(url, part, show_progress)
    if _hash(part) == sha256 or _unpack(part, sha256):
        part.replace(target)
        return
    part.unlink()
    if not continued:
        raise _DownloadError("the bytes are not the published ones")
    _download(url, sha256, target, show_progress)  # the old beginning was of another file


def _receive(url: str, part: Path, show_progress: bool) -> None:
    """Writes the rest of the file at `url` to `part`, as it was sent: decoded, it could not be continued."""
    import requests
    import urllib3
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn

    have = part.stat().st_size if part.exists() else 0
    headers = {"Accept-Encoding": "identity"} | ({"Range": f"bytes={have}-"} if have else {})
    name = TextColumn("{task.description}", markup=False)
    try:
        with (
            requests.get(url, headers=headers, stream=True, timeout=_TIMEOUT_S) as answer,
            Progress(
                name, BarColumn(), DownloadColumn(), TransferSpeedColumn(), disable=not show_progress
            ) as bar,
        ):
            if answer.status_code == 416:  # there is no rest: `part` was whole, or is of another file
                return
            answer.raise_for_status()
            have = have if answer.status_code == 206 else 0
            length = int(answer.headers.get("Content-Length") or 0)
            task = bar.add_task(part.stem, completed=have, total=have + length if length else None)
            chunks = answer.raw.stream(_CHUNK, decode_content=False)
            chunk = next(chunks, b"")
            is_page = "text/html" in answer.headers.get("Content-Type", "")
            if is_page or chunk.lstrip()[:14].lower().startswith(_PAGE):
                raise _DownloadError(
                    "a web page came in place of the file; does this network or its proxy ask for a login?"
                )
            with open(part, "ab" if have else "wb") as file:
                while chunk:
                    file.write(chunk)
                    bar.advance(task, len(chunk))
                    chunk = next(chunks, b"")
    except requests.ConnectionError as error:
        raise _DownloadError(f"no connection ({type(error).__name__})") from error
    except urllib3.exceptions.HTTPError as error:
        raise _DownloadError(f"the connection broke off ({error})") from error
    except requests.RequestException as error:
        raise _DownloadError(str(error)) from error
    if length and (size := part.stat().st_size) < have + length:
        raise _DownloadError(f"the connection broke off after {size} of {have + length} bytes")


def _unpack(part: Path, sha256: str) -> bool:
    """Undoes a packing that the server added without being asked; returns whether that gives the file."""
    unpacked = part.with_suffix(".unpacked")
    with suppress(gzip.BadGzipFile, EOFError, zlib.error), gzip.open(part) as packed:
        with open(unpacked, "wb") as file:
            shutil.copyfileobj(packed, file)
        if _hash(unpacked) == sha256:
            unpacked.replace(part)
            return True
    unpacked.unlink(missing_ok=True)
    return False


def _hash(path: Path) -> str:
    found: str = pooch_module().file_hash(path)
    return found


@contextmanager
def _alone(folder: Path) -> Iterator[None]:
    """Waits until no other process downloads into `folder`."""
    from filelock import FileLock

    with ExitStack() as stack:
        # Not in a read-only folder or on a file system without locks; what is downloaded is checked anyway.
        with suppress(OSError, NotImplementedError):
            stack.enter_context(FileLock(folder.with_name(f".{folder.name}.lock")))
        yield
