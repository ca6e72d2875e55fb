"""Downloads and reads GitHub's archives of repositories."""

from __future__ import annotations

import hashlib
import zlib
from functools import partial
from pathlib import Path
from zipfile import BadZipFile, ZipFile

from dance.data.common.download import DownloadError, download
from dance.errors import DanceError


class ArchiveFiles:
    """The files of an archive, by their paths below its top folder."""

    def __init__(self, archive: ZipFile) -> None:
        self._archive = archive
        self._members = {member.partition("/")[2]: member for member in archive.namelist()}
        self.paths = sorted(self._members)

    def read(self, path: str) -> bytes:
        return self._archive.read(self._members[path])


def hash_contents(path: Path, suffixes: tuple[str, ...]) -> str:
    """Returns a SHA-256 of the files with these suffixes, since GitHub does not promise equal archives."""
    digest = hashlib.sha256()
    try:
        with ZipFile(path) as archive:
            files = ArchiveFiles(archive)
            for name in (name for name in files.paths if name.endswith(suffixes)):
                digest.update(name.encode())
                digest.update(hashlib.sha256(files.read(name)).digest())
    except (BadZipFile, zlib.error, EOFError, ValueError, OSError):
        return ""
    return digest.hexdigest()


def download_archive(
    data_name: str, url: str, sha256: str, path: Path, suffixes: tuple[str, ...], show_progress: bool
) -> None:
    """Keeps a file at ``path`` that has the digest of `hash_contents`. Raises DanceError."""
    compute_digest = partial(hash_contents, suffixes=suffixes)
    try:
        download(url, sha256, path, show_progress, compute_digest=compute_digest)
    except DownloadError as error:
        raise DanceError(
            f"data {data_name!r}: could not download {url} ({error}). Check the network, or save that file "
            f"as {path} by hand; then call it again"
        ) from error
