"""Sectors of the standard normal distribution: each site draws its noise from its own.

A site is a rank with data, and its weight is its share in the result. With sectors, a site asks only its part
of the generator's samples to look like its data. The sectors are disjoint, and their probabilities are the
sites' shares, so the finished generator is sampled with `torch.randn`.

The sites are halved again and again. Each halving cuts the distribution across another direction, at the
quantile that gives both halves their shares. The directions are orthonormal, so the projections of the noise
on them are independent, and each can be moved into its interval alone.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.pcie import upload_tensor

_MIN_QUANTILE = 1e-15  # the quantiles 0 and 1 are infinite
_SEED_LIMIT = 1 << 62


class SectorState(TypedDict):
    """The saved attributes of `Sectors`."""

    weights: dict[int, float]
    is_used: bool


class Sectors:
    """The division of the noise among the sites, as one rank knows it."""

    def __init__(self, rank: int = 0, weights: Mapping[int, float] | None = None) -> None:
        self.rank = rank
        self.weights = {} if weights is None else dict(weights)
        """The weight of each site. A site that is lost keeps its entry, so that no sector moves."""
        self.is_used = False
        """Whether this rank has drawn from a sector."""

    def set_weights(self, weights: Mapping[int, float]) -> None:
        """Adds or updates the weights of sites. Ranks of weight 0 have no data, and get no sector."""
        for site, weight in weights.items():
            if weight > 0:
                self.weights[site] = weight

    def randn(self, *size: int | Sequence[int], **options: Any) -> Tensor:
        """Returns noise like `torch.randn`, but with every sample of the batch in this rank's sector.

        A rank without a sector, or the only site, gets plain noise. Otherwise the result of `torch.randn`
        only supplies the shape, dtype and device, and its values are drawn again in float64 on the CPU.
        """
        noise: Tensor = torch.randn(*size, **options)  # type: ignore[arg-type]
        if self.rank not in self.weights or len(self.weights) == 1 or noise.numel() == 0:
            return noise
        if noise.is_complex():
            raise ValueError(
                f"attach: gan.randn draws real noise, got dtype {noise.dtype}; add a last dimension of 2, "
                "and call torch.view_as_complex"
            )
        self.is_used = True
        batch_size = len(noise) if noise.dim() > 1 else 1
        generator = self._make_generator(options.get("generator"))
        rows = torch.randn(noise.numel(), generator=generator, dtype=torch.float64, device="cpu")
        self._move_into_sector(rows.view(batch_size, -1))
        host_noise = rows.view(noise.shape).to(noise.dtype)
        noise.detach().copy_(upload_tensor(host_noise, noise.device))
        return noise

    def _make_generator(self, source: torch.Generator | None) -> torch.Generator:
        """Returns a generator that follows the script's seed, and differs between ranks with equal seeds."""
        device = "cpu" if source is None else source.device
        seed = int(torch.randint(_SEED_LIMIT, (), generator=source, device=device))
        rank_seed = derive_seed(seed, step=0, sender=self.rank, key="noise", phase="sector")
        return torch.Generator("cpu").manual_seed(rank_seed)

    def _move_into_sector(self, rows: Tensor) -> None:
        """Moves each row of standard normal noise into this rank's sector, in place.

        Along each direction that is cut, the normal CDF (``ndtr``) turns the row's projection into a uniform
        quantile. That is squeezed into the sector's interval, and the row is shifted to the matching
        projection.
        """
        dimensions = rows.shape[1]
        for axis, (low, high) in self._find_intervals(dimensions).items():
            direction = _make_direction(axis, dimensions)
            projections = rows @ direction
            quantiles = low + (high - low) * torch.special.ndtr(projections)
            quantiles.clamp_(_MIN_QUANTILE, 1 - _MIN_QUANTILE)
            rows.addr_(torch.special.ndtri(quantiles) - projections, direction)

    def _find_intervals(self, dimensions: int) -> dict[int, tuple[float, float]]:
        """Returns the quantiles between which this rank's sector lies, for each axis that is cut."""
        intervals: dict[int, tuple[float, float]] = {}
        sites = sorted(self.weights)
        axis = 0
        while len(sites) > 1:
            lower_sites = sites[: len(sites) // 2]
            lower_weight = sum(self.weights[site] for site in lower_sites)
            total_weight = sum(self.weights[site] for site in sites)
            low, high = intervals.get(axis, (0.0, 1.0))
            cut = low + (high - low) * lower_weight / total_weight
            if self.rank in lower_sites:
                intervals[axis] = low, cut
                sites = lower_sites
            else:
                intervals[axis] = cut, high
                sites = sites[len(lower_sites) :]
            axis = (axis + 1) % dimensions
        return intervals

    def state_dict(self) -> SectorState:
        return {"weights": dict(self.weights), "is_used": self.is_used}

    def load_state_dict(self, state: SectorState) -> None:
        """Loads a state. Weights that are already known from the current run take precedence."""
        self.weights = state["weights"] | self.weights
        self.is_used = state["is_used"]


def _make_direction(axis: int, dimensions: int) -> Tensor:
    """Returns a row of the orthonormal DCT-IV matrix, which needs no seed and involves every dimension."""
    positions = torch.arange(dimensions, dtype=torch.float64, device="cpu") + 0.5
    return math.sqrt(2 / dimensions) * torch.cos(math.pi * (axis + 0.5) * positions / dimensions)
