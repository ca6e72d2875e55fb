"""State that this process keeps per process group, from the first collective on.

It includes the group's wire and residuals, and the thread that executes its asynchronous calls in order.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec, Lossless
from dance.codecs.fallback import warn_of_unusable_kernels
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.devices.device_packets import find_kernel_problem
from dance.distributed.devices.streams import Enqueued, SideStream
from dance.distributed.engine.call_stats import DirectCallTimer
from dance.distributed.engine.request import CallId, Request
from dance.distributed.engine.threads import Worker
from dance.distributed.engine.totals import Totals
from dance.distributed.engine.unawaited import release_group
from dance.distributed.groups.connections import estimate_path, watch_connections
from dance.distributed.groups.settings_check import (
    GroupGather,
    check_version_conflict,
    check_version_in_store,
    gather_first_problem,
    has_gloo,
    has_nccl,
)
from dance.distributed.groups.sockets import keep_alive
from dance.distributed.transports.gloo.distance import agree_on_distance, agree_on_machines
from dance.distributed.transports.gloo.wire import Wire
from dance.distributed.work import Work

_CPU = torch.device("cpu")
NO_GLOO = (
    "collective: the group has no gloo, and links are measured by its messages; make the group with "
    "init_process_group('cpu:gloo,cuda:nccl')"
)
_NO_CONNECTIONS = (
    "dance.distributed: the groups of Members.per_machine() have no connections for compressed messages; "
    "pass codec='none', or call torch.distributed"
)


class Backend(NamedTuple):
    """Whether gloo carries the packets of a call, rather than NCCL, and where all ranks can encode them.

    With gloo that device is the CPU, although each rank uses its own GPU if it can.
    """

    common_device: torch.device
    is_gloo: bool


class GroupState:
    """Wire, worker thread, side stream, statistics and policies of a group, which it does not keep alive."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.rank = group.rank()
        self.world = group.size()
        self._group = weakref.ref(group)
        self.has_gloo = has_gloo(group)
        self._has_nccl = has_nccl(group)
        self.device = _CPU  # for small tensors that torch's own collectives reduce
        self.is_of_members = "cpu:dance" in dist.get_backend_config(group)  # it has no connections
        if not (self.has_gloo or self.is_of_members):
            if not torch.cuda.is_available():
                raise ValueError(
                    f"dance.distributed: the group's backends are {dist.get_backend_config(group)!r}, none "
                    "of them gloo, and torch finds no CUDA GPU for another; call init_process_group('gloo'), "
                    "or name gloo beside the accelerator's backend, as in 'cpu:gloo,xpu:xccl'"
                )
            self.device = torch.device("cuda", torch.cuda.current_device())
        self._has_kernels: bool | None = None  # at all ranks; None until they have agreed on it
        self.has_checked_version = self.is_of_members
        self.side_stream = SideStream()
        # For calls in the group's thread, whose kernels must not queue behind the inputs of later calls.
        self.worker_stream = SideStream()
        watch_connections(group)  # tunes and measures its TCP connections to other machines
        self._wire = Wire(group) if self.has_gloo else None
        keep_alive()  # turns on TCP keepalive, because firewalls drop idle connections
        self.worker = Worker("dance-collectives")
        self.totals = Totals()
        self.direct_timer = DirectCallTimer()
        self.calls = 0  # compressed ones; equal at all ranks
        # For each call in flight, the feedback and the keys whose residuals it may still change.
        self.residuals_in_use: dict[Work, tuple[ErrorFeedback, Sequence[str | None]]] = {}
        self.repeats: dict[Hashable, Any] = {}  # the decisions of earlier calls, for the module `repeats`
        self.auto: dict[bool, Any] = {}  # the policy of codec="auto", without and with feedback
        # By the id of each policy, the `Agreement` through which the ranks share its measurements.
        self.agreements: dict[int, Any] = {}

    @property
    def wire(self) -> Wire:
        if self._wire is None:
            raise ValueError(_NO_CONNECTIONS if self.is_of_members else NO_GLOO)
        return self._wire

    @cached_property
    def is_distant(self) -> bool:
        """Whether round trips are long, also in a group without gloo; the same at all ranks."""
        group = self._group()
        return group is not None and agree_on_distance(group)

    def may_be_slow(self, device: torch.device) -> bool:
        """Returns whether gloo carries the tensors of ``device`` between machines; the same at all ranks."""
        is_over_nccl = device.type == "cuda" and self._has_nccl
        return self.has_gloo and not is_over_nccl and self._spans_machines

    @cached_property
    def _spans_machines(self) -> bool:
        group = self._group()
        return group is not None and agree_on_machines(group)

    @contextmanager
    def check_version(self, group: dist.ProcessGroup) -> Iterator[None]:
        """Surrounds the first collective. Raises VersionError if a peer has another version of dance."""
        check_version_in_store(group)
        self.has_checked_version = True
        try:
            yield
        except RuntimeError as error:
            if "by peer" in str(error):  # it has closed its connection; after a timeout the store may hang
                check_version_conflict(group)
            raise

    def skip_agreements(self, *, is_distant: bool) -> None:
        """Saves the first call two round trips, if all ranks have compared versions and agreed on this."""
        self.has_checked_version = True
        self.wire.is_distant = is_distant

    def path(self) -> PathEstimate | None:
        """Returns the operating system's estimate of the connections to other machines, if it has one."""
        return estimate_path(self._group())

    def for_sites(self, rank: int, world: int) -> GroupState:
        """Returns the state of calls between ``world`` sites; it shares all but the order of its calls."""
        state = copy.copy(self)
        state.rank = rank
        state.world = world
        state.calls = 0
        return state

    def use_side_stream(self, device: torch.device) -> AbstractContextManager[None]:
        """Returns a context that enqueues its block in the group's stream if ``device`` is a GPU."""
        if device.type != "cuda":
            return nullcontext()
        if not self.has_gloo:
            self.device = device  # NCCL uses one GPU per rank
        return self.side_stream.run_after_current(device)

    def choose_backend(self, device: torch.device, codecs: Iterable[Codec] = ()) -> Backend:
        """Returns the backend for tensors of ``device``. All ranks call it alike.

        Raises ValueError for ``codecs`` that the group cannot move.
        """
        if self.is_of_members:
            raise ValueError(_NO_CONNECTIONS)
        on_gpu = device.type == "cuda" and self._has_nccl and self._kernels_work(device)
        unsized = [codec for codec in codecs if not codec.fixed_size and not isinstance(codec, Lossless)]
        if self.has_gloo and (unsized or not on_gpu):
            return Backend(_CPU, is_gloo=True)
        if unsized:
            raise ValueError(
                f"{unsized[0]}: its size varies, and a group without gloo moves bytes of known size only; "
                "take a codec of fixed size such as rice:bits=4, topk or bf16, or call "
                "init_process_group('cpu:gloo,cuda:nccl')"
            )
        return Backend(device if on_gpu else _CPU, is_gloo=False)

    def _kernels_work(self, device: torch.device) -> bool:
        """Returns whether all ranks can encode on their GPUs; the first call asks them."""
        if self._has_kernels is None:
            problem = gather_first_problem(find_kernel_problem(device), GroupGather(self._group(), device))
            self._has_kernels = not problem
            if problem:
                warn_of_unusable_kernels(problem)
        return self._has_kernels

    def next_call(self, request: Request, keys: Sequence[str | None]) -> CallId:
        """Counts a compressed call, and returns its identity; ``keys`` name the residuals of its inputs."""
        self.calls += 1
        return request.identify(keys, self.calls)

    def end_call(self, work: Work, error: BaseException | None, enqueued: Enqueued | None = None) -> None:
        """Adds a call to the totals, and completes its ``work``."""
        self.residuals_in_use.pop(work, None)
        self.totals.add(work.stats(), failed=error is not None)
        release_group(work)
        work.finish(error, enqueued)

    def wait_for_residuals(self, feedback: ErrorFeedback, keys: Sequence[str | None]) -> None:
        """Waits for the calls in the group's thread if any of them still encodes one of ``keys``."""
        for pending_feedback, pending_keys in list(self.residuals_in_use.values()):
            if pending_feedback is feedback and not set(keys).isdisjoint(pending_keys):
                self.worker.drain()
                return

    def close(self) -> None:
        self.worker.close()
        if self._wire is not None:
            self._wire.close()


_STATES: weakref.WeakKeyDictionary[dist.ProcessGroup, GroupState] = weakref.WeakKeyDictionary()


def get_state(group: dist.ProcessGroup | None) -> GroupState:
    """Returns the state of ``group``; None is the default group."""
    _, state = get_group_and_state(group)
    return state


def take_deliveries(group: dist.ProcessGroup) -> Iterator[tuple[int, int, float]]:
    """Yields the sender, bytes and seconds of each payload of a collective that was not taken before."""
    state = _STATES.get(group)
    while state is not None and state.has_gloo and state.wire.deliveries:
        yield state.wire.deliveries.popleft()


def get_group_and_state(group: dist.ProcessGroup | None) -> tuple[dist.ProcessGroup, GroupState]:
    """Returns the group (None: the default group) and its state, which the first call creates."""
    if group is None:
        group = dist.group.WORLD
    if isinstance(group, dist.ProcessGroup):
        state = _STATES.get(group)
        if state is not None:
            return group, state
    if group is None or not dist.is_initialized():
        raise ValueError(
            "dance.distributed: torch.distributed is not initialised; run under torchrun and call "
            "torch.distributed.init_process_group('gloo')"
        )
    if isinstance(group, (str, Codec)) or hasattr(group, "choose"):  # a codec or a policy
        raise ValueError(
            f"dance.distributed: expected a process group, got {str(group)!r}; a codec is passed by name: "
            f"codec={str(group)!r}"
        )
    if not isinstance(group, dist.ProcessGroup) or dist.get_rank(group) < 0:
        raise ValueError("dance.distributed: this process is no member of the group; call it in members only")
    state = GroupState(group)
    weakref.finalize(group, state.close)
    return group, _STATES.setdefault(group, state)  # another thread may have made one meanwhile
