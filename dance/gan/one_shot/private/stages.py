"""The order of messages: what each stage sends, in which shape, and with which noise.

first   how many images each class has, and their means         -> means, a radius and the sizes below
second  how images spread around the mean of their class        -> the directions that matter, centres
step    twice, unless a class has one part: how far images are
        from the nearest centre of their class                  -> better centres, a smaller radius
last    how many images each part has, and how they spread      -> the generator

Images are described by their lowest DCT frequencies, and later by their principal directions. "Noise" is
always a standard deviation, for a sum to which one image adds a norm of at most 1.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from dance.gan.one_shot.private.budget import epsilon_of, noise_for

# Each stage's share of the budget, with one mixture component (part) per class or several; they sum to 1.
ONE_PART = {"first": (0.12,), "second": (0.16,), "last": (0.72,)}
SEVERAL_PARTS = {"first": (0.12,), "second": (0.16,), "step": (0.07, 0.07), "last": (0.58,)}
MOST_PARTS = 10
MOST_FREQUENCIES = 196
# Clipping norm as a fraction of the largest possible norm: few images exceed it in weighted DCT space.
_RADIUS_FRACTION = 0.5
# Rounding steps per standard deviation of a node's noise with secure sums, where rounding errors add up.
SECURE_STEPS = 2


class Sizes(NamedTuple):
    """The sizes that the hub chooses from the noisy counts and sends to all nodes."""

    parts: int
    """Mixture components per class."""
    frequencies: int
    directions: int


class Stage(NamedTuple):
    name: str
    noise: float


@dataclass(frozen=True)
class PrivacyParams:
    """The public parameters of a run, which all nodes know before the first message."""

    image_shape: tuple[int, ...]
    classes: int
    epsilon: float
    delta: float
    secure: int = 0
    """The number of nodes under secure aggregation; 0: the hub receives each node's sums."""

    @property
    def frequencies(self) -> int:
        """The number of DCT coefficients of an image, before the hub has chosen fewer."""
        return min(MOST_FREQUENCIES, math.prod(self.image_shape))

    @property
    def first_radius(self) -> float:
        """The clipping norm of an image's weighted coefficients; its values are from -1/2 to 1/2."""
        return _RADIUS_FRACTION * math.sqrt(math.prod(self.image_shape)) / 2

    @cached_property
    def full_budget_noise(self) -> float:
        """The deviation of noise that would spend the whole budget on one message."""
        return noise_for(self.epsilon, self.delta)

    def noises(self, parts: int) -> list[Stage]:
        """Returns the stages in order, each with the deviation of its noise."""
        budget_shares = ONE_PART if parts == 1 else SEVERAL_PARTS
        stages = []
        for name, shares in budget_shares.items():
            stages += [Stage(name, self.full_budget_noise / math.sqrt(share)) for share in shares]
        return stages

    @property
    def node_noise_fraction(self) -> float:
        """The fraction of a stage's noise deviation that each node adds.

        With secure aggregation nodes split the noise. That of a third of them, and of at least one, is
        discounted: they may collude with the hub, and each node knows its own noise.
        """
        if not self.secure:
            return 1.0
        num_colluders = max(1, self.secure // 3)
        return float((self.secure - num_colluders) ** -0.5)

    @property
    def node_noise(self) -> float:
        """The noise that protects a node's messages without masks; the ledger records this value."""
        return self.full_budget_noise * self.node_noise_fraction

    @property
    def node_epsilon(self) -> float:
        """The epsilon that a node's own noise gives, even if the masks of secure sums are removed."""
        return epsilon_of(self.node_noise, self.delta) if self.secure else self.epsilon

    @property
    def received_noise(self) -> float:
        """The noise in each sum, or in the total, that the hub receives, in units of a stage's noise."""
        return self.node_noise_fraction * math.sqrt(max(1, self.secure))

    @property
    def unit(self) -> float:
        """The step to which nodes round their sums, in units of a stage's noise."""
        return self.node_noise_fraction / (SECURE_STEPS if self.secure else 1)

    def sums_shape(self, stage: str, sizes: Sizes | None) -> tuple[int, int]:
        """Returns the shape of a node's message. sizes: None before the first answer."""
        if sizes is None:
            return self.classes, 2 + self.frequencies  # a count, a squared norm and a vector
        if stage == "second":
            return 1, _triangle_numel(sizes.frequencies)
        num_slots = self.classes * sizes.parts
        if stage == "step":
            return num_slots, 2 + sizes.directions  # as in the first stage
        assert stage == "last"
        return num_slots, 1 + sizes.directions + _triangle_numel(sizes.directions)  # count, vector, products

    def answer_numel(self, stage: str, sizes: Sizes | None) -> int:
        """Returns the number of elements in the hub's answer, of which the first is always the radius."""
        if sizes is None:
            means_numel = self.classes * self.frequencies
            return 1 + len(Sizes._fields) + means_numel
        directions_numel = sizes.frequencies * sizes.directions if stage == "second" else 0
        centres_numel = self.classes * sizes.parts * sizes.directions
        return 1 + directions_numel + centres_numel


def _triangle_numel(size: int) -> int:
    """Returns the number of distinct elements of a symmetric matrix."""
    return size * (size + 1) // 2
