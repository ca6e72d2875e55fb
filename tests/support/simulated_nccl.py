"""A process group that moves tensors of simulated GPUs as NCCL does: on its own stream, without waiting.

The bytes go over gloo, between real processes. `torch.distributed` treats it as any other backend.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist

from dance.distributed.groups import torch_internals

NAME = "simulated"


class EnqueuedWork(dist._Work):  # type: ignore[name-defined, misc]
    """A collective on its stream: whoever waits has the current stream wait."""

    def __init__(self, event: torch.cuda.Event, device: torch.device, future: Any) -> None:
        super().__init__()
        self._event, self._device, self._future = event, device, future

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._event.wait(torch.cuda.current_stream(self._device))
        return True

    def get_future(self) -> Any:
        return self._future


class EnqueuingGroup(dist.ProcessGroup):
    """The collectives that DDP and dance call."""

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        self._host = dist.ProcessGroupGloo(store, rank, size, timeout)
        self._name = ""
        self._streams: dict[torch.device, Any] = {}

    @property
    def has_run(self) -> bool:
        """Whether any collective has had tensors on a GPU."""
        return bool(self._streams)

    def getBackendName(self) -> str:  # noqa: N802
        return NAME

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def setGroupName(self, name: str) -> None:  # noqa: N802
        self._name = name

    def _enqueue(
        self,
        name: str,
        reads: Sequence[torch.Tensor],
        writes: Sequence[torch.Tensor],
        start: Callable[[Callable[[Any], Any]], Any],
    ) -> Any:
        device = writes[0].device
        if device.type == "cpu":
            if "cpu:" not in dist.get_backend_config(self):
                raise RuntimeError("No backend type associated with device type cpu")
            return start(lambda tensor: tensor)
        stream = self._streams.setdefault(device, None) or torch.cuda.Stream(device)
        self._streams[device] = stream
        stream.wait_stream(torch.cuda.current_stream(device))
        with torch.cuda.stream(stream):
            torch.ops.simulated.use([*reads, *writes], writes, device.index, name)
            start(torch.ops.simulated.on_host).wait()
            for each in (*reads, *writes):
                each.record_stream(stream)
            event = torch.cuda.Event()
            event.record(stream)
            future: Any = torch.futures.Future(devices=[device])
            future.set_result(list(writes))
        return EnqueuedWork(event, device, future)

    def allreduce(self, tensors: Any, opts: Any = None) -> EnqueuedWork:
        opts = opts or dist.AllreduceOptions()
        return self._enqueue(
            "allreduce",
            [],
            tensors,
            lambda host: self._host.allreduce([host(each) for each in tensors], opts),
        )

    def reduce(self, tensors: Any, opts: Any) -> EnqueuedWork:
        return self._enqueue(
            "reduce", [], tensors, lambda host: self._host.reduce([host(each) for each in tensors], opts)
        )

    def broadcast(self, tensors: Any, opts: Any = None) -> EnqueuedWork:
        return self._enqueue(
            "broadcast",
            [],
            tensors,
            lambda host: self._host.broadcast([host(each) for each in tensors], opts),
        )

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> EnqueuedWork:
        return self._enqueue(
            "allgather",
            inputs,
            [each for some in outputs for each in some],
            lambda host: self._host.allgather(
                [[host(each) for each in some] for some in outputs], [host(each) for each in inputs]
            ),
        )

    def all_gather_single(self, output: Any, given: Any, opts: Any = None) -> EnqueuedWork:
        return self._enqueue(
            "all_gather_single",
            [given],
            [output],
            lambda host: self._host._allgather_base(host(output), host(given)),
        )

    _allgather_base = all_gather_single

    def allgather_into_tensor_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> EnqueuedWork:
        """For `DTensor.full_tensor`."""
        [work] = map(self.all_gather_single, outputs, inputs)
        work.wait()
        return work

    def reduce_scatter_single(self, output: Any, given: Any, opts: Any) -> EnqueuedWork:
        return self._enqueue(
            "reduce_scatter_single",
            [given],
            [output],
            lambda host: self._host._reduce_scatter_base(host(output), host(given), opts),
        )

    _reduce_scatter_base = reduce_scatter_single

    def all_to_all_single(
        self, output: Any, given: Any, output_sizes: Any, input_sizes: Any, opts: Any = None
    ) -> EnqueuedWork:
        return self._enqueue(
            "all_to_all_single",
            [given],
            [output],
            lambda host: self._host.alltoall_base(host(output), host(given), output_sizes, input_sizes),
        )

    alltoall_base = all_to_all_single

    def barrier(self, opts: Any = None) -> Any:
        return self._host.barrier()


@dataclass(frozen=True)
class Call:
    """A collective on a GPU; the first one of a group opens its communicator."""

    is_first: bool
    end: torch.cuda.Event

    def has_ended(self) -> bool:
        """Whether the host has waited for it, or for anything that follows it."""
        return torch.Event.query(self.end)


@contextmanager
def record_calls() -> Iterator[list[Call]]:
    """Yields a list, which gets the calls of all groups."""
    calls: list[Call] = []
    enqueue = EnqueuingGroup._enqueue

    def record(group: EnqueuingGroup, *given: Any) -> Any:
        is_first = not group.has_run
        work = enqueue(group, *given)
        calls.append(Call(is_first, work._event))
        return work

    with mock.patch.object(EnqueuingGroup, "_enqueue", record):
        yield calls


def register() -> None:
    """Makes `NAME` a backend for CUDA tensors."""
    if not hasattr(dist.Backend, NAME.upper()):
        dist.Backend.register_backend(NAME, EnqueuingGroup, devices=["cuda"])


def stand_in() -> list[dist.ProcessGroup]:
    """Gives dance this backend where it asks for NCCL. Returns a list, which gets each such group."""
    register()
    groups = []
    make_group = torch_internals.new_group

    def make_simulated_group(*given: Any, backend: str, **options: Any) -> dist.ProcessGroup:
        if backend != "nccl":
            return make_group(*given, backend=backend, **options)
        groups.append(make_group(*given, backend=NAME, **options))
        return groups[-1]

    torch_internals.new_group = make_simulated_group
    dist.is_nccl_available = lambda: True
    return groups


def new_group(*, with_gloo: bool = False, timeout_s: float = 900.0) -> dist.ProcessGroup:
    """A group of all ranks, ``with_gloo`` as by "cpu:gloo,cuda:nccl"; the default group must exist."""
    register()
    group: Any = dist.new_group(backend=NAME, timeout=timedelta(seconds=timeout_s))
    if with_gloo:
        add_gloo(group)
    assert isinstance(group, dist.ProcessGroup)
    return group


def add_gloo(group: Any) -> None:
    """Lets ``group`` move CPU tensors too; torch combines no backends that are written in Python."""
    group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, group._host)
    dist.distributed_c10d._world.pg_backend_config[group] = f"cpu:gloo,cuda:{NAME}"
