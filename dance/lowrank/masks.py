"""`MaskWatch`: reports matrices whose gradient a script masks, because a product of factors is dense."""

from __future__ import annotations

import warnings
from itertools import accumulate

import torch

from dance.distributed.streams import Download, upload
from dance.lowrank.planner import Gradients

_SIDE = 24  # sampled rows and columns of each matrix
_WATCHED_STEPS = 4
_PERIOD = 32  # steps from one such window to the next
_MIN_MASKED = 48  # sampled elements
_MASKED_PER_CHANCE_ZERO = 2  # a mask has its zeros in the same places in every step, and a ReLU does not


class MaskWatch:
    """Samples this rank's gradients in a few consecutive steps, and warns once."""

    def __init__(self) -> None:
        self._samples: dict[tuple[str, ...], list[Download]] = {}  # by the names of a bucket's matrices
        self._indices: dict[tuple[str, ...], torch.Tensor] = {}
        self._has_warned = False

    def watch(self, gradients: Gradients, step: int) -> None:
        if self._has_warned or step % _PERIOD > _WATCHED_STEPS:
            return
        names = tuple(
            name for name, shape in zip(gradients.names, gradients.shapes, strict=True) if _is_matrix(shape)
        )
        if not names:
            return
        if step % _PERIOD == _WATCHED_STEPS:
            self._judge(names, self._samples.pop(names, []))
            return
        if names not in self._indices:
            self._indices[names] = upload(_choose_indices(gradients), gradients.values.device)
        self._samples.setdefault(names, []).append(Download(gradients.values.take(self._indices[names])))

    def _judge(self, names: tuple[str, ...], samples: list[Download]) -> None:
        if len(samples) < _WATCHED_STEPS - 1:  # DDP regroups its buckets after the first step
            return
        has_grad = torch.stack([sample.wait() for sample in samples]) != 0  # by step, matrix, row and column
        is_live = (has_grad.any(3, keepdim=True) & has_grad.any(2, keepdim=True)).all(0)
        num_masked = (is_live & ~has_grad.any(0)).sum((1, 2))
        num_by_chance = (is_live & ~has_grad.all(0)).sum((1, 2)) - num_masked
        is_masked = num_masked >= (_MASKED_PER_CHANCE_ZERO * num_by_chance).clamp(min=_MIN_MASKED)
        if is_masked.any():
            self._has_warned = True
            name = names[int(is_masked.nonzero()[0])]
            warnings.warn(
                f"attach: the gradient of {name!r} is masked, but 'lowrank' fills in its zeros, so pruned or "
                "frozen elements will move. Mask the gradient after backward() instead, or pass "
                f"rules={{{name!r}: 'none'}} under DDP. A mask that the forward pass applies is not affected",
                stacklevel=2,
            )


def _is_matrix(shape: torch.Size) -> bool:
    return len(shape) > 1 and shape.numel() >= _SIDE**2


def _choose_indices(gradients: Gradients) -> torch.Tensor:
    """Returns a grid of positions for each matrix of a bucket."""
    generator = torch.Generator().manual_seed(0)
    offsets = accumulate((shape.numel() for shape in gradients.shapes), initial=0)
    grids = []
    for shape, offset in zip(gradients.shapes, offsets, strict=False):
        if _is_matrix(shape):
            width = shape[1:].numel()
            rows = torch.randint(shape[0], (_SIDE, 1), generator=generator, device="cpu")
            columns = torch.randint(width, (_SIDE,), generator=generator, device="cpu")
            grids.append(offset + rows * width + columns)
    return torch.stack(grids)
