"""Model parallel AC-GAN: generators and discriminators on different nodes.

One round:
    1. every G-Node sends each D-Node that serves it a batch of images of its own; D-Nodes serve all G-Nodes
       (attachment "all": Stackelberg GAN) or one, the next one every R rounds (attachment "partition")
    2. D-Nodes take L local steps against them and their private images
    3. D-Nodes aggregate (discriminators.py)
    4. every D-Node answers the G-Nodes it serves with the gradient of its loss at the images; all G-Nodes
       take one step. With feedback weights all D-Nodes score the same batch, and answer with their
       logits and the gradient of these (dance.gan.models.losses)
Order "overlap" sends the gossip of 3 together with the answers of 4, which are then computed before
discriminators move: a round waits for fewer messages in a row. With sectors the noise of 1 comes from the
D-Node's own sector, and 3 is left out.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from dance.distributed.exchange import Exchange, Expected, Message
from dance.gan.algorithms.acgan.controller import Controller
from dance.gan.algorithms.acgan.data_parallel import DataParallel
from dance.gan.algorithms.acgan.discriminators import SyncedDiscriminators
from dance.gan.algorithms.base import Algorithm
from dance.gan.attached.sectors import Sectors
from dance.gan.config import RunConfig
from dance.gan.config.simulation import ABSORB, FEEDBACK, GENERATE
from dance.gan.models.losses import Weighting, loss_named
from dance.gan.nodes.network import Edge, addressed, content
from dance.gan.nodes.node import build_generator, discriminator_net, discriminator_optimizer
from dance.gan.nodes.node_data import NodeData

# Replaces the D-Node's id in the noise seed when all D-Nodes get the same batch.
_ALL = -1
_LOGIT = "logit"
_ANSWERS = ("feedback", _LOGIT)


class ModelParallel(Algorithm):
    """G-Nodes are 0..M-1, D-Nodes M..M+N-1.

    after: the data parallel layout whose nodes and average this one continues from; None: all nodes are new.
    """

    def __init__(
        self,
        config: RunConfig,
        exchange: Exchange,
        parts: Sequence[NodeData],
        after: DataParallel | None = None,
    ) -> None:
        super().__init__(config, exchange, parts, network=None if after is None else after.network)
        network, start = self.network, discriminator_net(config, self.shape)
        averages = config.aggregation != "parameters"
        if after is None:
            here = [node for node in network.g_ids if node in network.local_nodes]
            self.generators = {node: build_generator(config, self.shape, node) for node in here}
            self.discriminators = self._build_discriminators(parts, averages=averages)
        else:
            assert after.delta is not None
            start.theta.copy_(after.delta.theta)
            self.generators = {node: g for node, g in after.generators.items() if node in network.g_ids}
            self.discriminators = after.discriminators
            if averages:
                # D-Nodes take equal steps from here on, so the states of their optimizers must be equal.
                name = config.choose_d_optimizer(averages=True)
                for d in self.discriminators.values():
                    d.optimizer = discriminator_optimizer(config, name, d.net)
        self.batch_shape = (config.acgan.fake_batch_size or config.batch_size, *self.shape)
        for g in self.generators.values():
            g.batch_size = self.batch_shape[0]
            if config.acgan.sectors:
                weights = dict.fromkeys(network.all_d_ids, 1.0)  # a lost node keeps its sector
                g.noise_sources = {node: Sectors(node, weights).randn for node in weights}
        for d in self.discriminators.values():
            d.fakes_of_one = self.batch_shape[0]
        self.controller: Controller | None = None
        if config.follows_recipes:
            self.controller = Controller(config, network, math.prod(self.shape), len(start.theta))
        aggregates = not config.acgan.sectors
        self.team = SyncedDiscriminators(config, network, self.discriminators, start, aggregates=aggregates)
        self._set_period()
        self.weighting: Weighting | None = None
        self.shares = dict(zip(network.all_d_ids, map(len, parts), strict=True))
        if (scheme := config.acgan.feedback_weights) != "mean":
            loss = loss_named(config.loss).generator
            self.weighting = Weighting(scheme=scheme, loss=loss, sharpness=config.acgan.weight_sharpness)

    @property
    def waits_first(self) -> bool:
        return True

    def round(self, round_index: int) -> None:
        if self.controller is not None and self.controller.tick(round_index):
            self._set_period()
        images = self._images(round_index)
        fakes = {
            node: torch.cat([images[g, node] for g in self.served(node, round_index)])
            for node in self.discriminators
        }
        self.team.update(round_index, fakes)
        edges = [(d_id, g_id) for g_id, d_id in self._edges(round_index)]
        if self.config.acgan.order == "overlap":
            answers, awaited = self._answers(round_index, images, edges)
            gossip, expected = self.team.begin(round_index)
            inbox = self.network.deliver(gossip + answers, expected + awaited, round_index, edges)
            self.team.end([message for message in inbox if message.kind not in _ANSWERS], round_index)
        else:
            self.team.aggregate(round_index)
            answers, awaited = self._answers(round_index, images, edges)
            inbox = self.network.deliver(answers, awaited, round_index, edges)
        self._step([message for message in inbox if message.kind in _ANSWERS])

    def _set_period(self) -> None:
        """Applies the gossip period of the recipe in use; the controller has set the network's codecs."""
        if self.controller is not None and self.team.gossip is not None:
            self.team.gossip.period = self.controller.recipe.period

    def served(self, node: int, round_index: int) -> list[int]:
        """Returns the G-Nodes that a D-Node serves in a round."""
        settings, g_ids = self.config.acgan, self.network.g_ids
        if settings.attachment == "all":
            return g_ids
        turn = round_index // settings.rotate_every if settings.rotate_every else 0
        return [g_ids[(self.network.d_ids.index(node) + turn) % len(g_ids)]]

    def _edges(self, round_index: int) -> list[Edge]:
        """Returns (G-Node, D-Node that serves it) in a round, in the order of G-Nodes."""
        served = {node: self.served(node, round_index) for node in self.network.d_ids}
        return [(g_id, d_id) for g_id in self.network.g_ids for d_id in served if g_id in served[d_id]]

    def _images(self, round_index: int) -> dict[Edge, Tensor]:
        """Sends images from G-Nodes to D-Nodes: a batch for each, or one for all."""
        edges, network = self._edges(round_index), self.network
        outbox = []
        for g_id, g in self.generators.items():
            serving = [d_id for source, d_id in edges if source == g_id]
            if not serving:  # more G-Nodes than D-Nodes are left
                continue
            with network.computing(g_id, share=GENERATE):
                batches = g.generate(round_index, serving if self.weighting is None else [_ALL])
            if self.weighting is None:
                outbox += [network.message("image", batches[d], g_id, d, round_index) for d in serving]
            else:
                packet = network.packet("image", batches[_ALL], g_id, serving, round_index)
                outbox += addressed(g_id, serving, {"image": packet})
        expected = network.expected("image", edges, self.batch_shape, round_index)
        return network.decoded(network.deliver(outbox, expected, round_index, edges), network.device)

    def _answers(
        self, round_index: int, images: Mapping[Edge, Tensor], edges: Sequence[Edge]
    ) -> tuple[list[Message], list[Expected]]:
        """Returns messages to send and to expect: gradients of losses or logits at the images."""
        network = self.network
        served = {d_id: self.served(d_id, round_index) for d_id in self.discriminators}
        batches = {d_id: [images[g_id, d_id] for g_id in g_ids] for d_id, g_ids in served.items()}
        expected = network.expected("feedback", edges, self.batch_shape, round_index)
        outbox: list[Message] = []
        if self.weighting is None:
            gradients = self.team.feedback(batches)
        else:
            expected += network.expected(_LOGIT, edges, self.batch_shape[:1], round_index)
            gradients = {}
            for d_id, d in self.discriminators.items():
                with network.computing(d_id, share=FEEDBACK):
                    answers = [d.logit_gradients(batch) for batch in batches[d_id]]
                gradients[d_id] = [gradient for gradient, _ in answers]
                outbox += [
                    network.message(_LOGIT, logits, d_id, g_id, round_index)
                    for g_id, (_, logits) in zip(served[d_id], answers, strict=True)
                ]
        outbox += [
            network.message("feedback", gradient, d_id, g_id, round_index)
            for d_id, g_ids in served.items()
            for g_id, gradient in zip(g_ids, gradients[d_id], strict=True)
        ]
        return outbox, expected

    def _step(self, inbox: Sequence[Message]) -> None:
        """Steps each G-Node along the answers of its D-Nodes."""
        for g_id, g in self.generators.items():
            with self.network.computing(g_id, share=ABSORB):
                answers = {
                    (m.kind, m.source): content(m.packet, self.network.device)
                    for m in inbox
                    if m.target == g_id
                }
                feedback = {source: answer for (kind, source), answer in answers.items() if kind != _LOGIT}
                if not feedback:
                    continue
                if self.weighting is None:
                    g.step_from_feedback(feedback, len(feedback) * self.batch_shape[0])
                    continue
                total = sum(self.shares[source] for source in feedback)
                shares = [self.shares[source] / total for source in feedback]
                logits = [answers[_LOGIT, source] for source in feedback]
                joined = replace(self.weighting, shares=shares).joined(list(feedback.values()), logits)
                g.step_from_feedback({_ALL: joined}, self.batch_shape[0])

    def codecs(self, node: int) -> dict[str, str]:
        used = super().codecs(node)
        return used if self.controller is None else {**used, "period": str(self.controller.recipe.period)}

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = super().state(node)
        team, meta["team"] = self.team.state(node)
        meta["controller"] = None if self.controller is None else self.controller.state_dict()
        return {**tensors, **team}, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self.team.restore(node, tensors, meta["team"])
        if self.controller is not None:
            self.controller.load_state_dict(meta["controller"])
            self._set_period()

    def admit(self, nodes: Collection[int]) -> None:
        super().admit(nodes)
        self.team.admit(nodes)
