"""The settings with which a run is resumed. The folder of node 0 has them."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from dance.base.read_text import read_json
from dance.data.sets.sources import list_dataset_names
from dance.errors import DanceError
from dance.gan.builtin.config import AUTO, HUB, RunConfig, under_torchrun
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.named_settings import apply_settings, list_given, list_settings
from dance.gan.builtin.config.settings import OUTPUT_AND_BUDGET_FIELDS
from dance.gan.builtin.data.node_data import is_one_node
from dance.gan.builtin.migration import migrate_run
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.files import copy_run
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.common.stored import Stored

_UNNAMED = "earlier"  # the id of a run whose checkpoints have none
_CHANGEABLE_SETTINGS = {
    *OUTPUT_AND_BUDGET_FIELDS,
    *("simulate", "links", "compute", "stragglers", "stack", "threads", "device", "timeout"),
    *("g_learning_rate", "d_learning_rate"),  # the remedy for a run that has diverged
}


def _load_newest(folder: Path) -> Stored:
    return checkpoint.load(checkpoint.newest_readable(folder, HUB), HUB)


def find_run_id(config: RunConfig) -> str:
    """Returns the id of the run that is resumed, or a new one."""
    if config.resume is None:
        return os.urandom(7).hex()
    return _read_run_id(config.folder)


def _read_run_id(folder: Path) -> str:
    return str(_load_newest(folder).meta["session"] or _UNNAMED)


def migrate_checkpoints(session: Session) -> None:
    """Converts the newest checkpoint of version 0.13 or earlier, for the nodes that have none of `attach`."""
    config = session.config
    for node in session.nodes:
        if config.is_one_shot and (node == HUB or config.algorithm != "experts"):  # It trains nothing.
            continue
        old_node = checkpoint.find_earlier_node(config, node)
        has_own = any(session.checkpoints.rglob(f"rank-{node:04d}.json"))
        if has_own or checkpoint.latest(config.folder, old_node) is None:
            continue
        path = checkpoint.newest_readable(config.folder, old_node, say)
        meta = checkpoint.load(path, old_node).meta
        if checkpoint.is_finished(path, old_node):
            raise DanceError(f"resume: {session.checkpoints} lacks the files of node {node}; restore them")
        if (meta["session"] or _UNNAMED) == session.run_id:
            migrate_run(path, config, [node], session.checkpoints, session.data.parts[0].shape[1:])


def resolve_auto_resume(config: RunConfig) -> RunConfig:
    """Replaces `resume="auto"` by the run's folder if that has a checkpoint, and otherwise by None.

    A process that torchrun has restarted also resumes, but only a checkpoint of its own job.
    """
    was_restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    is_restart = was_restarted and config.resume is None and not config.simulate
    if config.resume != AUTO and not is_restart:
        return config
    config = replace(config, resume=None)
    if checkpoint.latest(config.folder, HUB) is None:
        return config
    try:
        job = _load_newest(config.folder).meta["job"]
    except DanceError as error:
        say(f"{str(error).partition(';')[0]}; starting a new run")
        return config
    if is_restart and job != os.environ.get("TORCHELASTIC_RUN_ID"):
        return config
    return replace(config, resume=str(config.folder))


def load_resumed_config(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the saved config of the run in `config.resume`, with the changes that are allowed.

    A setting at its default counts as given only if it is in `named` (nested ones dotted). `rounds` also
    counts if nothing is named and the run has done all of its own rounds. With another `out`, the run is
    copied there.

    Raises:
        ValueError: Another setting is given with another value than the run began with.
    """
    assert config.resume is not None
    folder = Path(config.resume)
    round_folder = checkpoint.newest_readable(folder, HUB, say)
    if round_folder.parent != folder / "checkpoints":
        raise ValueError(f"resume: {folder} is only a part of a run; give the folder of the whole run")
    config_path = folder / "config.json"
    if config_path.is_file():
        saved_config = RunConfig.from_json(reveal_data(read_json(config_path), folder))
    else:
        saved_config = checkpoint.config_of(round_folder, checkpoint.load(round_folder, HUB))

    changes = list_given(config, named)
    if is_one_node(saved_config):  # The run took one node, whatever was given.
        changes.pop("d_nodes", None)
    saved_settings = list_settings(saved_config)
    for name, value in list_settings(config).items():
        is_changed = name in changes and value != saved_settings.get(name)
        if is_changed and not _may_change(name, config, saved_config):
            raise ValueError(
                f"resume: {name} is {saved_settings.get(name)!r} in {config_path}, got {value!r}; "
                "drop that flag, or start a new run without --resume"
            )
    if not named and checkpoint.round_of(round_folder) >= saved_config.rounds:
        changes["rounds"] = config.rounds
    if under_torchrun() and not config.simulate and saved_config.is_resizable:
        changes["d_nodes"] = max(1, int(os.environ["WORLD_SIZE"]) - saved_config.has_hub)
    if config.folder.resolve() != folder.resolve():
        _branch_run(folder, config.folder)
    changes |= dict.fromkeys(("resume", "out"), str(config.folder))
    return apply_settings(saved_config, changes | {"device": config.device})


def _branch_run(source: Path, target: Path) -> None:
    """A repeated command goes on with the copy that it has made."""
    copy_run(source, target)
    if checkpoint.latest(target, HUB) is None or _read_run_id(target) != _read_run_id(source):
        raise ValueError(f"resume: {target} has other files than a copy of {source}; choose another --out")


def _may_change(name: str, config: RunConfig, saved_config: RunConfig) -> bool:
    if name == "megabytes":
        return saved_config.algorithm != "gaussians"  # There it determines the size of the model.
    if name == "data":  # A folder may have moved, but a built-in dataset cannot.
        return config.data not in list_dataset_names() and saved_config.data not in list_dataset_names()
    return name in _CHANGEABLE_SETTINGS or (name == "d_nodes" and saved_config.is_resizable)
