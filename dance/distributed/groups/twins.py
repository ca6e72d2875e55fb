"""Twins of a process group, for messages that travel while the program goes on.

Such messages need gloo. NCCL demands one order for the calls of all its communicators,
`torch.cuda.synchronize` waits for them, and the end of a process aborts them.
"""

from __future__ import annotations

import logging
import secrets
from contextlib import suppress
from functools import partial
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from dance.distributed.groups.backends import connect_backends
from dance.distributed.groups.meters import add_carrier
from dance.distributed.groups.settings_check import GroupGather, gather_first_problem
from dance.distributed.groups.torch_internals import (
    GlooBackend,
    PrefixStore,
    Store,
    create_with_backend,
    get_store,
    get_timeout,
)
from dance.distributed.transports.hierarchy import new_subgroup

_LOG = logging.getLogger("dance.distributed")
_CONNECT_S = 4.0  # for the addresses; handshakes get three times as long
_PROBLEM_KEY = "problem"
_TWINS: WeakKeyDictionary[dist.ProcessGroup, dist.ProcessGroup] = WeakKeyDictionary()
_GLOO_TWINS: WeakKeyDictionary[dist.ProcessGroup, dist.ProcessGroup | None] = WeakKeyDictionary()


def get_twin(group: dist.ProcessGroup) -> dist.ProcessGroup:
    """Returns a twin with the backends of ``group``. All ranks make the first call together."""
    if group not in _TWINS:
        _TWINS[group] = _make_twin(group, dist.get_backend(group))
    return _TWINS[group]


def find_gloo_twin(group: dist.ProcessGroup, device: torch.device) -> dist.ProcessGroup | None:
    """Returns a gloo twin of a ``group`` that uses NCCL on ``device``; None if any rank cannot connect.

    All ranks make the first call together, and get the same answer.
    """
    if group not in _GLOO_TWINS:
        _GLOO_TWINS[group] = _connect_gloo_twin(group, GroupGather(group, device))
    return _GLOO_TWINS[group]


def _make_twin(group: dist.ProcessGroup, backend: str) -> dist.ProcessGroup:
    ranks = dist.get_process_group_ranks(group)
    twin = new_subgroup(group, ranks, f"{group.group_name} {backend} twin", backend=backend)
    add_carrier(group, twin, range(group.size()))
    return twin


def _connect_gloo_twin(group: dist.ProcessGroup, gather: GroupGather) -> dist.ProcessGroup | None:
    # The ranks meet before the time to connect begins. A store may have the addresses of an earlier start.
    tokens = gather(torch.tensor([secrets.randbits(63)], dtype=torch.int64, device="cpu"))
    store = PrefixStore(f"dance/twin/{int(tokens[0])}", get_store())
    backend = None
    local_problem = ""
    try:
        backend = _connect_backend(group, store)
    except (RuntimeError, ValueError) as error:
        local_problem = _publish_problem(store, error)
    problem = gather_first_problem(local_problem, gather)
    if backend is not None and not problem:
        return create_with_backend(backend, partial(_make_twin, group, "gloo"))
    if group.rank() == 0:
        _LOG.warning(
            "dance: each step waits for its whole message over NCCL, because late directions need gloo, "
            "which cannot connect (%s); on a slow link, set GLOO_SOCKET_IFNAME at each machine to the "
            "interface that reaches the others",
            problem,
        )
    return None


def _connect_backend(group: dist.ProcessGroup, store: Store) -> GlooBackend:
    [backend] = connect_backends(
        store,
        count=1,
        rank=group.rank(),
        world=group.size(),
        connect_s=_CONNECT_S,
        timeout=get_timeout(group),
        is_cancelled=partial(store.check, [_PROBLEM_KEY]),
    )
    return backend


def _publish_problem(store: Store, error: Exception) -> str:
    """Makes the other ranks give up. Returns the error as text, or "" if it only follows from another."""
    problem = str(error).partition("\n")[0] or type(error).__name__
    with suppress(RuntimeError):  # NCCL also works when the store is gone
        if store.compare_set(_PROBLEM_KEY, "", problem).decode() != problem:
            return ""
    return problem
