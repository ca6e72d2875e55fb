"""Parses numbers and times in tables: 1,234.5 or 1.234,5, 12:30:05, 2024-05-03T12:30:05Z."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import date

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]

_SPACES = " \u00a0\u202f'\u2019"
_CLOCK = re.compile(
    r"(?:(?P<date>\S.*?)[T ,]\s*)?(?P<h>\d{1,3}):(?P<m>\d\d)(?::(?P<s>\d\d))?(?:[.,](?P<part>\d+))?"
    r"\s*(?P<half>[AaPp]\.?[Mm]\.?)?\s*(?P<zone>Z|UTC|GMT|[+-]\d\d:?\d\d)?"
)
# Loggers on phones write 2019.12.14_10.16.30.
_DOTTED = re.compile(r"^(\d{4}\.\d\d\.\d\d)_(\d\d)\.(\d\d)\.(\d\d)$")
_YEAR_FIRST = re.compile(r"(\d{4})([-/.])(\d{1,2})\2(\d{1,2})")
_YEAR_LAST = re.compile(r"(\d{1,2})\.(\d{1,2})\.(\d{4})")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_NAMED = re.compile(rf"(\d{{1,2}})[ -]({'|'.join(_MONTHS)})[a-z]*[ -](\d{{4}})", re.IGNORECASE)
_DAY_S = 86400.0
_LONGEST = 60  # longest cell, in characters


class UnclearError(ValueError):
    """A cell that cannot be parsed; ``at`` is its index, and the message is the reason or empty."""

    def __init__(self, at: int, why: str) -> None:
        super().__init__(why)
        self.at = at


class Numbers:
    """Reads the numbers of one file, taking the decimal mark from the first unambiguous number.

    may_group: whether 1.234 may mean 1234, as in tables with semicolons.
    """

    def __init__(self, *, may_group: bool) -> None:
        self._may_group = may_group
        self._mark = ""

    def read(self, cells: Sequence[str]) -> Floats:
        """Returns the numbers in the cells. Raises UnclearError for the first cell without one."""
        joined = "\n".join(cells)
        if len(joined) > _LONGEST * len(cells) and max(map(len, cells)) > _LONGEST:
            raise UnclearError(next(k for k, cell in enumerate(cells) if len(cell) > _LONGEST), "")
        if self._mark != "," and "," not in joined:
            with suppress(ValueError):
                return np.array(list(map(float, cells)), dtype=np.float64)
        mark = self._mark or "."
        group = re.escape(("." if mark == "," else ",") + _SPACES)
        number = re.compile(
            rf"[-+]?(?:\d+|\d{{1,3}}(?:[{group}]\d{{3}})+)?(?:{re.escape(mark)}\d+)?(?:[eE][-+]?\d+)?"
        )
        values = np.empty(len(cells))
        for k, cell in enumerate(cells):
            text = cell.strip()
            if number.fullmatch(text):
                text = re.sub(f"[{group}]", "", text).replace(mark, ".")
            try:
                values[k] = float(text)  # inf and nan are reported later
            except ValueError:
                raise UnclearError(k, "") from None
        return values

    def find_decimal_mark(self, cells: Sequence[str]) -> None:
        """Finds the decimal mark: one that occurs once and not before three digits, or after the other mark.

        Raises UnclearError for the first ambiguous number if no number shows the mark.
        """
        if self._mark:
            return
        joined = "\n".join(cells)
        if "," not in joined and not (self._may_group and "." in joined):
            return
        if max(map(len, cells)) > _LONGEST:
            return  # `read` reports the cell
        for mark, other in ((".", ","), (",", ".")):
            m, o = re.escape(mark), re.escape(other)
            decimal = (
                rf"^\s*[-+]?(?:\d*{m}(?!\d{{3}}\s*$)\d+|0*{m}\d+|\d{{4,}}{m}\d*|[\d{o}]*{o}\d*{m}\d*)\s*$"
            )
            grouped = rf"^\s*[-+]?\d{{1,3}}(?:{o}\d{{3}}){{2,}}\s*$"
            if re.search(decimal, joined, re.MULTILINE) or re.search(grouped, joined, re.MULTILINE):
                self._mark = mark
                return
        unclear = re.compile(r"\s*[-+]?\d{1,3}[.,]\d{3}\s*")
        for k, cell in enumerate(cells):
            if unclear.fullmatch(cell):
                text = cell.strip()
                raise UnclearError(
                    k,
                    f"{text!r} may be {text.replace(',', '.')} or {re.sub('[.,]', '', text)}, and no other "
                    "number in the file shows which; write a decimal point and no separators",
                )


class Clock:
    """Reads the clock times of one file as seconds; times without a date may pass midnight."""

    def __init__(self) -> None:
        self._days: dict[str, float] = {}
        self._unclear = ""  # a date whose order of day and month is ambiguous
        self._before, self._midnights = -1.0, 0

    def read(self, cells: Sequence[str]) -> Floats:
        """Returns seconds since a fixed time. Raises UnclearError for the first cell without a time."""
        return np.array([self._seconds(k, cell.strip()) for k, cell in enumerate(cells)], dtype=np.float64)

    def _seconds(self, k: int, text: str) -> float:
        text = _DOTTED.sub(r"\1 \2:\3:\4", text)
        match = _CLOCK.fullmatch(text) if len(text) <= _LONGEST else None
        if match is None:
            raise UnclearError(k, "")
        h, m, s = (int(match[name] or 0) for name in ("h", "m", "s"))
        part = float(f"0.{match['part']}") if match["part"] else 0.0
        if match["s"] is None and match["date"] is None:
            if not match["part"]:
                raise UnclearError(
                    k, f"{text!r} may be hours or minutes; write hours:minutes:seconds, or seconds"
                )
            h, m, s = 0, h, m  # spreadsheets shorten 0:30:05.3 to 30:05.3
        if match["half"]:
            h = h % 12 + (12 if match["half"][0] in "pP" else 0)
        if s > 59 or (m > 59 and match["s"] is not None):
            raise UnclearError(k, f"{text!r} is not a time")
        seconds = 3600.0 * h + 60.0 * m + s + part
        if match["zone"] and match["zone"][0] in "+-":
            zone = match["zone"].replace(":", "")
            seconds -= (3600.0 * int(zone[1:3]) + 60.0 * int(zone[3:5])) * (-1 if zone[0] == "-" else 1)
        if match["date"] is not None:
            return seconds + self._day_s(k, match["date"].strip(" ,"))
        if seconds < self._before - 0.5 * _DAY_S:
            self._midnights += 1
        self._before = seconds
        return seconds + self._midnights * _DAY_S

    def _day_s(self, k: int, text: str) -> float:
        if text in self._days:
            return self._days[text]
        first, last, named = (each.fullmatch(text) for each in (_YEAR_FIRST, _YEAR_LAST, _NAMED))
        try:
            if first is not None:
                day = date(int(first[1]), int(first[3]), int(first[4]))
            elif last is not None:
                day = date(int(last[3]), int(last[2]), int(last[1]))
            elif named is not None:
                day = date(int(named[3]), 1 + _MONTHS.index(named[2].lower()), int(named[1]))
            else:  # any day will do while the date does not change
                self._unclear, day = text, date(2000, 1, 1)
        except ValueError:
            raise UnclearError(k, f"{text!r} is not a date") from None
        if self._unclear and self._days:
            raise UnclearError(
                k, f"the date changes, and {self._unclear!r} may be read in several ways; write 2024-05-31"
            )
        self._days[text] = day.toordinal() * _DAY_S
        return self._days[text]


def is_clock(cell: str) -> bool:
    """Returns whether a cell holds a clock time, not a number."""
    return ":" in cell or _DOTTED.match(cell.strip()) is not None


def epoch_unit_s(first: float) -> float:
    """Returns the seconds per unit of time stamps without a named unit: s, ms, us or ns since 1970."""
    return next((unit for least, unit in ((1e17, 1e-9), (1e14, 1e-6), (1e11, 1e-3)) if first > least), 1.0)
