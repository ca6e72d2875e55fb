"""Encodes and decodes a flat tensor piece by piece, so that it need not fit in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import zip_longest
from typing import IO

import numpy as np

from dance.codecs import _native
from dance.patches.elements import PIECE, ByteArray, itemsize
from dance.patches.jobs import decode_on_cpu, make_job, sum_reports
from dance.patches.patch import Entry, TensorInfo, encode_payloads, make_decode_error, verify_digests


def encode_pieces(
    file: IO[bytes], dtype: str, numel: int, old: Iterable[ByteArray] | None, new: Iterable[ByteArray]
) -> Entry:
    """Writes the payloads of ``new`` to a file, and returns their entry. ``old`` has the same type."""
    payloads = []
    reports = []
    for start, old_piece, new_piece in zip_longest(range(0, numel, PIECE), old or (), new):
        old_address = 0 if old_piece is None else _native.address(old_piece)
        job = make_job(dtype, numel, start, old_address, _native.address(new_piece))
        [payload], [report] = encode_payloads([job])
        file.write(payload.read().data)
        payloads.append(payload._replace(source=None))  # the index needs only size and checksum
        reports.append(report)
    total = sum_reports(reports)
    old_info = None if old is None else TensorInfo(dtype, (numel,), total.old_digest)
    return Entry(old_info, TensorInfo(dtype, (numel,), total.new_digest), total.changed_words, payloads)


def decode_pieces(name: str, entry: Entry, old: Iterable[ByteArray]) -> Iterator[ByteArray]:
    """Yields the pieces of the new tensor. A wrong base or a damaged patch may raise only after the last."""
    assert entry.new is not None
    dtype, (numel,), _ = entry.new
    reports = []
    _native.sync_threads_with_torch()
    for start, payload, old_piece in zip_longest(range(0, numel, PIECE), entry.payloads, old):
        data = payload.read()
        new_piece = np.empty(min(PIECE, numel - start) * itemsize(dtype), np.uint8)
        old_address = 0 if old_piece is None else _native.address(old_piece)
        report = decode_on_cpu(make_job(dtype, numel, start, old_address, _native.address(new_piece), data))
        if report is None:
            raise make_decode_error(name, entry)
        reports.append(report)
        yield new_piece
    verify_digests(name, entry, reports)
