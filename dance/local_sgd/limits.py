"""The limits of a run with ``every="auto"``: steps, deadline and byte budget."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from datetime import time as time_of_day

from dance.local_sgd.arguments import is_integer

_UNITS = {
    "": 1.0,
    "k": 1e3,
    "K": 1e3,
    "M": 1e6,
    "G": 1e9,
    "T": 1e12,
    "Ki": 2.0**10,
    "Mi": 2.0**20,
    "Gi": 2.0**30,
}
_PERIODS_S = {
    "second": 1.0,
    "minute": 60.0,
    "hour": 3600.0,
    "day": 86400.0,
    "week": 604800.0,
    "s": 1.0,
    "min": 60.0,
    "h": 3600.0,
    "month": 30 * 86400.0,
}
_BUDGET = re.compile(
    r"(?P<number>\d+(?:\.\d*)?|\.\d+)\s*(?P<unit>[kKMGT]?|[KMG]i)B"
    r"(?:\s*(?:/|an?\s|per\s|each\s|every\s)\s*(?P<period>[a-z]+))?"
)
_TIMESTAMP_S = 1e9  # 32 years: a larger deadline is in seconds since 1970


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Limits of a run: ``steps`` inner steps, the deadline ``end_s`` (Unix time), and a byte budget.

    A rank may send ``nbytes`` in each ``period_s`` seconds or, where that is None, in the whole run.
    """

    steps: int | None = None
    end_s: float | None = None
    nbytes: float | None = None
    period_s: float | None = None

    @classmethod
    def parse(cls, steps: int | None, deadline: object, budget: object, now_s: float) -> Limits:
        """Returns the limits of a run that begins at ``now_s``, in seconds since 1970."""
        if steps is not None and (not is_integer(steps) or steps < 1):
            raise ValueError(
                f"local_sgd: expected steps to be a number of inner steps, at least 1, got {steps!r}; leave "
                "it out if it is not known"
            )
        end_s = None if deadline is None else _parse_deadline(deadline, now_s)
        nbytes = None
        period_s = None
        if budget is not None:
            nbytes, period_s = _parse_budget(budget)
        if nbytes is not None and period_s is None and steps is None and end_s is None:
            raise ValueError(
                f"local_sgd: a budget of {budget!r} for the whole run is spread over it; pass steps or "
                "deadline, too, or write '2 GB per day'"
            )
        return cls(steps=steps, end_s=end_s, nbytes=nbytes, period_s=period_s)


def _parse_deadline(deadline: object, now_s: float) -> float:
    """Returns the deadline in seconds since 1970."""
    end = _parse_time(deadline, now_s) if isinstance(deadline, str) else deadline
    if isinstance(end, timedelta):
        end_s = now_s + end.total_seconds()
    elif isinstance(end, datetime):
        end_s = end.timestamp()  # without a time zone it is local time
    elif isinstance(end, (int, float)) and not isinstance(end, bool) and math.isfinite(end):
        end_s = end if end > _TIMESTAMP_S else now_s + end
    else:
        raise ValueError(
            "local_sgd: expected deadline to be seconds from now, a datetime, or a text such as '18:00' or "
            f"'2030-01-31 18:00', got {deadline!r}"
        )
    if end_s <= now_s:
        raise ValueError(f"local_sgd: the deadline {deadline!r} has passed; give a later one")
    return end_s


def _parse_time(text: str, now_s: float) -> datetime | None:
    """Parses a date and time, or a time of day as its next occurrence; None if ``text`` is neither."""
    text = re.sub(r"(^| )(\d:)", r"\g<1>0\2", text.strip())  # 9:30 becomes 09:30
    with suppress(ValueError):
        clock_time = time_of_day.fromisoformat(text)
        now = datetime.fromtimestamp(now_s, clock_time.tzinfo)
        today = datetime.combine(now.date(), clock_time)
        return today if today > now else today + timedelta(days=1)
    with suppress(ValueError):
        return datetime.fromisoformat(text)
    return None


def _parse_budget(budget: object) -> tuple[float, float | None]:
    """Returns the bytes of a budget and its period in seconds, which is None for the whole run."""
    if isinstance(budget, (int, float)) and not isinstance(budget, bool) and 0 < budget < math.inf:
        return float(budget), None
    match = _BUDGET.fullmatch(budget.strip()) if isinstance(budget, str) else None
    if match is not None and float(match["number"]) > 0.0:
        nbytes = float(match["number"]) * _UNITS[match["unit"]]
        period = match["period"]
        if period is None:
            return nbytes, None
        if period not in _PERIODS_S:
            period = period.removesuffix("s")  # a plural
        if period in _PERIODS_S:
            return nbytes, _PERIODS_S[period]
    raise ValueError(
        "local_sgd: expected budget to be a number of bytes, or a text such as '500 MB' or '2 GB per day', "
        f"got {budget!r}; B is a byte, and a period is one of {', '.join(_PERIODS_S)}"
    )
