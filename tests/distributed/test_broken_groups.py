"""A group that a lost peer has broken ends with its threads and files, whatever call was under way."""

from __future__ import annotations

import gc
import os
import signal
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from processes import run_once, run_ranks, wait_for
from torch.distributed.distributed_c10d import PrefixStore, _get_default_store

import dance
import dance.distributed as dd
from dance.distributed.exchange import Expected, ProcessGroupExchange
from dance.distributed.groups import lifetime

pytestmark = pytest.mark.processes

NUMEL = 10_000
Call = Callable[[dist.ProcessGroup], object]


def _with_future(group: dist.ProcessGroup, codec: str) -> None:
    work = dd.all_reduce(torch.ones(NUMEL), codec=codec, group=group, async_op=True)
    assert work is not None
    work.get_future().wait()


def _with_feedback(group: dist.ProcessGroup) -> None:
    feedback = dance.ErrorFeedback("sign")
    dd.all_reduce(torch.ones(NUMEL), group=group, feedback=feedback, key="x")


def _by_ddp(group: dist.ProcessGroup) -> None:
    model = torch.nn.parallel.DistributedDataParallel(
        torch.nn.Linear(100, 100), process_group=group, init_sync=False
    )
    dance.ddp.attach(model, codec="int8")
    model(torch.ones(1, 100)).sum().backward()


def _by_exchange(group: dist.ProcessGroup) -> None:
    expected = Expected(source=1, target=0, kind="model", shape=(NUMEL,))
    ProcessGroupExchange(group).deliver([], [expected])


CALLS: dict[str, Call] = {
    "codec": lambda group: dd.all_reduce(torch.ones(NUMEL), codec="int8", group=group),
    "no codec": lambda group: dd.all_reduce(torch.ones(NUMEL), group=group),
    "auto": lambda group: dd.all_reduce(torch.ones(NUMEL), codec="auto", group=group),
    "gather": lambda group: dd.all_gather_into_tensor(
        torch.ones(2 * NUMEL), torch.ones(NUMEL), codec="int8", group=group
    ),
    "future": partial(_with_future, codec="int8"),
    "future without codec": partial(_with_future, codec="none"),
    "feedback": _with_feedback,
    "ddp": _by_ddp,
    "exchange": _by_exchange,
}


def _left(rank: int, world: int) -> dict[str, bool]:
    """Breaks a group in each call at rank 0; returns whether anything of the group is left."""
    gc.disable()  # it may come late, and finds nothing that C++ holds
    left = {}
    for name, call in CALLS.items():
        store, limit = PrefixStore(name, _get_default_store()), timedelta(minutes=10)
        group = lifetime.make_group(store, name, range(world), rank, connect_s=600.0, timeout=limit)
        kept = weakref.ref(group)
        dist.barrier()  # both have connected
        if rank == 0:
            with suppress(RuntimeError, dance.PeerError):
                call(group)
                raise AssertionError(f"{name} did not fail")
        else:
            lifetime.interrupt(group)
        lifetime.destroy(group)
        del group
        with suppress(AssertionError):  # a waiting thread drops its task just after it has reported
            wait_for(lambda kept=kept: kept() is None)
        left[name] = kept() is not None
    return left


@pytest.mark.parametrize("name", CALLS)
def test_a_broken_group_ends(name: str) -> None:
    assert not run_once(_left, 2)[0][name]


def _free_during_message(rank: int) -> None:
    """Rank 0 drops a group whose broadcast is partly sent, and only then lets the paused receiver go on."""
    store = _get_default_store()
    group = lifetime.make_group(store, "stuck", range(2), rank, connect_s=600.0, timeout=timedelta(days=1))
    values = torch.ones(1 << 24)  # far more than sockets hold
    if rank == 1:
        dist.broadcast(values, 0, group=group, async_op=True)
        time.sleep(0.3)  # gloo's thread asks for the message
        store.set("receiver", str(os.getpid()))
        os.kill(os.getpid(), signal.SIGSTOP)
        lifetime.destroy(group)
        return
    receiver = int(store.get("receiver"))
    wait_for(lambda: Path(f"/proc/{receiver}/stat").read_text().split()[2] == "T")
    dist.broadcast(values, 0, group=group, async_op=True)
    time.sleep(0.3)  # gloo's thread begins to send
    lifetime.destroy(group)
    del group
    gc.collect()
    os.kill(receiver, signal.SIGCONT)


def test_freeing_a_group_does_not_wait_for_a_partly_sent_message() -> None:
    run_ranks(_free_during_message, 2)


def _list_threads() -> set[str]:
    return set(os.listdir("/proc/self/task"))


def _wait_until_threads_end(rank: int) -> None:
    earlier_threads = _list_threads()
    store = _get_default_store()
    group = lifetime.make_group(store, "idle", range(2), rank, connect_s=600.0, timeout=timedelta(days=1))
    dist.barrier(group)
    dist.barrier()
    assert _list_threads() > earlier_threads
    lifetime.destroy(group)
    del group
    wait_for(lambda: _list_threads() <= earlier_threads)


def test_the_threads_of_a_destroyed_group_end() -> None:
    run_ranks(_wait_until_threads_end, 2)
