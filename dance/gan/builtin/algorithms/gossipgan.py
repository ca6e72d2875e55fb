"""Gossip GAN (Hardy, Le Merrer and Sericola 2018): whole GANs that move between peers, without a server.

Every node trains a G and a D of its own on its own images. After every T rounds each node sends its model to
a random peer, and a node averages what arrives with what it has, in the order of the senders:
    variant A: G and D go to one peer together
    variant B: G and D go to peers that are chosen independently
All nodes send their models before averaging. A node that was not chosen keeps its model; one that was
chosen several times averages several times, w = (w + w_j) / 2. Optimizer states are not sent. No node
holds the average of all, so the generator of node 0 is evaluated.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import torch

from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.base import Algorithm, epoch_rounds
from dance.gan.builtin.algorithms.network import Edge
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models import FlatModule
from dance.gan.builtin.steps.node import build_generator, local_round
from dance.gan.builtin.steps.packets import decode_packet


def peer_of(seed: int, round_index: int, node: int, kind: str, num_nodes: int) -> int:
    """Returns the random peer to which `node` sends its message of this kind after this round."""
    rng = random.Random(derive_seed(seed, round_index, node, kind, "peer"))
    peer = rng.randrange(num_nodes - 1)
    if peer >= node:  # skip the sender itself
        peer += 1
    return peer


class Gossipgan(Algorithm):
    """Nodes 0..N-1 are the workers, each with a G and a D."""

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        settings = config.gossipgan
        self.period = epoch_rounds(config, parts) if settings.period is None else settings.period
        # "model" in variant A, "generator" and "discriminator" in B.
        self.kinds = list(self.network.codec_names)
        # Seeded like a G-Node and its D-Node: a single worker equals a standalone GAN, bit for bit.
        self.discriminators = self._build_discriminators(parts, first_seed=1)
        self.generators = {node: build_generator(config, self.shape, node) for node in self.discriminators}

    def round(self, round_index: int) -> None:
        for node, discriminator in self.discriminators.items():
            with self.network.charge_time(node, share=WHOLE):
                local_round(self.generators[node], discriminator, round_index)
        if len(self.network.d_ids) > 1 and (round_index + 1) % self.period == 0:
            self._gossip(round_index)

    def communicates(self, round_index: int) -> bool:
        return (round_index + 1) % self.period == 0 or self.needs_sketches(round_index)

    def _gossip(self, round_index: int) -> None:
        """Sends each worker's model to a random peer, which averages both."""
        outbox = []
        expected = []
        for kind in self.kinds:
            edges = self._draw_edges(kind, round_index)
            # Copies, because nodes average in place before their peers have read the message.
            models = {node: self._copy_weights(node, kind) for node in self.generators}
            for source, target in edges:
                if source in models:
                    message = self.network.message(
                        kind, models[source], source, target, round_index, every=self.period
                    )
                    outbox.append(message)
            shape = next(iter(models.values())).shape
            expected += self.network.describe_incoming(kind, edges, shape, round_index)
        for message in self.network.deliver(outbox, expected):
            with self.network.charge_time(message.target):
                nets = self._nets(message.target, message.kind)
                model = decode_packet(message.packet, self.network.device)
                peer_thetas = torch.split(model, [len(net.theta) for net in nets])
                for net, theta in zip(nets, peer_thetas, strict=True):
                    net.theta.lerp_(theta.to(net.theta.device), 0.5)

    def _draw_edges(self, kind: str, round_index: int) -> list[Edge]:
        """Returns (sender, receiver) for every worker that is not lost; all nodes draw the same."""
        workers = self.network.d_ids
        edges = []
        for position, node in enumerate(workers):
            peer_position = peer_of(self.config.seed, round_index, position, kind, len(workers))
            edges.append((node, workers[peer_position]))
        return edges

    def _copy_weights(self, node: int, kind: str) -> torch.Tensor:
        return torch.cat([net.theta for net in self._nets(node, kind)])

    def _nets(self, node: int, kind: str) -> list[FlatModule]:
        """Returns the networks whose flat weights, `theta`, a message of this kind carries."""
        generator = self.generators[node].net
        discriminator = self.discriminators[node].net
        if kind == "generator":
            return [generator]
        if kind == "discriminator":
            return [discriminator]
        return [generator, discriminator]
