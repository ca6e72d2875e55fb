"""The generators that node 0 keeps during a run, each as a file of `dance.gan.common.stored`.

    FOLDER/round-00000040/finished.safetensors   a `FinishedGenerator`, and the state of the run's output

Up to version 0.13 every node had files there, and resumed from them. `migration.py` reads those, and only for
them is ``node_id`` another than 0.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dance.base.files import clear_leftovers, explain_write_errors
from dance.base.store import CheckpointStore
from dance.errors import DanceError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.output.migration import migrate_meta, read_node_files
from dance.gan.common.stored import Stored, read_stored, write_stored

if TYPE_CHECKING:
    import torch

FINISHED = "finished.safetensors"
STORE = CheckpointStore("round", "node", 3)


def save(
    folder: Path, tensors: Mapping[str, torch.Tensor], meta: Mapping[str, Any], *, round: int, keep: int = 3
) -> None:
    """Writes the generator of a round below ``folder``, and keeps the ``keep`` newest ones up to it."""
    write_stored(STORE.folder_path(folder, round) / FINISHED, tensors, {**meta, "round": round})
    kept = [path for path in rounds(folder) if round_of(path) <= round][-keep:]
    with explain_write_errors(folder):
        for path in STORE.list_folders(folder).values():
            clear_leftovers(path)
            if path not in kept:
                (path / FINISHED).unlink(missing_ok=True)
                STORE.remove(path, HUB)


def load(path: Path, node_id: int = HUB) -> Stored:
    """Reads the folder of a round. Raises DanceError that names a missing or damaged file."""
    remedy = f"delete {path} and resume from the round before it, or start without --resume"
    if node_id != HUB or (HUB in STORE.list_ranks(path) and not is_finished(path)):
        stored = read_node_files(STORE.manifest_path(path, node_id), node_id, remedy)
    else:
        stored = read_stored(path / FINISHED, remedy, needs_check=True)
    return Stored(stored.tensors, migrate_meta(stored.meta, path))


def is_finished(path: Path, node_id: int = HUB) -> bool:
    """Returns whether a node's part of a round is only the generator, without any state of the training."""
    return node_id == HUB and (path / FINISHED).is_file()


def rounds(path: Path, node_id: int = HUB) -> list[Path]:
    """Returns the rounds with a node's part, oldest first, in a run's folder, its checkpoints or a round."""
    folders = [path]
    if STORE.parse_step(path) is None:
        folders = list((STORE.list_folders(path / "checkpoints") or STORE.list_folders(path)).values())
    return [
        folder for folder in folders if is_finished(folder, node_id) or node_id in STORE.list_ranks(folder)
    ]


def latest(path: Path, node_id: int = HUB) -> Path | None:
    """Returns the newest of `rounds`, or None if there is none."""
    folders = rounds(path, node_id)
    return folders[-1] if folders else None


def find(path: Path, node_id: int = HUB) -> Path:
    """Returns the newest of `rounds`. Raises DanceError with the remedy if there is none."""
    folder = latest(path, node_id)
    if folder is None:
        problem = "holds no complete checkpoint" if path.exists() else "does not exist"
        raise DanceError(
            f"resume: {path} {problem}; give the --out folder of a run that wrote checkpoints "
            "(checkpoints/round-*), or start without --resume"
        )
    return folder


def find_earlier_node(config: RunConfig, node_id: int) -> int:
    """Returns a node's number up to version 0.13, when each of several generators had a node of its own."""
    return node_id if node_id == HUB else node_id + config.g_nodes - 1


def config_of(path: Path, saved: Stored) -> RunConfig:
    """Returns the settings of the checkpoint in the folder `path`."""
    if saved.meta["config"] is None:
        raise DanceError(
            f"{path.parent.parent / 'config.json'} is damaged or missing; restore it, or start a new run"
        )
    return RunConfig.from_json(reveal_data(saved.meta["config"], path))


def newest_readable(path: Path, node_id: int = HUB, tell: Callable[[str], None] = lambda _: None) -> Path:
    """Returns the newest intact one of `rounds`, and tells of later ones. Raises DanceError if none is."""
    oldest, *others = rounds(path, node_id) or [find(path, node_id)]
    for folder in reversed(others):
        try:
            load(folder, node_id)
            return folder
        except DanceError as error:
            tell(f"{str(error).partition(';')[0]}; resuming from the round before it")
    load(oldest, node_id)
    return oldest


def round_of(path: Path) -> int:
    number = STORE.parse_step(path)
    if number is None:
        raise ValueError(f"{path} is not the folder of a checkpoint; expected a name like round-00000040")
    return number
