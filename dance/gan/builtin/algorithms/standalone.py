"""Standalone GAN: one node holds G, D and all the data; the reference for every other algorithm.

Its batch is as large as all D-Nodes' batches together, so that it sees as many images per round as they do.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.nodes.node import DNode, GNode, build_generator
from dance.gan.builtin.nodes.node_data import NodeData


def local_round(generator: GNode, discriminator: DNode, round_index: int) -> None:
    """Trains a GAN on one node for a round: the discriminator's local steps, then one generator step.

    The feedback is the gradient of the generator's loss with respect to the fake images.
    """
    fakes = generator.generate_for(discriminator, round_index)
    discriminator.local_update(round_index, fakes)
    discriminator.optimizer.end_round()
    generator.step_from_feedback({discriminator.node: discriminator.feedback(fakes)}, len(fakes))


class Standalone(Algorithm):
    """G and D live on node 0; their noise and batches are those of a G-Node 0 and a D-Node 1."""

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        config = dataclasses.replace(config, batch_size=config.batch_size * config.d_nodes, d_nodes=1)
        super().__init__(config, exchange, parts)
        self.generators = {0: build_generator(config, self.shape, 0)}
        self.discriminators = self._build_discriminators(parts, first_seed=1)

    def round(self, round_index: int) -> None:
        local_round(self.generators[0], self.discriminators[0], round_index)
