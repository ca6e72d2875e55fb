"""The arithmetic of the look-ahead: one fused pass for float32 on the CPU, else torch's operations."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from typing import TypeAlias

import torch

from dance.codecs import _native

_Pair: TypeAlias = tuple[torch.Tensor, torch.Tensor]  # weights and their buffer

_CPU_BATCH_NUMEL = 1 << 18
_GPU_BATCH_NUMEL = 1 << 24


class Move(IntEnum):
    """What becomes of weights and their buffer."""

    AHEAD = 0  # (w, offset) -> (w + offset, w)
    BACK = 1  # the reverse
    MEASURE = 2  # (w, old w) -> (w, length * (w - old w))


def move_weights(move: Move, pairs: Iterable[_Pair], length: float = 0.0) -> None:
    """Changes each pair of tensors, which have one shape, in place."""
    arrays = []
    other_pairs = []
    for weights, buffer in pairs:
        if _suits_core(weights) and _suits_core(buffer) and weights.shape == buffer.shape:
            arrays.append((weights.data_ptr(), buffer.data_ptr(), weights.numel()))
        else:
            other_pairs.append((weights, buffer))
    if arrays:
        _native.sync_threads_with_torch()
        _native.move_weights(move, arrays, length)
    for batch in _divide_into_batches(other_pairs):
        _move_in_torch(move, [weights for weights, _ in batch], [buffer for _, buffer in batch], length)


def measure_and_steer(
    pairs: Iterable[_Pair], residuals: Iterable[torch.Tensor], length: float, steering: float
) -> None:
    """`Move.MEASURE`, and then ``offset -= steering * |offset| * sign(residual)``.

    A residual is flat, and may end with padding.
    """
    arrays = []
    other_pairs = []
    offsets_and_residuals = []
    for (weights, buffer), padded_residual in zip(pairs, residuals, strict=True):
        residual = padded_residual.view(-1)[: weights.numel()].view(weights.shape).to(weights.device)
        if _suits_core(weights) and _suits_core(buffer) and _suits_core(residual):
            arrays.append((weights.data_ptr(), buffer.data_ptr(), residual.data_ptr(), weights.numel()))
        else:
            other_pairs.append((weights, buffer))
            offsets_and_residuals.append((buffer, residual))
    if arrays:
        _native.sync_threads_with_torch()
        _native.measure_and_steer(arrays, length, steering)
    move_weights(Move.MEASURE, other_pairs, length)
    for batch in _divide_into_batches(offsets_and_residuals):
        offsets = [offset for offset, _ in batch]
        signs = torch._foreach_sign([residual for _, residual in batch])
        torch._foreach_addcmul_(offsets, torch._foreach_abs(offsets), signs, value=-steering)


def _suits_core(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) is torch.Tensor and tensor.is_contiguous()
    return is_plain and tensor.is_cpu and tensor.dtype == torch.float32


def _move_in_torch(
    move: Move, weights: list[torch.Tensor], buffers: list[torch.Tensor], length: float
) -> None:
    if move == Move.AHEAD:
        weights_ahead = torch._foreach_add(weights, buffers)
        torch._foreach_copy_(buffers, weights)
        torch._foreach_copy_(weights, weights_ahead)
    elif move == Move.BACK:
        offsets = torch._foreach_sub(weights, buffers)
        torch._foreach_copy_(weights, buffers)
        torch._foreach_copy_(buffers, offsets)
    else:
        torch._foreach_sub_(buffers, weights)
        torch._foreach_mul_(buffers, -length)


def _divide_into_batches(pairs: Sequence[_Pair]) -> Iterator[list[_Pair]]:
    """Joins small pairs and cuts large ones, so that there are few calls and small temporary results."""
    batch: list[_Pair] = []
    batch_numel = 0
    for weights, buffer in pairs:
        max_numel = _CPU_BATCH_NUMEL if buffer.is_cpu else _GPU_BATCH_NUMEL
        count = math.ceil(buffer.numel() / max_numel)
        pieces = (
            zip(weights.chunk(count), buffer.chunk(count), strict=True) if count > 1 else [(weights, buffer)]
        )
        for piece in pieces:
            if batch and batch_numel + piece[0].numel() > max_numel:
                yield batch
                batch = []
                batch_numel = 0
            batch.append(piece)
            batch_numel += piece[0].numel()
    if batch:
        yield batch
