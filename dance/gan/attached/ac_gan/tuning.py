"""`Tuning`: the settings that the G-Node may change during a run."""

from __future__ import annotations

import math
from dataclasses import dataclass

from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.rules import DEFAULT_GOSSIP_EVERY, MAX_LAG

RARE_GOSSIP_EVERY = 160
GOSSIP_INTERVALS = (DEFAULT_GOSSIP_EVERY, 40, 80, RARE_GOSSIP_EVERY)
_MAX_AUTOMATIC_LAG = 6  # beyond it, more steps no longer make up for the loss in quality


@dataclass(frozen=True)
class Tuning:
    """The settings of one site. In lock step all have the same lag and interval."""

    lag: int
    gossip_every: int  # the steps in which each weight of a discriminator is gossiped once
    value_s: float | None = None  # for which each value of its messages may occupy its link
    averages: bool = False  # whether the discriminators take their mean instead of gossip

    def __post_init__(self) -> None:
        if not (0 <= self.lag <= MAX_LAG and self.gossip_every >= 1 and 0 <= (self.value_s or 0) < math.inf):
            raise ValueError(f"{self} is out of range")


def make_first_tuning(options: Options) -> Tuning:
    """Returns the settings until the links are measured."""
    lag = options.choice.pipeline
    return Tuning(lag if isinstance(lag, int) else 0, options.method.every)


def get_max_lag(options: Options) -> int:
    lag = options.choice.pipeline
    return _MAX_AUTOMATIC_LAG if lag == "auto" else lag or 0
