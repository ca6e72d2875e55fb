"""The programs by the names of their folders in training.tar.xz, and the files that each rank resumes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from released import contents
from released.launching import Launcher, launch
from released.training import gans, loops, trainers
from released.training.regression import Outcome


@dataclass(frozen=True)
class Program:
    """A function that all ranks call, and what they have saved when it has run in an empty folder.

    Attributes:
        step: The step of the newest complete checkpoint; None if it differs between releases.
        files: The files of a rank, by the path of their content in its state. A name is a pattern with the
            fields ``rank`` and ``step``.
        is_killed: Whether a signal ends a new run.
        is_frozen: Whether `make freeze` runs it. If not, only earlier releases have its files.
    """

    function: Callable[[], Outcome]
    step: int | None
    files: Mapping[str, str]
    ranks: int = 2
    launcher: Launcher = "torchrun"
    is_killed: bool = False
    is_frozen: bool = True

    def begin(self, folder: Path) -> None:
        launch(self.function, folder, self.ranks, self.launcher, is_killed=self.is_killed)

    def resume(self, folder: Path) -> list[Outcome]:
        return launch(self.function, folder, self.ranks, self.launcher)

    def read(self, folder: Path, rank: int) -> contents.Leaves:
        """Returns the leaves of a rank's files. Raises ValueError if one is missing."""
        leaves = {}
        for path, pattern in self.files.items():
            (file,) = folder.glob(pattern.format(rank=rank, step=self.step))
            leaves |= contents.list_leaves(contents.read(file), path)
        return leaves


_OWN = {"": "*-{rank}.pt"}
_SHARED_FOLDER = {"": "checkpoints/step-{step:08}/rank-{rank:04}.json"}
_NODE_FOLDER = {"": "checkpoints/node-{rank:04}/step-{step:08}/rank-0000.json"}
_GAN = {"": "checkpoints/gan-step-{step:08}/rank-{rank:04}.safetensors"}
_TRANSFORMERS = {
    "model": "out/checkpoint-{step}/model.safetensors",
    "optimizer": "out/checkpoint-{step}/optimizer.pt",
    "scheduler": "out/checkpoint-{step}/scheduler.pt",
    "dance": "out/checkpoint-{step}/dance_*{rank}.pt",
}
_ACCELERATE = {
    "model": "state/model.safetensors",
    "optimizer": "state/optimizer.bin",
    "scheduler": "state/scheduler.bin",
    "dance": "state/dance_rank{rank}.pt",
}
_LIGHTNING = {"trainer": "last.ckpt", "dance": "last.ckpt.dance_rank{rank}"}
_FACTORS = "lowrank:bits=1"
_LATE_FACTORS = "lowrank:bits=1,wait=0.125"


def _preempt_gan(**options: object) -> Program:
    return Program(
        partial(gans.train_with_checkpoints, is_preempted=True, **options), 16, _GAN, is_killed=True
    )


PROGRAMS = {
    "collectives-feedback": Program(loops.reduce_with_feedback, 1, _OWN),
    "ddp-lowrank-resumed": Program(partial(loops.train_with_hook, _FACTORS), 4, _SHARED_FOLDER),
    "hsdp-lowrank-resumed": Program(partial(loops.train_with_hook, _FACTORS, (2, 2)), 4, _SHARED_FOLDER, 4),
    # Rank 1 was killed while it saved step 4.
    "ddp-torn-save": Program(
        partial(loops.train_with_hook, "int8", look_ahead=False), 2, _SHARED_FOLDER, is_frozen=False
    ),
    "ddp-batch-norm-resumed": Program(loops.train_with_batch_norm, 24, _SHARED_FOLDER),
    "ddp-full-state": Program(loops.train_with_full_state, 4, {"": "last.pt", "dcp": "dcp.pt"}),
    "attach-ddp-resumed": Program(loops.train_with_attach, 1, _OWN),
    "attach-ddp-late-resumed": Program(partial(loops.train_with_attach, codec=_LATE_FACTORS), 1, _OWN),
    "attach-fsdp": Program(partial(loops.train_with_attach, (2,)), 1, _OWN),
    "attach-hsdp-late": Program(partial(loops.train_with_attach, (2, 1), codec=_LATE_FACTORS), 1, _OWN),
    "attach-members-resumed": Program(
        partial(loops.train_with_attach, members=True, codec=_FACTORS), 1, _OWN, launcher="nodes"
    ),
    "attach-transformers": Program(partial(trainers.train_transformers, "attach"), 5, _TRANSFORMERS),
    "synchronous-lowrank-resumed": Program(
        partial(loops.train_synchronously, _FACTORS), 4, _NODE_FOLDER, launcher="nodes"
    ),
    "synchronous-int8-own-resume": Program(
        partial(loops.train_synchronously, "int8", has_own_file=True), 4, _OWN, launcher="nodes"
    ),
    "synchronous-transformers-resumed": Program(
        partial(trainers.train_transformers, "members"),
        5,
        _TRANSFORMERS | {"dance": "out/**/dance_node{rank}.pt"},
        launcher="nodes",
    ),
    "local-sgd-resumed": Program(partial(loops.train_locally, every=4, delay=2), 3, _SHARED_FOLDER),
    "local-sgd-members-resumed": Program(
        partial(loops.train_locally, members=True, every=3), 3, _NODE_FOLDER, launcher="nodes"
    ),
    "transformers-own-data-resumed": Program(partial(trainers.train_transformers, "local"), 5, _TRANSFORMERS),
    "accelerate-own-data-resumed": Program(trainers.train_accelerate, 8, _ACCELERATE),
    "lightning-own-data-resumed": Program(trainers.train_lightning, None, _LIGHTNING),
    "gan-model-parallel-own-resume": Program(partial(gans.train_with_own_file, "model-parallel"), 12, _OWN),
    "gan-data-parallel-own-resume": Program(partial(gans.train_with_own_file, "data-parallel"), 12, _OWN),
    "gan-model-parallel-preempted": _preempt_gan(layout="model-parallel"),
    "gan-data-parallel-preempted": _preempt_gan(layout="data-parallel"),
    "gan-ac-gan-preempted": _preempt_gan(method="ac-gan", layout="model-parallel"),
    "gan-synchronous-preempted": _preempt_gan(method="synchronous", layout="data-parallel", has_norms=True),
    "gan-synchronous-lowrank": Program(
        partial(gans.train_with_checkpoints, method="synchronous", codec="lowrank:bits=4"), 24, _GAN
    ),
    "gan-pipelined": Program(
        partial(gans.train_with_checkpoints, method="ac-gan", pipeline=2, every=4, codec="int8"), 24, _GAN
    ),
}

RENEWED = (
    # The weights of 0.6 did not contain these offsets of the look-ahead, so they have no meaning on loading.
    r"^0\.6\.0/.*-lowrank-resumed/.*/offsets/",
    # These versions stored whole residuals. test_released.py checks that their shards deliver what was owed.
    r"^0\.[67]\.0/hsdp-lowrank-resumed/\d/compression/residuals/",
    # These count the steps of one process, and only tell whether the ranks' files belong together.
    r"/\d/dance/steps$",
    # Up to 0.13, local SGD kept these samples of the weights for two warnings. No training has read them.
    r"/local-sgd-[^/]*/\d/.*/(origin|weights/sample)$",
    r"/\d/dance/states/\d+/(origin|weights/sample)$",
    # Lightning completes the epoch at whose end it has saved.
    r"/lightning-[^/]*/\d/trainer/(epoch|loops/fit_loop/epoch_progress/)",
    # A GAN sets the random generators at its first batch, and repeats the scheduler's step after the save.
    r"/gan-[^/]*/\d/random/",
    r"/gan-(pipelined|synchronous-lowrank)/\d/role/.*/lr$",
    # Within an epoch, data parallel sites continue from the model of one of them.
    r"/gan-data-parallel-preempted/1/role/tensors/",
    # They also agree anew on the centres against which BatchNorm's statistics are coded.
    r"/gan-synchronous-preempted/\d/offsets/layout/",
)
"""What a resume replaces on purpose, as patterns for VERSION/PROGRAM/RANK/PATH."""
