"""Writes and reads the checkpoint of one rank outside of a run, as a simulation and a migration do.

It has the networks, the optimizers and the registered objects, but no state of the communication.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer

from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import MAIN_RANK, Position
from dance.gan.attached.base.rules import Layout
from dance.gan.attached.saving.checkpoint_files import Checkpoint, CheckpointFiles
from dance.gan.attached.saving.script_settings import read_script_settings
from dance.gan.noise.sectors import Sectors


class Players(NamedTuple):
    """The first four arguments of `attach`."""

    generator: nn.Module
    discriminator: nn.Module
    g_optimizer: Optimizer
    d_optimizer: Optimizer


class Progress(NamedTuple):
    """What a checkpoint has beside the networks and optimizers."""

    step: int
    objects: Mapping[str, Any]  # the states of the registered objects, by name
    has_halved_sectors: bool = False


def save_rank(folder: Path, rank: int, layout: Layout, players: Players, progress: Progress) -> None:
    """Writes a checkpoint. In the model parallel layout it is that of a rank 0 without data, or of a site."""
    models = _select_models(players, rank, "data-parallel")
    tensors = models.tensors()
    script = read_script_settings(models)
    checkpoint = Checkpoint(
        position=Position(epoch=1, step=progress.step, has_data=rank != MAIN_RANK),
        settings={
            "layout": layout,
            "every": None,
            "main_has_data": layout == "data-parallel",
            "number of tensors": len(tensors),
            **{f"tensor #{i}": f"{tuple(tensor.shape)} {tensor.dtype}" for i, tensor in enumerate(tensors)},
        },
        exact_nodes=[],
        role=_select_models(players, rank, layout).state_dict(),
        sectors=Sectors(is_halved=progress.has_halved_sectors).state_dict(),
        param_groups=script.param_groups,
        objects=progress.objects,
        script=script,
    )
    files = CheckpointFiles(folder, rank)
    files.read_newest()  # which then stays
    files.write(checkpoint)


def load_rank(folder: Path, rank: int, players: Players) -> Progress | None:
    """Loads what the rank's newest checkpoint has of ``players``. Returns None if it has no checkpoint."""
    checkpoint = CheckpointFiles(folder, rank).read_newest()
    if checkpoint is None:
        return None
    _select_models(players, rank, checkpoint.settings["layout"]).load_state_dict(checkpoint.role)
    return Progress(checkpoint.position.step, checkpoint.objects, checkpoint.sectors["is_halved"])


def _select_models(players: Players, rank: int, layout: object) -> ModelSet:
    generators = ModelSet([players.generator], [players.g_optimizer])
    discriminators = ModelSet([players.discriminator], [players.d_optimizer])
    if layout == "data-parallel":
        return generators + discriminators
    return generators if rank == MAIN_RANK else discriminators
