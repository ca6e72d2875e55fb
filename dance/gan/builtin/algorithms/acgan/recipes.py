"""The recipes of a run, and tables of their times over links.

As in Oboe (Akhtar et al., SIGCOMM 2018) `dance calibrate gan` computes, for each mean rate and deviation of a
link, the seconds that each recipe needs to the target; a run looks up the link that it measures.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

import dance
from dance.bandwidth import LinkEstimate
from dance.gan.builtin.config.image_blocks import codec_text
from dance.policy.table import format_table_json, interpolate, read_table, validate_seconds

FORMAT = "dance gan calibration"
KINDS = ("gossip", "image", "feedback")
Array = npt.NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A codec for each kind of message, as texts, and the rounds between two gossips (H)."""

    gossip: str
    image: str
    feedback: str
    period: int

    def __post_init__(self) -> None:
        for name in KINDS:
            # This raises ValueError for an unknown codec. Any image size serves to resolve `block=image`.
            dance.codec(codec_text(getattr(self, name), 64))
        if self.period < 1:
            raise ValueError(f"recipe: expected a period of at least 1 round, got {self.period}")

    def __str__(self) -> str:
        return f"gossip {self.gossip} every {self.period}, images {self.image}, feedback {self.feedback}"


# Rounds that each recipe needs to reach the same FID, relative to uncompressed messages in every round.
# `benchmarks.generators.rounds` measured them: geometric mean over three coarse targets, three seeds,
# on digits, four D-Nodes with three classes each, through the hub, with beta1=0.5 and a one-bit gossip step
# of 0.5. Other data, networks and settings give other ratios, and differences of a tenth are noise.
ROUNDS: dict[Recipe, float] = {
    Recipe(gossip="none", period=1, image="none", feedback="none"): 1.0,
    Recipe(gossip="none", period=1, image="int8", feedback="sign:block=image"): 1.35,
    Recipe(gossip="int8", period=1, image="int8", feedback="sign:block=image"): 1.15,
    Recipe(gossip="int8", period=3, image="int8", feedback="sign:block=image"): 1.77,
    Recipe(gossip="int8", period=10, image="int8", feedback="sign:block=image"): 2.0,
    Recipe(gossip="sign", period=1, image="int8", feedback="sign:block=image"): 1.14,
    Recipe(gossip="sign", period=1, image="int4", feedback="sign:block=image"): 1.26,
    Recipe(gossip="sign", period=3, image="int4", feedback="sign:block=image"): 1.77,
    Recipe(gossip="sign", period=10, image="int4", feedback="sign:block=image"): 1.76,
    Recipe(gossip="sign", period=30, image="int4", feedback="sign:block=image"): 1.96,
}


@dataclass(frozen=True, kw_only=True, eq=False)
class RecipeTable:
    """`seconds[i, j, r]` to the target with recipes[r] over a link of mbps[i] Mbit/s on average.

    deviations[j] is the link's standard deviation over its mean. Axes are ascending. `about` is metadata.
    """

    mbps: tuple[float, ...]
    deviations: tuple[float, ...]
    recipes: tuple[Recipe, ...]
    seconds: Array
    about: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        object.__setattr__(self, "seconds", validate_seconds(self, ("mbps", "deviations"), self.recipes))

    def at(self, mbps: float, deviation: float) -> Array:
        """Returns the seconds of each recipe, interpolated in log rate, log seconds and deviation.

        Beyond the ends of an axis the last entry counts.
        """
        clamped_mbps = min(max(mbps, self.mbps[0]), self.mbps[-1])
        log_seconds = interpolate(np.log(self.seconds), np.log(np.array(self.mbps)), math.log(clamped_mbps))
        return np.exp(interpolate(log_seconds, np.array(self.deviations), deviation))

    def seconds_over(self, down: LinkEstimate, up: LinkEstimate) -> Array:
        """Returns the seconds of each recipe over the slower of two links."""
        link = min(down, up, key=lambda estimate: estimate.rate_mbps)
        return self.at(link.rate_mbps, link.deviation)

    @property
    def initial_index(self) -> int:
        """The recipe before any measurement: the best over the slowest, least steady link."""
        return int(self.seconds[0, -1].argmin())

    @cached_property
    def digest(self) -> int:
        return short_digest(self.to_json())

    def to_json(self) -> str:
        recipes = [asdict(recipe) for recipe in self.recipes]
        return format_table_json(FORMAT, self, mbps=self.mbps, deviations=self.deviations, recipes=recipes)


def short_digest(text: str) -> int:
    """Returns 24 bits of a hash, which a float32 holds, for nodes to check that their recipes are equal."""
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=3).digest(), "little")


def read_recipes(path: str | Path) -> RecipeTable:
    """Reads a file of `dance calibrate gan`. Raises ValueError that says what is wrong with it."""
    return read_table(
        path, FORMAT, RecipeTable, "dance calibrate gan", recipes=[lambda fields: Recipe(**fields)]
    )
