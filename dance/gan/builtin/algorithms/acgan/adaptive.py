"""Adaptive AC-GAN: begins data parallel and becomes model parallel, at an exchange, if the data is skewed.

Per byte the data parallel layout learns faster at first, but on skewed data it stops at a poor average, where
the model parallel one continues. So at every exchange the hub measures how much of the workers' differences
persists from the one before (gan/skew.py, 4 kB per worker), and decides once, after enough rounds: the run
switches if the mean of the last measurements is above a threshold (benchmarks.generators.skew). A switch
sends one byte per node and direction: after an exchange all nodes hold the same reference and continue from
it, with a fresh Adam at the G-Nodes.

The ``reference`` is the average of the last exchange.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from torch import Tensor

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.acgan.data_parallel import DataParallel
from dance.gan.builtin.algorithms.acgan.model_parallel import ModelParallel
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.settings import AcganConfig
from dance.gan.builtin.data.node_data import NodeData

_LOG = logging.getLogger("dance.gan")

WINDOW = 2  # the last measurements, which are noisy, that are averaged


class Adaptive(Algorithm):
    """`layout` is the one in use; `switched` the round after which it became the model parallel one."""

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        self.layout: DataParallel | ModelParallel = DataParallel(config, exchange, parts)
        super().__init__(config, exchange, parts, network=self.layout.network)
        self.parts = parts
        self.generators = self.layout.generators
        self.discriminators = self.layout.discriminators
        self.decides_after = decides_after(config.acgan)
        if HUB in self.network.local_nodes:
            _warn_of_idle_settings(config)
        self.skews: list[float] = []
        self.switched: int | None = None

    def round(self, round_index: int) -> None:
        layout = self.layout
        rounds_done = round_index + 1
        if not isinstance(layout, DataParallel):
            layout.round(round_index)
            return
        assert layout.delta is not None
        average = layout.delta.average
        average.measures = rounds_done <= self.decides_after
        layout.round(round_index)
        if not average.measures or not layout.exchanges(round_index):
            return
        if average.skew is not None:  # only at the hub
            self.skews = [*self.skews, average.skew][-WINDOW:]
        if rounds_done == self.decides_after:
            skew = self._mean_skew()  # the hub decides for all nodes
            is_skewed = skew is not None and skew > self.config.acgan.switch_above
            if self.network.exchange.any(is_skewed):
                self._switch(layout)
                self.switched = rounds_done

    def _mean_skew(self) -> float | None:
        """Returns the mean of the last measurements at the hub, and None elsewhere."""
        return sum(self.skews) / len(self.skews) if self.skews else None

    def _switch(self, layout: DataParallel) -> None:
        """Continues model parallel from the reference, which all nodes hold."""
        self.layout = ModelParallel(self.config, self.network.exchange, self.parts, previous_layout=layout)
        self.generators = self.layout.generators
        self.discriminators = self.layout.discriminators

    @property
    def waits_first(self) -> bool:
        return self.layout.waits_first

    def communicates(self, round_index: int) -> bool:
        return self.layout.communicates(round_index)

    def admit(self, nodes: Collection[int]) -> None:
        self.layout.admit(nodes)

    def metrics(self) -> dict[str, Any]:
        """Returns the skew that the decision is based on, and the round after which the run switched."""
        return {"skew": self._mean_skew(), "switched": self.switched}

    def codecs(self, node: int) -> dict[str, str]:
        return self.layout.codecs(node)

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = self.layout.state(node)
        return tensors, {"layout": meta, "skews": self.skews, "switched": self.switched}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        if meta["switched"] is not None and isinstance(self.layout, DataParallel):
            self._switch(self.layout)
        self.switched = meta["switched"]
        if meta["skews"]:  # only the hub's state has any
            self.skews = list(meta["skews"])
        self.layout.restore(node, tensors, meta["layout"])


def decides_after(settings: AcganConfig) -> int:
    """Returns the rounds until the decision, at an exchange; the first, barely trained models are ignored."""
    exchanges = max(math.ceil(settings.switch_after / settings.sync_period), 1 + WINDOW)
    return exchanges * settings.sync_period


def _warn_of_idle_settings(config: RunConfig) -> None:
    """Warns of a run that ends before it decides, and of settings that apply only after a switch."""
    settings = config.acgan
    if config.d_nodes > 1 and config.rounds <= decides_after(settings):
        _LOG.warning(
            f"ac-gan: the adaptive layout decides after {decides_after(settings)} rounds whether it goes "
            f"model parallel, and this run has {config.rounds}; take more --rounds, a smaller "
            "--acgan.switch-after and --acgan.sync-period, or --layout model-parallel for non-IID data"
        )
    flags = []
    if config.g_nodes > 1:
        flags.append("--g-nodes")
    if settings.feedback_weights != "mean":
        flags.append("--acgan.feedback-weights")
    if flags:
        _LOG.warning(
            "ac-gan: %s: of use only once the adaptive layout has gone model parallel, as it does on skewed "
            "data; to have it from the start use --layout model-parallel",
            ", ".join(flags),
        )
