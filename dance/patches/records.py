"""The contents of published files: patches with a length before each, and the layout."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import IO

from dance.patches.index import Version
from dance.patches.layout import BATCH_NUMEL, Layout, combined
from dance.patches.patch import PatchError

HEAD_NBYTES = 8
LARGEST_RECORD = 64 * BATCH_NUMEL


def file_of(version: Version, part: int, kind: str) -> str:
    return f"{version.name}.{part}.{kind}"


def framed(records: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the length of each record, and the record."""
    for record in records:
        yield len(record).to_bytes(HEAD_NBYTES, "little")
        yield record


def read_records(file: IO[bytes]) -> Iterator[bytes]:
    """Yields the records of a file that this process has written."""
    while head := file.read(HEAD_NBYTES):
        yield file.read(int.from_bytes(head, "little"))


def parse_layout(data: bytes, version: Version) -> Layout:
    with suppress(zlib.error, ValueError):
        text = zlib.decompressobj().decompress(data, LARGEST_RECORD).decode()
        if combined([text]) == version.layout:
            return Layout(**json.loads(text))
    raise PatchError(f"the layout of version {version.number} is damaged; restart the publisher")
