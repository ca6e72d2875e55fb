"""Inspects the weights of a model: their names, their shards, and which of them are tied.

Tensors are recognised by their attributes, since torch is optional here.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from types import EllipsisType
from typing import TYPE_CHECKING, NamedTuple

from dance.patches.elements import MemoryRange, Tensor, View

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

Box = list[list[int]]  # [start, stop] for each dimension
Batch = list[tuple[str, Box]]  # each box with the name of its tensor
type _Slices = "tuple[slice | EllipsisType, ...]"
_WRAPPER_PREFIXES = re.compile(r"^(module\.)+|(_orig_mod|_checkpoint_wrapped_module)\.(module\.)?")


class Shard(NamedTuple):
    """The part of a tensor that this rank holds, and its position in the whole."""

    tensor: Tensor
    box: Box


def collect_tensors(weights: object) -> dict[str, Tensor]:
    """Returns the tensors of a module or a mapping, without the prefixes of DDP and torch.compile."""
    if hasattr(weights, "state_dict"):
        state = weights.state_dict()
    elif isinstance(weights, Mapping):
        state = weights
    else:
        raise ValueError(f"expected a module or a mapping of names to tensors, got {type(weights).__name__}")
    tensors = {}
    for name, value in state.items():
        if hasattr(value, "shape"):
            tensors[name] = value
        elif not str(name).endswith("_extra_state") and _holds_tensors(value):
            raise ValueError(
                f"the tensors in {name!r}, a {type(value).__name__}, would be left out; pass a flat mapping "
                "of names to tensors, or several models as a torch.nn.ModuleDict"
            )
    if not tensors:
        raise ValueError("expected a module or a mapping with at least one tensor, got none")
    unwrapped_tensors = {_WRAPPER_PREFIXES.sub("", name): tensor for name, tensor in tensors.items()}
    if len(unwrapped_tensors) < len(tensors):  # some names differ only in those prefixes
        return tensors
    return unwrapped_tensors


def _holds_tensors(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(_holds_tensors(item) for item in value.values())
    if isinstance(value, (list, tuple)):
        return any(_holds_tensors(item) for item in value)
    return hasattr(value, "shape") or hasattr(value, "state_dict")


def get_shard(tensor: Tensor) -> Shard:
    """Returns this rank's shard of a DTensor, or the whole of any other tensor."""
    if not hasattr(tensor, "device_mesh"):
        return Shard(tensor, [[0, size] for size in tensor.shape])
    (chunk,) = tensor.__create_chunk_list__()  # the protocol of torch.distributed.checkpoint
    box = [[start, start + size] for start, size in zip(chunk.offsets, chunk.sizes, strict=True)]
    return Shard(tensor.to_local(), box)


def view_shard(name: str, tensor: Tensor) -> View:
    """Returns a `View` of the part of a tensor that this rank holds."""
    return View(name, tensor.to_local() if hasattr(tensor, "device_mesh") else tensor)


def find_mesh(tensors: Mapping[str, Tensor]) -> DeviceMesh | None:
    """Returns the largest device mesh of the tensors; None if none is sharded."""
    meshes: list[DeviceMesh] = [
        tensor.device_mesh for tensor in tensors.values() if hasattr(tensor, "device_mesh")
    ]
    return max(meshes, key=lambda mesh: mesh.size(), default=None)


def get_box_shape(box: Box) -> list[int]:
    return [stop - start for start, stop in box]


def slice_shard(tensor: Tensor, box: Box) -> tuple[Tensor, _Slices]:
    """Returns a view of the part of ``box`` that is in this rank's shard, and its slices within the box."""
    local_tensor, shard_box = get_shard(tensor)
    if hasattr(local_tensor, "detach"):
        local_tensor = local_tensor.detach()
    part = local_tensor[_make_slices(box, within=shard_box)]
    return part, _make_slices(shard_box, within=box)


def _make_slices(box: Box, within: Box) -> _Slices:
    """Returns the slices that select the intersection of two boxes from a tensor that covers ``within``."""
    slices = []
    for (start, stop), (origin, _) in zip(box, within, strict=True):
        slices.append(slice(max(0, start - origin), max(0, stop - origin)))
    return (*slices, ...)  # with the ellipsis, a tensor without dimensions gives a view, too


def slice_batch(tensors: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
    """Returns a view of each box. The keys "0", "1", ... are short, since every patch repeats them."""
    parts = {}
    for position, (name, box) in enumerate(batch):
        part, _ = slice_shard(tensors[name], box)
        parts[str(position)] = part
    return parts


def describe(name: str, tensor: Tensor, dtype: object = None) -> str:
    """Returns dtype and shape, such as "bfloat16[768, 3]"; ``dtype`` replaces a floating-point one."""
    view = view_shard(name, tensor)
    if dtype is None or "float" not in view.dtype:
        return f"{view.dtype}{list(tensor.shape)}"
    is_torch_dtype = str(dtype).startswith("torch.")
    is_structured_array = bool(getattr(tensor.dtype, "names", None))  # the raw bits of a dtype NumPy lacks
    if view.is_torch != is_torch_dtype or is_structured_array:
        raise ValueError(
            f"Publisher: cannot cast {name!r} from {tensor.dtype} to {dtype!r}; pass a dtype of the tensor's "
            "library, or cast it first"
        )
    return f"{str(dtype).removeprefix('torch.')}{list(tensor.shape)}"


def parse_description(text: str) -> tuple[str, list[int]]:
    """Returns the dtype and the shape in a result of `describe`."""
    dtype, bracket, shape = text.partition("[")
    return dtype, json.loads(bracket + shape)


def find_ties(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Maps the name of each tensor that is the same memory as an earlier one to the first such name."""
    names_by_memory: dict[tuple[MemoryRange, str], str] = {}
    ties = {}
    for name, tensor in tensors.items():
        view = view_shard(name, tensor)
        if view.numel == 0:
            continue
        key = (view.locate(), describe(name, tensor))
        if key in names_by_memory:
            ties[name] = names_by_memory[key]
        else:
            names_by_memory[key] = name
    return ties
