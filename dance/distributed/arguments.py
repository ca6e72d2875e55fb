"""Checks of the tensors and the operation that users pass to a collective, with the usual mistakes named."""

from __future__ import annotations

import torch
import torch.distributed as dist

from dance.codecs import Codec

_OPS = type(dist.ReduceOp.SUM), dist.ReduceOp
_REMEDIES = {
    "numpy.ndarray": "; pass torch.from_numpy(x), which shares its memory",
    "list": "; make a call for each, or one all_reduce_coalesced",
}


def check_tensors(caller: str, *tensors: object) -> None:
    """Raises ValueError for anything but dense torch tensors with elements in memory."""
    for tensor in tensors:
        if not isinstance(tensor, torch.Tensor):
            package = type(tensor).__module__.partition(".")[0]
            kind = f"{package}.{type(tensor).__name__}".removeprefix("builtins.")
            remedy = _REMEDIES.get(kind, "")
            raise ValueError(f"{caller}: expected a torch tensor, got {kind}{remedy}")
        if tensor.layout is not torch.strided:
            layout = str(tensor.layout).removeprefix("torch.")
            raise ValueError(
                f"{caller}: expected a dense tensor, got layout {layout}; pass tensor.to_dense()"
            )
        if tensor.is_meta:
            raise ValueError(
                f"{caller}: a tensor on the meta device has no elements to send; make it on the CPU or a GPU"
            )


def check_op(caller: str, op: object) -> None:
    """Raises ValueError for anything but a reduction of torch, such as a codec passed in its place."""
    if not isinstance(op, _OPS):
        is_codec = isinstance(op, (str, Codec)) or hasattr(op, "choose")  # a policy has `choose`
        remedy = f"; a codec is passed by name: codec={op!r}" if is_codec else ""
        raise ValueError(f"{caller}: expected an op such as ReduceOp.SUM, got {op!r}{remedy}")
