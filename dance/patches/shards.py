"""Collectives of a sharded follower: the first rank reads for all, and batches are gathered one at a time.

The patch of a batch is decoded with the old values of the whole batch, however the publisher or the follower
is sharded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from dance.errors import DanceError, PeerError
from dance.patches.patch import PatchError
from dance.patches.records import TruncatedError
from dance.patches.weights import Batch, get_box_shape, slice_shard

# The tag of a message is the position of an error's first type in this tuple, or one of the two that follow.
_ERROR_TYPES = (FileNotFoundError, TruncatedError, PeerError, PatchError, OSError, DanceError)
_RECORD_TAG = len(_ERROR_TYPES)
_END_TAG = len(_ERROR_TYPES) + 1
_ALIGNMENT = 16  # bytes of the largest element


def broadcast_records(read: Callable[[], Iterable[bytes]], mesh: DeviceMesh) -> Iterator[bytes]:
    """Runs ``read`` on the first rank of the mesh. All ranks yield its results, and raise if it raises."""
    coordinates = mesh.get_coordinate()
    assert coordinates is not None
    if all(coordinate == 0 for coordinate in coordinates):
        return _send_records(read, mesh)
    return _receive_records(mesh)


def _send_records(read: Callable[[], Iterable[bytes]], mesh: DeviceMesh) -> Iterator[bytes]:
    try:
        for record in read():
            _share_message(mesh, _RECORD_TAG, record)
            yield record
    except Exception as error:
        tags = [tag for tag, error_type in enumerate(_ERROR_TYPES) if isinstance(error, error_type)]
        _share_message(mesh, min(tags, default=_ERROR_TYPES.index(DanceError)), str(error).encode())
        raise
    _share_message(mesh, _END_TAG)


def _receive_records(mesh: DeviceMesh) -> Iterator[bytes]:
    while True:
        tag, data = _share_message(mesh)
        if tag == _END_TAG:
            return
        if tag != _RECORD_TAG:
            raise _ERROR_TYPES[tag](data.numpy().tobytes().decode())
        yield data.numpy().tobytes()


def _share_message(mesh: DeviceMesh, tag: int = 0, data: bytes = b"") -> tuple[int, torch.Tensor]:
    """Returns the tag and the data that the first rank passes."""
    tag, nbytes = _broadcast(torch.tensor([tag, len(data)], device="cpu"), mesh).tolist()
    if nbytes == 0:
        return tag, torch.empty(0, dtype=torch.uint8, device="cpu")
    return tag, _broadcast(torch.frombuffer(bytearray(data or nbytes), dtype=torch.uint8), mesh)


def _broadcast(tensor: torch.Tensor, mesh: DeviceMesh) -> torch.Tensor:
    """Returns the first rank's tensor on the CPU. It spreads along one dimension of the mesh at a time."""
    tensor = tensor.to(mesh.device_type)
    for group in mesh.get_all_groups():
        dist.broadcast(tensor, dist.get_global_rank(group, 0), group)
    return tensor.cpu()


def gather_batch(
    tensors: Mapping[str, torch.Tensor], batch: Batch, mesh: DeviceMesh
) -> dict[str, torch.Tensor]:
    """Returns a copy of each box, under the keys "0", "1", ...; equal at all ranks even if replicas differ.

    Each rank writes its shards into a buffer of zeros, and all take the maximum of each byte.
    """
    byte_ranges = []
    total_nbytes = 0
    for name, box in batch:
        nbytes = torch.Size(get_box_shape(box)).numel() * tensors[name].dtype.itemsize
        byte_ranges.append(slice(total_nbytes, total_nbytes + nbytes))
        padding = -nbytes % _ALIGNMENT
        total_nbytes += nbytes + padding
    buffer = torch.zeros(total_nbytes, dtype=torch.uint8, device=mesh.device_type)

    copies = {}
    for position, (name, box) in enumerate(batch):
        copy = buffer[byte_ranges[position]].view(tensors[name].dtype).view(get_box_shape(box))
        local_part, slices = slice_shard(tensors[name], box)
        copy[slices].copy_(local_part)
        copies[str(position)] = copy
    for group in mesh.get_all_groups():
        dist.all_reduce(buffer, dist.ReduceOp.MAX, group)
    return copies
