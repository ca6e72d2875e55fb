"""One round of each layout, for all nodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn

from dance.codecs import Lossless, Uncompressed
from dance.gan.attached.base.codecs import MODEL
from dance.gan.attached.base.graphs import Graphs
from dance.gan.attached.base.rules import DEFAULT_GOSSIP_EVERY
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.simulation import ABSORB, FEEDBACK, GENERATE, UPDATE, WHOLE
from dance.gan.builtin.d_node import Inputs
from dance.gan.builtin.hub import Verdict, Weighting
from dance.gan.builtin.models.build import is_custom
from dance.gan.builtin.models.copies import batch_norms
from dance.gan.builtin.models.losses import choose_loss
from dance.gan.builtin.recipes import NEVER, Recipe, matches_images, sends_orders
from dance.gan.builtin.simulate.network import Network
from dance.gan.builtin.simulate.nodes import Node, Site
from dance.gan.builtin.simulate.sharing import (
    DiscriminatorMean,
    ExactGossip,
    Gossip,
    ModelMean,
    Sharing,
    Swap,
)
from dance.gan.builtin.step import train_round
from dance.gan.noise.sectors import Sectors


class Layout:
    """Trains by a ``recipe`` whose step 0 is ``first_round``. ``main`` is node 0, which may be a site."""

    sharing: Sharing

    def __init__(
        self,
        recipe: Recipe,
        main: Node,
        sites: Mapping[int, Site],
        network: Network,
        first_round: int,
        has_halved_sectors: bool,
    ) -> None:
        self.config: RunConfig = main.config
        self.recipe = recipe
        self.main = main
        self.sites = sites
        self.network = network
        self.first_round = first_round
        total_weight = sum(site.weight for site in sites.values())
        self.shares = {node: site.weight / total_weight for node, site in sites.items()}
        self._randn: dict[int, Callable[..., Tensor]] = dict.fromkeys(sites, torch.randn)
        has_own_labels = recipe.layout == "data-parallel" and self.config.drawn_shares
        if (self.config.sectors or self.config.acgan.sectors) and not has_own_labels:
            self._randn = {
                node: Sectors(node, self.shares, is_halved=has_halved_sectors).randn for node in sites
            }
        self.sharing = self.choose_sharing()

    def choose_sharing(self) -> Sharing:
        raise NotImplementedError

    def train_round(self, round_index: int) -> None:
        raise NotImplementedError

    def finish(self, rounds_done: int) -> None:
        """Runs after the last round and the last checkpoint."""


class ModelParallel(Layout):
    """AC-GAN and MD-GAN: the hub has the generator, and each site a discriminator."""

    def choose_sharing(self) -> Sharing:
        recipe = self.recipe
        weights = {node: site.d_weights for node, site in self.sites.items()}
        if recipe.every == NEVER or len(weights) == 1:
            return Sharing(self.network, weights, NEVER)
        if recipe.method == "md-gan":
            return Swap(self.network, weights, recipe.every or DEFAULT_GOSSIP_EVERY)
        if recipe.topology == "hub":
            return DiscriminatorMean(self.network, weights, recipe.every or 1)
        every = recipe.every or (1 if recipe.pipeline is None else DEFAULT_GOSSIP_EVERY)
        graph = Graphs(recipe.topology).make(list(weights), "ring")
        return Gossip(self.network, weights, every, graph, "discriminator")

    def train_round(self, round_index: int) -> None:
        network = self.network
        step = round_index - self.first_round
        gossips = isinstance(self.sharing, Gossip)
        matches = matches_images(self.config)

        # 1. The hub sends each site a batch of samples.
        inputs = {
            node: site.d_node.draw_inputs(round_index, self._randn[node]) for node, site in self.sites.items()
        }
        with network.computing(HUB, GENERATE):
            samples = self._generate(inputs)
        fakes = network.post("sample", {(HUB, node): samples[node] for node in self.sites})
        network.deliver()

        # 2. Each site trains its discriminator on its own images. Unless it awaits the gossip, it judges the
        # samples at once, while its weights are in the processor's cache.
        awaits_gossip = gossips and step % self.sharing.every == 0
        verdicts = {}
        for node, site in self.sites.items():
            with network.computing(node, UPDATE):
                match = network.match(node, fakes[HUB, node]) if matches else None
                site.d_node.train(round_index, fakes[HUB, node], inputs[node], match)
                site.d_node.discriminator.zero_grad()  # The next site reuses that memory.
            if not awaits_gossip:
                verdicts[node] = self._judge(node, fakes[HUB, node], inputs[node])

        # 3. The discriminators gossip. They lead, as in a Stackelberg game.
        if awaits_gossip:
            self.sharing.exchange(step)
            verdicts = {node: self._judge(node, fakes[HUB, node], inputs[node]) for node in self.sites}

        # 4. Each site returns its feedback, and orders its next batch. A mean or a swap travels alongside.
        feedback = network.post("feedback", {(node, HUB): verdicts[node].gradient for node in self.sites})
        for node, site in self.sites.items():
            order = [site.d_node.write_order(round_index)] if sends_orders(self.config) else inputs[node]
            network.post_order(node, order, verdicts[node].logits)
        if not gossips and (step + 1) % self.sharing.every == 0:
            self.sharing.exchange(step)
        else:
            network.deliver()

        # 5. The generator follows.
        with network.computing(HUB, ABSORB):
            self._follow(
                samples, {node: verdicts[node]._replace(gradient=feedback[node, HUB]) for node in samples}
            )

    @property
    def _is_weighted(self) -> bool:
        return self.config.acgan.feedback_weights != "mean"

    def _generate(self, inputs: Mapping[int, Inputs]) -> dict[int, Tensor]:
        """All batches share one pass, unless a user's network may compare them without BatchNorm."""
        g_node = self.main.g_node
        if self._is_weighted:  # all sites have ordered the same batch
            return dict.fromkeys(inputs, g_node.generate(inputs[min(inputs)]))
        if is_custom(self.config, "generator") and not batch_norms(g_node.network):
            return {node: g_node.generate(own, node) for node, own in inputs.items()}
        images = g_node.generate(tuple(map(torch.cat, zip(*inputs.values(), strict=True))))
        return dict(zip(inputs, images.chunk(len(inputs)), strict=True))

    def _judge(self, node: int, fakes: Tensor, inputs: Inputs) -> Verdict:
        """Without weights, the gradient is that of the generator's loss, and no logits are needed."""
        d_node = self.sites[node].d_node
        num_images = len(d_node.batches.data)
        with self.network.computing(node, FEEDBACK):
            if not self._is_weighted:
                return Verdict(torch.empty(0), d_node.compute_feedback(fakes, inputs), num_images)
            logits = d_node.score(fakes.requires_grad_(), inputs)
            [gradient] = torch.autograd.grad(logits.sum(), fakes)
        return Verdict(logits.detach().flatten(), gradient, num_images)

    def _follow(self, samples: Mapping[int, Tensor], verdicts: Mapping[int, Verdict]) -> None:
        if self._is_weighted:
            settings = self.config.acgan
            loss = choose_loss(self.config).generator
            weighting = Weighting(settings.feedback_weights, loss, settings.weight_sharpness)
            torch.autograd.backward(samples[min(samples)], weighting.combine(list(verdicts.values())))
        else:
            gradients = [self.shares[node] * verdicts[node].gradient for node in samples]
            torch.autograd.backward(list(samples.values()), gradients)
        self.main.g_node.step()


class DataParallel(Layout):
    """FL-GAN, Gossip GAN and the data parallel layout of AC-GAN: each site trains a whole GAN."""

    def choose_sharing(self) -> Sharing:
        every = self.recipe.every or NEVER
        weights = {node: site.weights for node, site in self.sites.items()}
        if HUB not in self.sites:
            return ModelMean(self.network, weights, every, self.shares, self.main.weights)
        if len(weights) == 1:
            return Sharing(self.network, weights, NEVER)
        graph = Graphs(self.recipe.topology).make(list(weights), "random_matching")
        if isinstance(self.network.codecs.fixed_codecs.get(MODEL), Uncompressed | Lossless):
            return ExactGossip(self.network, weights, every, graph)
        return Gossip(self.network, weights, every, graph, MODEL)

    def train_round(self, round_index: int) -> None:
        for node, site in self.sites.items():
            with self.network.computing(node, WHOLE), site.decision.watch(round_index, *site.networks):
                train_round(site.g_node, site.d_node, round_index, self._randn[node])
                site.d_node.discriminator.zero_grad()  # The next site reuses that memory.
        if (round_index + 1 - self.first_round) % self.sharing.every == 0:
            self._exchange(round_index + 1)

    def finish(self, rounds_done: int) -> None:
        """Shares the rounds since the last exchange. A resumed run continues from before that."""
        if (rounds_done - self.first_round) % self.sharing.every != 0:
            self._exchange(rounds_done)

    def _exchange(self, rounds_done: int) -> None:
        self.sharing.exchange(rounds_done - 1 - self.first_round)
        if HUB in self.sites:
            return
        self._average_buffers()
        for _ in range(self.main.g_node.average.rounds, rounds_done):
            self.main.g_node.end_round()

    def _average_buffers(self) -> None:
        """Those that training changes, such as running statistics, travel exactly."""
        buffers = {node: _list_buffers(site.networks) for node, site in self.sites.items()}
        for index, shared in enumerate(_list_buffers(self.main.networks)):
            changes = {node: own[index] - shared for node, own in buffers.items()}
            if not any(change.any() for change in changes.values()):
                continue
            shared += sum(self.shares[node] * change for node, change in changes.items())
            for node, own in buffers.items():
                own[index].copy_(shared)
                for edge in ((node, HUB), (HUB, node)):
                    self.network.post_bytes(MODEL, edge, shared.nbytes, shared.nbytes)
        self.network.deliver()


def _list_buffers(networks: Sequence[nn.Module]) -> list[Tensor]:
    return [buffer.data for network in networks for buffer in network.buffers() if buffer.is_floating_point()]
