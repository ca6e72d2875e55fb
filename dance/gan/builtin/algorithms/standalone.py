"""Standalone GAN: one node holds G, D and all the data; the reference for every other algorithm.

Its batch is as large as all D-Nodes' batches together, so that it sees as many images per round as they do.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.steps.node import build_generator, local_round


class Standalone(Algorithm):
    """G and D live on node 0; their noise and batches are those of a G-Node 0 and a D-Node 1."""

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        config = dataclasses.replace(config, batch_size=config.batch_size * config.d_nodes, d_nodes=1)
        super().__init__(config, exchange, parts)
        self.generators = {0: build_generator(config, self.shape, 0)}
        self.discriminators = self._build_discriminators(parts, first_seed=1)

    def round(self, round_index: int) -> None:
        local_round(self.generators[0], self.discriminators[0], round_index)
