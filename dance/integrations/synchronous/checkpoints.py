"""A node's folder, and its *node file* in a checkpoint."""

from __future__ import annotations

import io
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import torch

from dance.base.files import write_atomic

NODE_FOLDERS = "node-[0-9]*"
_NODE_FILES = "dance_node*.pt"


class NodeState(TypedDict):
    """The content of a node file. All but the residuals in ``run`` is equal at all nodes."""

    node: int
    step: int
    run: dict[str, Any]
    schedule: NotRequired[dict[str, Any]]  # the place in the data, up to version 0.13


def get_node_folder(folder: str | Path, node: int) -> Path:
    """Returns where ``node`` saves what the script sends to ``folder``, since nodes may share a disk."""
    return Path(folder) if node == 0 else Path(folder, f"node-{node:04}")


def write(folder: str | Path, state: NodeState) -> None:
    file = io.BytesIO()
    torch.save(state, file)
    write_atomic(_get_path(folder, state["node"]), file.getvalue())


def read(folder: str | Path) -> NodeState | None:
    """Returns the node file of a checkpoint; None if it has none."""
    path = next(Path(folder).glob(_NODE_FILES), None)
    if path is None:
        return None
    state: NodeState = torch.load(path, map_location="cpu", weights_only=True)
    return state


def remove(folder: str | Path) -> None:
    """Removes the node file, before a checkpoint is overwritten."""
    for path in Path(folder).glob(_NODE_FILES):
        path.unlink(missing_ok=True)


def find_latest(folders: Iterable[Path], node: int) -> Path | None:
    """Returns the checkpoint whose node file has the highest step; of several, that of ``node``."""
    priorities = {}
    for folder in folders:
        state = read(folder)
        if state is not None:
            priorities[folder] = (state["step"], state["node"] == node)
    return max(priorities, key=priorities.__getitem__, default=None)


def _get_path(folder: str | Path, node: int) -> Path:
    return Path(folder, _NODE_FILES.replace("*", str(node)))
