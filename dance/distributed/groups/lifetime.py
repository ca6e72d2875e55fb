"""Creates, interrupts and destroys gloo process groups during a run, registered with torch.distributed."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from dance.distributed.engine.bypass import bypass
from dance.distributed.groups import torch_internals
from dance.distributed.groups.backends import connect_backends
from dance.distributed.groups.connections import unwatch_connections, watch_connections
from dance.distributed.groups.freeing import free_in_background
from dance.distributed.groups.torch_internals import GlooBackend, PrefixStore, Store
from dance.distributed.groups.tracebacks import mark_tracebacks

_UNUSED_TAG = (1 << 31) - 1  # no message ever has it
_AT_ONCE = timedelta(milliseconds=1)  # gloo reads 0 as no timeout
POLL_S = 0.2  # between checks whether a group has ended
_ENDED_AT_S: WeakKeyDictionary[dist.ProcessGroup, float] = WeakKeyDictionary()  # of the groups made here


def make_group(
    store: Store, name: str, nodes: Sequence[int], node: int, *, connect_s: float, timeout: timedelta
) -> dist.ProcessGroup:
    """Returns a gloo group of ``nodes``, whose ranks are their positions. All of them call it.

    It becomes the default group of a process that has none. Raises RuntimeError if a node does not come
    within ``connect_s``. ``timeout`` applies to the group's operations.
    """
    (backend,) = connect_backends(
        PrefixStore(name, store), 1, nodes.index(node), len(nodes), connect_s=connect_s, timeout=timeout
    )
    return register_group(backend, store, name, nodes, node, timeout=timeout)


def make_nccl_group(store: Store, name: str, nodes: Sequence[int], node: int) -> dist.ProcessGroup:
    """Like `make_group`, over NCCL. There must be a default group, which need not have the other nodes."""
    ranks = _global_ranks(nodes, node, dist.get_rank())
    group_store = PrefixStore(name, store)
    return torch_internals.new_group(
        name, ranks, backend="nccl", store=group_store, timeout=dist.default_pg_timeout
    )


def open_communicator(group: dist.ProcessGroup | None, device: torch.device) -> None:
    """Makes a first call in an NCCL group, which allocates its buffers. All its ranks call it.

    NCCL cannot use memory that torch has cached, so a first call in a backward pass may find none.
    """
    with bypass():
        dist.all_reduce(torch.zeros(1, dtype=torch.float32, device=device), group=group)


def register_group(
    backend: GlooBackend, store: Store, name: str, nodes: Sequence[int], node: int, *, timeout: timedelta
) -> dist.ProcessGroup:
    """Like `make_group`, for a backend that is connected. It waits for nobody."""
    group_store = PrefixStore(name, store)
    if dist.is_initialized():
        # torch.distributed.new_group only accepts processes of the default group.
        ranks = _global_ranks(nodes, node, dist.get_rank())
        create = partial(
            torch_internals.new_group, name, ranks, backend="gloo", store=group_store, timeout=timeout
        )
    else:
        create = partial(_init_default_group, group_store, nodes, node, timeout)
    group = torch_internals.create_with_backend(backend, create)
    watch_connections(group)  # tunes and measures the group's TCP sockets
    _ENDED_AT_S[group] = math.inf  # it has not ended
    return group


def _init_default_group(
    store: Store, nodes: Sequence[int], node: int, timeout: timedelta
) -> dist.ProcessGroup:
    # torch names a group by a counter that failed tries also raise, and all ranks need the same name.
    torch_internals.reset_group_count()
    hook = sys.excepthook
    dist.init_process_group(
        "gloo", store=store, rank=nodes.index(node), world_size=len(nodes), timeout=timeout
    )
    sys.excepthook = hook  # torch adds a prefix for each group, with a rank that need not be the node
    mark_tracebacks(node)
    return torch_internals.default_group()


def is_interruptible(group: dist.ProcessGroup) -> bool:
    """Returns whether ``group`` may be destroyed while this process keeps running."""
    return group in _ENDED_AT_S


def is_gone(group: dist.ProcessGroup | None) -> bool:
    """Returns whether ``group`` was interrupted long enough ago for gloo to have failed all that it can."""
    return group is None or time.monotonic() > _ENDED_AT_S.get(group, math.inf) + POLL_S


def _global_ranks(nodes: Sequence[int], node: int, default_rank: int) -> dict[int, int]:
    """Returns the map from global ranks to group ranks, with node numbers as global ranks.

    This process must keep its rank in the default group, so it swaps numbers with that node.
    """
    swaps = {node: default_rank, default_rank: node}
    return {swaps.get(member, member): rank for rank, member in enumerate(nodes)}


def expect_nothing(group: Any, peer: int) -> dist.Work:
    """Posts the receive of a message that ``peer`` never sends, which fails when that is lost."""
    work: dist.Work = group.recv([torch.zeros(1, dtype=torch.uint8, device="cpu")], peer, _UNUSED_TAG)
    return work


def wait_for_nothing(group: Any, peer: int, timeout: timedelta) -> None:
    """Waits for a message that ``peer`` never sends: RuntimeError when it is lost, or at the timeout."""
    expect_nothing(group, peer).wait(timeout)


def interrupt(group: Any) -> None:
    """Ends the operations of ``group`` with an error, here and, as connections close, at its other ranks.

    Any thread may call it. gloo closes all connections of a group after one timeout, so this causes one. Only
    operations whose message is partly sent or received continue, until their own timeout
    (`dance.distributed.engine.threads`).
    """
    if _ENDED_AT_S.get(group, math.inf) < math.inf:
        return
    for peer in range(group.size()):
        if peer == group.rank():
            continue
        try:
            wait_for_nothing(group, peer, _AT_ONCE)
        except RuntimeError as error:
            if "timed out waiting" in str(error).lower():
                break  # any other error is that of one connection, which was closed before
    if group in _ENDED_AT_S:
        _ENDED_AT_S[group] = min(_ENDED_AT_S[group], time.monotonic())


def destroy(group: dist.ProcessGroup) -> None:
    """Ends ``group`` and frees its connections; with the default group all others of the process end, too."""
    interrupt(group)
    unwatch_connections(group)
    ending_groups = {group}
    if group is dist.group.WORLD:
        ending_groups.update(torch_internals.list_gloo_groups())
    for ending_group in ending_groups:
        free_in_background(ending_group)
    if torch_internals.is_registered(group):  # else the user has destroyed it
        dist.destroy_process_group(group)
