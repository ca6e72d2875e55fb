"""`Planner`: the states of a model's tiles by parameter name, and the plans of its messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from dance.codecs import _native
from dance.codecs.base import DTYPES
from dance.distributed.engine.request import format_dtype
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


@dataclass(frozen=True, kw_only=True)
class _Plans:
    """The plans of a message by parity, and the ``conditions`` for which they were made."""

    conditions: object
    by_parity: list[Plan]


class Planner:
    """Makes a plan once, and again when the buckets, the setting or the reported rows have changed."""

    def __init__(self, states: Mapping[str, TileState]) -> None:
        self.states = dict(states)
        self._plans: dict[tuple[str, ...], _Plans] = {}  # by the names of a message's parameters
        # The ranks of debts that have more room for one step, to deliver those of an earlier setting.
        self._later_debt_ranks: dict[str, int] = {}
        self._due_debt_ranks: dict[str, int] = {}  # the same, after that step

    def get_plan(
        self, buckets: Sequence[Gradients], *, density: float, step: int, world: int, wait: float = 1.0
    ) -> Plan:
        """Returns the plan of a message of ``buckets``, none of whose late parts may still be on its way."""
        names = tuple([name for bucket in buckets for name in bucket.names])
        layout = [(len(bucket.names), bucket.values.dtype) for bucket in buckets]
        addresses = [residual.data_ptr() for bucket in buckets for residual in bucket.residuals]
        conditions = (density, wait, world, layout, addresses)
        plans = self._plans.get(names)
        if plans is None or plans.conditions != conditions:
            self._drop_plans(set(names))
            sources: Sources = {}
            for number, bucket in enumerate(buckets):
                self._prepare_states(bucket, density, wait)
                sources |= self._describe_bucket(bucket, number, density, wait)
            residuals = [residual for bucket in buckets for residual in bucket.residuals]
            states = [self.states[name] for name in sources]
            by_parity = [Plan(sources, residuals, states, parity=parity, world=world) for parity in (0, 1)]
            plans = _Plans(conditions=conditions, by_parity=by_parity)
            self._plans[names] = plans
        return plans.by_parity[step % 2]

    def stop_reporting_rows(self, names: set[str]) -> None:
        for name in names:
            self.states[name].lifetimes = None
        self._drop_plans(names)

    def end_spare_room(self, plan: Plan) -> None:
        """Notes that ``plan`` has served. The next one frees the room, in the stream that has made it."""
        names = self._later_debt_ranks.keys() & plan.names
        if names:
            self._due_debt_ranks |= {name: self._later_debt_ranks.pop(name) for name in names}
            self._drop_plans(names)

    def copy_states(self) -> dict[str, TileState]:
        """Returns copies on the CPU, from which another planner makes the same plans."""
        states = {name: state.copy_to(torch.device("cpu")) for name, state in self.states.items()}
        for name, state in states.items():
            self._free_spare_room(name, state)
        return states

    def _free_spare_room(self, name: str, state: TileState) -> None:
        if name in self._due_debt_ranks:
            state.set_debt_rank(min(state.debt_rank, self._due_debt_ranks[name]))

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

    def drop_debts(self) -> None:
        """Forgets the late parts that have arrived; all ranks call it."""
        names = {name for name, state in self.states.items() if state.debt_rank}
        for name in names:
            self.states[name].set_debt_rank(0)
        self._drop_plans(names)

    def _prepare_states(self, bucket: Gradients, density: float, wait: float) -> None:
        """Fits the states of a bucket's parameters."""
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
            rank = tiling.find_max_rank(bucket.budget.choose_density(shape, density))
            state.set_rank(rank)
            self._free_spare_room(name, state)
            self._due_debt_ranks.pop(name, None)
            late_rank = rank - _native.choose_prompt_rank(rank, wait)
            if state.debt_rank > late_rank:
                self._later_debt_ranks[name] = late_rank
            else:
                self._later_debt_ranks.pop(name, None)
                state.set_debt_rank(late_rank)

    def _describe_bucket(self, bucket: Gradients, number: int, density: float, wait: float) -> Sources:
        """Returns where the core finds the arrays of a bucket's parameters."""
        sources = {}
        offset = 0
        for name, shape, residual in zip(bucket.names, bucket.shapes, bucket.residuals, strict=True):
            tiling = _native.LowRankTiling(shape)
            if not tiling:
                continue
            state = self.states[name]
            sources[name] = _native.LowRankSource(
                tiling=tiling,
                density=bucket.budget.choose_density(shape, density),
                wait=wait,
                bucket=number,
                dtype=DTYPES.index(format_dtype(bucket.values.dtype)),
                grad_offset=offset,
                residual=residual.data_ptr(),
                histories=state.histories.data_ptr(),
                powers=state.powers.data_ptr(),
                lifetimes=_get_address(state.lifetimes),
                codes=state.factors.data_ptr(),
                debt_rank=state.debt_rank,
                debts=_get_address(state.debts),
                debt_codes=_get_address(state.debt_codes),
                debt_scales=_get_address(state.debt_scales),
            )
            offset += shape.numel()
        return sources


def _get_address(tensor: torch.Tensor | None) -> int:
    return 0 if tensor is None else tensor.data_ptr()
