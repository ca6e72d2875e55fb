"""AC-GAN in three layouts: model parallel, data parallel, and adaptive, which may switch between them.

Reconstructed from what the DANCE paper publishes openly (its phases: local update, discriminators
aggregation, iterative training; model and data parallel), with a recipe of our own.

    model_parallel, data_parallel, adaptive   the layouts
    discriminators                            the D-Nodes' local steps, and their synchronization
    gossip, average, low_rank                 gossip, and means through the hub: plain or as thin factors
    recipes, forecast, controller             the recipes, their times to the target, and the choice of one

Terms:

- A *recipe* is a codec for each kind of message, and a *gossip period*: the number of rounds between two
  gossips of the discriminators.
- Recipes are compared by their time to the *target*, a fixed FID.
- "Down" is the link from the hub to a D-Node, and "up" is the reverse.
"""

from __future__ import annotations

from collections.abc import Sequence

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.acgan.adaptive import Adaptive
from dance.gan.builtin.algorithms.acgan.data_parallel import DataParallel
from dance.gan.builtin.algorithms.acgan.model_parallel import ModelParallel
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData

LAYOUTS: dict[str, type[Algorithm]] = {
    "adaptive": Adaptive,
    "data-parallel": DataParallel,
    "model-parallel": ModelParallel,
}


def acgan(config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> Algorithm:
    return LAYOUTS[config.layout](config, exchange, parts)
