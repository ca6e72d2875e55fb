"""Parses the clock times of a trace, such as 12:30:05 or 2024-05-03T12:30:05Z."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime

_DAY_S = 86400.0

_CLOCK = re.compile(
    r"(?:(?P<date>\S.{0,30}?)[T ,] *)?(?P<h>\d{1,3}):(?P<m>[0-5]\d)(?::(?P<s>[0-5]\d))?"
    r"(?:[.,](?P<fraction>\d+))?\s?(?:(?P<am_pm>[AaPp])\.?[Mm]\.?)? ?"
    r"(?:Z|UTC|GMT|(?P<sign>[+-])(?P<zone_h>\d\d):?(?P<zone_m>\d\d))?"
)
# In these forms, the day cannot be mistaken for the month.
_DATE_FORMATS = ("%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%d.%m.%Y", "%d %b %Y", "%d-%b-%Y", "%d %B %Y")


class Clock:
    """Parses the times of one file in their order. Those without a date may pass midnight."""

    def __init__(self) -> None:
        self._date: str | None = None
        self._day: int | None = 0  # None if the date has several readings
        self._previous_s = 0.0

    def parse(self, cell: str) -> float:
        """Returns the seconds since a fixed time. Raises ValueError for a cell that is no clear time."""
        match = _CLOCK.fullmatch(cell)
        if match is None:
            raise ValueError(f"expected a time such as 12:30:05, got {cell[:80]!r}")
        seconds = _parse_time_of_day(match)
        if match["date"] is None:
            if seconds < self._previous_s - _DAY_S / 2:
                self._day = (self._day or 0) + 1
        elif match["date"] != self._date:
            day = _parse_day(match["date"].strip(" ,").replace("Sept ", "Sep "))
            if self._date is not None and None in (day, self._day):
                unclear_date = match["date"] if day is None else self._date
                raise ValueError(
                    f"the date changes, and {unclear_date!r} may be read in several ways; write 2024-05-31"
                )
            self._date = match["date"]
            self._day = day
        self._previous_s = seconds
        return seconds + _DAY_S * (self._day or 0)


def _parse_time_of_day(match: re.Match[str]) -> float:
    """Returns the seconds since midnight in UTC of a match of `_CLOCK`."""
    hours, minutes, seconds = (int(match[field] or 0) for field in "hms")
    if match["s"] is None and match["date"] is None:
        raise ValueError(f"{match[0]!r} may be hours or minutes; write hours:minutes:seconds, or seconds")
    if match["am_pm"]:
        hours = hours % 12 + (12 if match["am_pm"] in "Pp" else 0)
    if match["sign"]:
        hours -= int(match["sign"] + match["zone_h"])
        minutes -= int(match["sign"] + match["zone_m"])
    return 3600.0 * hours + 60.0 * minutes + seconds + float(f"0.{match['fraction'] or 0}")


def _parse_day(date: str) -> int | None:
    for date_format in _DATE_FORMATS:
        with suppress(ValueError):
            return datetime.strptime(date, date_format).toordinal()
    return None
