"""Lets any rank stand in for the source of ``broadcast_object_list``.

torch broadcasts the sizes of the pickled objects, and then their bytes. Except at the source, both tensors
are uninitialized.
"""

from __future__ import annotations

import inspect
import pickle
import traceback

import torch
import torch.distributed as dist
from torch import Tensor

_PICKLED_NONE = pickle.dumps(None)  # no object is shorter


def offer_own_objects(values: Tensor) -> None:
    """Fills ``values`` from this rank's list, if the broadcast is one of objects."""
    code = inspect.unwrap(dist.distributed_c10d.broadcast_object_list).__code__
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_code is code)
    frame = next(frames, None)
    if frame is None:
        return
    pickles = [_pickle(value) for value in frame.f_locals["object_list"]]
    sizes = frame.f_locals["object_sizes_tensor"]
    if values.dtype == sizes.dtype:
        values.copy_(torch.tensor([len(data) for data in pickles], dtype=torch.int64, device="cpu"))
        return
    for part, own_data in zip(values.split_with_sizes(sizes.tolist()), pickles, strict=True):
        data = own_data if len(own_data) <= len(part) else _PICKLED_NONE  # the source may have set the sizes
        part.zero_()
        part[: len(data)].copy_(torch.frombuffer(bytearray(data), dtype=torch.uint8))


def _pickle(value: object) -> bytes:
    try:
        return pickle.dumps(value)
    except Exception:  # torch accepts any placeholder
        return _PICKLED_NONE
