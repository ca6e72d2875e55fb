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
    r"(?:(?P<date>\S.*?)[T ,]\s*)?(?P<h>\d{1,3}):(?P<m>\d\d)(?::(?P<s>\d\d))?(?:[.,](?P<fraction>\d+))?"
    r"\s*(?P<am_pm>[AaPp]\.?[Mm]\.?)?\s*(?P<zone>Z|UTC|GMT|[+-]\d\d:?\d\d)?"
)
# Loggers on phones write 2019.12.14_10.16.30.
_DOTTED = re.compile(r"^(\d{4}\.\d\d\.\d\d)_(\d\d)\.(\d\d)\.(\d\d)$")
_YEAR_FIRST = re.compile(r"(\d{4})([-/.])(\d{1,2})\2(\d{1,2})")
_YEAR_LAST = re.compile(r"(\d{1,2})\.(\d{1,2})\.(\d{4})")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_NAMED = re.compile(rf"(\d{{1,2}})[ -]({'|'.join(_MONTHS)})[a-z]*[ -](\d{{4}})", re.IGNORECASE)
_DAY_S = 86400.0
_MAX_CELL_LENGTH = 60  # longest cell, in characters


class CellError(ValueError):
    """A cell that cannot be parsed; ``index`` is its index, and the message is the reason or empty."""

    def __init__(self, index: int, reason: str = "") -> None:
        super().__init__(reason)
        self.index = index


class Numbers:
    """Reads the numbers of one file, taking the decimal mark from the first unambiguous number.

    may_group: whether 1.234 may mean 1234, as in tables with semicolons.
    """

    def __init__(self, *, may_group: bool) -> None:
        self._may_group = may_group
        self._mark = ""  # the decimal mark, once it is known

    def read(self, cells: Sequence[str]) -> Floats:
        """Returns the numbers in the cells. Raises CellError for the first cell without one."""
        all_text = "\n".join(cells)
        if len(all_text) > _MAX_CELL_LENGTH * len(cells):  # a quick test that spares most files the loop
            for index, cell in enumerate(cells):
                if len(cell) > _MAX_CELL_LENGTH:
                    raise CellError(index)
        if self._mark != "," and "," not in all_text:
            with suppress(ValueError):  # most files have plain numbers
                return np.array(list(map(float, cells)), dtype=np.float64)
        return self._read_with_separators(cells)

    def _read_with_separators(self, cells: Sequence[str]) -> Floats:
        """Like `read`, for numbers that may have a decimal comma or thousands separators."""
        mark = "," if self._mark == "," else "."
        other_mark = "." if mark == "," else ","
        separator = f"[{re.escape(other_mark + _SPACES)}]"
        integer = rf"\d+|\d{{1,3}}(?:{separator}\d{{3}})+"  # 1234 or 1,234
        fraction = rf"{re.escape(mark)}\d+"
        exponent = r"[eE][-+]?\d+"
        number_pattern = re.compile(f"[-+]?(?:{integer})?(?:{fraction})?(?:{exponent})?")
        values = np.empty(len(cells))
        for index, cell in enumerate(cells):
            text = cell.strip()
            if number_pattern.fullmatch(text):
                text = re.sub(separator, "", text).replace(mark, ".")
            try:
                values[index] = float(text)  # also accepts inf and nan
            except ValueError:
                raise CellError(index) from None
        return values

    def find_decimal_mark(self, cells: Sequence[str]) -> None:
        """Finds the decimal mark: one that occurs once and not before three digits, or after the other mark.

        Raises CellError for the first ambiguous number if no number shows the mark.
        """
        if self._mark:
            return
        all_text = "\n".join(cells)
        if "," not in all_text and not (self._may_group and "." in all_text):
            return
        if max(map(len, cells)) > _MAX_CELL_LENGTH:
            return  # `read` reports the cell
        for mark, separator in ((".", ","), (",", ".")):
            if _shows_decimal_mark(all_text, mark, separator):
                self._mark = mark
                return
        for index, cell in enumerate(cells):
            text = cell.strip()
            if re.fullmatch(r"[-+]?\d{1,3}[.,]\d{3}", text):
                raise CellError(
                    index,
                    f"{text!r} may be {text.replace(',', '.')} or {re.sub('[.,]', '', text)}, and no other "
                    "number in the file shows which; write a decimal point and no separators",
                )


def _shows_decimal_mark(lines: str, mark: str, separator: str) -> bool:
    """Returns whether a line has a number that needs this decimal mark and thousands separator."""
    mark = re.escape(mark)
    separator = re.escape(separator)
    forms = [
        rf"\d*{mark}(?!\d{{3}}\s*$)\d+",  # 1.25
        rf"0*{mark}\d+",  # 0.125
        rf"\d{{4,}}{mark}\d*",  # 1000.125
        rf"[\d{separator}]*{separator}\d*{mark}\d*",  # 1,000.125
        rf"\d{{1,3}}(?:{separator}\d{{3}}){{2,}}",  # 1,000,125
    ]
    return re.search(rf"^\s*[-+]?(?:{'|'.join(forms)})\s*$", lines, re.MULTILINE) is not None


class Clock:
    """Reads the clock times of one file as seconds; times without a date may pass midnight."""

    def __init__(self) -> None:
        self._days: dict[str, float] = {}
        self._ambiguous_date = ""  # a date whose order of day and month is ambiguous
        self._previous_s = -1.0
        self._midnights = 0

    def read(self, cells: Sequence[str]) -> Floats:
        """Returns seconds since a fixed time. Raises CellError for the first cell without a time."""
        return np.array(
            [self._parse_cell(index, cell.strip()) for index, cell in enumerate(cells)], dtype=np.float64
        )

    def _parse_cell(self, index: int, text: str) -> float:
        """Returns the seconds of the clock time ``text``; ``index`` is its cell, for errors."""
        text = _DOTTED.sub(r"\1 \2:\3:\4", text)
        match = _CLOCK.fullmatch(text) if len(text) <= _MAX_CELL_LENGTH else None
        if match is None:
            raise CellError(index)
        seconds = _parse_time_of_day(index, match) - _parse_zone_offset_s(match["zone"])
        if match["date"] is not None:
            return seconds + self._parse_day_s(index, match["date"].strip(" ,"))
        if seconds < self._previous_s - 0.5 * _DAY_S:  # the clock has passed midnight
            self._midnights += 1
        self._previous_s = seconds
        return seconds + self._midnights * _DAY_S

    def _parse_day_s(self, index: int, text: str) -> float:
        """Returns the time at which the date ``text`` begins."""
        if text in self._days:
            return self._days[text]
        try:
            day = _parse_date(text)
        except ValueError:
            raise CellError(index, f"{text!r} is not a date") from None
        if day is None:
            self._ambiguous_date = text
            day = date(2000, 1, 1)  # any day will do while the date does not change
        if self._ambiguous_date and self._days:
            problem = f"the date changes, and {self._ambiguous_date!r} may be read in several ways"
            raise CellError(index, f"{problem}; write 2024-05-31")
        self._days[text] = day.toordinal() * _DAY_S
        return self._days[text]


def _parse_time_of_day(index: int, match: re.Match[str]) -> float:
    """Returns the seconds since midnight of a match of `_CLOCK` in cell ``index``."""
    text = match.string
    hours = int(match["h"])
    minutes = int(match["m"])
    seconds = int(match["s"]) if match["s"] else 0
    fraction = float(f"0.{match['fraction']}") if match["fraction"] else 0.0
    if match["s"] is None and match["date"] is None:
        if not match["fraction"]:
            raise CellError(
                index, f"{text!r} may be hours or minutes; write hours:minutes:seconds, or seconds"
            )
        # Spreadsheets shorten 0:30:05.3 to 30:05.3, so the fields are minutes and seconds.
        seconds = minutes
        minutes = hours
        hours = 0
    if match["am_pm"]:
        hours %= 12
        if match["am_pm"].lower().startswith("p"):
            hours += 12
    if seconds > 59 or (minutes > 59 and match["s"] is not None):
        raise CellError(index, f"{text!r} is not a time")
    return 3600.0 * hours + 60.0 * minutes + seconds + fraction


def _parse_zone_offset_s(zone: str | None) -> float:
    """Returns the seconds by which a zone such as +02:00 or -0530 is ahead of UTC."""
    if zone is None or not zone.startswith(("+", "-")):
        return 0.0
    hours = int(zone[1:3])
    minutes = int(zone[-2:])
    offset_s = 3600.0 * hours + 60.0 * minutes
    return -offset_s if zone.startswith("-") else offset_s


def _parse_date(text: str) -> date | None:
    """Returns None if the order of day and month is unknown; ValueError for a day that does not exist."""
    if match := _YEAR_FIRST.fullmatch(text):
        year, _, month, day = match.groups()
    elif match := _YEAR_LAST.fullmatch(text):
        day, month, year = match.groups()
    elif match := _NAMED.fullmatch(text):
        day, month_name, year = match.groups()
        month = 1 + _MONTHS.index(month_name.lower())
    else:
        return None
    return date(int(year), int(month), int(day))


def is_clock(cell: str) -> bool:
    """Returns whether a cell holds a clock time, not a number."""
    return ":" in cell or _DOTTED.match(cell.strip()) is not None


def epoch_unit_s(timestamp: float) -> float:
    """Returns the seconds per unit of time stamps without a named unit: s, ms, us or ns since 1970."""
    # 10^11 s after 1970 is the year 5138, so a larger number has a smaller unit.
    for minimum, unit_s in ((1e17, 1e-9), (1e14, 1e-6), (1e11, 1e-3)):
        if timestamp > minimum:
            return unit_s
    return 1.0
