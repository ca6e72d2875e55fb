"""Divides the flat weights into parts, so that frozen ones need not travel.

`LocalSGD` skips a parameter that requires no gradient and has not changed. Each large tensor is such a
parameter, and so is each run of small ones. A part *moves* once any site has changed it. The script's own
``requires_grad`` does not tell, since scripts switch it between the phases of a step.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

_MIN_NUMEL = 2048  # of a tensor that is a part by itself
WHOLE = "weights"  # the name of an only part


class WeightParts:
    """Registers views of ``weights`` as the parameters of ``module``, and a buffer of flags for them."""

    def __init__(self, module: nn.Module, weights: Tensor, tensor_sizes: Sequence[int]) -> None:
        self._sizes = _join_small(tensor_sizes)
        self._parts = {}
        for index, view in enumerate(torch.split(weights, self._sizes)):
            name = WHOLE if len(self._sizes) == 1 else f"{WHOLE}_{index:05}"
            self._parts[name] = nn.Parameter(view)
            module.register_parameter(name, self._parts[name])
        self.numels = {name: part.numel() for name, part in self._parts.items()}
        self.is_moving = torch.full((len(self._sizes),), float(len(self._sizes) == 1), device="cpu")
        module.register_buffer("is_moving", self.is_moving)

    def include(self, is_included: bool) -> None:
        """Sets whether a round sends all parts, or only those that have changed."""
        for part in self._parts.values():
            part.requires_grad_(is_included)

    def include_moving(self, change: Tensor) -> None:
        """Makes the next round send the parts that move, and tell of those that ``change`` begins to move."""
        is_known = self.is_moving > 0
        for part, is_moving in zip(self._parts.values(), is_known.tolist(), strict=True):
            part.requires_grad_(is_moving)
        if not is_known.all():
            is_known |= torch.stack([piece.any() for piece in torch.split(change, self._sizes)]).cpu()
        self.is_moving.copy_(is_known)


def _join_small(tensor_sizes: Sequence[int]) -> list[int]:
    sizes: list[int] = []
    follows_small = False
    for size in filter(None, tensor_sizes):
        is_small = size < _MIN_NUMEL
        if is_small and follows_small:
            sizes[-1] += size
        else:
            sizes.append(size)
        follows_small = is_small
    return sizes
