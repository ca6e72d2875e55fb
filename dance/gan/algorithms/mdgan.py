"""MD-GAN (Hardy, Le Merrer and Sericola 2019): a server with the generator, workers with discriminators.

Every round the server makes k batches; worker n trains against batch (n + 1) mod k and answers with the
gradient of the generator's loss at batch n mod k. Every E epochs the discriminators swap places in random
disjoint pairs; the state of their optimizers stays behind and is reset.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.gan.algorithms.base import Algorithm, epoch_rounds
from dance.gan.config import RunConfig
from dance.gan.config.simulation import ABSORB, GENERATE
from dance.gan.nodes.network import HUB
from dance.gan.nodes.node import build_generator
from dance.gan.nodes.node_data import NodeData
from dance.gan.nodes.stacked import DiscriminatorGroup


def swap_pairs(seed: int, round_index: int, nodes: Sequence[int]) -> list[tuple[int, int]]:
    """Returns random disjoint pairs of all nodes (all but one of an odd number), equal at every node."""
    order = list(nodes)
    random.Random(derive_seed(seed, round_index, HUB, "pairs", "swap")).shuffle(order)
    return list(zip(order[0::2], order[1::2], strict=False))


class Mdgan(Algorithm):
    """The server is node 0, worker n is node 1 + n."""

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        settings = config.mdgan
        self.num_batches = settings.batches or max(2, int(math.log(config.d_nodes)))
        self.swap_every = settings.swap_epochs * epoch_rounds(config, parts)
        if HUB in self.network.local_nodes:
            self.generators[HUB] = build_generator(config, self.shape, HUB)
        self.discriminators = self._build_discriminators(parts)
        self.workers = DiscriminatorGroup(config, self.network, self.discriminators)

    @property
    def waits_first(self) -> bool:
        return True

    def round(self, round_index: int) -> None:
        images = self._images(round_index)
        self.workers.update(round_index, {node: both[1] for node, both in images.items()})
        for d in self.discriminators.values():
            d.optimizer.end_round()
        self._feedback(round_index, {node: [both[0]] for node, both in images.items()})
        if self.swap_every and (round_index + 1) % self.swap_every == 0:
            self._swap(round_index)

    def _images(self, round_index: int) -> dict[int, Tensor]:
        """Sends each worker two batches of images, one to compute feedback for, one to train against."""
        outgoing = {}
        if HUB in self.generators:
            with self.network.computing(HUB, share=GENERATE):
                batches = self.generators[HUB].generate(round_index, range(self.num_batches))
                for node in self.network.d_ids:
                    both = batches[self._batch(node)], batches[self._batch(node + 1)]
                    outgoing[node] = torch.stack(both)
        shape = (2, self.config.batch_size, *self.shape)
        return self.network.from_hub("image", outgoing, shape, round_index, device=self.network.device)

    def _feedback(self, round_index: int, images: Mapping[int, Sequence[Tensor]]) -> None:
        """Sends gradients at the first batch to the server, which sums those of one batch and steps."""
        outgoing = {node: found[0] for node, found in self.workers.feedback(images).items()}
        shape = (self.config.batch_size, *self.shape)
        arrived = self.network.to_hub("feedback", outgoing, shape, round_index, device=self.network.device)
        if HUB in self.generators:
            with self.network.computing(HUB, share=ABSORB):
                total = {
                    batch: torch.zeros(shape, device=self.network.device) for batch in range(self.num_batches)
                }
                for node, gradient in arrived.items():
                    total[self._batch(node)] += gradient
                self.generators[HUB].step_from_feedback(total, len(arrived) * self.config.batch_size)

    def _swap(self, round_index: int) -> None:
        """Swaps the discriminators of random pairs of workers."""
        pairs = swap_pairs(self.config.seed, round_index, self.network.d_ids)
        edges = [edge for first, second in pairs for edge in ((first, second), (second, first))]
        thetas = {node: d.net.theta for node, d in self.discriminators.items()}
        outgoing = {edge: thetas[edge[0]] for edge in edges if edge[0] in thetas}
        shape = next(iter(thetas.values())).shape if thetas else ()
        # `transfer` decodes all models before any is overwritten: a simulated packet may alias one.
        arrived = self.network.transfer(
            "model",
            outgoing,
            edges,
            shape,
            round_index,
            every=self.swap_every,
            reports=False,
            device=self.network.device,
        )
        for (_, node), theta in arrived.items():
            thetas[node].copy_(theta)
            self.discriminators[node].optimizer.reset()

    def _batch(self, node: int) -> int:
        return (node - 1) % self.num_batches
