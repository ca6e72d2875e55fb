"""`Budget`: divides the values that a step may send among the tensors of a model."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from functools import cached_property

import torch

from dance.codecs import _native
from dance.lowrank.settings import MIN_AUTOMATIC_BITS, choose_encoding

_MAX_WEIGHED_NUMEL = 1 << 22  # larger tensors all get the same density
_REPORT_VALUES = 48  # as many bytes as a tile's report costs the busiest rank
_PADDING_VALUES = 256  # for the last blocks of the packets
_BISECTIONS = 10
# With large batches, 10 directions per tile lose much of DDP's gain, and 30 or more do not
# (`benchmarks.trainer_quality`).
_MIN_SAFE_RANK = 30
_MAX_FLOOR_BITS = 1.0  # enough even for LoRA adapters


class Budget:
    """Gives small tensors a higher density than large ones: per element they matter more, and compress less.

    Vectors and reports are paid from the same budget, unless they would take more than half of it.
    """

    def __init__(self, shapes: Iterable[torch.Size]) -> None:
        self._shapes = Counter(shape for shape in shapes if shape.numel())
        self.numel = sum(count * shape.numel() for shape, count in self._shapes.items())
        self.max_numel = max((shape.numel() for shape in self._shapes), default=0)  # of one tensor
        self._levels: dict[float, float] = {}  # by mean density: the density of a tensor of weight 1

    def choose_density(self, shape: torch.Size, mean_density: float) -> float:
        """Returns the values per element for a tensor, if the whole model gets ``mean_density``."""
        if mean_density >= 1.0 or not self._shapes:
            return mean_density
        if mean_density not in self._levels:
            self._levels[mean_density] = self._find_level(mean_density)
        return self._levels[mean_density] * _weigh(shape)

    def choose_floor_bits(self, *, under_muon: bool) -> float:
        """Returns the lowest automatic rate. Muon amplifies the weak directions, which are sent last."""
        return _MAX_FLOOR_BITS if under_muon else self._floor_bits

    @cached_property
    def _floor_bits(self) -> float:
        """The rate that gives the matrices enough directions; narrow ones need a higher one."""
        numel_per_direction = sum(
            count * _native.LowRankTiling(shape).count_values_per_direction()
            for shape, count in self._shapes.items()
        )
        bits = MIN_AUTOMATIC_BITS
        while (
            bits < _MAX_FLOOR_BITS
            and choose_encoding(bits).density * self.numel < _MIN_SAFE_RANK * numel_per_direction
        ):
            bits *= 2
        return bits

    def _find_level(self, mean_density: float) -> float:
        """Returns the highest level within the budget. Ranks are whole numbers, so it is searched for."""
        sizes = {shape: count * shape.numel() for shape, count in self._shapes.items()}
        max_values = mean_density * sum(sizes.values())
        estimate = max_values / math.fsum(numel * _weigh(shape) for shape, numel in sizes.items())
        low = estimate / 2
        high = estimate * 2
        for _ in range(_BISECTIONS):
            middle = (low + high) / 2
            if self._count_values(middle) <= max_values:
                low = middle
            else:
                high = middle
        return low

    def _count_values(self, level: float) -> float:
        total = float(_PADDING_VALUES)
        for shape, count in self._shapes.items():
            tiling = _native.LowRankTiling(shape)
            total += count * (tiling.count_values(level * _weigh(shape)) + _REPORT_VALUES * len(tiling))
        return total


def _weigh(shape: torch.Size) -> float:
    """Returns numel^(-1/4) by square roots, which unlike a power have the same bits everywhere."""
    return 1.0 / math.sqrt(math.sqrt(min(shape.numel(), _MAX_WEIGHED_NUMEL)))
