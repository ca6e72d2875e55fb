"""The settings of a simulated run as functions of node and round: compute times, and lost nodes."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from statistics import NormalDist

from dance.bandwidth.link import of_nodes
from dance.bandwidth.units import parse_seconds
from dance.codecs.packet import derive_seed
from dance.gan.config import RunConfig
from dance.gan.config.settings import refusal

# Shares of a node's training per round. A forward pass is one unit per image, a backward pass two: one for
# the weights, one for the inputs. G: b images each way. D: 2b images both ways, then b for the feedback,
# without weights. Coding and mixing are not modelled.
GENERATE, ABSORB = 1 / 3, 2 / 3
UPDATE, FEEDBACK = 3 / 4, 1 / 4
WHOLE = 1.0  # a G and a D at one place

_CLAUSE = re.compile(r"(\d+(?:-\d+)?(?:,\d+(?:-\d+)?)*)@(\d+)(?:-(\d+))?")


@dataclass(frozen=True)
class Computing:
    """Virtual seconds of training by node and round; it has no state to save.

    speeds: mean seconds, and the deviations of two lognormal factors of mean 1: one per node (spread), one
    per node and round (jitter). stragglers: the probability of a slow round, and its factor.
    """

    speeds: Mapping[int, tuple[float, float, float]]
    stragglers: Mapping[int, tuple[float, float]]
    seed: int

    def seconds(self, node: int, round_: int) -> float:
        """Returns how long `node` trains in a round; 0 for a node without a speed."""
        seconds, spread, jitter = self.speeds.get(node, (0.0, 0.0, 0.0))
        for deviation, step, key in ((spread, 0, "speed"), (jitter, round_, "jitter")):
            if deviation:
                normal = NormalDist().inv_cdf(self._uniform(node, step, key))
                seconds *= math.exp(deviation * normal - deviation * deviation / 2.0)
        probability, factor = self.stragglers.get(node, (0.0, 1.0))
        slow = probability and self._uniform(node, round_, "straggler") < probability
        return seconds * factor if slow else seconds

    def _uniform(self, node: int, round_: int, key: str) -> float:
        return ((derive_seed(self.seed, round_, node, key, "compute") >> 11) + 0.5) / (1 << 53)


def parse_computing(
    compute: str | None, stragglers: str | None, num_nodes: int, seed: int
) -> Computing | None:
    """Returns the model of `--compute` and `--stragglers`; None without the first."""
    if compute is None and stragglers is not None:
        raise refusal("stragglers", f"{stragglers!r} slow down virtual compute times; add --compute 20ms")
    slow = {} if stragglers is None else of_nodes(stragglers, num_nodes, _straggling)
    return None if compute is None else Computing(of_nodes(compute, num_nodes, _speed), slow, seed)


def _speed(text: str) -> tuple[float, float, float]:
    first, *rest = text.split(",")
    with suppress(ValueError):
        options = {name.strip(): float(value) for name, _, value in (item.partition("=") for item in rest)}
        seconds, spread, jitter = parse_seconds(first), options.pop("spread", 0.0), options.pop("jitter", 0.0)
        if seconds is not None and not options and all(0 <= x < math.inf for x in (seconds, spread, jitter)):
            return seconds, spread, jitter
    raise refusal("compute", f"{text!r}: expected values of at least 0, such as 20ms,spread=0.5,jitter=0.1")


def _straggling(text: str) -> tuple[float, float]:
    with suppress(ValueError):
        probability, factor = map(float, text.split("x"))
        if 0 <= probability <= 1 <= factor < math.inf:
            return probability, factor
    raise refusal("stragglers", f"{text!r}: expected a probability and a factor of at least 1, such as 0.1x5")


def parse_losses(config: RunConfig) -> Callable[[int], frozenset[int]]:
    """Returns a function from a number of rounds done to the nodes that are lost in the next one.

    Raises ValueError for a text that cannot be read, and for a node that must not be lost.
    """
    spans: list[tuple[int, int, float]] = []
    for text in config.lose:
        match = _CLAUSE.fullmatch(text)
        if match is None:
            raise refusal(
                "lose", f"cannot read {text!r}; expected NODES@ROUNDS: 3@200, 5@300-400 or 2,6-9@50"
            )
        start, end = int(match[2]), float(match[3] or "inf")
        if not 1 <= start < end:
            raise refusal("lose", f"{text}: expected a first round of at least 1 and a later last one")
        for group in match[1].split(","):
            first, _, last = group.partition("-")
            for node in range(int(first), int(last or first) + 1):
                _check(config, text, node)
                spans.append((node, start, end))

    def lost(done: int) -> frozenset[int]:
        return frozenset(node for node, start, end in spans if start <= done < end)

    for _, start, _ in spans:
        if len(lost(start)) == config.d_nodes:
            raise refusal("lose", f"no D-Node is left after round {start}; keep one")
    return lost


def _check(config: RunConfig, text: str, node: int) -> None:
    """Raises ValueError for a node that cannot be lost."""
    first_d = config.num_nodes - config.d_nodes
    if config.spec.pooled:
        raise refusal("lose", f"{text}: {config.algorithm} has one node; use another --algorithm")
    if config.spec.private:
        raise refusal("lose", f"{text}: the sums of {config.algorithm} need every node; drop it")
    if node == 0 and first_d == 0:
        raise refusal("lose", f"{text}: the generator of node 0 is the one that is evaluated; lose another")
    if not first_d <= node < config.num_nodes:
        nodes = f"D-Nodes are {max(1, first_d)} to {config.num_nodes - 1}"
        what = "is a G-Node" if node < first_d else "does not exist"
        raise refusal("lose", f"{text}: node {node} {what}; {nodes}")
