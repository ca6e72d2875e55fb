"""Reads the parts of a file of `torch.export.save` as data.

`torch.export.load` unpickles some parts and evaluates others, so a file from another site could run any code.
"""

from __future__ import annotations

import io
import json
from typing import Any
from zipfile import ZipFile

import torch
from torch import Tensor

# The ends of the parts' names: in today's files, and then in those of torch 2.8 and of earlier versions.
_GRAPH = ("/models/model.json", "serialized_exported_program.json")
_LAYOUTS = "/weights/model_weights_config.json"
_STATE_DICT = ("/weights/model.pt", "serialized_state_dict.pt")


def read_part(archive: ZipFile, endings: str | tuple[str, ...]) -> bytes:
    """Raises ValueError if no part's name ends like that."""
    for name in archive.namelist():
        if name.endswith(endings):
            return archive.read(name)
    raise ValueError(f"it lacks {endings}")


def read_calls(archive: ZipFile, operator: str) -> list[dict[str, Any]]:
    """Returns the arguments, by name, of each call of an operator such as aten.flip.default."""
    nodes = json.loads(read_part(archive, _GRAPH))["graph_module"]["graph"]["nodes"]
    calls = [node["inputs"] for node in nodes if node["target"] == f"torch.ops.{operator}"]
    return [{argument["name"]: argument["arg"] for argument in arguments} for arguments in calls]


def read_weights(archive: ZipFile) -> dict[str, Tensor]:
    """Returns the state dict of a network in float32."""
    if not any(name.endswith(_LAYOUTS) for name in archive.namelist()):
        file = io.BytesIO(read_part(archive, _STATE_DICT))
        return dict(torch.load(file, map_location="cpu", weights_only=True))
    weights = {}
    for key, entry in json.loads(read_part(archive, _LAYOUTS))["config"].items():
        data = bytearray(read_part(archive, f"/weights/{entry['path_name']}"))
        layout = entry["tensor_meta"]
        shape = [size["as_int"] for size in layout["sizes"]]
        strides = [stride["as_int"] for stride in layout["strides"]]
        values = torch.frombuffer(data, dtype=torch.float32)
        weights[key] = values.as_strided(shape, strides, layout["storage_offset"]["as_int"])
    return weights
