"""`Tuning`: the settings that the G-Node may change during a run."""

from __future__ import annotations

from dataclasses import dataclass

from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.codecs import Codecs
from dance.gan.attached.base.rules import (
    MAX_LAG,
    MEAN_CODEC,
)

DEFAULT_GOSSIP_EVERY = 20
RARE_GOSSIP_EVERY = 160
GOSSIP_INTERVALS = (DEFAULT_GOSSIP_EVERY, 40, 80, RARE_GOSSIP_EVERY)
# From finest to coarsest. Fewer bits for images or inputs would spoil the samples.
LEVELS = (
    {"input": "fp16", "sample": "fp16", "image": "int8", "feedback": "eden:bits=4"},
    {"input": "int8", "sample": "int8", "image": "int4", "feedback": "eden:bits=2"},
    {"input": "int8", "sample": "int8", "image": "int4", "feedback": "eden:bits=1"},
)
STANDARD_LEVEL = 1
_MAX_AUTOMATIC_LAG = 6  # beyond it, more steps no longer make up for the loss in quality


@dataclass(frozen=True)
class Tuning:
    """The settings of one site. Only the level may differ from those of the others."""

    lag: int
    gossip_every: int  # the steps in which each weight of a discriminator is gossiped once
    level: int  # in `LEVELS`

    def __post_init__(self) -> None:
        if not (0 <= self.lag <= MAX_LAG and self.gossip_every >= 1 and 0 <= self.level < len(LEVELS)):
            raise ValueError(f"{self} is out of range")


def make_first_tuning(options: Options) -> Tuning:
    """Returns the settings until the links are measured."""
    lag = options.choice.pipeline
    return Tuning(lag if isinstance(lag, int) else 0, options.method.every, STANDARD_LEVEL)


def get_max_lag(options: Options) -> int:
    lag = options.choice.pipeline
    return lag if isinstance(lag, int) else _MAX_AUTOMATIC_LAG


def make_levels(codecs: Codecs) -> list[dict[str, Codec]]:
    """Returns the codecs of each level by kind. Those that the script has set apply at all levels."""
    levels = [{kind: to_codec(text) for kind, text in level.items()} for level in LEVELS]
    return [{"discriminator": MEAN_CODEC, **level, **codecs.fixed_codecs} for level in levels]
