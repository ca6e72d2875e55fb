"""Warnings about parts of a program that send more than local SGD does for its parameters."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.local_sgd.warning import warn

NEGLIGIBLE_NBYTES = 1 << 15


def describe_sharding(optimizer: object) -> str | None:
    """Returns the fault and its remedy if ``optimizer`` is sharded over all ranks, as by ZeRO."""
    if not hasattr(optimizer, "consolidate_state_dict") or not dist.is_initialized():
        return None
    world = dist.get_world_size()
    if world == 1 or getattr(optimizer, "world_size", world) < world:
        return None
    return (
        f"{type(optimizer).__name__} sends the weights to all ranks in every step, uncompressed; use the "
        "optimizer that it wraps"
    )


def warn_if_sharded(optimizer: torch.optim.Optimizer) -> None:
    """Warns if ``optimizer`` is sharded over all ranks."""
    fault = describe_sharding(optimizer)
    if fault is not None:
        warn(fault)


def warn_if_buffers_dominate(buffers: Mapping[str, torch.Tensor], num_weights: int, codec: object) -> bool:
    """Warns, and returns True, if ``buffers`` take more bytes than ``num_weights`` weights in ``codec``."""
    buffer_nbytes = torch.float32.itemsize * sum(buffer.numel() for buffer in buffers.values())
    if buffer_nbytes <= NEGLIGIBLE_NBYTES:
        return False
    # A policy counts as one byte per weight.
    weight_nbytes = codec.packet_nbytes(num_weights) if isinstance(codec, Codec) else num_weights
    if buffer_nbytes <= weight_nbytes:
        return False
    largest_name = max(buffers, key=lambda name: buffers[name].numel())
    warn(
        f"buffers that change, such as {largest_name!r}, are sent uncompressed: {buffer_nbytes:,} bytes per "
        f"round, against {weight_nbytes:,} for the parameters. If each rank may keep its own, as with a "
        "moving average or a queue, register them with persistent=False and save them yourself"
    )
    return True
