"""Parses --compute, --stragglers and --lose, which say how fast simulated nodes are and when they fail.

Nodes are numbered from 0: first the G-Nodes, and then the D-Nodes.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from statistics import NormalDist

from dance.bandwidth.link import parse_node_values
from dance.bandwidth.units import parse_seconds
from dance.base.records import NonNegative, convert
from dance.codecs.packet import derive_seed
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import refusal

# The shares of a node's training time per round. A forward pass costs one unit per image, and a backward pass
# two: one for the weights and one for the inputs. Coding and mixing are not modelled.
GENERATE = 1 / 3  # G: b images forward
ABSORB = 2 / 3  # G: their feedback backward
UPDATE = 3 / 4  # D: 2b images forward and backward
FEEDBACK = 1 / 4  # D: b images forward, and backward without the weights
WHOLE = 1.0  # a G and a D at one node

_NODE_RANGE = r"\d+(?:-\d+)?"
_LOSE_PATTERN = re.compile(rf"(?P<nodes>{_NODE_RANGE}(?:,{_NODE_RANGE})*)@(?P<start>\d+)(?:-(?P<end>\d+))?")
_SEED_BITS = 64
_MANTISSA_BITS = 53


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
        seconds = speed.seconds
        if speed.spread:
            seconds *= _lognormal_quantile(self._draw_uniform(node, 0, "speed"), speed.spread)
        if speed.jitter:
            seconds *= _lognormal_quantile(self._draw_uniform(node, round_, "jitter"), speed.jitter)
        straggler = self.stragglers.get(node)
        if straggler is not None and self._draw_uniform(node, round_, "straggler") < straggler.probability:
            seconds *= straggler.factor
        return seconds

    def _draw_uniform(self, node: int, round_: int, key: str) -> float:
        """Returns a pseudo-random number between 0 and 1 that depends only on the seed and the arguments."""
        bits = derive_seed(self.seed, round_, node, key, "compute")
        mantissa = bits >> (_SEED_BITS - _MANTISSA_BITS)
        return (mantissa + 0.5) / (1 << _MANTISSA_BITS)


def _lognormal_quantile(probability: float, deviation: float) -> float:
    """Returns a quantile of the lognormal distribution of mean 1 whose logarithm has this deviation."""
    z_score = NormalDist().inv_cdf(probability)
    return math.exp(deviation * z_score - deviation * deviation / 2.0)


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


@dataclass(frozen=True)
class _Outage:
    """A node is lost once `start` rounds are done, and is back once `end` are; `end` may be infinite."""

    node: int
    start: int
    end: float


def parse_lost_nodes(config: RunConfig) -> Callable[[int], frozenset[int]]:
    """Returns a function from a number of rounds done to the nodes that are lost in the next one.

    Raises ValueError for a text that cannot be read, and for a node that must not be lost.
    """
    outages = []
    for text in config.lose:
        for outage in _parse_outages(text):
            _check_can_lose(config, text, outage.node)
            outages.append(outage)

    def find_lost_nodes(rounds_done: int) -> frozenset[int]:
        return frozenset(outage.node for outage in outages if outage.start <= rounds_done < outage.end)

    for outage in outages:
        if len(find_lost_nodes(outage.start)) == config.d_nodes:
            raise refusal("lose", f"no D-Node is left after round {outage.start}; keep one")
    return find_lost_nodes


def _parse_outages(text: str) -> Iterator[_Outage]:
    """Yields an outage for each node in a text such as "2,6-9@300-400"."""
    match = _LOSE_PATTERN.fullmatch(text)
    if match is None:
        raise refusal("lose", f"cannot read {text!r}; expected NODES@ROUNDS: 3@200, 5@300-400 or 2,6-9@50")
    start = int(match["start"])
    end = float(match["end"]) if match["end"] else math.inf
    if not 1 <= start < end:
        raise refusal("lose", f"{text}: expected a first round of at least 1 and a later last one")
    for node_range in match["nodes"].split(","):
        bounds = [int(bound) for bound in node_range.split("-")]  # a single node is both bounds
        for node in range(bounds[0], bounds[-1] + 1):
            yield _Outage(node, start, end)


def _check_can_lose(config: RunConfig, text: str, node: int) -> None:
    """Raises ValueError for a node that cannot be lost. `text` is the value of --lose that names it."""
    first_d_node = config.num_nodes - config.d_nodes
    if config.spec.pooled:
        raise refusal("lose", f"{text}: {config.algorithm} has one node; use another --algorithm")
    if config.spec.private:
        raise refusal("lose", f"{text}: the sums of {config.algorithm} need every node; drop it")
    if node == 0 and first_d_node == 0:
        raise refusal("lose", f"{text}: the generator of node 0 is the one that is evaluated; lose another")
    if not first_d_node <= node < config.num_nodes:
        hint = f"D-Nodes are {max(1, first_d_node)} to {config.num_nodes - 1}"
        problem = "is a G-Node" if node < first_d_node else "does not exist"
        raise refusal("lose", f"{text}: node {node} {problem}; {hint}")
