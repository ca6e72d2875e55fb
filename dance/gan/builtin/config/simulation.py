"""Parses --compute and --stragglers, which say how fast simulated nodes are.

Nodes are numbered from 0: first the G-Nodes, and then the D-Nodes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from dance.bandwidth.link import parse_node_values
from dance.bandwidth.units import parse_seconds
from dance.base.records import NonNegative, convert
from dance.codecs.packet import derive_seed
from dance.gan.common.settings import refusal

# The shares of a node's training time per round. A forward pass costs one unit per image, and a backward pass
# two: one for the weights and one for the inputs. Coding and mixing are not modelled.
GENERATE = 1 / 3  # G: b images forward
ABSORB = 2 / 3  # G: their feedback backward
UPDATE = 3 / 4  # D: 2b images forward and backward
FEEDBACK = 1 / 4  # D: b images forward, and backward without the weights
WHOLE = 1.0  # a G and a D at one node


@dataclass(frozen=True)
class Speed:
    """A node's mean seconds per round, and the deviations of two lognormal factors of mean 1 on them."""

    seconds: NonNegative = 0.0
    spread: NonNegative = 0.0  # its factor is drawn once per node
    jitter: NonNegative = 0.0  # its factor is drawn in every round


@dataclass(frozen=True)
class Straggler:
    """The probability that a node has a slow round, and the factor on its time then."""

    probability: float
    factor: float


@dataclass(frozen=True)
class Computing:
    """Virtual seconds of training by node and round. They follow from the seed, so there is no state."""

    speeds: Mapping[int, Speed]
    stragglers: Mapping[int, Straggler]
    seed: int

    def seconds(self, node: int, round_: int) -> float:
        """Returns how long `node` trains in a round; 0 for a node without a speed."""
        speed = self.speeds.get(node, Speed())
        node_rng = Random(derive_seed(self.seed, 0, node, "speed", "compute"))
        round_rng = Random(derive_seed(self.seed, round_, node, "jitter", "compute"))
        seconds = speed.seconds * _draw_factor(node_rng, speed.spread) * _draw_factor(round_rng, speed.jitter)
        straggler = self.stragglers.get(node)
        if straggler is not None and round_rng.random() < straggler.probability:
            seconds *= straggler.factor
        return seconds


def _draw_factor(rng: Random, deviation: float) -> float:
    """Draws from the lognormal distribution of mean 1 whose logarithm has this deviation."""
    return rng.lognormvariate(-(deviation**2) / 2, deviation)


def parse_computing(
    compute: str | None, stragglers: str | None, num_nodes: int, seed: int
) -> Computing | None:
    """Returns the compute times that `--compute` and `--stragglers` describe; None without `--compute`."""
    if compute is None:
        if stragglers is not None:
            raise refusal("stragglers", f"{stragglers!r} slow down virtual compute times; add --compute 20ms")
        return None
    straggler_by_node = (
        {} if stragglers is None else parse_node_values(stragglers, num_nodes, _parse_straggler)
    )
    speed_by_node = parse_node_values(compute, num_nodes, _parse_speed)
    return Computing(speed_by_node, straggler_by_node, seed)


def _parse_speed(text: str) -> Speed:
    """Parses a text such as "20ms,spread=0.5,jitter=0.1"."""
    duration, *assignments = text.split(",")
    with suppress(ValueError):
        deviations = {}
        for assignment in assignments:
            name, _, value = assignment.partition("=")
            deviations[name.strip()] = float(value)
        if deviations.keys() <= {"spread", "jitter"}:
            return convert({"seconds": parse_seconds(duration), **deviations}, Speed)
    raise refusal("compute", f"{text!r}: expected values of at least 0, such as 20ms,spread=0.5,jitter=0.1")


def _parse_straggler(text: str) -> Straggler:
    """Parses a text such as "0.1x5"."""
    with suppress(ValueError):
        probability, factor = map(float, text.split("x"))
        if 0 <= probability <= 1 and 1 <= factor < math.inf:
            return Straggler(probability, factor)
    raise refusal("stragglers", f"{text!r}: expected a probability and a factor of at least 1, such as 0.1x5")
