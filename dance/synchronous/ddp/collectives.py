"""`ScriptCollectives`: the small collectives of a script, as rounds that survive the loss of a machine."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch import Tensor

from dance.distributed.members import Members, find_world
from dance.pace.clock import StepClock
from dance.synchronous.lockstep import Lockstep
from dance.synchronous.rounds import Round, make_table, read_table

_LOG = logging.getLogger("dance.synchronous")
_OPS = (dist.ReduceOp.SUM, dist.ReduceOp.AVG, dist.ReduceOp.MIN, dist.ReduceOp.MAX)
_MAX_NBYTES = 1 << 20
_CPU = torch.device("cpu")


class ScriptCollectives:
    """Only the delegate of a machine has a ``lockstep``.

    A machine is alone from its return until its next step, since the others are then elsewhere in their
    scripts. Its results are those of its own ranks.

    Attributes:
        has_started: Whether the script has reached its loop.
    """

    def __init__(self, members: Members, lockstep: Lockstep | None, clock: StepClock) -> None:
        self.has_started = False
        self._machine = members.machine
        self._progress = members.progress
        self._lockstep = lockstep
        self._clock = clock
        self._has_warned = False

    def can_carry(self, values: Tensor | None, op: object) -> bool:
        """Returns whether a round can have this collective now."""
        fits = values is None or (0 < values.nbytes <= _MAX_NBYTES and not values.is_complex())
        is_running = self.has_started and not self._progress.position.is_closed
        return is_running and fits and any(op == known_op for known_op in _OPS)

    def follow_regrouping(self) -> None:
        """Joins a new group that other nodes are waiting for, while the script waits for those nodes."""
        if self._lockstep is not None and self.has_started:
            self._lockstep.team.follow_regrouping()

    @contextmanager
    def time_wait(self) -> Iterator[None]:
        """Keeps a wait for other machines from counting as computing."""
        stall = self._clock.begin_stall(_CPU)
        try:
            yield
        finally:
            stall.lap()

    def mean(self, values: Tensor, weight: float) -> Tensor:
        """Returns the weighted mean of ``values`` in float64; NaN if all weights are 0."""
        flat = _flatten(values)
        row = torch.cat([flat * weight if weight else torch.zeros_like(flat), flat.new_tensor([weight])])
        world = find_world()
        if world is None or self.can_carry(values, dist.ReduceOp.SUM):
            sums = self._reduce("a mean", row, lambda rows: rows.sum(0))
        else:
            sums = world.operations.reduce(row, dist.ReduceOp.SUM)
        return (sums[:-1] / sums[-1]).view(values.shape)

    @torch.no_grad()
    def all_reduce(self, values: Tensor, op: object, world_size: int) -> None:
        """In a sum, each absent rank counts with the mean of the others."""
        if op == dist.ReduceOp.MAX:
            result = self._reduce("a maximum", _flatten(values), lambda rows: rows.amax(0))
        elif op == dist.ReduceOp.MIN:
            result = self._reduce("a minimum", _flatten(values), lambda rows: rows.amin(0))
        elif op == dist.ReduceOp.AVG:
            result = self.mean(values, 1.0)
        else:
            result = self.mean(values, 1.0) * world_size
        values.copy_((result if values.is_floating_point() else result.round()).view(values.shape))

    @torch.no_grad()
    def broadcast(self, values: Tensor) -> None:
        """If rank 0 is absent, the first rank that is present takes its place."""
        self._progress.count_wait()
        data = values.detach().to(_CPU, copy=True).flatten().view(torch.uint8)

        def offer(round_: Round) -> Tensor:
            assert self._lockstep is not None
            return data * (round_.nodes[0] == self._lockstep.team.node)

        total = self._add_up("a broadcast", offer)
        if total is not None:
            data.copy_(total)
        self._machine.broadcast([data])
        values.copy_(data.view(values.dtype).view(values.shape))

    def barrier(self) -> None:
        self._reduce("a barrier", torch.zeros(1, dtype=torch.float64, device=_CPU), lambda rows: rows[0])

    def _reduce(self, name: str, row: Tensor, reduce: Callable[[Tensor], Tensor]) -> Tensor:
        """Applies ``reduce`` to the rows of each machine, and then to the results of the machines."""
        self._progress.count_wait()
        result = reduce(self._machine.gather(row)).contiguous()

        def offer(round_: Round) -> Tensor:
            assert self._lockstep is not None
            return make_table(result, round_.nodes.index(self._lockstep.team.node), len(round_.nodes))

        table = self._add_up(name, offer)
        if table is not None:
            result = reduce(read_table(table, table.numel() // (4 * len(row)))).contiguous()
        self._machine.broadcast([result])
        return result

    def _add_up(self, name: str, offer: Callable[[Round], Tensor]) -> Tensor | None:
        """Returns the sum over the nodes; None except at a delegate that is not alone."""
        if self._lockstep is None or not self.has_started:
            return None
        if self._lockstep.team.has_just_joined:
            if not self._has_warned:
                _LOG.warning("dance: until its next step, this machine computes %s from its own ranks", name)
            self._has_warned = True
            return None
        self._lockstep.team.defer_joins()  # a node that joined here would not know of this call
        with self.time_wait():
            return self._lockstep.add_up(name, offer)


def _flatten(values: Tensor) -> Tensor:
    _check_size(values)
    return values.detach().to(_CPU, torch.float64).flatten()


def _check_size(values: Tensor) -> None:
    if not 0 < values.nbytes <= _MAX_NBYTES:
        raise ValueError(
            f"attach: run.mean takes 1 to {_MAX_NBYTES} bytes, got {values.nbytes}; reduce metrics before "
            "you send them, or call dist.all_reduce"
        )
