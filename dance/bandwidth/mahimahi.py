"""Reads Mahimahi's traces: each line is a millisecond at which the link can deliver one packet."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

from dance.bandwidth.rows import FileError, Rows
from dance.bandwidth.trace import Trace
from dance.bandwidth.units import BYTES_PER_MEGABIT

_PACKET_NBYTES = 1500
_MAX_BINS = 10**7
_MAX_DIGITS = 15  # exact in a float64


def read_mahimahi(blocks: Iterable[Rows], bin_s: float) -> Trace:
    """Returns the rates of the packets in bins of about ``bin_s`` seconds."""
    if not bin_s > 0.0:
        raise FileError(f": expected bin_s above 0, got {bin_s}")
    stamp_blocks = []
    last_ms = 0
    for rows in blocks:
        if rows.texts:
            stamps_ms = _parse_milliseconds(rows, last_ms)
            stamp_blocks.append(stamps_ms)
            last_ms = int(stamps_ms[-1])
    if last_ms == 0:
        raise FileError(": expected a last millisecond above 0 (Mahimahi), after which the trace repeats")
    times_s = np.concatenate(stamp_blocks) / 1e3
    if times_s[-1] > _MAX_BINS * bin_s:
        raise FileError(f": expected at most {_MAX_BINS} bins of {bin_s:g} s, got {last_ms} ms; raise bin_s")

    # A `Trace` takes the width of its last bin from the bin before, so it needs two.
    num_bins = max(2, round(times_s[-1] / bin_s))
    width_s = times_s[-1] / num_bins
    # A packet exactly at the end of a bin belongs to that bin.
    bin_indices = np.ceil(times_s / width_s - 1e-9).astype(int) - 1
    counts = np.bincount(np.clip(bin_indices, 0, num_bins - 1), minlength=num_bins)
    rates = counts * (_PACKET_NBYTES / BYTES_PER_MEGABIT) / width_s
    return Trace(times_s=width_s * np.arange(num_bins, dtype=np.float64), mbps=rates)


def _parse_milliseconds(rows: Rows, last_ms: int) -> npt.NDArray[np.int64]:
    """Returns a block of Mahimahi's time stamps; ``last_ms`` is the end of the block before."""
    texts = [text.strip() for text in rows.texts]
    for index, text in enumerate(texts):
        if not text.isdecimal() or len(text) > _MAX_DIGITS:
            rows.fail(index, "a whole millisecond (Mahimahi)")
    stamps_ms = np.array(list(map(int, texts)), dtype=np.int64)
    is_falling = np.diff(stamps_ms, prepend=last_ms) < 0
    if is_falling.any():
        index = int(is_falling.argmax())
        previous_ms = last_ms if index == 0 else stamps_ms[index - 1]
        rows.fail(index, f"no millisecond before {previous_ms} (Mahimahi)")
    return stamps_ms
