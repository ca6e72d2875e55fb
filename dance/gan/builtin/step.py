"""One round of a GAN in plain autograd. The engine's loop, the simulation and the experts share it.

Wherever the two nodes are, a round is::

    inputs = d_node.draw_inputs(round_index)
    fakes = g_node.generate(inputs)
    d_node.train(round_index, fakes, inputs)
    fakes.backward(d_node.compute_feedback(fakes, inputs))
    g_node.step()
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.gan.attached.saving.outside import Players
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.d_node import DNode, Inputs
from dance.gan.builtin.data.batches import Batches
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.hub import Generators
from dance.gan.builtin.models.build import build_discriminator, build_generator, is_custom
from dance.gan.builtin.models.growing import grow
from dance.gan.builtin.models.painter import Fit
from dance.gan.builtin.models.weights import (
    G_STATE,
    SKETCHES,
    add_prefix,
    flatten,
    flatten_fits,
    read_untrained,
    read_weights,
)
from dance.gan.builtin.optimizers import Average, make_optimizer, set_rate
from dance.gan.builtin.painting import PainterNode, Painting
from dance.gan.builtin.process import node_device
from dance.gan.common.torch_defaults import seeded


class GNode:
    """The generator with its optimizer. Its `state_dict` has the rest, which `attach` does not save itself.

    Attributes:
        generator: The one that is evaluated.
        network: The module that takes `DNode.draw_inputs`. It is ``generator``, but for a painter, and for
            the several generators of ``g_nodes``.
        average: The moving average of ``generator``, which also counts the rounds.
        fits: For a painter, the `PainterNode.fit` of each D-Node that it paints for, by `DNode.node`.
    """

    def __init__(self, config: RunConfig, image_shape: Sequence[int]) -> None:
        self.config = config
        self.device = node_device(config)
        self.fits: dict[int, Fit] = {}
        generators = [build_generator(config, image_shape, self.device) for _ in range(config.g_nodes)]
        networks = [
            Painting(generator, self.fits) if config.paints else generator for generator in generators
        ]
        self.generators = generators
        self.generator = generators[0]
        self.network: nn.Module = networks[0] if len(networks) == 1 else Generators(networks)
        self._rate, _ = config.learning_rates()
        self._is_custom = is_custom(config, "generator")
        self.optimizer = make_optimizer(config.g_optimizer, self.network, self._rate, config)
        self.average = Average(self.generator, config.ema)
        self.begin_round(0)

    def begin_round(self, round_index: int) -> None:
        """Sets the learning rate and the size of a growing network."""
        set_rate(self.optimizer, self._rate, round_index, self.config.g_decay_rounds)
        grow(self.network, self.config.grow_rounds, round_index)

    def generate(self, inputs: Inputs, key: int = 0) -> Tensor:
        """Returns images with their graph. Passes of one round need different keys, for their dropout."""
        seed = derive_seed(self.config.seed, self.average.rounds, key, "generate", "layers")
        with seeded(seed, self.device) if self._is_custom else nullcontext():
            images: Tensor = self.network(*inputs)
        return images

    def step(self) -> None:
        """Steps along the gradients, clears them, and ends the round."""
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.end_round()

    def end_round(self, rounds: int = 1) -> None:
        """Counts the present weights as the result of so many rounds."""
        self.average.update(rounds)
        self.begin_round(self.average.rounds)

    def pack(self) -> dict[str, Tensor]:
        """Returns the tensors of a `FinishedGenerator`."""
        return {
            "w": read_weights(self.generator),
            "ema.average": flatten(self.average.weights),
            "ema.rounds": torch.tensor([self.average.rounds]),
            **add_prefix(G_STATE, read_untrained(self.generator)),
            **flatten_fits(SKETCHES, self.fits),
        }

    def state_dict(self) -> dict[str, Any]:
        return {**self.average.state_dict(), "fits": {node: dict(fit) for node, fit in self.fits.items()}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.average.load_state_dict(state)
        self.fits.update(state["fits"])
        self.begin_round(self.average.rounds)


def build_d_node(config: RunConfig, data: NodeData, node: int, batch_size: int | None = None) -> DNode:
    """Returns the D-Node of that number, from 1. A standalone one sees as many images as all together."""
    batch_size = batch_size or config.batch_size * (config.d_nodes if config.algorithm == "standalone" else 1)
    batches = Batches(data=data, size=batch_size, seed=config.seed, node=node)
    return PainterNode(config, batches) if config.paints else DNode(config, batches)


def build_players(g_node: GNode, d_node: DNode | None, image_shape: Sequence[int]) -> Players:
    """Returns the networks and optimizers of a node. A hub has no `DNode`, and gets an untrained network."""
    if d_node is not None:
        return Players(g_node.network, d_node.discriminator, g_node.optimizer, d_node.optimizer)
    config = g_node.config
    discriminator = build_discriminator(config, image_shape, g_node.device)
    _, rate = config.learning_rates()
    d_optimizer = make_optimizer(config.d_optimizer, discriminator, rate, config)
    return Players(g_node.network, discriminator, g_node.optimizer, d_optimizer)


def train_round(
    g_node: GNode, d_node: DNode, round_index: int, randn: Callable[..., Tensor] = torch.randn
) -> None:
    """Trains a whole GAN on one node for a round."""
    if isinstance(d_node, PainterNode):
        g_node.fits[d_node.node] = d_node.fit
    inputs = d_node.draw_inputs(round_index, randn)
    fakes = g_node.generate(inputs, d_node.node)
    d_node.train(round_index, fakes, inputs)
    fakes.backward(d_node.compute_feedback(fakes, inputs))  # type: ignore[no-untyped-call]
    g_node.step()
