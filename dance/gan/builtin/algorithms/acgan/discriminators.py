"""The D-Nodes of a run: their local steps, and their synchronization (discriminators aggregation).

"parameters": local steps, and every H rounds a compressed gossip of the weights. "gradient": the gradients
are averaged through the hub before each step, with error feedback both ways, so all D-Nodes hold equal bits.
"low-rank": the same with PowerSGD factors. A single D-Node, and those that exchange whole models, only train.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from torch import Tensor

from dance.gan.builtin.algorithms.acgan.average import FeedbackAverage
from dance.gan.builtin.algorithms.acgan.gossip import Gossip
from dance.gan.builtin.algorithms.acgan.low_rank import LowRankAverage
from dance.gan.builtin.algorithms.network import Network
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.simulation import FEEDBACK, UPDATE
from dance.gan.builtin.models import FlatModule
from dance.gan.builtin.models.state import add_prefix, strip_prefix
from dance.gan.builtin.steps.node import DNode
from dance.gan.builtin.steps.optimizers import BlockAdam


class SyncedDiscriminators:
    """`nodes` are the D-Nodes of this process; all D-Nodes now hold the weights of `initial_net`."""

    def __init__(
        self,
        config: RunConfig,
        network: Network,
        nodes: Mapping[int, DNode],
        initial_net: FlatModule,
        *,
        aggregates: bool = True,
    ) -> None:
        self.network = network
        self.nodes = dict(nodes)
        self.local_steps = config.local_steps
        # The block Adam optimizers, which share their second moments; empty for other kinds.
        self.optimizers = {
            node: discriminator.optimizer
            for node, discriminator in nodes.items()
            if isinstance(discriminator.optimizer, BlockAdam)
        }
        averages = aggregates and config.aggregation != "parameters"
        shares_moments = config.choose_d_optimizer(averages=averages) == "block-adam"
        self.num_moments = len(initial_net.sizes) if shares_moments else 0
        self.gossip: Gossip | None = None
        self.average: FeedbackAverage | LowRankAverage | None = None
        if not aggregates or config.d_nodes == 1:
            return
        if config.aggregation == "gradient":
            self.average = FeedbackAverage(network, len(initial_net.theta), "d-gradient")
        elif config.aggregation == "low-rank":
            self.average = LowRankAverage(network, initial_net, config.acgan.rank)
        else:
            thetas = {node: discriminator.net.theta for node, discriminator in nodes.items()}
            self.gossip = Gossip(
                config,
                network,
                thetas,
                initial_net.theta,
                period=config.acgan.period,
                optimizers=self.optimizers,
                num_moments=self.num_moments,
            )

    def update(self, round_index: int, fakes: Mapping[int, Tensor]) -> None:
        """Takes the local steps of a round, each node's against its own fakes."""
        if self.average is None:
            for node, discriminator in self.nodes.items():
                with self.network.charge_time(node, share=UPDATE):
                    discriminator.local_update(round_index, fakes[node])
            return
        for step in range(self.local_steps):
            for node, discriminator in self.nodes.items():
                with self.network.charge_time(node, share=UPDATE / self.local_steps):
                    discriminator.differentiate(round_index, step, fakes[node])
            gradients = {node: discriminator.net.gradient for node, discriminator in self.nodes.items()}
            mean = self.average.mean(gradients, round_index * self.local_steps + step)
            for node, discriminator in self.nodes.items():
                assert mean is not None
                with self.network.charge_time(node):
                    discriminator.net.gradient.copy_(mean)
                    discriminator.step(round_index)

    def feedback(self, images: Mapping[int, Sequence[Tensor]]) -> dict[int, list[Tensor]]:
        """Returns each node's feedback on each of its batches."""
        grads = {}
        for node, batches in images.items():
            with self.network.charge_time(node, share=FEEDBACK):
                grads[node] = [self.nodes[node].feedback(batch) for batch in batches]
        return grads

    def aggregate(self, round_index: int) -> None:
        """Ends the round of all D-Nodes, with a gossip if one is due."""
        if self.gossip is not None and self.gossip.due(round_index):
            self.gossip.aggregate(round_index)
            return
        for discriminator in self.nodes.values():
            discriminator.optimizer.end_round()

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        if self.average is not None:
            tensors, meta = self.average.state(node)
            return add_prefix("d-gradient.", tensors), meta
        if self.gossip is not None:
            return self.gossip.state(node)
        return {}, {}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        if self.average is not None:
            self.average.restore(node, strip_prefix("d-gradient.", tensors), meta)
        if self.gossip is not None:
            self.gossip.restore(node, tensors, meta)

    def admit(self, nodes: Collection[int]) -> None:
        for aggregator in (self.average, self.gossip):
            if aggregator is not None:
                aggregator.admit(nodes)
