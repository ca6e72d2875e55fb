"""Reads the networks and optimizers of an adversarial run without dance, in either format of checkpoints.

A rank's state has the names of the earlier format, in which weights and moments are flat vectors.
"""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path
from typing import Any

import torch
from released import contents
from safetensors.torch import save
from torch import Tensor

State = dict[str, Tensor]
_TRAINING = re.compile(r"w|theta|ema\..*|[gd]_(solver|state)\..*")  # all but the state of the messages


def read_earlier(run: Path) -> dict[int, State]:
    """Returns the state of each node, from the newest round that version 0.13 or an earlier one has saved."""
    states = {}
    for path in sorted(max(run.glob("checkpoints/round-*")).glob("node-*.safetensors")):
        tensors = contents.read(path)
        states[int(path.stem[-3:])] = {name: tensors[name] for name in filter(_TRAINING.fullmatch, tensors)}
    return states


def write_earlier(checkpoints: Path, node: int, tensors: State, meta: dict[str, Any], round_: int) -> Path:
    """Writes a node's two files as version 0.13 did, and returns the folder of their round."""
    folder = checkpoints / f"round-{round_:08d}"
    folder.mkdir(parents=True, exist_ok=True)
    data = save({name: tensor.clone().contiguous() for name, tensor in tensors.items()})
    manifest = {"format": 1, "node": node, "round": round_, "meta": meta, "num_bytes": len(data)}
    manifest["sha256"] = hashlib.sha256(data).hexdigest()
    manifest["check"] = hashlib.sha256(json.dumps(manifest, sort_keys=True).encode()).hexdigest()
    (folder / f"node-{node:03d}.safetensors").write_bytes(data)
    (folder / f"node-{node:03d}.json").write_text(json.dumps(manifest, sort_keys=True, indent=1))
    return folder


def read_present(checkpoints: Path) -> dict[int, State]:
    """Returns the state of each rank, from its newest checkpoint of `attach` below that folder."""
    paths = sorted(checkpoints.rglob("rank-*.safetensors"), key=lambda path: (len(path.parts), path))
    newest = {int(path.stem[-4:]): path for path in paths}
    return {rank: _flatten(contents.read(path), rank) for rank, path in sorted(newest.items())}


def _flatten(saved: dict[str, Any], rank: int) -> State:
    roles = [("w", "g"), ("theta", "d")]
    if saved["settings"]["layout"] == "model-parallel":
        roles = roles[:1] if rank == 0 else roles[1:]
    tensors = iter(saved["role"]["tensors"])
    state = {}
    for (name, prefix), optimizer in zip(roles, saved["role"]["optimizers"], strict=True):
        parameters = {index: next(tensors) for index in optimizer["param_groups"][0]["params"]}
        state[name] = _join(parameters.values())
        state |= {f"{prefix}_solver.{key}": value for key, value in _flatten_moments(optimizer, parameters)}
    state |= {f"untrained.{index}": tensor for index, tensor in enumerate(tensors)}
    if "w" in state:
        state["ema.average"] = _join(saved["objects"]["g_node"]["weights"])
        state["ema.rounds"] = torch.tensor([saved["objects"]["g_node"]["rounds"]])
    return state


def _flatten_moments(optimizer: dict[str, Any], parameters: dict[int, Tensor]) -> list[tuple[str, Tensor]]:
    parts: dict[str, list[Tensor]] = {"m": [], "v": [], "momentum": []}
    count = 0
    for index, parameter in parameters.items():
        saved = optimizer["state"].get(index, {})
        is_muon = "exp_avg" in saved and "exp_avg_sq" not in saved
        names = {"momentum" if is_muon else "m": "exp_avg" if "exp_avg" in saved else "momentum_buffer"}
        for key, moments in parts.items():
            moments.append(saved.get((names | {"v": "exp_avg_sq"}).get(key), torch.zeros_like(parameter)))
        count = max(count, int(saved.get("step", 0)))
    return [*((key, _join(moments)) for key, moments in parts.items()), ("count", torch.tensor([count]))]


def _join(tensors: Any) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in tensors])
