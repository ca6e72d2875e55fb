"""The adaptive layout, which begins data parallel, and becomes model parallel if the nodes' data differ.

Per byte the data parallel layout learns faster at first, but on skewed data it stops at a poor average. So
each node sketches where its own steps have moved its networks in the last periods before the decision, and
the hub measures how much of the nodes' differences recurs (`dance.gan.skew`).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan import skew
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models.weights import read_weights

SECOND_ROWS = ("model-parallel", "data-parallel")
_NUM_PERIODS = 3


def find_switch_round(config: RunConfig) -> int | None:
    """Returns the round after which the adaptive layout decides, or None for all other runs."""
    if (config.algorithm, config.layout) != ("ac-gan", "adaptive"):
        return None
    period = config.acgan.sync_period
    return max(math.ceil(config.acgan.switch_after / period), _NUM_PERIODS) * period


class Decision:
    """What one node knows of the decision.

    Attributes:
        sketches: Of this node's steps, with a row for each measured period.
        skew: The result, once the hub has decided, and if there are several nodes.
        switched: The round after which the run has become model parallel, if it has.
    """

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._switch_round = find_switch_round(config) or 0
        self._sketcher: skew.Sketcher | None = None
        self.sketches = torch.zeros(_NUM_PERIODS, skew.SIZE)
        self.skew: float | None = None
        self.switched: int | None = None

    @contextmanager
    def watch(self, round_index: int, *networks: nn.Module) -> Iterator[None]:
        """Sketches the change of ``networks`` in the block, if the round is one of the measured ones."""
        period = (self._switch_round - 1 - round_index) // self._config.acgan.sync_period
        if not 0 <= period < _NUM_PERIODS:
            yield
            return
        before = torch.cat([read_weights(network) for network in networks])
        yield
        change = torch.cat([read_weights(network) for network in networks]) - before
        self._sketcher = self._sketcher or skew.Sketcher(len(change), seed=0, device=change.device)
        self.sketches[period] += self._sketcher(change).cpu().nan_to_num(0.0, 0.0, 0.0)

    def decide(self, sketches: Sequence[Tensor]) -> None:
        """At the hub, takes the `sketches` of all nodes."""
        if len(sketches) > 1:
            self.skew = fmean(skew.skew(*pair) for pair in pairwise(torch.stack(list(sketches), 1)))
            self.switched = self._switch_round if self.skew > self._config.acgan.switch_above else None

    @property
    def row(self) -> str:
        """The row of the recipes with which the run continues."""
        return "data-parallel" if self.switched is None else "model-parallel"

    def metrics(self) -> dict[str, Any]:
        return {"skew": self.skew, "switched": self.switched} if self._switch_round else {}

    def state_dict(self) -> dict[str, Any]:
        return {"sketches": self.sketches, **self.metrics()} if self._switch_round else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the entries that ``state`` has; it may be the result of `metrics`."""
        self.sketches = state.get("sketches", self.sketches)
        self.skew = state.get("skew")
        self.switched = state.get("switched")
