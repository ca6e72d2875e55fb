"""MD-GAN (Hardy, Le Merrer and Sericola 2019): a server with the generator, workers with discriminators.

Every round the server makes k batches; worker n trains against batch (n + 1) mod k and answers with the
gradient of the generator's loss at batch n mod k. Every E epochs the discriminators swap places in random
disjoint pairs; the state of their optimizers stays behind and is reset.

Every process runs the same code for the nodes that it holds.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.base import Algorithm, epoch_rounds
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.simulation import ABSORB, FEEDBACK, GENERATE, UPDATE
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.steps.node import build_generator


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

    @property
    def waits_first(self) -> bool:
        return True

    def round(self, round_index: int) -> None:
        grads = {}
        for node, (feedback_batch, training_batch) in self._send_images(round_index).items():
            discriminator = self.discriminators[node]
            with self.network.charge_time(node, share=UPDATE):
                discriminator.local_update(round_index, training_batch)
            discriminator.optimizer.end_round()
            with self.network.charge_time(node, share=FEEDBACK):
                grads[node] = discriminator.feedback(feedback_batch)
        self._step_generator(round_index, grads)
        if self.swap_every and (round_index + 1) % self.swap_every == 0:
            self._swap(round_index)

    def _send_images(self, round_index: int) -> dict[int, Tensor]:
        """Sends each worker two batches of images, one to compute feedback for, one to train against."""
        outbox = {}
        if HUB in self.generators:
            with self.network.charge_time(HUB, share=GENERATE):
                batches = self.generators[HUB].generate(round_index, range(self.num_batches))
                for node in self.network.d_ids:
                    feedback_batch = batches[self._batch_index(node)]
                    training_batch = batches[self._batch_index(node + 1)]
                    outbox[node] = torch.stack([feedback_batch, training_batch])
        shape = (2, self.config.batch_size, *self.shape)
        return self.network.from_hub("image", outbox, shape, round_index, device=self.network.device)

    def _step_generator(self, round_index: int, grads: Mapping[int, Tensor]) -> None:
        """Sends gradients at the first batch to the server, which sums those of one batch and steps."""
        shape = (self.config.batch_size, *self.shape)
        inbox = self.network.to_hub("feedback", grads, shape, round_index, device=self.network.device)
        if HUB in self.generators:
            with self.network.charge_time(HUB, share=ABSORB):
                grad_sums = {
                    batch: torch.zeros(shape, device=self.network.device) for batch in range(self.num_batches)
                }
                for node, gradient in inbox.items():
                    grad_sums[self._batch_index(node)] += gradient
                self.generators[HUB].step_from_feedback(grad_sums, len(inbox) * self.config.batch_size)

    def _swap(self, round_index: int) -> None:
        """Swaps the discriminators of random pairs of workers."""
        pairs = swap_pairs(self.config.seed, round_index, self.network.d_ids)
        edges = []
        for first, second in pairs:
            edges += [(first, second), (second, first)]
        thetas = {node: discriminator.net.theta for node, discriminator in self.discriminators.items()}
        outbox = {(source, target): thetas[source] for source, target in edges if source in thetas}
        shape = next(iter(thetas.values())).shape if thetas else ()
        # `transfer` decodes all models before any is overwritten: a simulated packet may alias one.
        inbox = self.network.transfer(
            "model",
            outbox,
            edges,
            shape,
            round_index,
            every=self.swap_every,
            reports=False,
            device=self.network.device,
        )
        for (_, node), theta in inbox.items():
            thetas[node].copy_(theta)
            self.discriminators[node].optimizer.reset()

    def _batch_index(self, node: int) -> int:
        """Returns the index of the batch for which a worker computes feedback."""
        return (node - 1) % self.num_batches
