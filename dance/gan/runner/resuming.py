"""The settings and the round from which a run is resumed."""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from dance.base.store import all_parts
from dance.data.sources import names
from dance.distributed.settings_check import Gather, gather_settings
from dance.errors import DanceError
from dance.gan.config import AUTO, RunConfig, under_torchrun
from dance.gan.config.named_settings import flat
from dance.gan.config.settings import WHERE_AND_WHEN
from dance.gan.nodes.node_data import is_one_node
from dance.gan.output import checkpoint
from dance.gan.output.progress import say
from dance.gan.runner.agreement import shared_settings

# Settings that may change: also hardware, simulation, and the remedy for a run that has diverged.
_FREE = {*WHERE_AND_WHEN, "simulate", "links", "compute", "stragglers", "lose", "stack", "table", "threads"}
_FREE |= {"device", "g_learning_rate", "d_learning_rate", "timeout"}


def restarted() -> str | None:
    """Returns the name of torchrun's job if it has restarted this process after a failure."""
    again = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    return os.environ.get("TORCHELASTIC_RUN_ID") if again else None


def begun(config: RunConfig) -> RunConfig:
    """Returns the config with the folder to resume in place of "auto", or None if there is no checkpoint.

    A process that torchrun has restarted also resumes, but only a checkpoint of its own job.
    """
    job = restarted()
    if config.simulate or (config.resume != AUTO and (config.resume is not None or job is None)):
        job = None
    if config.resume != AUTO and job is None:
        return config
    node = _own_node(config)
    folder = dataclasses.replace(config, resume=None).folder
    try:
        found = checkpoint.latest(folder, node) and checkpoint.newest_readable(folder, node)
    except DanceError as error:
        say(f"{str(error).partition(';')[0]}; starting a new run")
        found = None
    if found and config.resume != AUTO and checkpoint.load(found, node or 0).meta.get("job") != job:
        found = None
    return dataclasses.replace(config, resume=str(folder) if found else None)


def _own_node(config: RunConfig) -> int | None:
    """Returns the node of a process that shares no folder with others, or None."""
    return int(os.environ["RANK"]) if under_torchrun() and not config.simulate else None


def resumed(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the config of the run that is resumed, in its folder unless `out` names another.

    `resume` names that folder, or the folder of one of its rounds. Rounds, learning rates, when the run
    evaluates and saves, and where its files lie may change. A setting at its default counts as given if it is
    among `named` (groups dotted), `rounds` also where nothing is named and the run has done all of its own.
    `device` is always the given one, as machines differ.
    Raises ValueError for another setting that is given with another value than the run began with.
    """
    folder = Path(config.resume or "")
    node = _own_node(config)
    newest = checkpoint.newest_readable(folder, node, say)
    home = folder.parent if folder == newest else folder
    home = home.parent if home.name == "checkpoints" else home
    file = home / "config.json"
    saved = checkpoint.config_of(newest, checkpoint.load(newest, node or 0), file)
    given, default, before = (flat(each.to_json()) for each in (config, RunConfig(), saved))
    changes: dict[str, Any] = {"resume": config.resume}
    if not named and checkpoint.round_of(newest) >= saved.rounds:
        changes["rounds"] = config.rounds
    for name, value in given.items():
        if value == before.get(name) or (value == default.get(name) and name not in named):
            continue
        if name == "d_nodes" and is_one_node(saved):  # whatever was given, the run took one
            continue
        moved = name == "data" and not {value, before[name]} & {*names()}
        moved = moved or (name == "d_nodes" and saved.spec.resizable(saved))
        if (name not in _FREE and not moved) or name in saved.spec.sized_by:
            raise ValueError(
                f"resume: {name} is {before.get(name)!r} in {file}, got {value!r}; "
                "drop that flag, or start a new run without --resume"
            )
        changes[name] = getattr(config, name)
    if node is not None:  # torchrun says how many there are
        spare = int(os.environ["WORLD_SIZE"]) - saved.num_nodes
        if spare and saved.spec.resizable(saved) and saved.d_nodes + spare >= 1:
            changes["d_nodes"] = saved.d_nodes + spare
    changes["device"] = config.device
    changes["out"] = config.out or str(home)  # also where the folder was moved since
    return dataclasses.replace(saved, **changes)


@contextmanager
def remedies_for(config: RunConfig) -> Iterator[None]:
    """Rewords errors about a resumed run's data whose remedy is a setting that only a new run can change."""
    try:
        yield
    except (ValueError, DanceError) as error:
        problem, _, remedy = str(error).partition("; ")
        flags = {flag.replace("-", "_") for flag in re.findall(r"--([a-z][a-z-]*)", remedy)}
        if config.resume is not None and flags - {*_FREE, "data"}:
            other_data = "" if "epsilon" in flags else "give data like the run's, or "
            error.args = (f"{problem}; {other_data}start without --resume and {remedy}",)
        raise


@dataclass(frozen=True)
class Start:
    """Where a run resumes: the folder of a round, and the joining nodes, which are missing from it."""

    folder: Path
    joined: frozenset[int] = frozenset()


def last_common(
    folder: Path, node: int, gather: Gather, d_nodes: Collection[int] = (), *, own_models: bool = False
) -> Start:
    """Returns the newest round at `folder` that all nodes can read, each on its own machine.

    gather: returns the int64 vectors of all nodes, a row each. d_nodes: those that may copy a peer's model if
    they have no checkpoint, or if no round is common to all. own_models: they catch up from their own earlier
    checkpoints instead. Raises DanceError, at all nodes, without a common round.
    """
    paths, own = {checkpoint.round_of(path): path for path in checkpoint.rounds(folder, node)}, []
    for number, path in paths.items():
        try:
            run = checkpoint.load(path, node).meta.get("session", "")
        except DanceError as error:
            say(str(error).partition(";")[0])
            continue
        own.append({"step": number, "rank": node, "run": run})
    nodes = {*range(len(gather(torch.tensor([node]))))}
    found = all_parts(own, lambda values: gather_settings(values, gather) or [values])
    holders: dict[int, set[int]] = {}
    for (number, _), parts in found.items():
        holders.setdefault(number, set()).update(parts)
    optional = {*d_nodes} if own_models else {*d_nodes}.difference(*holders.values())
    common = [
        number
        for needed in (nodes - optional, nodes - {*d_nodes})
        for number, there in holders.items()
        if needed <= there and there & {*(d_nodes or nodes)}
    ]
    if not common:
        without = ", ".join(map(str, sorted(nodes - max([set(), *holders.values()], key=len))))
        raise DanceError(
            f"resume: node {without} of {len(nodes)} has no checkpoint in {folder} of a round that all "
            "others have; copy it there, or start without --resume"
        )
    number, joined = common[0], frozenset(nodes - holders[common[0]])
    if sum(step == number for step, _ in found) > 1:
        raise DanceError(
            f"resume: the nodes' checkpoints of round {number} in {folder} are not of one run; "
            "start without --resume"
        )
    if node in joined:
        remedy = "catches up" if own_models else "takes the model of another node"
        say(f"node {node} has no checkpoint of round {number}; it {remedy}")
    return Start(checkpoint.STORE.folder(folder, number) if node in joined else paths[number], joined)


def own_state(config: RunConfig, node: int, digest: str) -> tuple[dict[str, torch.Tensor], Any] | None:
    """Returns the newest readable state that a node has saved with these settings and images, or None.

    digest: of the node's images. Its folder may hold checkpoints of an earlier run.
    """
    wanted = {name: value for name, value in shared_settings(config).items() if name not in _FREE}
    for folder in dict.fromkeys((config.folder, Path(config.resume or config.folder))):
        for path in reversed(checkpoint.rounds(folder, node)):
            with suppress(DanceError, KeyError, ValueError):
                saved = checkpoint.load(path, node)
                settings = shared_settings(RunConfig.from_json(saved.meta["config"]))
                same = wanted.items() <= settings.items() and saved.meta.get("data", digest) == digest
                if same and saved.round <= config.rounds:
                    return saved.tensors, saved.meta["algorithm"]
    return None
