"""Reads stored states without dance, and finds what a loaded state lacks of them.

A *leaf* is a tensor or a plain value within a nested state. Its *path* has the keys that lead to it, as in
"optimizer/state/0/exp_avg".
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor
from torch.distributed.tensor import DTensor

Leaves = dict[str, Any]


def list_leaves(state: Any, path: str = "") -> Leaves:
    """Returns copies of the leaves by their paths, with this rank's shard for a sharded tensor."""
    if isinstance(state, DTensor):
        state = state.to_local()
    if isinstance(state, np.ndarray):
        state = torch.tensor(state)
    if isinstance(state, Tensor):
        return {path: state.detach().clone()}
    if isinstance(state, list | tuple):
        state = dict(enumerate(state))
    if not isinstance(state, Mapping):
        return {path: state}
    leaves = {}
    for key, value in state.items():
        leaves |= list_leaves(value, f"{path}/{key}" if path else str(key))
    return leaves


def read(path: Path) -> Any:
    """Returns the state in a file of torch or safetensors, or the parts that a rank's manifest names."""
    if path.suffix == ".json":
        digests = json.loads(json.loads(path.read_text())["part"])["files"]
        return {part: read(path.with_name(f"{part}-{digests[part][:16]}.safetensors")) for part in digests}
    if path.suffix != ".safetensors":
        return torch.load(path, weights_only=False)
    tensors = load_file(path)
    with safe_open(path, "pt") as file:
        structure = (file.metadata() or {}).get("state")
    return tensors if structure is None else _build(json.loads(structure), tensors)


def _build(structure: Any, tensors: Mapping[str, Tensor]) -> Any:
    """Follows the format of dance/base/packing.py."""
    if isinstance(structure, list):
        return [_build(each, tensors) for each in structure]
    if not isinstance(structure, dict):
        return structure
    if "dict" in structure:
        return {key: _build(value, tensors) for key, value in structure["dict"]}
    kind, content = next(iter(structure.items()))
    return tensors[str(content)] if kind == "tensor" else _build(content, tensors)


def find_losses(stored: Leaves, loaded: Leaves) -> list[str]:
    """Returns the paths of the stored tensors and numbers that ``loaded`` does not have.

    A leaf must be equal at its path. If that path is gone, as after a migration, a tensor may be anywhere.
    """
    contents = {_to_bytes(leaf) for leaf in loaded.values() if isinstance(leaf, Tensor)}
    losses = []
    for path, leaf in stored.items():
        if isinstance(leaf, Tensor) and path in loaded:
            is_kept = isinstance(loaded[path], Tensor) and _to_bytes(loaded[path]) == _to_bytes(leaf)
        elif isinstance(leaf, Tensor):
            is_kept = _to_bytes(leaf) in contents or not leaf.any()
        else:
            is_kept = type(leaf) not in (int, float) or loaded.get(path, leaf) == leaf
        if not is_kept:
            losses.append(path)
    return losses


def _to_bytes(tensor: Tensor) -> bytes:
    return tensor.flatten().contiguous().view(torch.uint8).numpy().tobytes()
