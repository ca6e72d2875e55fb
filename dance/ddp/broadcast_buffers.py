"""Warns of buffers that DDP broadcasts before every forward pass, where no hook can compress them."""

from __future__ import annotations

import warnings

from torch.nn.parallel import DistributedDataParallel

from dance.codecs import Codec
from dance.lowrank.settings import MIN_AUTOMATIC_BITS, LowRankCodec

_NEGLIGIBLE_NBYTES = 1 << 15
_SAMPLE_NUMEL = 1 << 20  # a model may be too large for one packet
_LARGE_SHARE = 0.1  # of the bytes that the gradients take


def warn_of_broadcast_buffers(ddp: DistributedDataParallel, codec: object) -> None:
    """Warns the caller of `attach` if the buffers add much to the gradients that ``codec`` compresses."""
    if not ddp.broadcast_buffers or ddp.process_group.size() == 1:
        return
    nbytes_by_name = {name: buffer.nbytes for name, buffer in ddp.named_module_buffers.items()}
    buffer_nbytes = sum(nbytes_by_name.values())
    if buffer_nbytes <= _NEGLIGIBLE_NBYTES or buffer_nbytes <= _LARGE_SHARE * _estimate_grad_nbytes(
        ddp, codec
    ):
        return
    largest_name = max(nbytes_by_name, key=nbytes_by_name.__getitem__)
    warnings.warn(
        f"attach: DDP broadcasts {buffer_nbytes:,} bytes of buffers in every step, uncompressed; the largest "
        f"is {largest_name!r}. If they are constant, or each rank may keep its own, pass "
        "broadcast_buffers=False to DistributedDataParallel, DDPStrategy or DistributedDataParallelKwargs, "
        "or ddp_broadcast_buffers=False to TrainingArguments",
        stacklevel=3,
    )


def _estimate_grad_nbytes(ddp: DistributedDataParallel, codec: object) -> float:
    """Returns the bytes of a step's gradients on a slow link; policies and PowerSGD count as int8."""
    numel = sum(param.numel() for param in ddp.parameters() if param.requires_grad)
    if isinstance(codec, LowRankCodec):
        return numel * (codec.bits or MIN_AUTOMATIC_BITS) / 8
    if isinstance(codec, Codec):
        return numel * codec.packet_nbytes(_SAMPLE_NUMEL) / _SAMPLE_NUMEL
    return numel
