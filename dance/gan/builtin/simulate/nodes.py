"""The networks of a simulated node. They are the same as in a process of its own."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from dance.gan.builtin.adaptive import Decision
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.d_node import DNode
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.weights import flatten, list_trained
from dance.gan.builtin.painting import PainterNode
from dance.gan.builtin.step import GNode, build_d_node, build_players


class Node:
    """Has both networks, whichever of them the layout uses. Without a `DNode` it is the hub.

    Attributes:
        weights: The memory of the trained parameters of both, so that they can be shared without copies.
        d_weights: Its second part, that of the discriminator.
    """

    def __init__(self, config: RunConfig, image_shape: Sequence[int], d_node: DNode | None = None) -> None:
        self.config = config
        self.g_node = GNode(config, image_shape)
        self.players = build_players(self.g_node, d_node, image_shape)
        self.decision = Decision(config)
        self.networks = (self.players.generator, self.players.discriminator)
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
        super().__init__(config, data.shape[1:], self.d_node)
        if isinstance(self.d_node, PainterNode):
            self.g_node.fits[number] = self.d_node.fit


def _join(parameters: Sequence[Tensor]) -> Tensor:
    """Moves the parameters into one vector, and returns it."""
    vector = flatten(parameters)
    parts = torch.split(vector, [parameter.numel() for parameter in parameters])
    for parameter, part in zip(parameters, parts, strict=True):
        parameter.data = part.view(parameter.shape)
    return vector
