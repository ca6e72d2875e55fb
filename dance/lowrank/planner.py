"""`Planner`: the states of a model's tiles by parameter name, and the plans of its messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from dance.codecs import DTYPES, _native
from dance.distributed.request import format_dtype
from dance.lowrank.budget import Budget
from dance.lowrank.plan import Plan, Sources
from dance.lowrank.tiles import TileState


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


class Planner:
    """Makes a plan once, and again when the buckets, the rate or the reported rows have changed."""

    def __init__(self, states: Mapping[str, TileState]) -> None:
        self.states = dict(states)
        # By the names of a message's parameters: the conditions for its plans, and those by parity.
        self._plans: dict[tuple[str, ...], tuple[object, list[Plan]]] = {}

    def get_plan(self, buckets: Sequence[Gradients], *, density: float, step: int, world: int) -> Plan:
        """Returns the plan of a message of ``buckets``."""
        names = tuple([name for bucket in buckets for name in bucket.names])
        layout = [(len(bucket.names), bucket.values.dtype) for bucket in buckets]
        addresses = [residual.data_ptr() for bucket in buckets for residual in bucket.residuals]
        conditions = (density, world, layout, addresses)
        if names not in self._plans or self._plans[names][0] != conditions:
            self._drop_plans(set(names))
            self._plans[names] = conditions, self._make_plans(buckets, density, world)
        _, plans = self._plans[names]
        return plans[step % 2]

    def stop_reporting_rows(self, names: set[str]) -> None:
        for name in names:
            self.states[name].lifetimes = None
        self._drop_plans(names)

    def restart(self, plan: Plan) -> None:
        """Clears the residuals of a message, and all that its tiles have learned."""
        torch._foreach_zero_(plan.residuals)
        self.states = {name: state for name, state in self.states.items() if name not in plan.names}
        self._drop_plans(set(plan.names))

    def drop_all_plans(self) -> None:
        """Lets go of the residuals, which another codec may move."""
        self._plans.clear()

    def _drop_plans(self, names: set[str]) -> None:
        self._plans = {key: plans for key, plans in self._plans.items() if names.isdisjoint(key)}

    def _make_plans(self, buckets: Sequence[Gradients], density: float, world: int) -> list[Plan]:
        sources: Sources = {}
        for number, bucket in enumerate(buckets):
            sources |= self._describe_bucket(bucket, number, density)
        residuals = [residual for bucket in buckets for residual in bucket.residuals]
        states = [self.states[name] for name in sources]
        return [Plan(sources, residuals, states, parity=parity, world=world) for parity in (0, 1)]

    def _describe_bucket(self, bucket: Gradients, number: int, density: float) -> Sources:
        """Prepares the states of a bucket's parameters, and returns where the core finds their arrays."""
        sources = {}
        offset = 0
        for name, shape, residual in zip(bucket.names, bucket.shapes, bucket.residuals, strict=True):
            tiling = _native.LowRankTiling(shape)
            if not tiling:
                continue
            state = self.states.get(name)
            if state is None or not state.fits(tiling):
                state = TileState.create(tiling, residual.device)
            elif state.powers.device != residual.device:
                state = state.copy_to(residual.device)
            self.states[name] = state
            tensor_density = bucket.budget.choose_density(shape, density)
            state.set_rank(tiling.find_max_rank(tensor_density))
            sources[name] = _native.LowRankSource(
                tiling=tiling,
                density=tensor_density,
                bucket=number,
                dtype=DTYPES.index(format_dtype(bucket.values.dtype)),
                grad_offset=offset,
                residual=residual.data_ptr(),
                histories=state.histories.data_ptr(),
                powers=state.powers.data_ptr(),
                lifetimes=0 if state.lifetimes is None else state.lifetimes.data_ptr(),
                codes=state.factors.data_ptr(),
            )
            offset += shape.numel()
        return sources
