"""The folder for downloads, and the download of one file whose SHA-256 is known."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

from dance.data.common.reading import import_optional

_CHUNK_NBYTES = 1 << 16


class DownloadError(Exception):
    """A download from one mirror failed; the message gives the reason."""


def cache_dir() -> Path:
    """Returns the folder for downloads and classifiers: $DANCE_CACHE, else the platform's cache folder."""
    folder = os.environ.get("DANCE_CACHE")
    if folder:
        return Path(folder).expanduser()
    return Path(import_optional("platformdirs", "the cache folder").user_cache_dir("dance"))


def compute_sha256(path: Path) -> str:
    from pooch import file_hash

    return str(file_hash(str(path)))


def download(
    url: str,
    sha256: str,
    target: Path,
    show_progress: bool,
    *,
    compute_digest: Callable[[Path], str] = compute_sha256,
) -> None:
    """Downloads and verifies a file, unless `target` is that file already. Raises DownloadError."""
    from pooch import HTTPDownloader
    from requests import RequestException

    if target.exists() and compute_digest(target) == sha256:
        return
    # pooch.retrieve would make a file that only its owner can read, and knows no digest of a zip's contents.
    downloader = HTTPDownloader(progressbar=show_progress and sys.stderr.isatty(), chunk_size=_CHUNK_NBYTES)
    part_path = target.with_name(f"{target.name}.part")
    try:
        downloader(url, part_path, None)
        if compute_digest(part_path) != sha256:
            raise DownloadError("the SHA-256 does not match the published one; does a proxy ask for a login?")
        part_path.replace(target)
    except RequestException as error:
        raise DownloadError(str(error)) from error
    finally:
        part_path.unlink(missing_ok=True)
