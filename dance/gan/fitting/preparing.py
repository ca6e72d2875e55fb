"""Checks all that a machine needs before it meets the others, and describes the work of its ranks."""

from __future__ import annotations

import pickle
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dance.base.write_text import escape_invisible
from dance.data import FolderIndex, index_folder
from dance.errors import UnavailableError
from dance.gan.common.devices import check_device
from dance.gan.common.dinov2 import check_judge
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
    indexes = []
    for folder in config.folders:
        indexes.append(index_folder(folder, labels=config.labels, value_range=config.image_range))
        for text in indexes[-1].left_out:
            say(f"{folder}: left out: {text}")
    if indexes:
        resnet18()
    if config.evaluate:
        try:
            check_judge()
        except UnavailableError as error:
            raise UnavailableError(f"{error}; or train without scores, with --no-evaluate") from error
    return indexes


def has_saved(out: Path) -> bool:
    """Returns whether a hub has saved any training there."""
    return (out / WEIGHTS).exists() or any(out.glob("checkpoints/*/*/rank-0000.json"))


def find_earlier_run(config: FitConfig) -> RunInfo | None:
    """Returns the run that the hub resumes. Raises ValueError if its folder holds one that it cannot."""
    out = Path(config.out)
    info = read_info(out)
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
