"""`World`: the default process group of a run whose machines come and go, and the groups made from it.

It shows the launcher's ranks to the script, to samplers and to trainers, and has no connections. Within the
loop, the rounds of the run carry the most frequent collectives. All others go through a `Board`.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Sequence
from typing import Any, NoReturn, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.torch_version import TorchVersion

from dance.distributed.groups.torch_internals import Store, is_registered, work_of_future
from dance.distributed.members.board import Board
from dance.distributed.members.checkpointing import CheckpointRanks
from dance.distributed.members.objects import offer_own_objects
from dance.distributed.members.operations import Operations, fill, is_called_by

_BACKEND = "dance"
_DELEGATES_GROUPS = TorchVersion(torch.__version__) >= "2.13"  # torch then calls `World.new_group`
_Tensors = Sequence[Tensor]


class Collectives(Protocol):
    """Operations among the ranks that are present, in place."""

    def can_carry(self, values: Tensor | None, op: object) -> bool: ...

    def all_reduce(self, values: Tensor, op: object, world_size: int) -> None: ...

    def broadcast(self, values: Tensor) -> None: ...

    def barrier(self) -> None: ...


class World(dist.ProcessGroup):
    """torch calls its methods for the collectives of ``ranks``.

    Attributes:
        collectives: The rounds of the attached run.
        serves_trainer: A trainer's script may make a call at one machine alone, which a round would end.
        is_alone: Whether the group has only this rank, while each rank evaluates all examples.
    """

    def __init__(self, board: Board, ranks: Sequence[int], name: str) -> None:
        super().__init__(ranks.index(board.presence.placement.rank), len(ranks))
        self.board = board
        self.collectives: Collectives | None = None
        self.serves_trainer = False
        self.is_alone = False
        self._name = name
        self._own_operations = Operations(board, [board.presence.placement.rank])
        self._operations = Operations(board, ranks)
        self._checkpoint_ranks = CheckpointRanks(board)

    @property
    def operations(self) -> Operations:
        if self.is_alone:
            return self._own_operations
        return self._checkpoint_ranks.find(per_host=self.serves_trainer) or self._operations

    def rank(self) -> int:
        return self.operations.index

    def size(self) -> int:
        return len(self.operations.ranks)

    @property
    def _device_types(self) -> list[torch.device]:
        if not self.serves_trainer and is_called_by(
            "torch.distributed.checkpoint.state_dict_saver.async_save"
        ):
            raise ValueError(
                "members: async_save makes collective calls in another thread, which cannot follow the "
                "machines that come and go; call torch.distributed.checkpoint.save"
            )
        # While torch 2.16 builds a group that has devices, it looks for their native backends.
        return [torch.device("cpu")] if is_registered(self) else []

    def getBackendName(self) -> str:  # noqa: N802
        return _BACKEND

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def getGroupDesc(self) -> str:  # noqa: N802
        return _BACKEND

    def new_group(self, ranks: Sequence[int], *, group_name: str, **_options: object) -> World | None:
        return World(self.board, ranks, group_name) if self.rank() in ranks else None

    def shutdown(self) -> None:
        if self is dist.group.WORLD:
            self.board.presence.close()

    def _find_rounds(
        self, values: Tensor | None = None, op: object = dist.ReduceOp.SUM
    ) -> Collectives | None:
        if self.collectives is None or self.serves_trainer or self.operations is not self._operations:
            return None
        return self.collectives if self.collectives.can_carry(values, op) else None

    # -------------------------------------------------------------------------------------------- reductions

    def allreduce(self, tensors: _Tensors, opts: Any = dist.ReduceOp.SUM) -> dist.Work:  # type: ignore[override]
        op = getattr(opts, "reduceOp", opts)
        for values in tensors:
            if values.is_sparse:
                raise ValueError("members: expected a dense tensor in all_reduce; pass tensor.to_dense()")
            if rounds := self._find_rounds(values, op):
                rounds.all_reduce(values, op, self.size())
            elif self.size() == 1 or self.serves_trainer or not _is_called_by_reducer():
                fill(values, self.operations.reduce(values, op))
            else:
                raise ValueError(
                    "members: a DistributedDataParallel module cannot send its own gradients; pass all such "
                    "modules to dance.attach, and call dist.all_reduce for other tensors"
                )
        return _make_ended_work(tensors)

    reduce = allreduce_coalesced = allreduce  # type: ignore[assignment]

    def reduce_scatter(self, outputs: _Tensors, inputs: Sequence[_Tensors], opts: Any) -> dist.Work:  # type: ignore[override]
        for output, parts in zip(outputs, inputs, strict=True):
            result = self.operations.reduce(_concatenate(parts), opts.reduceOp)
            fill(output, result.split_with_sizes([part.numel() for part in parts])[self.rank()])
        return _make_ended_work(outputs)

    def reduce_scatter_single(self, output: Tensor, values: Tensor, opts: Any) -> dist.Work:
        return self.reduce_scatter([output], [values.flatten().tensor_split(self.size())], opts)

    _reduce_scatter_base = reduce_scatter_single  # type: ignore[assignment]

    def reduce_scatter_single_coalesced(
        self, outputs: _Tensors, inputs: _Tensors, opts: Any = None
    ) -> dist.Work:
        for output, values in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, values, opts)
        return _make_ended_work(outputs)

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced  # type: ignore[assignment]

    # ------------------------------------------------------------------------------------------------ copies

    def broadcast(self, tensors: _Tensors, opts: Any) -> dist.Work:  # type: ignore[override]
        is_before_loop = self.board.presence.progress.position.is_before_loop
        takes_stand_in = self.serves_trainer or (opts.rootRank == 0 and not is_before_loop)
        for values in () if _is_ddp_being_built() else tensors:
            if takes_stand_in and self.rank() != opts.rootRank:
                offer_own_objects(values)
            if opts.rootRank == 0 and (rounds := self._find_rounds(values)):
                rounds.broadcast(values)
            else:
                fill(values, self.operations.broadcast(values, opts.rootRank, takes_stand_in=takes_stand_in))
        return _make_ended_work(tensors)

    def allgather(self, outputs: Sequence[_Tensors], inputs: _Tensors, opts: object = None) -> dist.Work:  # type: ignore[override]
        for copies, values in zip(outputs, inputs, strict=True):
            is_single = self.serves_trainer and len(copies) == 1  # a further Trainer has a world_size of 1
            if is_single or self.is_alone or _is_ddp_being_built():
                for copy in copies:
                    copy.copy_(values)
            else:
                self.operations.gather(copies, values)
        return _make_ended_work(outputs[0])

    def all_gather_single(self, output: Tensor, values: Tensor, opts: object = None) -> dist.Work:
        if self.serves_trainer and output.numel() == values.numel():
            fill(output, values)
        else:
            self.operations.gather(output.view(-1).tensor_split(self.size()), values)
        return _make_ended_work([output])

    _allgather_base = all_gather_single  # type: ignore[assignment]

    def all_gather_single_coalesced(
        self, outputs: _Tensors, inputs: _Tensors, opts: object = None
    ) -> dist.Work:
        for output, values in zip(outputs, inputs, strict=True):
            self.all_gather_single(output, values)
        return _make_ended_work(outputs)

    allgather_into_tensor_coalesced = all_gather_single_coalesced  # type: ignore[assignment]

    def gather(self, outputs: Sequence[_Tensors], inputs: _Tensors, opts: object = None) -> dist.Work:  # type: ignore[override]
        return self.allgather(outputs or [[]], inputs)

    def scatter(self, outputs: _Tensors, inputs: Sequence[_Tensors], opts: Any) -> dist.Work:  # type: ignore[override]
        self.operations.scatter(outputs[0], inputs[0] if inputs else [], opts.rootRank)
        return _make_ended_work(outputs)

    def alltoall(self, outputs: _Tensors, inputs: _Tensors, opts: object = None) -> dist.Work:
        for output, values in zip(outputs, self.operations.all_to_all(inputs), strict=True):
            fill(output, values)
        return _make_ended_work(outputs)

    def all_to_all_single(
        self, output: Tensor, values: Tensor, _output_sizes: object, sizes: list[int], opts: object = None
    ) -> dist.Work:
        parts = values.split_with_sizes(sizes) if sizes else values.tensor_split(self.size())
        fill(output, _concatenate(self.operations.all_to_all(parts)))
        return _make_ended_work([output])

    alltoall_base = all_to_all_single  # type: ignore[assignment]

    # ------------------------------------------------------------------------------------------------ others

    def barrier(self, opts: object = None) -> dist.Work:
        (self._find_rounds() or self.operations).barrier()
        return _make_ended_work([])

    def monitored_barrier(self, *_args: object, **_kwargs: object) -> None:
        self.barrier()

    def send(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise ValueError(
            "members: ranks have no connections for send and recv; broadcast in a dist.new_group of the two"
        )

    recv = recv_anysource = send

    def allgather_coalesced(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise ValueError(
            "members: all_gather_coalesced is not implemented; call dist.all_gather for each tensor"
        )


class _LoneStore(Store):
    """The store of one process. A backend that would wait there for other ranks fails at once."""

    def __init__(self) -> None:
        super().__init__()
        self._values: dict[str, bytes] = {}

    def set(self, key: str, value: Any) -> None:
        self._values[key] = value

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[key]

    def wait(self, keys: Sequence[str], _timeout: object = None) -> None:
        if not self._values.keys() >= set(keys):
            raise ValueError(
                f"members: under torch {torch.__version__} a group cannot have a backend of its own; call "
                "dist.new_group without backend, or install torch 2.13"
            )


_LONE_STORE = _LoneStore()  # torch keeps only the C++ half of a store alive


def init_world(board: Board) -> None:
    """Makes a `World` the default group."""
    if not hasattr(dist.Backend, _BACKEND.upper()):
        dist.Backend.register_backend(_BACKEND, _create_world, extended_api=True, devices=["cpu", "cuda"])
    store = dist.HashStore() if _DELEGATES_GROUPS else _LONE_STORE  # type: ignore[attr-defined]
    placement = board.presence.placement
    dist.init_process_group(
        _BACKEND, store=store, rank=placement.rank, world_size=placement.world_size, pg_options=board
    )


def find_world() -> World | None:
    """Returns the default group, if `Members.per_machine` has made it."""
    return dist.group.WORLD if isinstance(dist.group.WORLD, World) else None


def _create_world(options: Any, board: Board) -> World:
    world = find_world()
    ranks = options.global_ranks_in_group or range(options.group_size)
    return World(board if world is None else world.board, ranks, options.group_id)


def _is_ddp_being_built() -> bool:
    """DDP's constructor compares and broadcasts the weights, which `dance.attach` does in its place."""
    return is_called_by("torch.nn.parallel.distributed.__init__")


def _is_called_by_reducer() -> bool:
    """DDP sends gradients straight from autograd's engine, whose thread for a GPU has no Python frame."""
    modules = (
        frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe())
    )
    caller = next((module for module in modules if module != __name__), None)
    return caller is None or caller.startswith(("torch.autograd", "torch.nn.parallel"))


def _concatenate(tensors: _Tensors) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in tensors])


def _make_ended_work(tensors: _Tensors) -> dist.Work:
    future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
    future.set_result(list(tensors))
    return work_of_future(future)
