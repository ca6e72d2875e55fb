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
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan import skew
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.models.weights import flatten, list_trained

SECOND_ROWS = ("model-parallel", "data-parallel")
_NUM_PERIODS = 3


def find_switch_round(config: RunConfig) -> int | None:
    """Returns the round after which the adaptive layout decides, or None for all other runs."""
    if (config.algorithm, config.layout) != ("ac-gan", "adaptive"):
        return None
    period = config.acgan.sync_period
    return max(math.ceil(config.acgan.switch_after / period), _NUM_PERIODS) * period


def find_saved_row(checkpoints: Path) -> str | None:
    """Returns the second row in which the hub has saved. A folder alone may be that of a killed run."""
    rows = [row for row in SECOND_ROWS if (checkpoints / row).is_dir()]
    return next((row for row in rows if CheckpointFiles(checkpoints / row, HUB).read_newest()), None)


class Decision:
    """What one node knows of the decision.

    Attributes:
        skew: The result, once the hub has decided, and if there are several nodes.
        switched: The round after which the run has become model parallel, if it has.
    """

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._switch_round = find_switch_round(config) or 0
        self._period = 0
        self._change: list[Tensor] = []  # that is not sketched yet
        self._sketches = torch.zeros(_NUM_PERIODS, skew.SIZE)
        self.skew: float | None = None
        self.switched: int | None = None

    @contextmanager
    def watch(self, round_index: int, *networks: nn.Module) -> Iterator[None]:
        """Sketches the change of ``networks`` in the block, if the round is one of the measured ones."""
        period = (self._switch_round - 1 - round_index) // self._config.acgan.sync_period
        if not 0 <= period < _NUM_PERIODS:
            yield
            return
        weights = [weight.detach() for network in networks for weight in list_trained(network).values()]
        if period != self._period:
            self._add_change()
            self._period = period
        self._change = self._change or [torch.zeros_like(weight) for weight in weights]
        torch._foreach_sub_(self._change, weights)
        yield
        torch._foreach_add_(self._change, weights)

    def _add_change(self) -> None:
        if self._change:
            change = flatten(self._change)
            sketch = skew.Sketcher(len(change), seed=0, device=change.device)(change)
            self._sketches[self._period] += sketch.cpu().nan_to_num(0.0, 0.0, 0.0)
            self._change = []

    @property
    def sketches(self) -> Tensor:
        """The sketches of this node's steps, with a row for each measured period."""
        self._add_change()
        return self._sketches

    def decide(self, sketches: Sequence[Tensor]) -> None:
        """At the hub, takes the `sketches` of all nodes. Periods that no node has watched do not count."""
        periods = [rows for rows in torch.stack(list(sketches), 1) if rows.any()] if sketches else []
        if len(sketches) > 1 and len(periods) > 1:
            self.skew = fmean(skew.skew(*pair) for pair in pairwise(periods))
        is_skewed = self.skew is not None and self.skew > self._config.acgan.switch_above
        self.switched = self._switch_round if is_skewed else None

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
        self._sketches = state.get("sketches", self.sketches).clone()
        self.skew = state.get("skew")
        self.switched = state.get("switched")
