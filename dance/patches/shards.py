"""Collectives of a sharded follower: the first rank reads for all, and batches are gathered one at a time.

A patch is decoded with the old values of its whole batch, however the publisher or the follower is sharded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

from dance.errors import DanceError, PeerError
from dance.patches.layout import Batch, overlap
from dance.patches.patch import PatchError

# For an error on the first rank, the others raise the first of these types that matches it.
_ERRORS = (FileNotFoundError, PeerError, PatchError, OSError, DanceError)
_RECORD, _END = len(_ERRORS), len(_ERRORS) + 1


def shared(read: Callable[[], Iterable[bytes]], mesh: Any) -> Iterator[bytes]:
    """Runs ``read`` on the first rank of the mesh, and broadcasts its records and errors to all ranks."""
    if not any(mesh.get_coordinate()):
        try:
            for record in read():
                yield _broadcast(_RECORD, record, mesh)[1]
        except Exception as error:
            kind = next((at for at, each in enumerate(_ERRORS) if isinstance(error, each)), len(_ERRORS) - 1)
            _broadcast(kind, str(error).encode(), mesh)
            raise
        _broadcast(_END, b"", mesh)
        return
    while (arrived := _broadcast(_END, b"", mesh))[0] == _RECORD:
        yield arrived[1]
    if arrived[0] != _END:
        raise _ERRORS[arrived[0]](arrived[1].decode())


def gathered(tensors: Mapping[str, Any], batch: Batch, mesh: Any) -> dict[str, Any]:
    """Returns a copy of a batch with the keys of `views`, equal at all ranks even if replicas differ."""
    shapes = [torch.Size(stop - start for start, stop in box) for _, box in batch]
    dtypes = [tensors[name].dtype for name, _ in batch]
    sizes = [shape.numel() * dtype.itemsize for shape, dtype in zip(shapes, dtypes, strict=True)]
    aligned = [size + -size % 16 for size in sizes]
    flat, found = torch.zeros(sum(aligned), dtype=torch.uint8, device=mesh.device_type), {}
    for at, ((name, box), room) in enumerate(zip(batch, torch.split(flat, aligned), strict=True)):
        found[str(at)] = piece = room[: sizes[at]].view(dtypes[at]).view(shapes[at])
        own, index = overlap(tensors[name], box)
        piece[index].copy_(own)
    for group in mesh.get_all_groups():
        dist.all_reduce(flat, dist.ReduceOp.MAX, group)
    return found


def _broadcast(kind: int, data: bytes, mesh: Any) -> tuple[int, bytes]:
    def send(tensor: torch.Tensor) -> torch.Tensor:
        tensor = tensor.to(mesh.device_type)
        for group in mesh.get_all_groups():
            dist.broadcast(tensor, dist.get_global_rank(group, 0), group)
        return tensor.cpu()

    kind, size = send(torch.tensor([kind, len(data)], device="cpu")).tolist()
    if size:
        data = send(torch.frombuffer(bytearray(data or size), dtype=torch.uint8)).numpy().tobytes()
    return kind, data
