"""Checks of `LocalSGD`'s arguments, and the limits of a run: steps, deadline and byte budget."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from datetime import datetime, timedelta
from datetime import time as time_of_day
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import SPARSE, Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.local_sgd.outer import averaging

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
_PERIODS_S = {"second": 1.0, "minute": 60.0, "hour": 3600.0, "day": 86400.0, "week": 604800.0}
_PERIODS_S |= {"s": 1.0, "min": 60.0, "h": 3600.0, "month": 30 * 86400.0}
_BUDGET = re.compile(
    r"(?P<number>\d+(?:\.\d*)?|\.\d+)\s*(?P<unit>[kKMGT]?|[KMG]i)B"
    r"(?:\s*(?:/|an?\s|per\s|each\s|every\s)\s*(?P<period>[a-z]+))?"
)
_TIMESTAMP_S = 1e9  # 32 years: a larger deadline is in seconds since 1970

LONGEST = 1024
"""The longest interval that is chosen automatically, unless a budget requires a longer one."""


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
    def of(cls, steps: int | None, deadline: Any, budget: Any, now_s: float) -> Limits:
        """Returns the limits of a run that begins at ``now_s``, in seconds since 1970."""
        if steps is not None and (isinstance(steps, bool) or not isinstance(steps, int) or steps < 1):
            raise ValueError(
                f"local_sgd: expected steps to be a number of inner steps, at least 1, got {steps!r}; leave "
                "it out if it is not known"
            )
        end_s = None if deadline is None else _end_s(deadline, now_s)
        nbytes, period_s = (None, None) if budget is None else _budget(budget)
        if nbytes is not None and period_s is None and steps is None and end_s is None:
            raise ValueError(
                f"local_sgd: a budget of {budget!r} for the whole run is spread over it; pass steps or "
                "deadline, too, or write '2 GB a day'"
            )
        return cls(steps=steps, end_s=end_s, nbytes=nbytes, period_s=period_s)


def _end_s(deadline: Any, now_s: float) -> float:
    end = _time_of(deadline, now_s) if isinstance(deadline, str) else deadline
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


def _time_of(text: str, now_s: float) -> datetime | None:
    """Parses a date and time, or a time of day as its next occurrence; None if ``text`` is neither."""
    for kind in (time_of_day, datetime):
        try:
            found = kind.fromisoformat(re.sub(r"(^| )(\d:)", r"\g<1>0\2", text.strip()))
        except ValueError:
            continue
        if isinstance(found, datetime):
            return found
        now = datetime.fromtimestamp(now_s, found.tzinfo)
        today = datetime.combine(now.date(), found)
        return today if today > now else today + timedelta(days=1)
    return None


def _budget(budget: Any) -> tuple[float, float | None]:
    """Returns the bytes of a budget and its period in seconds, which is None for the whole run."""
    if isinstance(budget, (int, float)) and not isinstance(budget, bool) and 0 < budget < math.inf:
        return float(budget), None
    found = _BUDGET.fullmatch(budget.strip()) if isinstance(budget, str) else None
    period = None if found is None else found["period"]
    periods = [period] if period is None or period in _PERIODS_S else [period.removesuffix("s")]
    if found is None or float(found["number"]) == 0.0 or periods[0] not in (None, *_PERIODS_S):
        raise ValueError(
            "local_sgd: expected budget to be a number of bytes, or a text such as '500 MB' or '2 GB a day', "
            f"got {budget!r}; B is a byte, and a period is one of {', '.join(_PERIODS_S)}"
        )
    nbytes = float(found["number"]) * _UNITS[found["unit"]]
    return nbytes, None if periods[0] is None else _PERIODS_S[periods[0]]


def as_codec(given: Any) -> Any:
    """Parses a codec string; returns "auto", a policy, a codec and None unchanged."""
    return to_codec(given) if isinstance(given, str) and given != "auto" else given


def check_arguments(
    every: Any, delay: Any, decay: Any, outer_optimizer: Any, feedback: Any, limits: Limits
) -> None:
    """Raises ValueError for invalid arguments of `LocalSGD`."""
    automatic = every == "auto"
    if not automatic and limits != Limits():
        raise ValueError(f"local_sgd: steps, deadline and budget need every='auto', got every={every!r}")
    if not automatic and (isinstance(every, bool) or not isinstance(every, int) or every < 1):
        raise ValueError(
            f"local_sgd: expected every to be a number of steps, at least 1, or 'auto', got {every!r}"
        )
    most = LONGEST if automatic else every
    if delay is not None and (
        isinstance(delay, bool) or not isinstance(delay, int) or not 0 <= delay <= most
    ):
        raise ValueError(
            f"local_sgd: expected delay to be a number of steps, at most the {most} of every, got "
            f"{delay!r}; a quarter of every costs no quality"
        )
    if decay is not None and not 0.0 <= decay <= 1.0:
        raise ValueError(
            f"local_sgd: expected decay, the part of the errors that is kept, in [0, 1], got {decay!r}"
        )
    if isinstance(outer_optimizer, torch.optim.Optimizer) or not callable(outer_optimizer or averaging):
        raise ValueError(
            "local_sgd: expected outer_optimizer to make an optimizer from a list of tensors, got "
            f"{type(outer_optimizer).__name__}; pass functools.partial(torch.optim.SGD, lr=0.5), say"
        )
    if automatic and (outer_optimizer is not None or feedback is False):
        raise ValueError(
            "local_sgd: every='auto' has an outer step for each codec, which needs feedback; leave "
            "outer_optimizer and feedback out, or pass a number as every"
        )


def check_low_memory(decay: Any, outer_optimizer: Any, feedback: Any, *, atomic: bool) -> None:
    """Raises ValueError for options that need the float32 copies which ``low_memory`` omits."""
    needs = {"decay": decay is not None, "outer_optimizer": outer_optimizer is not None}
    needs |= {"an ErrorFeedback": not isinstance(feedback, bool), "recovery from lost nodes": atomic}
    for name, given in needs.items():
        if given:
            raise ValueError(f"local_sgd: {name} needs float32 copies of the model; leave low_memory out")


def check_low_rank(rank: Any, every: Any, codec: Any) -> None:
    """Raises ValueError unless factors of ``rank`` can be sent with these arguments."""
    if isinstance(rank, bool) or not isinstance(rank, int) or not 1 <= rank <= 4096:
        raise ValueError(f"local_sgd: expected low_rank to be a number from 1 to 4096, got {rank!r}")
    if every == "auto" or not isinstance(codec, Codec) or isinstance(codec, (*SPARSE, Uncompressed)):
        raise ValueError(
            f"local_sgd: low_rank needs a number as every and a dense codec, got every={every!r} and "
            f"{codec}; pass codec='eden:bits=2', say"
        )


def check_nodes(group: Any, members: Any, min_nodes: Any) -> None:
    """Raises ValueError unless the ranks are either ``members`` or those of a process group."""
    if members is not None and group is not None:
        raise ValueError("local_sgd: members make their own groups; pass them or a group, not both")
    if members is None and min_nodes != 1:
        raise ValueError(
            f"local_sgd: min_nodes={min_nodes!r} needs members, since a process group cannot lose a rank; "
            "pass them, or leave it out"
        )
    if members is None and not dist.is_initialized():
        raise ValueError(
            "local_sgd: torch.distributed is not initialised; run under torchrun and call "
            "torch.distributed.init_process_group('gloo')"
        )
