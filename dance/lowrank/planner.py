"""`Planner`: the states of a model's tiles by parameter name, and the plans of its messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch

from dance.lowrank.budget import Budget
from dance.lowrank.plan import Matrix, Plan
from dance.lowrank.tiles import TileState, divide_into_tiles


@dataclass(frozen=True, kw_only=True)
class Gradients:
    """The gradients of a bucket, one after another in the flat ``values``.

    Their ``residuals`` are contiguous float32 tensors on the device that computes. The ``budget`` is that
    of all buckets together.
    """

    names: tuple[str, ...]
    shapes: Sequence[torch.Size]
    values: torch.Tensor
    residuals: Sequence[torch.Tensor]
    budget: Budget


@dataclass(kw_only=True)
class Findings:
    """What the verdicts of a step's tiles say."""

    num_tiles: int = 0
    num_outliers: int = 0
    has_unused_matrix: bool = False


@dataclass(kw_only=True)
class _Plans:
    """The plans of one message, which hold as long as its ``conditions`` do."""

    conditions: tuple[object, ...]
    matrices: list[Matrix]
    by_parity: dict[int, Plan] = field(default_factory=dict)  # of the step


class Planner:
    """Makes a plan once, and again when the buckets, the rate or the reported rows have changed."""

    def __init__(self, states: Mapping[str, TileState]) -> None:
        self.states = dict(states)
        self._plans: dict[tuple[str, ...], _Plans] = {}  # by the names of a message's parameters

    def get_plan(self, buckets: Sequence[Gradients], *, density: float, step: int, world: int) -> Plan:
        """Returns the plan of a message of ``buckets``."""
        names = tuple([name for bucket in buckets for name in bucket.names])
        layout = [(len(bucket.names), bucket.values.dtype) for bucket in buckets]
        addresses = [residual.data_ptr() for bucket in buckets for residual in bucket.residuals]
        conditions = (density, world, layout, addresses)
        plans = self._plans.get(names)
        if plans is None or plans.conditions != conditions:
            self._drop_plans(set(names))
            matrices = []
            for number, bucket in enumerate(buckets):
                matrices += self._describe_matrices(bucket, number, density)
            plans = _Plans(conditions=conditions, matrices=matrices)
            self._plans[names] = plans
        parity = step % 2
        if parity not in plans.by_parity:
            plans.by_parity[parity] = Plan(plans.matrices, parity=parity, world=world)
        return plans.by_parity[parity]

    def read_verdicts(self, plan: Plan, verdicts: torch.Tensor, findings: Findings) -> None:
        """Adds a step's verdicts to ``findings``, and stops reporting the rows of fully used matrices."""
        residual_shares, are_outliers, has_unused_rows = verdicts.T.tolist()
        findings.num_tiles += len(residual_shares)
        findings.num_outliers += round(sum(are_outliers))
        dense_names = set()
        for name, numbers in plan.tile_numbers.items():
            findings.has_unused_matrix |= not any(map(residual_shares.__getitem__, numbers))
            state = self.states[name]
            if state.lifetimes is not None and not any(map(has_unused_rows.__getitem__, numbers)):
                state.lifetimes = None
                dense_names.add(name)
        if dense_names:
            self._drop_plans(dense_names)

    def drop_all_plans(self) -> None:
        """Lets go of the residuals, which another codec may move."""
        self._plans.clear()

    def _drop_plans(self, names: set[str]) -> None:
        self._plans = {key: plans for key, plans in self._plans.items() if names.isdisjoint(key)}

    def _describe_matrices(self, gradients: Gradients, bucket: int, density: float) -> list[Matrix]:
        matrices = []
        offset = 0
        for name, shape, residual in zip(gradients.names, gradients.shapes, gradients.residuals, strict=True):
            tiles = divide_into_tiles(shape)
            if not tiles:
                continue
            state = self.states.get(name)
            if state is None or not state.fits(tiles):
                state = TileState.create(tiles, residual.device)
            elif state.powers.device != residual.device:
                state = state.copy_to(residual.device)
            self.states[name] = state
            tensor_density = gradients.budget.choose_density(shape, density)
            ranks = [tile.choose_ranks(tensor_density) for tile in tiles]
            state.set_rank(max(map(max, ranks)))
            matrices.append(
                Matrix(
                    name=name,
                    bucket=bucket,
                    dtype=gradients.values.dtype,
                    offset=offset,
                    tiles=tiles,
                    ranks=ranks,
                    state=state,
                    residual=residual,
                )
            )
            offset += shape.numel()
        return matrices
