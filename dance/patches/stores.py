"""Published versions in a folder or at an fsspec URL.

A version exists once the index names it. The index is replaced atomically, after the files of the version
are complete. Followers never list the folder, so a plain web server or a store with cached listings works.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import IO, Any

from dance.errors import DanceError, needed_by
from dance.patches.layout import BATCH_NUMEL, Layout, combined
from dance.patches.patch import PatchError

_INDEX = "versions.json"
_FORMAT = 1
_OURS = re.compile(r"(\d{8,}-[0-9a-f]{8})\.(\d+\.patch|\d+\.full|tmp)|([0-9a-f]{32})\.layout")
LARGEST_RECORD = 64 * BATCH_NUMEL


@dataclass(frozen=True, kw_only=True)
class Version:
    """An entry of the index. ``patch`` and ``full`` are sizes in bytes, None if that form is not stored."""

    number: int
    token: str  # random: files of a publisher that was killed or replaced are never taken for this version's
    layout: str
    digest: str
    patch: int | None = None
    full: int | None = None

    @property
    def name(self) -> str:
        return f"{self.number:08d}-{self.token}"


def index_text(versions: Sequence[Version]) -> bytes:
    return json.dumps({"format": _FORMAT, "versions": [asdict(version) for version in versions]}).encode()


def parse_index(text: bytes, where: str) -> list[Version]:
    try:
        index = json.loads(text)
        if index["format"] != _FORMAT:
            raise DanceError(f"{where} has format {index['format']!r}, expected {_FORMAT}; upgrade dance")
        versions = [Version(**entry) for entry in index["versions"]]
        names = [name for each in versions for name in (f"{each.name}.tmp", f"{each.layout}.layout")]
        sizes = [size for each in versions for size in (each.patch or 0, each.full or 0)]
        if all(map(_OURS.fullmatch, names)) and min(sizes) >= 0 and any(v.full is not None for v in versions):
            return versions
    except (ValueError, KeyError, TypeError):
        pass
    raise PatchError(f"{where} is damaged or is not an index of versions; delete it and publish again")


def parse_layout(data: bytes, version: Version) -> Layout:
    with suppress(zlib.error, ValueError):
        text = zlib.decompressobj().decompress(data, LARGEST_RECORD).decode()
        if combined([text]) == version.layout:
            return Layout(**json.loads(text))
    raise PatchError(f"the layout of version {version.number} is damaged; restart the publisher")


def write_records(file: IO[bytes], records: Iterable[bytes]) -> int:
    """Writes each record with a length prefix; returns the number of bytes."""
    num_bytes = 0
    for record in records:
        file.write(len(record).to_bytes(8, "little"))
        file.write(record)
        num_bytes += 8 + len(record)
    file.flush()
    return num_bytes


def read_records(file: IO[bytes]) -> Iterator[bytes]:
    while head := _read(file, 8):
        size = int.from_bytes(head, "little")
        if size > LARGEST_RECORD or len(record := _read(file, size)) < size:
            raise PatchError("the file is damaged or truncated")
        yield record


def _read(file: IO[bytes], size: int) -> bytes:
    parts = []
    while size and (part := file.read(size)):  # a stream returns what has arrived
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


class Store:
    """The files below a path or URL."""

    def __init__(self, url: str | os.PathLike[str], options: Mapping[str, Any] | None) -> None:
        if url == "":
            raise ValueError("expected a folder or a URL, got ''; the current folder is '.'")
        with needed_by("publishing to a folder or URL"):
            import fsspec
        self.url = os.fspath(url).rstrip("/") or "/"
        if "://" in self.url:
            self._fs, self._root = fsspec.core.url_to_fs(self.url, **(options or {}))
        else:
            self._fs, self._root = fsspec.filesystem("file"), os.path.abspath(os.path.expanduser(self.url))

    def versions(self) -> list[Version]:
        """Returns the index, oldest version first; empty if nothing was published yet."""
        self._fs.invalidate_cache()
        try:
            return parse_index(self._fs.cat_file(f"{self._root}/{_INDEX}"), f"{self.url}/{_INDEX}")
        except FileNotFoundError:
            return []

    def layout(self, version: Version) -> Layout:
        return parse_layout(self._fs.cat_file(f"{self._root}/{version.layout}.layout"), version)

    def records(self, version: Version, part: int, kind: str) -> Iterator[bytes]:
        options = {"block_size": 0} if self.url.startswith("http") else {}  # needs no range requests
        with self._fs.open(f"{self._root}/{version.name}.{part}.{kind}", "rb", **options) as file:
            yield from read_records(file)

    def write(self, name: str, records: Iterable[bytes]) -> int:
        """Writes a new file of records; returns its size."""
        self._fs.makedirs(self._root, exist_ok=True)
        with self._fs.open(f"{self._root}/{name}", "wb") as file:
            num_bytes = write_records(file, records)
            self._sync(file)
        return num_bytes

    def commit(self, versions: Sequence[Version], before: list[Version], layout: Layout) -> None:
        """Replaces the index, which must still be ``before``, and deletes files it no longer lists."""
        present = self.versions()
        if present and present != before:
            raise DanceError(
                f"another publisher has written version {present[-1].number} to {self.url}; use one for "
                "each location (with DDP, publish at rank 0 only)"
            )
        if not present or versions[-1].patch is None:
            self._replace(f"{layout.name}.layout", layout.packed)
        self._replace(_INDEX, index_text(versions))
        stored = [each for each in versions if (each.patch, each.full) != (None, None)]
        kept = {name for version in stored for name in (version.name, version.layout)}
        with suppress(OSError):  # the version is published; the next commit prunes again
            for path in self._fs.ls(self._root, detail=False):
                found = _OURS.fullmatch(path.rpartition("/")[2])
                if found and (found[1] or found[3]) not in kept:
                    self._fs.rm_file(path)

    def _replace(self, name: str, data: bytes) -> None:
        temporary = f"{self._root}/00000000-{secrets.token_hex(4)}.tmp"
        with self._fs.open(temporary, "wb") as file:
            file.write(data)
            self._sync(file)
        self._fs.mv(temporary, f"{self._root}/{name}")

    def _sync(self, file: Any) -> None:
        if getattr(self._fs, "local_file", False):
            file.flush()
            os.fsync(file.fileno())
