"""The names and contents of published files, and the `Spool` that holds them on a local disk.

A version's file has the records of one part, each behind its length. The file of the layout is compressed
JSON.
"""

from __future__ import annotations

import json
import os
import tempfile
import weakref
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from dance.patches.index import Version
from dance.patches.layout import BATCH_NUMEL, Layout, hash_texts
from dance.patches.patch import Patch, PatchError

_LENGTH_NBYTES = 8
MAX_RECORD_NBYTES = 64 * BATCH_NUMEL


class TruncatedError(PatchError, OSError):
    """A file ends early: it is damaged, or a server that sends no lengths has closed the connection."""


def format_file_name(version: Version, kind: str, part: int = 0) -> str:
    """Returns the name of a version's file; ``kind`` is "patch" or "full"."""
    return f"{version.name}.{part}.{kind}"


def frame_records(records: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the length of each record, and the record."""
    for record in records:
        yield len(record).to_bytes(_LENGTH_NBYTES, "little")
        yield record


def parse_layout(data: bytes, version: Version) -> Layout:
    """Parses an untrusted layout file. Raises PatchError unless it has the digest that ``version`` names."""
    with suppress(zlib.error, ValueError):
        text = zlib.decompressobj().decompress(data, MAX_RECORD_NBYTES).decode()
        if hash_texts([text]) == version.layout:
            return Layout(**json.loads(text))
    raise PatchError(f"the layout of version {version.number} is damaged; restart the publisher")


class Record(NamedTuple):
    """The position of a verified record, and the digest of the batch that it produces."""

    spool: Spool
    start: int
    nbytes: int
    digest: str


class Spool:
    """A temporary file that one thread writes while others read it, or the read-only file ``path``."""

    def __init__(self, path: str | None = None) -> None:
        file = tempfile.TemporaryFile() if path is None else open(path, "rb")  # noqa: SIM115
        weakref.finalize(self, file.close)
        self._fd = file.fileno()
        self._scanned_nbytes = 0

    def write(self, blocks: Iterable[bytes]) -> int:
        """Replaces all that follows the scanned records, and returns the size of the spool."""
        try:
            with open(self._fd, "wb", closefd=False) as file:
                file.seek(self._scanned_nbytes)
                file.truncate()
                file.writelines(blocks)
                return file.tell()
        except OSError as error:
            if error.filename:  # reading the blocks has failed
                raise
            text = f"{error.strerror}; free some space, or set TMPDIR to another folder"
            raise OSError(error.errno, text, tempfile.gettempdir()) from None

    def read(self, start: int, nbytes: int) -> bytes:
        return os.pread(self._fd, nbytes, start)

    def scan(self, count: int) -> Iterator[Record]:
        """Verifies and yields the next ``count`` records. Raises PatchError if one is damaged."""
        position = self._scanned_nbytes
        for _ in range(count):
            start = position + _LENGTH_NBYTES
            nbytes = int.from_bytes(self.read(position, _LENGTH_NBYTES), "little")
            if nbytes > MAX_RECORD_NBYTES:
                raise PatchError("a file does not consist of patches")
            position = start + nbytes
            if position > os.fstat(self._fd).st_size:
                raise TruncatedError("a file is truncated")
            patch = Patch.from_bytes(self.read(start, nbytes))
            yield Record(self, start, nbytes, patch.result)
        self._scanned_nbytes = position
