"""Model parallel AC-GAN: generators and discriminators on different nodes.

One round:
    1. every G-Node sends each D-Node a batch of images of its own; several G-Nodes are a Stackelberg GAN
    2. D-Nodes take L local steps against them and their private images
    3. D-Nodes aggregate (discriminators.py)
    4. every D-Node answers the G-Nodes with the gradient of its loss at the images; all G-Nodes
       take one step. With feedback weights all D-Nodes score the same batch, and answer with their
       logits and the gradient of these (dance.gan.builtin.models.losses)
With sectors the noise of 1 comes from the D-Node's own sector, and 3 is left out.

Edges are pairs (sender, receiver).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import torch
from torch import Tensor

from dance.distributed.exchange import Exchange, Expected, Message
from dance.gan.builtin.algorithms.acgan.controller import Controller
from dance.gan.builtin.algorithms.acgan.data_parallel import DataParallel
from dance.gan.builtin.algorithms.acgan.discriminators import SyncedDiscriminators
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.algorithms.network import Edge, address_packets
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.simulation import ABSORB, FEEDBACK, GENERATE
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_discriminator_net
from dance.gan.builtin.models.losses import Weighting, loss_named
from dance.gan.builtin.steps.node import GNode, build_discriminator_optimizer, build_generator
from dance.gan.builtin.steps.packets import decode_packet
from dance.gan.noise.sectors import Sectors

# Replaces the D-Node's id in the noise seed when all D-Nodes get the same batch.
_SHARED_BATCH = -1
_LOGIT = "logit"


class ModelParallel(Algorithm):
    """G-Nodes are 0..M-1, D-Nodes M..M+N-1.

    The run continues with the nodes and the last average of `previous_layout`; without one, all nodes are
    new.
    """

    def __init__(
        self,
        config: RunConfig,
        exchange: Exchange,
        parts: Sequence[NodeData],
        previous_layout: DataParallel | None = None,
    ) -> None:
        old_network = None if previous_layout is None else previous_layout.network
        super().__init__(config, exchange, parts, network=old_network)
        network = self.network
        initial_net = build_discriminator_net(config, self.shape)
        averages = config.aggregation != "parameters"
        if previous_layout is None:
            local_g_ids = [node for node in network.g_ids if node in network.local_nodes]
            self.generators = {node: build_generator(config, self.shape, node) for node in local_g_ids}
            self.discriminators = self._build_discriminators(parts, averages=averages)
        else:
            assert previous_layout.delta is not None
            initial_net.theta.copy_(previous_layout.delta.theta)
            self._adopt_nodes(previous_layout, averages=averages)
        self.batch_shape = (config.batch_size, *self.shape)
        if config.acgan.sectors:
            weights = dict.fromkeys(network.all_d_ids, 1.0)  # a lost node keeps its sector
            for generator in self.generators.values():
                generator.noise_sources = {
                    node: Sectors(node, weights, is_halved=True).randn for node in weights
                }
        for discriminator in self.discriminators.values():
            discriminator.fakes_per_g_node = config.batch_size

        self.controller: Controller | None = None
        if config.follows_recipes:
            self.controller = Controller(config, network, math.prod(self.shape), len(initial_net.theta))
        aggregates = not config.acgan.sectors
        self.team = SyncedDiscriminators(
            config, network, self.discriminators, initial_net, aggregates=aggregates
        )
        self._set_period()
        self.weighting: Weighting | None = None
        self.image_counts = dict(zip(network.all_d_ids, map(len, parts), strict=True))
        scheme = config.acgan.feedback_weights
        if scheme != "mean":
            loss = loss_named(config.loss).generator
            self.weighting = Weighting(scheme=scheme, loss=loss, sharpness=config.acgan.weight_sharpness)

    def _adopt_nodes(self, layout: DataParallel, *, averages: bool) -> None:
        """Takes over the G-Nodes' generators and the workers' discriminators."""
        for node, generator in layout.generators.items():
            if node in self.network.g_ids:
                self.generators[node] = generator
        self.discriminators = layout.discriminators
        if averages:
            # D-Nodes take equal steps from here on, so the states of their optimizers must be equal.
            name = self.config.choose_d_optimizer(averages=True)
            for discriminator in self.discriminators.values():
                discriminator.optimizer = build_discriminator_optimizer(self.config, name, discriminator.net)

    @property
    def waits_first(self) -> bool:
        return True

    def round(self, round_index: int) -> None:
        if self.controller is not None and self.controller.tick(round_index):
            self._set_period()
        network = self.network
        images = self._send_images(round_index)
        batches = {d_id: [images[g_id, d_id] for g_id in network.g_ids] for d_id in self.discriminators}
        self.team.update(round_index, {d_id: torch.cat(fakes) for d_id, fakes in batches.items()})
        self.team.aggregate(round_index)
        edges = [(d_id, g_id) for g_id, d_id in product(network.g_ids, network.d_ids)]
        answers, expected_answers = self._prepare_answers(round_index, batches, edges)
        self._step_generators(network.deliver(answers, expected_answers, round_index, edges))

    def _set_period(self) -> None:
        """Applies the gossip period of the recipe in use; the controller has set the network's codecs."""
        if self.controller is not None and self.team.gossip is not None:
            self.team.gossip.period = self.controller.recipe.period

    def _send_images(self, round_index: int) -> dict[Edge, Tensor]:
        """Sends images from G-Nodes to D-Nodes: a batch for each, or one for all."""
        network = self.network
        d_ids = network.d_ids
        edges = list(product(network.g_ids, d_ids))
        outbox = []
        for g_id, generator in self.generators.items():
            batch_ids = d_ids if self.weighting is None else [_SHARED_BATCH]
            with network.charge_time(g_id, share=GENERATE):
                batches = generator.generate(round_index, batch_ids)
            if self.weighting is None:
                outbox += [network.message("image", batches[d_id], g_id, d_id, round_index) for d_id in d_ids]
            else:
                packet = network.packet("image", batches[_SHARED_BATCH], g_id, d_ids, round_index)
                outbox += address_packets(g_id, d_ids, {"image": packet})
        expected = network.describe_incoming("image", edges, self.batch_shape, round_index)
        return network.decode_inbox(network.deliver(outbox, expected, round_index, edges), network.device)

    def _prepare_answers(
        self, round_index: int, batches: Mapping[int, Sequence[Tensor]], edges: Sequence[Edge]
    ) -> tuple[list[Message], list[Expected]]:
        """Returns messages to send and to expect: gradients of losses or logits at the images."""
        network = self.network
        expected = network.describe_incoming("feedback", edges, self.batch_shape, round_index)
        outbox: list[Message] = []
        if self.weighting is None:
            gradients = self.team.feedback(batches)
        else:
            expected += network.describe_incoming(_LOGIT, edges, self.batch_shape[:1], round_index)
            gradients = {}
            for d_id, discriminator in self.discriminators.items():
                with network.charge_time(d_id, share=FEEDBACK):
                    answers = [discriminator.logit_gradients(batch) for batch in batches[d_id]]
                gradients[d_id] = []
                for g_id, (gradient, logits) in zip(network.g_ids, answers, strict=True):
                    gradients[d_id].append(gradient)
                    outbox.append(network.message(_LOGIT, logits, d_id, g_id, round_index))
        for d_id in batches:
            for g_id, gradient in zip(network.g_ids, gradients[d_id], strict=True):
                outbox.append(network.message("feedback", gradient, d_id, g_id, round_index))
        return outbox, expected

    def _step_generators(self, inbox: Sequence[Message]) -> None:
        """Steps each G-Node along the answers of its D-Nodes."""
        for g_id, generator in self.generators.items():
            with self.network.charge_time(g_id, share=ABSORB):
                self._step_generator(generator, [message for message in inbox if message.target == g_id])

    def _step_generator(self, generator: GNode, answers: Sequence[Message]) -> None:
        """Backpropagates the D-Nodes' gradients at the images, averaged or weighted by their logits."""
        gradients = {}
        logits = {}
        for message in answers:
            tensor = decode_packet(message.packet, self.network.device)
            if message.kind == _LOGIT:
                logits[message.source] = tensor
            else:
                gradients[message.source] = tensor
        batch_size = self.batch_shape[0]
        if self.weighting is None:
            generator.step_from_feedback(gradients, len(gradients) * batch_size)
            return
        num_images = sum(self.image_counts[d_id] for d_id in gradients)
        shares = [self.image_counts[d_id] / num_images for d_id in gradients]
        weighting = replace(self.weighting, shares=shares)
        gradient = weighting.combine_feedback(list(gradients.values()), [logits[d_id] for d_id in gradients])
        generator.step_from_feedback({_SHARED_BATCH: gradient}, batch_size)

    def codecs(self, node: int) -> dict[str, str]:
        codecs = super().codecs(node)
        if self.controller is not None:
            codecs["period"] = str(self.controller.recipe.period)
        return codecs

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = super().state(node)
        team_tensors, meta["team"] = self.team.state(node)
        meta["controller"] = None if self.controller is None else self.controller.state_dict()
        return {**tensors, **team_tensors}, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self.team.restore(node, tensors, meta["team"])
        if self.controller is not None:
            self.controller.load_state_dict(meta["controller"])
            self._set_period()

    def admit(self, nodes: Collection[int]) -> None:
        super().admit(nodes)
        self.team.admit(nodes)
