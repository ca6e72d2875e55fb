"""`World`: the default process group of a run whose machines come and go. It has no connections.

It shows the launcher's ranks to the script, to samplers and to trainers. The run that is attached to it
serves the script's small collectives.
"""

from __future__ import annotations

import traceback
from collections.abc import Sequence
from typing import Any, NoReturn, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from dance.distributed.members.machine import Machine, Placement
from dance.distributed.torch_internals import work_of_future

_BACKEND = "dance"
_ALTERNATIVES = "use dist.all_reduce, dist.broadcast from rank 0, or run.mean"


class Collectives(Protocol):
    """Operations among the ranks that are present, in place."""

    def all_reduce(self, values: Tensor, op: object, world_size: int) -> None: ...

    def broadcast(self, values: Tensor) -> None: ...

    def barrier(self) -> None: ...


class World(dist.ProcessGroup):
    """torch calls its methods for the collectives of the default group."""

    def __init__(self, rank: int, size: int) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg]
        self.machine = Machine()
        self.collectives: Collectives | None = None

    def getBackendName(self) -> str:  # noqa: N802
        return _BACKEND

    def allreduce(self, tensors: Sequence[Tensor], opts: Any = None) -> dist.Work:  # type: ignore[override]
        op = dist.ReduceOp.SUM if opts is None else opts.reduceOp
        for values in tensors:
            self._require_run("all_reduce").all_reduce(values, op, self.size())
        return _make_ended_work(tensors)

    reduce = allreduce  # type: ignore[assignment]

    def broadcast(self, tensors: Sequence[Tensor], opts: Any) -> dist.Work:  # type: ignore[override]
        if opts.rootRank != 0:
            _refuse(f"a broadcast from rank {opts.rootRank}")
        if not _is_ddp_being_built():
            for values in tensors:
                self._require_run("broadcast").broadcast(values)
        return _make_ended_work(tensors)

    def allgather(  # type: ignore[override]
        self, outputs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor], opts: object = None
    ) -> dist.Work:
        if not _is_ddp_being_built():
            _refuse("all_gather")
        for copies, values in zip(outputs, inputs, strict=True):
            for copy in copies:
                copy.copy_(values)
        return _make_ended_work(inputs)

    def barrier(self, opts: object = None) -> dist.Work:
        if self.collectives is None:
            self.machine.wait_for_all()
        else:
            self.collectives.barrier()
        return _make_ended_work([])

    def _refuse_others(self, *_args: object, **_kwargs: object) -> NoReturn:
        _refuse("this collective")

    gather = scatter = send = recv = alltoall = alltoall_base = _refuse_others
    reduce_scatter = reduce_scatter_single = _reduce_scatter_base = _refuse_others
    all_gather_single = _allgather_base = all_to_all_single = _refuse_others

    def _require_run(self, collective: str) -> Collectives:
        if self.collectives is None:
            raise ValueError(
                f"members: {collective} needs the other machines, but a machine that returns meets them only "
                "within the training loop; call it there, or let each rank compute the value by itself"
            )
        return self.collectives


def init_world(placement: Placement, machine: Machine) -> World:
    """Makes a `World` the default group."""
    if not hasattr(dist.Backend, _BACKEND.upper()):
        dist.Backend.register_backend(_BACKEND, _create_world, devices=["cpu", "cuda"])
    store = dist.HashStore()  # type: ignore[attr-defined]
    dist.init_process_group(_BACKEND, store=store, rank=placement.rank, world_size=placement.world_size)
    world = dist.group.WORLD
    assert isinstance(world, World)
    world.machine = machine
    return world


def _create_world(_store: object, rank: int, size: int, _timeout: object) -> World:
    return World(rank, size)


def _is_ddp_being_built() -> bool:
    """DDP's constructor compares and broadcasts the weights, which `dance.attach` does in its place."""
    constructor = DistributedDataParallel.__init__.__code__
    return any(frame.f_code is constructor for frame, _ in traceback.walk_stack(None))


def _refuse(collective: str) -> NoReturn:
    raise ValueError(f"members: {collective} has no result while a machine is lost; {_ALTERNATIVES}")


def _make_ended_work(tensors: Sequence[Tensor]) -> dist.Work:
    future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
    future.set_result(list(tensors))
    return work_of_future(future)
