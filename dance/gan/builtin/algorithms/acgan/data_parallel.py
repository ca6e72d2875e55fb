"""Data parallel AC-GAN: every worker holds a generator and a discriminator, so that no images travel.

One round, at every worker: L local steps of D, one step of G against it, on noise and images of its own.
`g_sync` selects how workers are synchronized:
    delta     every H rounds the hub averages the change of (G, D) since the last exchange, compressed with
              error feedback both ways, and all workers continue from the same average (average.py)
    choco     generators gossip, every H rounds
    gradient  generators' gradients are averaged every step, compressed with error feedback both ways
    exact     the same, uncompressed: workers with equal first weights are one GAN with N times the batch
With all but delta the discriminators aggregate as in the model parallel layout. With block Adam the shared
second moments travel with the exchanges; Adam's own stay where they are.

The `team` is the discriminators of this process. G-Nodes, of which the hub is the first, have no images and
only follow the workers' generators.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.acgan.average import FeedbackAverage, ModelAverage
from dance.gan.builtin.algorithms.acgan.discriminators import SyncedDiscriminators
from dance.gan.builtin.algorithms.acgan.gossip import Gossip
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.simulation import ABSORB, GENERATE
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_discriminator_net
from dance.gan.builtin.steps.node import build_generator


class DataParallel(Algorithm):
    """Workers have a generator and a discriminator, the hub a generator, which is evaluated.

    With delta, choco and gradient the hub's generator is the workers' consensus. Without a hub, the first
    worker's is evaluated.
    """

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        network = self.network
        g_sync = config.acgan.g_sync
        self.period = config.acgan.sync_period
        aggregates = g_sync != "delta"
        averages = aggregates and config.aggregation != "parameters"
        self.discriminators = self._build_discriminators(parts, averages=averages)
        self.generators = {
            node: build_generator(config, self.shape, node) for node in sorted(network.local_nodes)
        }
        if g_sync in ("delta", "choco") and config.has_hub:
            self._warn_if_untrained(self.period, ", a smaller --acgan.sync-period or --layout model-parallel")
        initial_d = build_discriminator_net(config, self.shape)
        initial_g = build_generator(config, self.shape, 0).net
        self.team = SyncedDiscriminators(
            config, network, self.discriminators, initial_d, aggregates=aggregates
        )
        self.averages["team"] = self.team
        self.delta: ModelAverage | None = None
        self.average: FeedbackAverage | None = None
        self.gossip: Gossip | None = None
        followers = network.g_ids[1:]
        if g_sync == "delta":
            self.delta = ModelAverage(
                network,
                initial_g.theta,
                initial_d.theta,
                followers=followers,
                num_moments=self.team.num_moments,
                every=self.period,
            )
            self.averages["delta"] = self.delta
        elif g_sync == "choco":
            thetas = {node: self.generators[node].net.theta for node in self.discriminators}
            self.gossip = Gossip(
                config, network, thetas, initial_g.theta, period=self.period, kind="g-gossip"
            )
            self.averages["gossip"] = self.gossip
        else:
            self.average = FeedbackAverage(network, len(initial_g.theta), "g-gradient", followers=followers)
            self.averages["average"] = self.average

    def round(self, round_index: int) -> None:
        fakes = {}
        for node, discriminator in self.discriminators.items():
            with self.network.charge_time(node, share=GENERATE):
                fakes[node] = self.generators[node].generate_for(discriminator, round_index)
        self.team.update(round_index, fakes)
        is_exchange_due = self.exchanges(round_index)
        if self.delta is None or not is_exchange_due:
            self.team.aggregate(round_index)
        feedback = self.team.feedback({node: [batch] for node, batch in fakes.items()})
        for node in self.discriminators:
            generator = self.generators[node]
            with self.network.charge_time(node, share=ABSORB):
                generator.differentiate({node: feedback[node][0]}, len(fakes[node]))
                if self.average is None:
                    generator.step(round_index)
        if self.average is not None:
            self._step_together(self.average, round_index)
        elif self.delta is not None and is_exchange_due:
            self._exchange(self.delta, round_index)
        elif self.gossip is not None and is_exchange_due:
            self.gossip.aggregate(round_index)
            if self.gossip.relay is not None:
                self._set_server_generators(self.gossip.relay.relayed, self.period)

    def admit(self, nodes: Collection[int]) -> None:
        super().admit(nodes)
        if self.delta is not None:  # else the change of a peer would count twice in the next average
            self.delta.copy_to_workers(self.generators, self.discriminators, nodes)

    def communicates(self, round_index: int) -> bool:
        return self.delta is None or self.exchanges(round_index) or self.needs_sketches(round_index)

    def exchanges(self, round_index: int) -> bool:
        """Returns whether models, or their gossip, travel at the end of this round."""
        return (round_index + 1) % self.period == 0

    def _exchange(self, delta: ModelAverage, round_index: int) -> None:
        """Sets all workers to the average of their models, and ends their round."""
        optimizers = self.team.optimizers
        moments = {node: optimizer.local_second_moment() for node, optimizer in optimizers.items()}
        delta.exchange(self.generators, self.discriminators, round_index, moments=moments)
        for node, discriminator in self.discriminators.items():
            if delta.average.moment is None:
                discriminator.optimizer.end_round()
            else:
                optimizers[node].set_second_moment(delta.average.moment)
        self._set_server_generators(delta.w, self.period)

    def _step_together(self, average: FeedbackAverage, round_index: int) -> None:
        """Steps all generators, including the server's, along the mean of their gradients."""
        gradients = {node: self.generators[node].net.gradient for node in self.discriminators}
        mean = average.mean(gradients, round_index)
        assert mean is not None  # every node receives the mean, G-Nodes too
        for node, generator in self.generators.items():
            with self.network.charge_time(node):
                generator.net.gradient.copy_(mean)
                generator.step(round_index)
