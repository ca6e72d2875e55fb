"""Splits published weights into batches of one patch each, so memory use does not grow with the model."""

from __future__ import annotations

import hashlib
import json
import math
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any

from dance.patches.elements import View

BATCH_NUMEL = 1 << 22
Box = list[list[int]]  # start and stop in each dimension
Batch = list[tuple[str, Box]]
_WRAPPERS = re.compile(r"^(module\.)+|(_orig_mod|_checkpoint_wrapped_module)\.(module\.)?")


def named(weights: Any) -> dict[str, Any]:
    """Returns the tensors of a module or a mapping, without the prefixes of DDP and torch.compile."""
    if hasattr(weights, "state_dict"):
        weights = weights.state_dict()
    elif not isinstance(weights, Mapping):
        raise ValueError(f"expected a module or a mapping of names to tensors, got {type(weights).__name__}")
    tensors = {name: value for name, value in weights.items() if hasattr(value, "shape")}
    for name, value in weights.items():
        if name not in tensors and not str(name).endswith("_extra_state") and _holds_tensors(value):
            raise ValueError(
                f"the tensors in {name!r}, a {type(value).__name__}, would be left out; pass a flat mapping "
                "of names to tensors, or several models as a torch.nn.ModuleDict"
            )
    found = {_WRAPPERS.sub("", name): value for name, value in tensors.items()}
    if not found:
        raise ValueError("expected a module or a mapping with at least one tensor, got none")
    return found if len(found) == len(tensors) else tensors


def _holds_tensors(value: Any) -> bool:
    if isinstance(value, (Mapping, list, tuple)):
        return any(map(_holds_tensors, value.values() if isinstance(value, Mapping) else value))
    return hasattr(value, "shape") or hasattr(value, "state_dict")


def shard(tensor: Any) -> tuple[Any, Box]:
    """Returns the part of a tensor that this rank holds, and its position in the whole."""
    if not hasattr(tensor, "device_mesh"):
        return tensor, [[0, size] for size in tensor.shape]
    (chunk,) = tensor.__create_chunk_list__()  # the protocol of torch.distributed.checkpoint
    return tensor.to_local(), [[at, at + size] for at, size in zip(chunk.offsets, chunk.sizes, strict=True)]


def mesh_of(tensors: Mapping[str, Any]) -> Any:
    """Returns the largest device mesh of the tensors; None if none is sharded."""
    meshes = [tensor.device_mesh for tensor in tensors.values() if hasattr(tensor, "device_mesh")]
    return max(meshes, key=lambda mesh: mesh.size(), default=None)


def overlap(tensor: Any, box: Box) -> tuple[Any, tuple[Any, ...]]:
    """Returns a view of the part of ``box`` that is in this rank's shard, and its index within the box."""
    local, held = shard(tensor)

    def index(outer: Box, inner: Box) -> tuple[Any, ...]:
        ends = ([max(0, end - at) for end in ends] for (at, _), ends in zip(outer, inner, strict=True))
        return (*(slice(*each) for each in ends), ...)  # a view also of a tensor without dimensions

    return (local.detach() if hasattr(local, "detach") else local)[index(held, box)], index(box, held)


def views(tensors: Mapping[str, Any], batch: Batch) -> dict[str, Any]:
    """Returns the memory of a batch; the keys are short, since every patch repeats them."""
    return {str(number): overlap(tensors[name], box)[0] for number, (name, box) in enumerate(batch)}


def describe(name: str, tensor: Any, dtype: Any = None) -> str:
    """Returns dtype and shape, such as "bfloat16[768, 3]"; ``dtype`` replaces a floating-point one."""
    view = View(name, shard(tensor)[0])
    if dtype is None or "float" not in view.dtype:
        return f"{view.dtype}{list(tensor.shape)}"
    if view.is_torch != str(dtype).startswith("torch.") or getattr(tensor.dtype, "names", None):
        raise ValueError(
            f"Publisher: cannot cast {name!r} from {tensor.dtype} to {dtype!r}; pass a dtype of the tensor's "
            "library, or cast it first"
        )
    return f"{str(dtype).removeprefix('torch.')}{list(tensor.shape)}"


def parse_description(text: str) -> tuple[str, list[int]]:
    """Returns the dtype and the shape in a result of `describe`."""
    dtype, bracket, shape = text.partition("[")
    return dtype, json.loads(bracket + shape)


def tied_names(tensors: Mapping[str, Any]) -> dict[str, str]:
    """Maps the name of each tied tensor to the first name with the same memory."""
    first: dict[tuple[Any, ...], str] = {}
    tied = {}
    for name, tensor in tensors.items():
        view = View(name, shard(tensor)[0])
        if view.numel and (owner := first.setdefault((view.place(), describe(name, tensor)), name)) != name:
            tied[name] = owner
    return tied


def combined(texts: Iterable[str]) -> str:
    """Returns one digest of several."""
    return hashlib.sha256("".join(texts).encode()).hexdigest()[:32]


@dataclass(frozen=True, kw_only=True)
class Layout:
    """The published tensors (see `describe`), those that are tied, and the batches of each rank."""

    tensors: dict[str, str]
    tied: dict[str, str]
    parts: list[list[Batch]]

    @classmethod
    def of(cls, tensors: dict[str, str], tied: dict[str, str], held: Sequence[Mapping[str, Box]]) -> Layout:
        """Returns the layout for ranks that hold these shards; the first replica of a shard sends it."""
        taken, parts = set(), []
        for boxes in held:
            batches: list[Batch] = []
            room = 0
            for name, whole in boxes.items():
                if name in tied or (name, str(whole)) in taken:
                    continue
                taken.add((name, str(whole)))
                for box in _cut(whole):
                    if _numel(box) > room:
                        batches.append([])
                        room = BATCH_NUMEL
                    batches[-1].append((name, box))
                    room -= _numel(box)
            parts.append(batches)
        return cls(tensors=tensors, tied=tied, parts=parts)

    @cached_property
    def text(self) -> str:
        return json.dumps(asdict(self), sort_keys=True, separators=(",", ":"))

    @cached_property
    def packed(self) -> bytes:
        return zlib.compress(self.text.encode())

    @cached_property
    def name(self) -> str:
        return combined([self.text])


def _numel(box: Box) -> int:
    return math.prod(stop - start for start, stop in box)


def _cut(box: Box, dim: int = 0) -> Iterator[Box]:
    """Yields parts of at most BATCH_NUMEL elements: whole rows if they fit, and none of an empty box."""
    if _numel(box) <= BATCH_NUMEL:
        yield from [box] if _numel(box) else []
        return
    (start, stop), rows = box[dim], max(1, BATCH_NUMEL // _numel(box[dim + 1 :]))
    for at in range(start, stop, rows):
        yield from _cut([*box[:dim], [at, min(at + rows, stop)], *box[dim + 1 :]], dim + 1)
