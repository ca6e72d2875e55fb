"""Gossip GAN (Hardy, Le Merrer and Sericola 2018): whole GANs that move between peers, without a server.

Every node trains a G and a D of its own on its own images. After every T rounds each node sends both to one
random peer, and a node averages what arrives with what it has, in the order of the senders.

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
from dance.gan.builtin.algorithms.base import epoch_rounds
from dance.gan.builtin.algorithms.whole_gans import WholeGans
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.steps.packets import decode_packet

MODEL = "model"


def peer_of(seed: int, round_index: int, node: int, num_nodes: int) -> int:
    """Returns the random peer to which `node` sends its model after this round."""
    rng = random.Random(derive_seed(seed, round_index, node, MODEL, "peer"))
    peer = rng.randrange(num_nodes - 1)
    if peer >= node:  # skip the sender itself
        peer += 1
    return peer


class Gossipgan(WholeGans):
    """Nodes 0..N-1 are the workers."""

    period: int

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts, config.gossipgan.period or epoch_rounds(config, parts))

    def exchange(self, round_index: int) -> None:
        network = self.network
        workers = network.d_ids
        if len(workers) == 1:
            return
        edges = []  # all nodes draw the same
        for position, node in enumerate(workers):
            edges.append((node, workers[peer_of(self.config.seed, round_index, position, len(workers))]))
        # Copies, because nodes average in place before their peers have read the message.
        models = {node: torch.cat(self._thetas(node)) for node in self.generators}
        outbox = [
            network.message(MODEL, models[source], source, target, round_index, every=self.period)
            for source, target in edges
            if source in models
        ]
        expected = network.describe_incoming(MODEL, edges, next(iter(models.values())).shape, round_index)
        for message in network.deliver(outbox, expected):
            with network.charge_time(message.target):
                thetas = self._thetas(message.target)
                model = decode_packet(message.packet, network.device)
                for theta, peer_theta in zip(thetas, torch.split(model, list(map(len, thetas))), strict=True):
                    theta.lerp_(peer_theta.to(theta.device), 0.5)

    def _thetas(self, node: int) -> list[torch.Tensor]:
        return [self.generators[node].net.theta, self.discriminators[node].net.theta]
