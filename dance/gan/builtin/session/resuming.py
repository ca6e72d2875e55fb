"""The settings and the round from which a run is resumed.

The folder RUN/checkpoints/round-N has the files of each node, which record the session that wrote them. Under
torchrun a machine has only the files of its own nodes.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from dance.base.read_text import read_json
from dance.base.store import Part, gather_checkpoint_parts
from dance.data.sets.sources import list_dataset_names
from dance.distributed.settings_check import Gather, gather_settings
from dance.errors import DanceError
from dance.gan.builtin.config import AUTO, RunConfig, under_torchrun
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.named_settings import flatten_settings
from dance.gan.builtin.config.process import say
from dance.gan.builtin.config.settings import OUTPUT_AND_BUDGET_FIELDS
from dance.gan.builtin.data.node_data import is_one_node
from dance.gan.builtin.models.state import State
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.session.agreement import collect_shared_settings

# The settings that may change when a run is resumed.
_CHANGEABLE_SETTINGS = {
    *OUTPUT_AND_BUDGET_FIELDS,
    # Simulation.
    "simulate",
    "links",
    "compute",
    "stragglers",
    "stack",
    # Hardware.
    "table",
    "threads",
    "device",
    "timeout",
    # The remedy for a run that has diverged.
    "g_learning_rate",
    "d_learning_rate",
}


def strip_remedy(error: Exception) -> str:
    """Returns the first part of an error message of the form "problem; remedy"."""
    problem, _, _ = str(error).partition(";")
    return problem


def find_restarted_job() -> str | None:
    """Returns the name of torchrun's job if it has restarted this process after a failure."""
    if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
        return None
    return os.environ.get("TORCHELASTIC_RUN_ID")


def resolve_auto_resume(config: RunConfig) -> RunConfig:
    """Replaces `resume="auto"` by the run's folder if that has a checkpoint, and otherwise by None.

    A process that torchrun has restarted also resumes, but only a checkpoint of its own job.
    """
    job = find_restarted_job()
    is_restart = job is not None and config.resume is None and not config.simulate
    if config.resume != AUTO and not is_restart:
        return config
    config = dataclasses.replace(config, resume=None)
    rank = _get_rank(config)
    try:
        if checkpoint.latest(config.folder, rank) is None:
            return config
        round_folder = checkpoint.newest_readable(config.folder, rank)
    except DanceError as error:
        say(f"{strip_remedy(error)}; starting a new run")
        return config
    if is_restart and _load_local_shard(round_folder, rank).meta["job"] != job:
        return config
    return dataclasses.replace(config, resume=str(config.folder))


def _get_rank(config: RunConfig) -> int | None:
    """Returns this process's node under torchrun, or None if it has the shards of all nodes."""
    return int(os.environ["RANK"]) if under_torchrun() and not config.simulate else None


def _load_local_shard(round_folder: Path, rank: int | None) -> checkpoint.Checkpoint:
    """Loads the shard of this process's node, or that of node 0 if it has all of them."""
    return checkpoint.load(round_folder, 0 if rank is None else rank)


def load_resumed_config(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the saved config of the run that `config.resume` names, with the changes that are allowed.

    `resume` names the run's folder, or the folder of one of its rounds. The run continues in its folder
    unless `out` names another. Rounds, learning rates, when the run evaluates and saves, and where its files
    lie may change. `device` is always the given one, as machines differ.

    A setting at its default counts as given only if it is in `named` (nested ones dotted). `rounds` also
    counts if nothing is named and the run has done all of its own rounds.

    Raises:
        ValueError: Another setting is given with another value than the run began with.
    """
    assert config.resume is not None
    rank = _get_rank(config)
    run_folder = Path(config.resume)
    round_folder = checkpoint.newest_readable(run_folder, rank, say)
    if run_folder == round_folder:
        run_folder = run_folder.parent
    if run_folder.name == "checkpoints":
        run_folder = run_folder.parent
    config_path = run_folder / "config.json"
    if config_path.is_file():  # Only the machine of node 0 has it.
        saved_config = RunConfig.from_json(reveal_data(read_json(config_path), run_folder))
    else:
        saved_config = checkpoint.config_of(round_folder, _load_local_shard(round_folder, rank))

    changes = _collect_changes(config, saved_config, named, config_path)
    if not named and checkpoint.round_of(round_folder) >= saved_config.rounds:
        changes["rounds"] = config.rounds
    if rank is not None:  # torchrun says how many nodes there are.
        extra_nodes = int(os.environ["WORLD_SIZE"]) - saved_config.num_nodes
        d_nodes = saved_config.d_nodes + extra_nodes
        if extra_nodes != 0 and saved_config.spec.resizable(saved_config) and d_nodes >= 1:
            changes["d_nodes"] = d_nodes
    changes["resume"] = config.resume
    changes["device"] = config.device
    changes["out"] = config.out or str(run_folder)  # The saved `out` is wrong if the folder was moved.
    return dataclasses.replace(saved_config, **changes)


def _collect_changes(
    config: RunConfig, saved_config: RunConfig, named: Collection[str], config_path: Path
) -> dict[str, Any]:
    """Returns the given settings that differ from the saved ones. Raises ValueError if one must not."""
    defaults = flatten_settings(RunConfig().to_json())
    saved_settings = flatten_settings(saved_config.to_json())
    changes = {}
    for name, value in flatten_settings(config.to_json()).items():
        is_given = name in named or value != defaults.get(name)
        if not is_given or value == saved_settings.get(name):
            continue
        if name == "d_nodes" and is_one_node(saved_config):  # The run took one node, whatever was given.
            continue
        if not _may_change(name, config, saved_config):
            raise ValueError(
                f"resume: {name} is {saved_settings.get(name)!r} in {config_path}, got {value!r}; "
                "drop that flag, or start a new run without --resume"
            )
        changes[name] = getattr(config, name)
    return changes


def _may_change(name: str, config: RunConfig, saved_config: RunConfig) -> bool:
    """Returns whether a resumed run may take the setting `name` from `config`."""
    if name in saved_config.spec.sized_by:  # It determines the size of the saved model.
        return False
    if name in _CHANGEABLE_SETTINGS:
        return True
    if name == "data":  # A folder may have moved, but a built-in dataset cannot.
        return config.data not in list_dataset_names() and saved_config.data not in list_dataset_names()
    return name == "d_nodes" and saved_config.spec.resizable(saved_config)


@dataclass(frozen=True)
class Start:
    """The folder of the round from which a run resumes. The nodes in `joined` have no shard in it."""

    folder: Path
    joined: frozenset[int] = frozenset()

    @property
    def round(self) -> int:
        return checkpoint.round_of(self.folder)


def find_common_checkpoint(
    folder: Path, node: int, gather: Gather, d_nodes: Collection[int] = (), *, own_models: bool = False
) -> Start:
    """Returns the newest round that all nodes can read, each on its own machine. All must call it.

    Args:
        folder: The run's folder on this machine.
        node: The node of this process.
        gather: All-gathers an int64 vector, and returns a row per node.
        d_nodes: The nodes that may copy a peer's model if they have no checkpoint, or if no round is common
            to all.
        own_models: Whether these catch up from their own earlier checkpoints instead.

    Raises:
        DanceError: At all nodes, if there is no such round.
    """

    def gather_messages(message: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
        messages = gather_settings(message, gather)
        return [message] if messages is None else messages  # None means that all are equal.

    paths = {checkpoint.round_of(path): path for path in checkpoint.rounds(folder, node)}
    local_shards = _list_readable_shards(paths, node)
    num_nodes = len(gather(torch.tensor([node])))
    nodes = set(range(num_nodes))
    holders_by_round: dict[int, set[int]] = {}  # newest first
    sessions_by_round: dict[int, set[str]] = {}
    for (round_index, session), shards_by_node in gather_checkpoint_parts(
        local_shards, gather_messages
    ).items():
        holders_by_round.setdefault(round_index, set()).update(shards_by_node)
        sessions_by_round.setdefault(round_index, set()).add(session)

    start_round = _choose_round(holders_by_round, nodes, set(d_nodes), own_models=own_models)
    if start_round is None:
        most_holders = max(holders_by_round.values(), key=len, default=set())
        missing_nodes = ", ".join(map(str, sorted(nodes - most_holders)))
        raise DanceError(
            f"resume: node {missing_nodes} of {num_nodes} has no checkpoint in {folder} of a round that all "
            "others have; copy it there, or start without --resume"
        )
    if len(sessions_by_round[start_round]) > 1:
        raise DanceError(
            f"resume: the nodes' checkpoints of round {start_round} in {folder} are not of one run; "
            "start without --resume"
        )
    new_nodes = frozenset(nodes - holders_by_round[start_round])
    if node not in new_nodes:
        return Start(paths[start_round], new_nodes)
    remedy = "catches up" if own_models else "takes the model of another node"
    say(f"node {node} has no checkpoint of round {start_round}; it {remedy}")
    return Start(checkpoint.STORE.folder_path(folder, start_round), new_nodes)


def _list_readable_shards(paths: Mapping[int, Path], node: int) -> list[Part]:
    """Describes a node's shards in the folders of these rounds. Damaged ones are reported and left out."""
    shards: list[Part] = []
    for round_index, path in paths.items():
        try:
            session = checkpoint.load(path, node).meta["session"]
        except DanceError as error:
            say(strip_remedy(error))
            continue
        shards.append({"step": round_index, "rank": node, "run": session})
    return shards


def _choose_round(
    holders_by_round: Mapping[int, set[int]], nodes: set[int], d_nodes: set[int], *, own_models: bool
) -> int | None:
    """Chooses among rounds, which come newest first with the nodes that have saved them.

    A round is usable if it has at least one of `d_nodes`, and all other nodes. Unless nodes have their own
    models, the round before the newest is preferred if only that is complete: the nodes were then stopped
    while they saved, and repeat those rounds bit for bit.
    """
    usable_rounds = []
    all_holders: set[int] = set()
    for round_index, holders in holders_by_round.items():
        all_holders |= holders
        lacks_d_node = bool(d_nodes) and holders.isdisjoint(d_nodes)
        if holders.issuperset(nodes - d_nodes) and not lacks_d_node:
            usable_rounds.append(round_index)
    if not usable_rounds:
        return None
    if not own_models:
        for round_index in usable_rounds[:2]:
            if holders_by_round[round_index] == all_holders:
                return round_index
    return usable_rounds[0]


def load_own_state(config: RunConfig, node: int, image_digest: str) -> State | None:
    """Returns the newest readable state that a node has saved with these settings and images, or None.

    Both are compared because its folder may hold checkpoints of an earlier run.
    """
    fixed_settings = {
        name: value
        for name, value in collect_shared_settings(config).items()
        if name not in _CHANGEABLE_SETTINGS
    }
    folders = [config.folder]
    if config.resume and Path(config.resume) != config.folder:
        folders.append(Path(config.resume))
    for folder in folders:
        for path in reversed(checkpoint.rounds(folder, node)):
            with suppress(DanceError, KeyError, ValueError):
                shard = checkpoint.load(path, node)
                saved_settings = collect_shared_settings(checkpoint.config_of(path, shard))
                has_same_settings = fixed_settings.items() <= saved_settings.items()
                has_same_images = shard.meta.get("data", image_digest) == image_digest
                if has_same_settings and has_same_images and shard.round <= config.rounds:
                    return shard.tensors, shard.meta["algorithm"]
    return None
