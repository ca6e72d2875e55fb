"""The loop of the algorithms in which each worker trains a whole GAN, and which differ in what they exchange.

standalone   nothing: one node holds all the data, and is the reference for every other algorithm
fl-gan       an average at a server (flgan.py)
gossip-gan   models between random peers (gossipgan.py)
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.steps.node import build_generator, local_round


class WholeGans(Algorithm):
    """Workers train alone, and call `exchange` every `period` rounds, if there is a period.

    Worker n, from 0, has the noise of G-Node n and the batches of D-Node n + 1. So a single worker equals a
    standalone GAN, bit for bit.
    """

    def __init__(
        self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData], period: int | None = None
    ) -> None:
        super().__init__(config, exchange, parts)
        self.period = period
        self.discriminators = self._build_discriminators(parts, first_seed=1)
        first_worker = self.network.all_d_ids[0]
        for node in sorted(self.network.local_nodes):
            self.generators[node] = build_generator(config, self.shape, max(0, node - first_worker))

    def round(self, round_index: int) -> None:
        for node, discriminator in self.discriminators.items():
            with self.network.charge_time(node, share=WHOLE):
                local_round(self.generators[node], discriminator, round_index)
        if self._ends_period(round_index):
            self.exchange(round_index)

    def exchange(self, round_index: int) -> None:
        """Sends models after this round; all nodes of the run call it together."""

    def communicates(self, round_index: int) -> bool:
        return self._ends_period(round_index) or self.needs_sketches(round_index)

    def _ends_period(self, round_index: int) -> bool:
        return self.period is not None and (round_index + 1) % self.period == 0


class Standalone(WholeGans):
    """Its batch is as large as all D-Nodes' batches together, so that it sees as many images per round."""

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        config = dataclasses.replace(config, batch_size=config.batch_size * config.d_nodes, d_nodes=1)
        super().__init__(config, exchange, parts)
