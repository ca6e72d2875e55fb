"""An `accelerate.Accelerator` under local SGD with ``members``: a node's batches, checkpoints and role."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from accelerate import Accelerator

from dance.base.patching import PatchSet
from dance.distributed.members import Members
from dance.integrations.members import MainProcess, act_alone
from dance.integrations.run import Run
from dance.integrations.synchronous.checkpoints import get_node_folder
from dance.integrations.turns import Turns, follow_loaders


def install(accelerator: Accelerator, run: Run, members: Members) -> None:
    """Adds to the adapter what a node needs, which is a single process."""
    _take_turns(accelerator, run, members)
    _follow_main_process(accelerator, run, members)
    run.patches.wrap(accelerator, "save_state", partial(_save_state, accelerator, members.node))
    run.patches.wrap(accelerator, "load_state", partial(_load_state, accelerator, members.node))


def _take_turns(accelerator: Accelerator, run: Run, members: Members) -> None:
    def is_training() -> bool:
        return any(model.training for model in run.models)

    turns = Turns(accelerator, members, run.patches, own_data=run.own_data, is_training=is_training)
    follow_loaders(accelerator, run.patches, turns.add)


def _follow_main_process(accelerator: Accelerator, run: Run, members: Members) -> None:
    """The script's loop has no known end, so each call that precedes an export may be that end."""
    main_process = MainProcess(accelerator, members, run.patches)

    def elect() -> None:
        if run.states:
            main_process.elect(run.states[0].nodes)

    run.patches.after(run, "sync", elect)
    run.patches.before(run, "leave", elect)
    run.patches.after(accelerator, "wait_for_everyone", elect)
    run.patches.before(accelerator, "backward", main_process.resign)


def _save_state(
    accelerator: Accelerator,
    node: int,
    original: Callable[..., Path],
    output_dir: str | None = None,
    *args: object,
    **kwargs: object,
) -> Path:
    """Saves into this node's folder, since nodes may share a disk."""
    project = accelerator.project_configuration
    with PatchSet() as patches, act_alone():
        if project.automatic_checkpoint_naming:
            patches.set(project, "project_dir", str(get_node_folder(project.project_dir, node)))
        elif output_dir is not None:
            output_dir = str(get_node_folder(output_dir, node))
        return original(output_dir, *args, **kwargs)


def _load_state(
    accelerator: Accelerator,
    node: int,
    original: Callable[..., None],
    input_dir: str | None = None,
    *args: object,
    **kwargs: object,
) -> None:
    """Loads this node's checkpoint if it has one, and else that in the folder itself."""
    project = accelerator.project_configuration
    with PatchSet() as patches, act_alone():
        if input_dir is not None:
            input_dir = _find_folder(input_dir, node)
        elif project.automatic_checkpoint_naming:
            patches.set(project, "project_dir", _find_folder(project.project_dir, node))
        original(input_dir, *args, **kwargs)


def _find_folder(folder: str, node: int) -> str:
    node_folder = get_node_folder(Path(folder).expanduser(), node)
    return str(node_folder if node_folder.is_dir() else folder)
