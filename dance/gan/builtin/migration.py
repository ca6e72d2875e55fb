"""Converts a checkpoint of `dance train` up to version 0.13 into those that `gan.attach` resumes from.

Weights, moving averages, the optimizers' moments and the round carry over, and so do the residuals of
averaged models. Gossip had none: what its codec had left out is in the weights. The old files are only read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import cast

import torch
from torch import Tensor, nn

from dance.distributed.exchange import Traffic
from dance.gan.attached import AttachedGan
from dance.gan.attached.base.rules import Layout
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.attached.saving.outside import Progress, save_rank
from dance.gan.builtin.adaptive import find_switch_round
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.flat_state import load_generator, load_optimizer
from dance.gan.builtin.models.state import D_STATE, G_STATE, add_prefix, strip_prefix
from dance.gan.builtin.models.weights import list_trained, load_weights
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.process import say
from dance.gan.builtin.step import GNode, build_players

RESIDUAL = "residual"  # among the objects of a converted checkpoint


def migrate_run(
    folder: Path, config: RunConfig, ranks: Iterable[int], target: Path, image_shape: Sequence[int]
) -> None:
    """Converts the files of ``ranks`` in the ``folder`` of a round. A rank without one copies a peer later.

    Each rank's result is one atomic write into ``target``, so an interrupted call can be repeated.
    """
    for rank in ranks:
        node = checkpoint.find_earlier_node(config, rank)
        if node in checkpoint.nodes_of(folder):
            _migrate_rank(folder, checkpoint.load(folder, node), config, rank, target, image_shape)


def _migrate_rank(
    folder: Path,
    saved: checkpoint.Checkpoint,
    config: RunConfig,
    rank: int,
    target: Path,
    image_shape: Sequence[int],
) -> None:
    g_node = GNode(config, image_shape)
    players = build_players(g_node, None, image_shape)
    _, discriminator, _, d_optimizer = players
    tensors = saved.tensors
    if "w" in tensors:
        _load_generators(g_node, folder, tensors, config)
    if "theta" in tensors:
        load_weights(discriminator, tensors["theta"], strip_prefix(D_STATE, tensors))
        load_optimizer(d_optimizer, discriminator, read_moments("d_solver.", tensors, discriminator, config))

    decision = saved.meta["algorithm"]
    switch_round = find_switch_round(config)
    is_served = (config.algorithm, config.layout) == ("ac-gan", "model-parallel")
    is_served |= config.algorithm == "md-gan"
    is_served |= decision.get("switched") is not None
    layout: Layout = "model-parallel" if is_served else "data-parallel"
    if not is_served and "theta" not in tensors:
        g_node.optimizer.state.clear()  # without steps the hub takes a worker's networks, and not the reverse
    step = saved.round
    objects = {"g_node": g_node.state_dict(), "decision": {}, "usage": _convert_usage(saved).state_dict()}
    residual = tensors.get("delta.residual", tensors.get("deltas.residual"))  # of ac-gan, and of fl-gan
    if residual is not None and not is_served:
        objects[RESIDUAL] = {"values": residual}
    if switch_round is not None:
        skews = decision["skews"]
        skew = sum(skews) / len(skews) if skews else None
        objects["decision"] = {"skew": skew, "switched": decision["switched"]}
        if step >= switch_round:
            target /= layout
            step -= switch_round
    progress = Progress(step, objects, has_halved_sectors=config.acgan.sectors)
    save_rank(target, rank, layout, players, progress)


def restore_residual(gan: AttachedGan, folder: Path) -> None:
    """Gives a data parallel rank the residual of a converted checkpoint. From then on `attach` saves it."""
    saved = CheckpointFiles(folder, gan.rank).read_newest()
    if saved is None or RESIDUAL not in saved.objects:
        return
    residual = cast(Mapping[str, Tensor], saved.objects[RESIDUAL])["values"]
    num_sites = len(gan.stats()["nodes"]) - 1
    state = gan.state_dict()
    state["role"]["residual"] = residual * num_sites if gan.is_main else residual  # The hub encodes a sum.
    gan.load_state_dict(state)


def _convert_usage(saved: checkpoint.Checkpoint) -> Usage:
    usage = Usage()
    usage.seconds = saved.meta["seconds"]
    traffic = Traffic()
    traffic.load_state_dict(saved.meta["traffic"])
    for (_, kind), count in traffic.items():
        usage.add(kind, count)
    return usage


def _load_generators(g_node: GNode, folder: Path, tensors: Mapping[str, Tensor], config: RunConfig) -> None:
    moments = read_moments("g_solver.", tensors, g_node.generator, config)
    load_generator(g_node, {**tensors, **add_prefix("g_solver.", moments)})
    fits = {node - config.g_nodes + 1: fit for node, fit in g_node.fits.items()}
    g_node.fits.clear()
    g_node.fits.update({number: fit for number, fit in fits.items() if number >= 1})
    for node, generator in enumerate(g_node.generators[1:], start=1):
        own = tensors
        if "theta" not in tensors and node in checkpoint.nodes_of(folder):
            own = checkpoint.load(folder, node).tensors
        elif "theta" not in tensors:
            say(f"{folder} has no file of node {node}; its generator continues as a copy of the first")
        load_weights(generator, own["w"], strip_prefix(G_STATE, own))
        load_optimizer(g_node.optimizer, generator, read_moments("g_solver.", own, generator, config))


def read_moments(
    prefix: str, tensors: Mapping[str, Tensor], network: nn.Module, config: RunConfig
) -> dict[str, Tensor]:
    """Returns the state of an optimizer; that of block Adam as the Adam with the same next step.

    Block Adam has one second moment per tensor, whose bias it corrects by rounds. Adam does so by steps.
    """
    state = strip_prefix(prefix, tensors)
    if "counts" not in state:
        return state
    steps, rounds, _ = state["counts"].tolist()
    correction = (1 - config.beta2**steps) / (1 - config.beta2**rounds) if rounds else 1.0
    sizes = torch.tensor([parameter.numel() for parameter in list_trained(network).values()])
    second_moment = (correction * state["v"]).repeat_interleave(sizes)
    return {"m": state["m"], "v": second_moment, "count": torch.tensor([steps])}
