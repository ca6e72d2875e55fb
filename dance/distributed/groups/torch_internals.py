"""Every use of the private parts of torch.distributed (c10d) and of the garbage collector.

torch has no public way to do these things. After an upgrade of torch, check this file first.
"""

from __future__ import annotations

import gc
import itertools
import os
import socket
import struct
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d
from torch._C._distributed_c10d import PrefixStore as PrefixStore
from torch._C._distributed_c10d import Store as Store
from torch._C._distributed_c10d import TCPStore as TCPStore
from torch.nn.parallel import DistributedDataParallel

from dance.base.instances import find_instances
from dance.base.patching import FOR_PROCESS
from dance.base.tcp.connection import Address, normalize_address

_NEVER_SENT_TAG = (1 << 31) - 100
_DEVICES = torch.device("cpu"), torch.device("cuda")
_BATCH_VARIABLE = "GLOO_ENABLE_STORE_V2_API"
_METHODS_AND_OPTIONS = {
    "all_reduce": ("allreduce", "AllreduceOptions"),
    "reduce_scatter": ("_reduce_scatter_base", "ReduceScatterOptions"),
    "all_gather": ("_allgather_base", "AllgatherOptions"),
    "broadcast": ("broadcast", "BroadcastOptions"),
    "all_to_all": ("alltoall_base", "AllToAllOptions"),
}


def default_group() -> dist.ProcessGroup:
    """Returns the default group; ValueError if there is none."""
    return c10d._get_default_group()


def get_store(group: dist.ProcessGroup | None = None) -> Store:
    """Returns the store of ``group``; None is the default group."""
    if group is None:
        return c10d._get_default_store()
    if not is_registered(group) and hasattr(group, "get_group_store"):  # its calls may still be running
        return group.get_group_store()
    return c10d._get_process_group_store(group)


def get_group_name(group: dist.ProcessGroup) -> str:
    return c10d._world.pg_names[group]


def is_registered(group: dist.ProcessGroup) -> bool:
    """Returns False once ``group`` was destroyed."""
    return group in c10d._world.pg_map


def list_cpu_backends(group: dist.ProcessGroup) -> list[object]:
    """Returns the object that owns the group's connections and threads for CPU tensors, if it has one."""
    try:
        return [group._get_backend(torch.device("cpu"))]
    except RuntimeError:
        return []


def reset_group_count() -> None:
    """Makes torch name the next group as if it were the first of this process."""
    c10d._world.group_count = 0


def get_timeout(group: dist.ProcessGroup, own_s: float | None = None) -> timedelta:
    """Returns a call's ``own_s``, or else the timeout of the group's operations on the CPU or on a GPU."""
    if own_s:
        return timedelta(seconds=max(0.001, own_s))  # gloo reads less as no timeout
    for device in _DEVICES:
        try:
            timeout: timedelta = group._get_backend(device).options._timeout
        except (RuntimeError, AttributeError):  # no such backend, or one without options
            continue
        return timeout or dist.default_pg_timeout
    return dist.default_pg_timeout


def set_timeout(group: dist.ProcessGroup, timeout: timedelta) -> None:
    """Sets the timeout of the group's operations on the CPU."""
    backend: Any = group._get_backend(torch.device("cpu"))
    backend._set_default_timeout(timeout)


def prepare_collective(collective: str, timeout_s: float | None, **fields: object) -> tuple[str, object]:
    """Returns the name of a group's method that starts a collective, and its last argument, the options.

    ``fields`` are those of the options, such as ``reduceOp``. torch's public functions take no timeout.
    """
    method_name, options_name = _METHODS_AND_OPTIONS[collective]
    options = getattr(torch._C._distributed_c10d, options_name)()
    if timeout_s:
        options.timeout = timedelta(seconds=timeout_s)
    for name, value in fields.items():
        setattr(options, name, value)
    return method_name, options


def new_group(
    name: str,
    ranks: Mapping[int, int],
    *,
    backend: str,
    store: Store,
    timeout: timedelta,
    members: Sequence[int] = (),
    device_id: torch.device | None = None,
) -> dist.ProcessGroup:
    """Returns a new group, registered with torch. Unlike with torch's `new_group` only its ranks call this.

    ``ranks`` maps global ranks to group ranks. ``members`` are the global ranks if all belong to the default
    group, and otherwise empty. ``device_id`` is the group's GPU, as in `init_process_group`.
    """
    create_group: Callable[..., Any] = c10d._new_process_group_helper
    world = default_group()
    group_rank = ranks[world.rank()]
    # While the default group has a device, NCCL splits its communicator, which needs all processes.
    world_device = world.bound_device_id
    world.bound_device_id = None
    try:
        group, _ = create_group(
            len(ranks),
            group_rank,
            list(members),
            backend,
            store,
            group_name=name,
            timeout=timeout,
            device_id=device_id,
        )
    finally:
        world.bound_device_id = world_device
    assert isinstance(group, dist.ProcessGroup)
    c10d._world.pg_group_ranks[group] = dict(ranks)
    return group


@dataclass(frozen=True, kw_only=True)
class GlooBackend:
    """Connections that belong to no process group yet. Their addresses are under ``prefix`` in ``store``."""

    gloo: dist.ProcessGroupGloo
    store: Store
    prefix: str


_ADDRESS_STORES: WeakKeyDictionary[dist.ProcessGroup, tuple[Store, str]] = WeakKeyDictionary()
_BACKEND_LOCK = threading.Lock()


def create_with_backend(backend: GlooBackend, create: Callable[[], dist.ProcessGroup]) -> dist.ProcessGroup:
    """Returns the gloo group that ``create`` makes, with ``backend`` in place of new connections."""
    module: Any = c10d
    gloo_class: Any = dist.ProcessGroupGloo
    backends_by_thread = {threading.get_ident(): backend.gloo}

    class StandIn:
        def __call__(self, *args: object, **kwargs: object) -> object:
            return backends_by_thread.pop(threading.get_ident(), None) or gloo_class(*args, **kwargs)

        def __instancecheck__(self, instance: object) -> bool:
            return isinstance(instance, gloo_class)

    with _BACKEND_LOCK:
        module.ProcessGroupGloo = StandIn()
        try:
            group = create()
        finally:
            module.ProcessGroupGloo = gloo_class
    _ADDRESS_STORES[group] = (backend.store, backend.prefix)
    return group


def can_overlap_handshakes() -> bool:
    """Returns whether `make_lazy_backend` works: with a torch that it was tested with, on one interface."""
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "")
    return torch.__version__ >= "2.13" and bool(interface) and "," not in interface


def make_lazy_backend(store: Store, rank: int, world: int, timeout: timedelta) -> dist.ProcessGroupGloo:
    """Returns a gloo backend that has only published its address. It suits only peers of the same kind."""
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._timeout = timeout
    options._devices = [gloo.create_device(interface=os.environ["GLOO_SOCKET_IFNAME"], lazy_init=True)]
    return cast(dist.ProcessGroupGloo, gloo(store, rank, world, options))


def connect_lazy_backend(gloo: dist.ProcessGroupGloo) -> None:
    """Connects to all peers at once."""
    backend: Any = gloo
    greetings = torch.zeros(backend.size(), dtype=torch.uint8, device="cpu")
    # A lazy backend calls a peer at its first use. This uses all of them, and waits for none.
    backend.recv_anysource([greetings], _NEVER_SENT_TAG)
    backend.alltoall_base(torch.empty_like(greetings), greetings, [], []).wait()


@contextmanager
def batch_address_reads() -> Iterator[None]:
    """Makes new gloo groups read all addresses in one request. Peers need not do the same.

    They then wait for late ranks with the timeout of the store. torch 2.6 ignores it.
    """
    was_set = _BATCH_VARIABLE in os.environ
    os.environ.setdefault(_BATCH_VARIABLE, "1")
    try:
        yield
    finally:
        if not was_set:
            os.environ.pop(_BATCH_VARIABLE, None)


def count_groups() -> int:
    """Returns the number of process groups that have this process."""
    return len(c10d._world.pg_map)


def list_gloo_groups() -> list[dist.ProcessGroup]:
    """Returns the groups of this process that move CPU tensors with gloo. Any thread may call it."""
    backends_by_group = c10d._world.pg_backend_config.copy()
    return [group for group, backends in backends_by_group.items() if "cpu:gloo" in backends]


def gloo_options(timeout: Any, hostname: str) -> tuple[Any, timedelta]:
    """Returns the options of a gloo group that listens on ``hostname``, and their timeout.

    ``timeout`` is the last argument of the group's constructor: a timeout, or options, which are changed.
    """
    gloo: Any = dist.ProcessGroupGloo
    options = timeout
    if isinstance(timeout, timedelta):
        options = gloo._Options()
        options._timeout = timeout
    options._devices = [gloo.create_device(hostname=hostname)]
    return options, options._timeout


def gloo_listeners(group: dist.ProcessGroup) -> set[Address]:
    """Returns the addresses at which gloo listens for the ranks of ``group``, if its store has them."""
    store, prefix = _ADDRESS_STORES.get(group) or (get_store(group), "cpu/")
    listeners: set[Address] = set()
    with suppress(RuntimeError, ValueError, struct.error):  # the store is gone, or has another format
        for device in itertools.count():
            keys = [f"{prefix}/{device}/{rank}" for rank in range(group.size())]
            if not store.check(keys):
                break
            listeners.update(map(parse_listener, store.multi_get(keys)))
    return listeners


def read_host_name(record: bytes) -> str:
    """gloo's record begins with a host name and a struct sockaddr, each after its length in 8 bytes."""
    return record[8 : _find_sockaddr(record) - 8].decode(errors="replace")


def _find_sockaddr(record: bytes) -> int:
    (name_nbytes,) = struct.unpack_from("Q", record)
    return 16 + int(name_nbytes)


def parse_listener(record: bytes) -> Address:
    """Returns the address at which the rank of gloo's ``record`` listens."""
    sockaddr = record[_find_sockaddr(record) :]
    (family,) = struct.unpack_from("H", sockaddr)
    (port,) = struct.unpack_from("!H", sockaddr, 2)
    host = sockaddr[4:8] if family == socket.AF_INET else sockaddr[8:24]
    return normalize_address(socket.inet_ntop(family, host), port)


def replace_listener(record: bytes, address: Address) -> bytes:
    """Returns gloo's ``record`` with another IPv4 address."""
    host, port = address
    sockaddr = struct.pack("H", socket.AF_INET) + struct.pack("!H", port) + socket.inet_aton(host)
    start = _find_sockaddr(record)
    return record[:start] + sockaddr + record[start + len(sockaddr) :]


def rank_listener(address: Address) -> tuple[bytes, int]:
    """Returns a key that sorts IPv4 addresses as gloo does, which compares their fields as stored."""
    host, port = address
    return socket.inet_aton(host), socket.htons(port)


def intercept_new_groups(around: Callable[..., Any]) -> None:
    """Makes torch create every process group by ``around(create, size, rank, members, ...)``."""
    FOR_PROCESS.wrap(c10d, "_new_process_group_helper", around)


def intercept_new_stores(around: Callable[..., Any]) -> None:
    """Makes every rendezvous create its store by ``around(create, host, port, rank, size, ...)``."""
    FOR_PROCESS.wrap(sys.modules["torch.distributed.rendezvous"], "_create_c10d_store", around)


def intercept_batches(start: Callable[..., Any], end: Callable[..., Any]) -> None:
    """Wraps the start and the launch of NCCL's batches, as ``around(original, group, device)``."""
    FOR_PROCESS.wrap(dist.ProcessGroup, "_start_coalescing", start)
    FOR_PROCESS.wrap(dist.ProcessGroup, "_end_coalescing", end)


def all_ddp_modules(*, with_frozen: bool = True) -> Iterator[DistributedDataParallel]:
    """Yields the DDP modules of this process, for callers that were handed only a parameter or a model.

    It asks the garbage collector, which is slow. Those that `gc.freeze` has hidden come last, and only
    ``with_frozen``: to see them it must unfreeze and freeze again, which also freezes all younger objects.
    So a caller stops at the module that it looks for.
    """
    visible_modules = _search_ddp_modules(with_frozen=False)
    yield from visible_modules
    if with_frozen and gc.get_freeze_count() > 0:
        yield from (ddp for ddp in _search_ddp_modules(with_frozen=True) if ddp not in visible_modules)


def _search_ddp_modules(*, with_frozen: bool) -> list[DistributedDataParallel]:
    modules = find_instances(DistributedDataParallel, with_frozen=with_frozen)
    return [ddp for ddp in modules if hasattr(ddp, "module")]


def count_collectives(group: dist.ProcessGroup | None = None) -> int:
    """Returns a number that grows with every operation of ``group``; 0 if its backend has none."""
    counted_group: Any = group or default_group()
    try:
        return int(counted_group._get_sequence_number_for_group())
    except RuntimeError:
        return 0


def after_new_group(callback: Callable[[dist.ProcessGroup], object]) -> None:
    """Calls ``callback`` with each new group that has this rank."""

    def create(original: Callable[..., tuple[object, object]], *args: object, **kwargs: object) -> object:
        group, store = original(*args, **kwargs)
        if isinstance(group, dist.ProcessGroup):
            callback(group)
        return group, store

    FOR_PROCESS.wrap(c10d, "_new_process_group_helper", create)


def before_shutdown(callback: Callable[[dist.ProcessGroup], object]) -> None:
    """Calls ``callback`` with each group that is destroyed."""

    def shut_down(original: Callable[[dist.ProcessGroup], None], group: dist.ProcessGroup) -> None:
        callback(group)
        original(group)

    if hasattr(dist.ProcessGroup, "shutdown"):
        FOR_PROCESS.wrap(dist.ProcessGroup, "shutdown", shut_down)
    else:  # torch 2.6
        FOR_PROCESS.wrap(c10d, "_shutdown_backend", shut_down)


def work_of_future(future: torch.futures.Future[list[torch.Tensor]]) -> dist.Work:
    """Returns a handle that lives in C++, and completes with ``future``."""
    bindings: Any = torch._C._distributed_c10d
    return cast(dist.Work, bindings._create_work_from_future(future))


def hide_from_compiler[Function: Callable[..., object]](function: Function) -> Function:
    """Like `torch.compiler.disable` for a function that C++ calls, without seconds of importing dynamo."""
    frames: Any = torch._C._dynamo.eval_frame
    if not hasattr(frames, "set_code_exec_strategy"):  # torch 2.6
        return cast(Function, torch._disable_dynamo(function))  # type: ignore[attr-defined]
    skip = frames._FrameAction.SKIP
    frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))  # callees too
    return function
