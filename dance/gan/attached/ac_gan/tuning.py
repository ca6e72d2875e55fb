"""`Tuning`: the settings that the G-Node may change during a run."""

from __future__ import annotations

import math
from dataclasses import dataclass

from dance.codecs import Codec
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.codecs import LIMITS, Codecs
from dance.gan.attached.base.rules import (
    DEFAULT_GOSSIP_EVERY,
    MAX_LAG,
    MEAN_CODEC,
)
from dance.gan.attached.links.controller import STANDARD_LEVEL

RARE_GOSSIP_EVERY = 160
GOSSIP_INTERVALS = (DEFAULT_GOSSIP_EVERY, 40, 80, RARE_GOSSIP_EVERY)
LEVELS = (
    {kind: limits.fine for kind, limits in LIMITS.items()},
    {kind: limits.safe for kind, limits in LIMITS.items()},
    {kind: limits.congested for kind, limits in LIMITS.items()},
)
_MAX_AUTOMATIC_LAG = 6  # beyond it, more steps no longer make up for the loss in quality


@dataclass(frozen=True)
class Tuning:
    """The settings of one site. In lock step all have the same lag and interval."""

    lag: int
    gossip_every: int  # the steps in which each weight of a discriminator is gossiped once
    level: int  # in `LEVELS`
    feedback_bits: float = 0.0  # for each value of matched images

    def __post_init__(self) -> None:
        has_codecs = 0 <= self.level < len(LEVELS) and 0 <= self.feedback_bits < math.inf
        if not (0 <= self.lag <= MAX_LAG and self.gossip_every >= 1 and has_codecs):
            raise ValueError(f"{self} is out of range")


def make_first_tuning(options: Options) -> Tuning:
    """Returns the settings until the links are measured."""
    lag = options.choice.pipeline
    return Tuning(lag if isinstance(lag, int) else 0, options.method.every, STANDARD_LEVEL)


def get_max_lag(options: Options) -> int:
    lag = options.choice.pipeline
    return _MAX_AUTOMATIC_LAG if lag == "auto" else lag or 0


def make_levels(codecs: Codecs) -> list[dict[str, Codec]]:
    """Returns the codecs of each level by kind. Those that the script has set apply at all levels."""
    return [{**level, "discriminator": MEAN_CODEC, **codecs.fixed_codecs} for level in LEVELS]
