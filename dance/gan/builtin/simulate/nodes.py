"""The networks of a simulated node. They are the same as in a process of its own."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.attached.saving.outside import Players
from dance.gan.builtin.adaptive import Decision
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_discriminator
from dance.gan.builtin.models.weights import flatten, list_trained
from dance.gan.builtin.optimizers import make_optimizer
from dance.gan.builtin.painting import PainterNode
from dance.gan.builtin.step import GNode, build_d_node


class Node:
    """Has both networks, whichever of them the layout uses.

    Attributes:
        weights: The memory of the trained parameters of both, so that they can be shared without copies.
        d_weights: Its second part, that of the discriminator.
    """

    def __init__(self, g_node: GNode, discriminator: nn.Module, d_optimizer: Optimizer) -> None:
        self.config = g_node.config
        self.g_node = g_node
        self.players = Players(g_node.network, discriminator, g_node.optimizer, d_optimizer)
        self.decision = Decision(self.config)
        self.networks = (g_node.network, discriminator)
        g_parameters, d_parameters = (list(list_trained(network).values()) for network in self.networks)
        self.weights = _join([*g_parameters, *d_parameters])
        self.d_weights = self.weights[sum(map(Tensor.numel, g_parameters)) :]

    def copy_from(self, other: Node) -> None:
        """Takes the networks, the optimizers and the moving average of ``other``."""
        pairs: Iterable[tuple[Any, Any]] = zip(self.players, other.players, strict=True)
        for own, theirs in pairs:
            own.load_state_dict(deepcopy(theirs.state_dict()))
        self.g_node.load_state_dict({**other.g_node.state_dict(), "fits": {}})


class Site(Node):
    """The D-Node of that ``number``, from 1. ``weight`` is the argument of `gan.attach`."""

    def __init__(self, config: RunConfig, data: NodeData, number: int, weight: float) -> None:
        self.d_node = build_d_node(config, data, number)
        self.weight = weight
        super().__init__(GNode(config, data.shape[1:]), self.d_node.discriminator, self.d_node.optimizer)
        if isinstance(self.d_node, PainterNode):
            self.g_node.fits[number] = self.d_node.fit


def build_hub(config: RunConfig, image_shape: Sequence[int]) -> Node:
    g_node = GNode(config, image_shape)
    discriminator = build_discriminator(config, image_shape, g_node.device)
    _, rate = config.learning_rates()
    return Node(g_node, discriminator, make_optimizer(config.d_optimizer, discriminator, rate, config))


def _join(parameters: Sequence[Tensor]) -> Tensor:
    """Moves the parameters into one vector, and returns it."""
    vector = flatten(parameters)
    parts = torch.split(vector, [parameter.numel() for parameter in parameters])
    for parameter, part in zip(parameters, parts, strict=True):
        parameter.data = part.view(parameter.shape)
    return vector
