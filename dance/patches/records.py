"""The names and contents of published files.

A version's file has the records of one publishing rank, each behind its length. The file of the layout is
compressed JSON.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import IO

from dance.patches.index import Version
from dance.patches.layout import BATCH_NUMEL, Layout, hash_texts
from dance.patches.patch import PatchError

LENGTH_NBYTES = 8
MAX_RECORD_NBYTES = 64 * BATCH_NUMEL


def format_file_name(version: Version, part: int, kind: str) -> str:
    """Returns the name of the file that publishing rank ``part`` writes; ``kind`` is "patch" or "full"."""
    return f"{version.name}.{part}.{kind}"


def frame_records(records: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the length of each record, and the record."""
    for record in records:
        yield len(record).to_bytes(LENGTH_NBYTES, "little")
        yield record


def read_records(file: IO[bytes]) -> Iterator[bytes]:
    """Yields the records of a file that this process has written."""
    while head := file.read(LENGTH_NBYTES):
        yield file.read(int.from_bytes(head, "little"))


def parse_layout(data: bytes, version: Version) -> Layout:
    """Parses an untrusted layout file. Raises PatchError unless it has the digest that ``version`` names."""
    with suppress(zlib.error, ValueError):
        text = zlib.decompressobj().decompress(data, MAX_RECORD_NBYTES).decode()
        if hash_texts([text]) == version.layout:
            return Layout(**json.loads(text))
    raise PatchError(f"the layout of version {version.number} is damaged; restart the publisher")
