"""Converts a checkpoint of `dance train` up to version 0.13 into those that `gan.attach` resumes from.

Weights, moving averages, the optimizers' moments and the round carry over, and so do the residuals of
averaged models. Gossip had none: what its codec had left out is in the weights. The old files are only read.
They have these tensors, in which weights and moments are flat vectors:

    w, g_state.*, sketch.NODE.*   the generator's weights, its other tensors, and a painter's Gaussians
    ema.average, ema.rounds       the moving average
    theta, d_state.*              the discriminator
    g_solver.*, d_solver.*        the moments `m` and `v`, Muon's `momentum`, and the `count` of steps
    plan.*                        an expert's summary, and the weights of its clusters
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import cast

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from dance.distributed.exchange import Traffic
from dance.gan.attached import AttachedGan
from dance.gan.attached.base.rules import Layout
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.attached.saving.outside import Players, Progress, save_rank
from dance.gan.builtin.adaptive import find_switch_round
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models.weights import (
    G_STATE,
    SKETCHES,
    list_trained,
    load_weights,
    split_weights,
    strip_prefix,
    unflatten_fits,
)
from dance.gan.builtin.optimizers import MatrixMuon
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.process import say
from dance.gan.builtin.step import GNode, build_players
from dance.gan.common.stored import Stored

RESIDUAL = "residual"  # among the objects of a converted checkpoint


def migrate_run(
    folder: Path, config: RunConfig, ranks: Iterable[int], target: Path, image_shape: Sequence[int]
) -> None:
    """Converts the files of ``ranks`` in the ``folder`` of a round. A rank without one copies a peer later.

    Each rank's result is one atomic write into ``target``, so an interrupted call can be repeated.
    """
    for rank in ranks:
        node = checkpoint.find_earlier_node(config, rank)
        if checkpoint.rounds(folder, node):
            migrate = migrate_expert if config.algorithm == "experts" else _migrate_rank
            migrate(folder, checkpoint.load(folder, node), config, rank, target, image_shape)


def migrate_expert(
    folder: Path,
    saved: Stored,
    config: RunConfig,
    node: int,
    target: Path,
    image_shape: Sequence[int],
) -> None:
    """Writes what `Expert.save` would, for a node of a run over a network or offline."""
    g_node, players = _load_players(folder, saved.tensors, config, image_shape)
    post = {name: saved.meta[name] for name in saved.meta.keys() & {"traffic"}}
    objects = {"g_node": g_node.state_dict(), "plan": strip_prefix("plan.", saved.tensors), "post": post}
    save_rank(target, node, "data-parallel", players, Progress(g_node.average.rounds, objects))


def _migrate_rank(
    folder: Path,
    saved: Stored,
    config: RunConfig,
    rank: int,
    target: Path,
    image_shape: Sequence[int],
) -> None:
    tensors = saved.tensors
    g_node, players = _load_players(folder, tensors, config, image_shape)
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


def _convert_usage(saved: Stored) -> Usage:
    usage = Usage()
    usage.seconds = saved.meta["seconds"]
    traffic = Traffic()
    traffic.load_state_dict(saved.meta["traffic"])
    for (_, kind), count in traffic.items():
        usage.add(kind, count)
    return usage


def _load_players(
    folder: Path, tensors: Mapping[str, Tensor], config: RunConfig, image_shape: Sequence[int]
) -> tuple[GNode, Players]:
    """Returns new networks and optimizers, with the state of those that a node's ``tensors`` have."""
    g_node = GNode(config, image_shape)
    players = build_players(g_node, None, image_shape)
    if "theta" in tensors:
        load_weights(players.discriminator, tensors["theta"], strip_prefix("d_state.", tensors))
        _load_moments(players.d_optimizer, players.discriminator, strip_prefix("d_solver.", tensors), config)
    if "w" not in tensors:
        return g_node, players
    for node, generator in enumerate(g_node.generators):
        own = tensors
        if node > 0 and "theta" not in tensors:  # Each generator of the hub had a node of its own.
            if checkpoint.rounds(folder, node):
                own = checkpoint.load(folder, node).tensors
            else:
                say(f"{folder} has no file of node {node}; its generator continues as a copy of the first")
        load_weights(generator, own["w"], strip_prefix(G_STATE, own))
        _load_moments(g_node.optimizer, generator, strip_prefix("g_solver.", own), config)
    average = list(split_weights(g_node.generator, tensors["ema.average"]).values())
    sketches = unflatten_fits(SKETCHES, tensors)
    fits = {node - config.g_nodes + 1: fit for node, fit in sketches.items() if node >= config.g_nodes}
    g_node.load_state_dict({"weights": average, "rounds": tensors["ema.rounds"], "fits": fits})
    return g_node, players


def _load_moments(
    optimizer: Optimizer, network: nn.Module, state: Mapping[str, Tensor], config: RunConfig
) -> None:
    """Loads the moments of the parameters of ``network``, which may be a part of the optimizer's."""
    if "counts" in state:
        state = _convert_block_adam(state, network, config.beta2)
    parts = {key: split_weights(network, state[key]) for key in state.keys() & {"m", "v", "momentum"}}
    for name, parameter in list_trained(network).items():
        names = {"exp_avg": "m", "exp_avg_sq": "v"}
        if isinstance(optimizer, SGD):
            names = {"momentum_buffer": "m"}
        elif isinstance(optimizer, MatrixMuon) and optimizer.has_only_momentum(parameter):
            names = {"exp_avg": "momentum"}
        moments = {moment: parts[key][name].to(parameter.device, copy=True) for moment, key in names.items()}
        if "exp_avg_sq" in moments:
            # Fused Adam counts on the device. The layers that a growing network has not reached took no step.
            device = "cpu" if isinstance(optimizer, MatrixMuon) else parameter.device
            count = state["count"] if moments["exp_avg_sq"].any() else 0
            moments["step"] = torch.tensor(float(count), device=device)
        optimizer.state[parameter] = moments


def _convert_block_adam(state: Mapping[str, Tensor], network: nn.Module, beta2: float) -> dict[str, Tensor]:
    """Returns the state of the Adam with the same next step.

    Block Adam has one second moment per tensor, whose bias it corrects by rounds. Adam does so by steps.
    """
    steps, rounds, _ = state["counts"].tolist()
    correction = (1 - beta2**steps) / (1 - beta2**rounds) if rounds else 1.0
    sizes = torch.tensor([parameter.numel() for parameter in list_trained(network).values()])
    second_moment = (correction * state["v"]).repeat_interleave(sizes)
    return {"m": state["m"], "v": second_moment, "count": torch.tensor([steps])}
