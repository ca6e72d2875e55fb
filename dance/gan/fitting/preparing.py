"""Checks all that a machine needs before it meets the others, and describes the work of its ranks."""

from __future__ import annotations

import os
import pickle
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dance.base.write_text import escape_invisible
from dance.data import FolderIndex, index_folder
from dance.data.value_range import UnclearRangeError
from dance.errors import UnavailableError
from dance.gan.common.devices import check_device
from dance.gan.common.dinov2 import check_judge, load_dinov2
from dance.gan.common.pretrained import resnet18
from dance.gan.fitting.config import FitConfig
from dance.gan.styled.runs import WEIGHTS, RunInfo, read_info

RANK_MODULE = "dance.gan.fitting.rank"
MAX_RESTARTS = 3


@dataclass(frozen=True)
class Work:
    config: FitConfig
    site_names: Sequence[str]
    indexes: Mapping[str, FolderIndex]  # of this machine's sites
    gives_scores: bool
    divides_cores: bool = field(default_factory=lambda: "OMP_NUM_THREADS" not in os.environ)

    def write(self, private_folder: Path) -> str:
        """Returns the file from which this machine's ranks read it."""
        path = private_folder / "work.pickle"
        path.write_bytes(pickle.dumps(self))
        return str(path)


def say(text: str) -> None:
    with suppress(OSError):  # the terminal may have been closed
        print(escape_invisible(text) + "\n", end="", flush=True)


def prepare_machine(config: FitConfig) -> list[FolderIndex]:
    """Returns the index of each folder. Raises DanceError if one is wrong, or a network is missing."""
    check_device(config.device)
    for folder in config.folders:
        if Path(config.out).resolve().is_relative_to(Path(folder).resolve()):
            raise ValueError(f"--out: {config.out} lies among the images of {folder}; choose another")
    indexes = _index_folders(config)
    for folder, index in zip(config.folders, indexes, strict=True):
        for text in index.left_out:
            say(f"{folder}: left out: {text}")
    if indexes:
        resnet18()
    if config.evaluate:
        try:
            judge_folder = check_judge()
            if config.invitation is not None:  # others would wait for a machine with damaged files
                load_dinov2(judge_folder)
        except UnavailableError as error:
            raise UnavailableError(f"{error}; or train without scores, with --no-evaluate") from error
    return indexes


def _index_folders(config: FitConfig) -> list[FolderIndex]:
    """If only some folders need --image-range, it does not clip the others."""
    clear_indexes = {}
    if config.image_range is not None and len(config.folders) > 1:
        for folder in config.folders:
            with suppress(UnclearRangeError):
                clear_indexes[folder] = index_folder(folder, labels=config.labels)
    if len(clear_indexes) == len(config.folders):
        clear_indexes = {}
    return [
        clear_indexes.get(folder)
        or index_folder(folder, labels=config.labels, value_range=config.image_range)
        for folder in config.folders
    ]


def _has_saved(out: Path) -> bool:
    """Returns whether a hub has saved any training there."""
    return (out / WEIGHTS).exists() or any(out.glob("checkpoints/*/*/rank-0000.json"))


def find_earlier_run(config: FitConfig) -> RunInfo | None:
    """Returns the run that the hub resumes. Raises ValueError if its folder holds one that it cannot."""
    out = Path(config.out)
    info = read_info(out) if _has_saved(out) else None
    if info is None:
        if (out / "config.json").exists() or any(out.glob("generator.*")):
            raise ValueError(f"--out: {out} holds another kind of run; choose another")
        return None
    for flag, earlier, present in (
        ("--image-size", info.image_size, config.image_size),
        ("--pad", info.pad, config.pad),
        ("--labels", bool(info.class_names), config.labels),
    ):
        if earlier != present:
            raise ValueError(
                f"{flag}: the run in {out} has {earlier}, not {present}; repeat its flags, or change --out"
            )
    return info
