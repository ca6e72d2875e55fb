"""Reads Mahimahi's traces: each line is a millisecond at which the link can deliver one packet."""

from __future__ import annotations

from array import array

import numpy as np

from dance.bandwidth.trace import Trace
from dance.bandwidth.units import BYTES_PER_MEGABIT
from dance.base.tables import Table

_PACKET_NBYTES = 1500
_MAX_BINS = 10**7
_MAX_DIGITS = 15  # exact in a float64


def read_mahimahi(table: Table, bin_s: float) -> Trace:
    """Returns the rates of the packets in bins of about ``bin_s`` seconds."""
    stamps_ms = array("q")
    last_ms = 0
    for line, (cell, *others) in table:
        if any(others) or not cell.isdecimal() or len(cell) > _MAX_DIGITS:
            raise table.make_error(line, "a whole millisecond (Mahimahi)")
        if int(cell) < last_ms:
            raise table.make_error(line, f"no millisecond before {last_ms} (Mahimahi)")
        last_ms = int(cell)
        stamps_ms.append(last_ms)
    if not bin_s > 0.0:
        raise ValueError(f"{table.path}: expected bin_s above 0, got {bin_s}")
    if not 0 < last_ms <= 1e3 * _MAX_BINS * bin_s:
        raise ValueError(
            f"{table.path}: expected a last millisecond above 0 (Mahimahi) and at most {_MAX_BINS} bins of "
            f"bin_s = {bin_s:g} s, got {last_ms} ms"
        )
    times_s = np.array(stamps_ms) / 1e3

    # A `Trace` takes the width of its last bin from the bin before, so it needs two.
    num_bins = max(2, round(times_s[-1] / bin_s))
    width_s = times_s[-1] / num_bins
    # A packet exactly at the end of a bin belongs to that bin.
    bin_indices = np.ceil(times_s / width_s - 1e-9).astype(int) - 1
    counts = np.bincount(np.clip(bin_indices, 0, num_bins - 1), minlength=num_bins)
    rates = counts * (_PACKET_NBYTES / BYTES_PER_MEGABIT) / width_s
    return Trace(times_s=width_s * np.arange(num_bins, dtype=np.float64), mbps=rates)
