"""Divides the standard normal distribution into disjoint sectors, whose probabilities follow given weights.

Both divisions cut along orthonormal directions. The projections of the noise on those are independent, so
they can be replaced without a change to the rest.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import lru_cache

import torch
from torch import Tensor
from torch.special import log_ndtr, ndtr, ndtri

_MIN_QUANTILE = 1e-15  # the quantiles 0 and 1 are infinite


def move_towards_direction(rows: Tensor, site: int, weights: Mapping[int, float]) -> None:
    """Moves each row of float64 noise into the sector around the direction of ``site``, in place.

    A site's direction depends only on its rank, so it stays when others join.
    """
    dimensions = rows.shape[1]
    directions = _make_directions(min(dimensions, max(weights) + 1), dimensions)
    projections = rows @ directions.T
    waits = _win_race(-log_ndtr(projections), site, weights)
    rows.addmm_(_invert_cdf(torch.exp(-waits)) - projections, directions)


def _win_race(waits: Tensor, site: int, weights: Mapping[int, float]) -> Tensor:
    """Turns rows of independent exponential waiting times into rows in which ``site`` comes first.

    Each column is a clock that runs at its site's share, so it rings first with just that probability.
    Waiting has no memory: the other clocks then still have a whole exponential time to go. If there are more
    sites than columns, those with one clock race again on these remaining times.
    """
    columns = waits.shape[1]
    if columns == 1:
        lower_weight = sum(weight for peer, weight in weights.items() if peer < site)
        quantiles = (lower_weight + weights[site] * torch.exp(-waits)) / sum(weights.values())
        return -quantiles.log()
    clock = site % columns
    rivals = {peer // columns: weight for peer, weight in weights.items() if peer % columns == clock}
    remaining_waits = waits.clone()
    remaining_waits.select(1, clock).zero_()
    if len(rivals) > 1:
        other_clocks = [column for column in range(columns) if column != clock]
        remaining_waits[:, other_clocks] = _win_race(waits[:, other_clocks], site // columns, rivals)
    rates = [0.0] * columns
    for peer, weight in weights.items():
        rates[peer % columns] += weight
    return remaining_waits.add_(torch.outer(waits.select(1, clock), _compute_shares(tuple(rates))))


@lru_cache(maxsize=16)
def _compute_shares(rates: tuple[float, ...]) -> Tensor:
    return torch.tensor(rates, dtype=torch.float64, device="cpu") / sum(rates)


def move_into_halves(rows: Tensor, site: int, weights: Mapping[int, float]) -> None:
    """Moves each row of float64 noise into the sector of ``site`` that repeated halving gives, in place.

    Each halving of the sites cuts across another direction, at the quantile that gives both halves their
    shares. Sixteen sites thus share four directions, which a generator finds harder to tell apart.
    """
    dimensions = rows.shape[1]
    for axis, (low, high) in _find_intervals(site, weights, dimensions).items():
        direction = _make_direction(axis, dimensions)
        projections = rows @ direction
        quantiles = low + (high - low) * ndtr(projections)
        rows.addr_(_invert_cdf(quantiles) - projections, direction)


def _find_intervals(
    site: int, weights: Mapping[int, float], dimensions: int
) -> dict[int, tuple[float, float]]:
    """Returns the quantiles between which the sector of ``site`` lies, for each axis that is cut."""
    intervals: dict[int, tuple[float, float]] = {}
    sites = sorted(weights)
    axis = 0
    while len(sites) > 1:
        lower_sites = sites[: len(sites) // 2]
        lower_weight = sum(weights[peer] for peer in lower_sites)
        total_weight = sum(weights[peer] for peer in sites)
        low, high = intervals.get(axis, (0.0, 1.0))
        cut = low + (high - low) * lower_weight / total_weight
        if site in lower_sites:
            intervals[axis] = low, cut
            sites = lower_sites
        else:
            intervals[axis] = cut, high
            sites = sites[len(lower_sites) :]
        axis = (axis + 1) % dimensions
    return intervals


def _invert_cdf(quantiles: Tensor) -> Tensor:
    projections: Tensor = ndtri(quantiles.clamp(_MIN_QUANTILE, 1 - _MIN_QUANTILE))
    return projections


@lru_cache(maxsize=4)
def _make_directions(count: int, dimensions: int) -> Tensor:
    return torch.stack([_make_direction(axis, dimensions) for axis in range(count)])


def _make_direction(axis: int, dimensions: int) -> Tensor:
    """Returns a row of the orthonormal DCT-IV matrix, which needs no seed and involves every dimension."""
    positions = torch.arange(dimensions, dtype=torch.float64, device="cpu") + 0.5
    return math.sqrt(2 / dimensions) * torch.cos(math.pi * (axis + 0.5) * positions / dimensions)
