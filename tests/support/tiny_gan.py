"""A GAN of three D-Nodes whose rounds take a moment, noise for them to train on, and autograd's gradients."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import AbstractContextManager
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.d_node import DNode
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.weights import flatten, list_trained
from dance.gan.builtin.step import GNode, build_d_node, train_round

SHAPE = (1, 4, 8)
BASE = RunConfig(layout="model-parallel", d_nodes=3, batch_size=5, latent=6, g_widths=(9,), d_widths=(8, 7))


def noise_images(counts: Iterable[int], shape: tuple[int, ...] = SHAPE) -> list[Tensor]:
    """So many for each node in turn, in [-1, 1)."""
    generator = torch.Generator().manual_seed(0)
    return [torch.rand((count, *shape), generator=generator) * 2 - 1 for count in counts]


def parts(config: RunConfig, count: int = 20, shape: tuple[int, ...] = SHAPE) -> list[Tensor]:
    """Equally many for each node that trains a discriminator; 20 are an epoch of four rounds of BASE."""
    number = 1 if config.algorithm == "standalone" else config.d_nodes
    return noise_images([count] * number, shape)


def name_nodes(images: Iterable[Tensor]) -> dict[str, TensorDataset]:
    """The argument ``data`` of a run with the partition "folders"."""
    return {f"node-{node}": TensorDataset(own) for node, own in enumerate(images, 1)}


def as_rank(rank: int, config: RunConfig) -> AbstractContextManager[object]:
    """Sets a launcher's variables for a rank of `run_ranks`. Its group makes the address unused."""
    variables = {"RANK": rank, "WORLD_SIZE": config.num_nodes, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 0}
    return mock.patch.dict(os.environ, {name: str(value) for name, value in variables.items()})


def d_node_of(config: RunConfig, images: Tensor, node: int = 1) -> DNode:
    return build_d_node(config, NodeData(images=images), node)


def trained_pair(config: RunConfig, rounds: int) -> tuple[GNode, DNode]:
    """A whole GAN on one node."""
    pair = GNode(config, SHAPE), d_node_of(config, noise_images([20])[0])
    for round_index in range(rounds):
        train_round(*pair, round_index)
    return pair


def gradient_of(loss: Tensor, net: nn.Module) -> Tensor:
    """By autograd, as one vector."""
    parameters = list(list_trained(net).values())
    return flatten(torch.autograd.grad(loss, parameters, retain_graph=True, materialize_grads=True))


def last_gradient(net: nn.Module) -> Tensor:
    """That of the last step, laid out as `gradient_of`."""
    return flatten(torch.zeros_like(p) if p.grad is None else p.grad for p in list_trained(net).values())
