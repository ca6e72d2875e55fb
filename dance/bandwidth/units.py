"""Parses rates into Mbit/s (10^6 bits per second), and times into seconds.

b is a bit and B a byte, k is 1,000 and Ki 1,024 (IEC 80000-13). Units that could mean both, such as MBPS, are
rejected.
"""

from __future__ import annotations

import math
import re

BYTES_PER_MEGABIT = 1e6 / 8.0

_PREFIXES = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "ki": 2.0**10, "mi": 2.0**20, "gi": 2.0**30}
_PREFIX_SYMBOLS = {
    "kilo": "k",
    "mega": "m",
    "giga": "g",
    "tera": "t",
    "kibi": "ki",
    "mebi": "mi",
    "gibi": "gi",
}
_RATE = re.compile(
    r"(?P<prefix>kilo|mega|giga|tera|kibi|mebi|gibi|[kmg]i?|t)?[ -]?"
    r"(?P<amount>bits?|bytes?|octets?|[bo])"
    r"(?P<per_second>\s?/\s?s(?:ec(?:ond)?s?)?|ps|\sper\ssec(?:ond)?s?|\s?s(?:\^)?-1)?",
    re.IGNORECASE,
)
_NUMBER = r"(?P<number>[0-9]+\.?[0-9]*|\.[0-9]+)"
_QUANTITY = re.compile(rf"{_NUMBER}\s*(?P<unit>\D.*)")
_UNITS_S = {"us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1.0, "sec": 1.0, "min": 60.0}


def seconds_per_byte(mbps: float) -> float:
    return 1.0 / (mbps * BYTES_PER_MEGABIT)


def mbps_of(seconds_per_byte: float) -> float:
    return 1.0 / (seconds_per_byte * BYTES_PER_MEGABIT) if seconds_per_byte > 0.0 else math.inf


def rate_unit(text: str) -> float | None:
    """Returns the Mbit/s of a unit such as Mbps, kbit/s, MB/s or KiB/s; None if it is not a unit of a rate.

    Raises ValueError for a unit that could mean bits or bytes, or that is a size, not a rate.
    """
    match = _RATE.fullmatch(text.strip())
    if match is None:
        return None
    prefix = match["prefix"] or ""
    amount = match["amount"]
    per_second = match["per_second"]
    if not per_second:
        if not prefix or amount in ("b", "o"):  # a word such as "to", or a name
            return None
        raise ValueError(f"{text[:80]!r} is an amount, not a rate; write Mbit/s (bits) or MB/s (bytes)")
    if amount == "B" and text.upper() == text:
        raise ValueError(f"{text!r} may mean bits or bytes; write Mbit/s (bits) or MB/s (bytes)")
    counts_bits = amount == "b" or amount.lower().startswith("bit")
    bits = 1.0 if counts_bits else 8.0
    prefix = prefix.lower()
    symbol = _PREFIX_SYMBOLS.get(prefix, prefix)
    return bits * _PREFIXES[symbol] / 1e6


def parse_mbps(text: str) -> float | None:
    """Returns the rate in a text such as ``500kbit``, ``1.5gbit`` or ``10MB/s``; None if it is not a rate.

    Raises ValueError for an ambiguous unit (`rate_unit`).
    """
    match = _QUANTITY.fullmatch(text.strip())
    if match is None:
        return None
    unit = match["unit"]
    if re.fullmatch(r"[kmg]?bit", unit, re.IGNORECASE):  # the notation of tc
        unit += "/s"
    factor = rate_unit(unit)
    return None if factor is None else float(match["number"]) * factor


def parse_seconds(text: str) -> float | None:
    """Returns the seconds in a text such as ``5ms`` or ``30s``; None if it is not a time."""
    match = _QUANTITY.fullmatch(text.strip())
    if match is None or match["unit"] not in _UNITS_S:
        return None
    return float(match["number"]) * _UNITS_S[match["unit"]]


def format_mbps(rate_mbps: float) -> str:
    """Returns a rate with three digits and without an exponent, such as "0.512 Mbit/s" or "12300 Mbit/s"."""
    return f"{float(f'{rate_mbps:.3g}'):.12g} Mbit/s"
