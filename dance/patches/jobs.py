"""The arguments and results of the C++ core's lossless coder (csrc/bindings/bind_patches.cpp).

A tensor's 64-bit digest is the sum of those of its pieces.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dance.codecs import _native
from dance.patches.elements import DTYPES, PIECE, ByteArray, View, itemsize

_DIGEST_MASK = (1 << 64) - 1


class Job(NamedTuple):
    """Describes a piece before and after a change. An address of 0 means that there is no such array."""

    old_address: int
    new_address: int
    num_words: int
    first_word: int  # the position of the piece in its tensor
    word_nbytes: int
    exponent_bits: int
    payload_address: int = 0
    payload_nbytes: int = 0
    # `lossless_apply` checks these digests of the whole tensor. Only the job of its first piece has them.
    old_digest: int = 0
    new_digest: int = 0


class Report(NamedTuple):
    """The result of a job. The core returns these fields as a list."""

    payload_nbytes: int
    old_digest: int
    new_digest: int
    changed_words: int


def make_job(
    dtype: str,
    numel: int,
    start: int,
    old_address: int,
    new_address: int,
    payload: ByteArray | None = None,
) -> Job:
    """Returns the job for the piece that begins at element ``start`` of a tensor with ``numel`` elements.

    The addresses are those of the piece. A job for decoding needs ``payload``, which the caller keeps alive.
    """
    word_nbytes, exponent_bits, words_per_element = DTYPES[dtype]
    num_words = min(PIECE, numel - start) * words_per_element
    first_word = start * words_per_element
    payload_fields = () if payload is None else (_native.address(payload), payload.size)
    return Job(old_address, new_address, num_words, first_word, word_nbytes, exponent_bits, *payload_fields)


def get_address(view: View | None, start: int) -> int:
    """Returns the address of element ``start`` of a contiguous CPU or GPU tensor; 0 without a tensor."""
    if view is None:
        return 0
    address: int = view.address if view.address else view.tensor.data_ptr()
    if start:
        address += start * itemsize(view.dtype)
    return address


def sum_reports(reports: Sequence[Report]) -> Report:
    """Returns the report of a whole tensor, given those of its pieces."""
    if len(reports) == 1:
        return reports[0]
    return Report(
        payload_nbytes=sum(report.payload_nbytes for report in reports),
        old_digest=sum(report.old_digest for report in reports) & _DIGEST_MASK,
        new_digest=sum(report.new_digest for report in reports) & _DIGEST_MASK,
        changed_words=sum(report.changed_words for report in reports),
    )


def decode_on_cpu(job: Job) -> Report | None:
    """Decodes the payload of a job. Returns None if it is invalid, or does not fit the old piece."""
    rows = _native.lossless_decode([job])
    return None if rows is None else Report(*rows[0])


def compute_digests(views: Sequence[View]) -> list[int]:
    """Returns the digest of each tensor. Those that need a copy in CPU memory are copied one at a time."""
    _native.sync_threads_with_torch()
    host_digests = iter(_digest_on_host([view for view in views if view.address]))
    digests = []
    for view in views:
        if view.address:
            digests.append(next(host_digests))
        else:
            digests += _digest_on_host([view.to_host()])
    return digests


def _digest_on_host(views: Sequence[View]) -> list[int]:
    """Hashes each tensor as the new array of a single job."""
    old_address = 0
    first_word = 0
    payload_fields = (0, 0, 0, 0)
    jobs = []  # plain tuples with the fields of `Job`, which are faster for many small tensors
    for view in views:
        word_nbytes, exponent_bits, words_per_element = DTYPES[view.dtype]
        num_words = view.numel * words_per_element
        array_fields = (old_address, view.address, num_words, first_word, word_nbytes, exponent_bits)
        jobs.append(array_fields + payload_fields)
    return [new_digest for _, _, new_digest, _ in _native.lossless_digest(jobs)]
