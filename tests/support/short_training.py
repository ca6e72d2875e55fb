"""A few rounds of every algorithm and layout, without files and evaluations, and what its nodes then hold."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from own_networks import LATENT
from short_runs import RUNS as SHORT
from torch import Tensor

from dance.distributed.exchange import SimulatedExchange
from dance.gan import AcganConfig, RunConfig
from dance.gan.builtin.algorithms.base import Algorithm, build
from dance.gan.builtin.config.defaults import with_model_defaults
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.experts.method import Experts

CONVOLUTIONS = "convolutions, few photos"
RUNS = {
    **SHORT,
    CONVOLUTIONS: replace(
        SHORT["hub"],
        codec="none",
        model="dcgan",
        channels=4,
        d_norm="spectral",
        attention=True,
        mirror=True,
        augment=("colour", "shift", "cutout"),
    ),
    "sectors": replace(SHORT["hub"], acgan=AcganConfig(sectors=True)),
    "weighted by shares": replace(SHORT["hub"], acgan=AcganConfig(feedback_weights="ua")),
    "gradient penalty": replace(SHORT["md-gan"], loss="wgan-gp"),
    "several generators": replace(SHORT["md-gan"], mixture=3),
    "two discriminators": replace(SHORT["md-gan"], loss="d2gan"),
}
PAINTERS = {
    f"painter, {algorithm}": with_model_defaults(
        RunConfig(algorithm=algorithm, model="painter", d_nodes=2, simulate=True, mirror=True, **more)
    )
    for algorithm, more in (("ac-gan", {"conditional": True}), ("experts", {"codecs": {"model": "none"}}))
}
_OWN = {
    "latent": LATENT,
    "generator": "own_networks:generator",
    "discriminator": "own_networks:discriminator",
}
CUSTOM = {f"custom networks, {name}": replace(SHORT[name], **_OWN) for name in ("hub", "experts")}
ROUNDS = 4
CLASSES = 4
Nodes = Algorithm | Experts
States = list[tuple[dict[str, Tensor], dict[str, Any]]]


@plain_torch()
def trained(name: str, device: str, states: States | None = None, rounds: int = ROUNDS) -> Nodes:
    """Trains the run of that name for `rounds`, from the beginning or from the `states` of all its nodes."""
    config = replace((RUNS | PAINTERS | CUSTOM)[name], device=device, batch_size=5, num_classes=CLASSES)
    if config.algorithm == "ac-gan" and config.layout == "adaptive":  # switches within these rounds
        config = replace(config, acgan=replace(config.acgan, sync_period=1, switch_after=1))
    random = torch.Generator().manual_seed(0)
    count = 15 if config.algorithm == "standalone" else 5  # an epoch is a round
    count, shape = (10 * CLASSES, (3, 28, 28)) if name in PAINTERS else (count, (1, 8, 8))
    parts = [
        NodeData(
            images=torch.rand(count, *shape, generator=random) * 2 - 1, labels=torch.arange(count) % CLASSES
        )
        for _ in range(1 if config.algorithm == "standalone" else config.d_nodes)
    ]
    is_one_shot = config.spec.is_one_shot
    nodes = (Experts if is_one_shot else build)(config, SimulatedExchange(config.num_nodes), parts)
    for node, (tensors, meta) in enumerate(states or []):
        nodes.restore(node, {each: tensor.cpu() for each, tensor in tensors.items()}, meta)
    first = ROUNDS if states else 0
    if is_one_shot:
        if not states:
            nodes.begin()
        nodes.train(first + rounds)
        nodes.collect(first + rounds)
        nodes.finish()
        return nodes
    if nodes.needs_sketches(first):
        nodes.share_sketches(nodes.network.d_ids)
    for round_index in range(first, first + rounds):
        nodes.round(round_index)
    return nodes


def devices_of(nodes: Nodes) -> set[torch.device]:
    """Returns the devices of all discriminators."""
    if isinstance(nodes, Experts):
        return {expert.d.device for expert in nodes.experts.values()}
    return {discriminator.device for discriminator in nodes.discriminators.values()}


def states_of(nodes: Nodes) -> States:
    """Returns the checkpoints of all nodes."""
    return [nodes.state(node) for node in range(nodes.config.num_nodes)]


def found(nodes: Nodes) -> dict[str, Tensor]:
    """Returns every tensor of every node's checkpoint, and images, all on the CPU."""
    states = enumerate(states_of(nodes))
    tensors = {f"{node}.{name}": each.cpu() for node, (own, _) in states for name, each in own.items()}
    return {**tensors, "images": nodes.generator.sample(20)}
