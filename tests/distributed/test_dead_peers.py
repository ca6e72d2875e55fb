"""Without members, a rank dies when part of a message has travelled. gloo would wait for the rest."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from multiprocessing.synchronize import Barrier
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from processes import dump_stacks, forkserver, prepare, run_ranks, wait_for

import dance
import dance.distributed as dd
from dance.distributed.exchange import Expected, Message, ProcessGroupExchange
from dance.distributed.groups.lifetime import interrupt
from dance.distributed.transports.gloo.waking import wake
from dance.distributed.transports.gloo.watchdog import get_watchdog
from dance.distributed.work import Waitable
from dance.integrations import compress_all
from dance.local_sgd.receipts import Receipts

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NUMEL = 12_000_000  # far more than sockets hold
PART_NBYTES = 1_000_000
NEVER = timedelta(days=1)
Call = Callable[[], object]


def _all_reduce(rank: int) -> Call:
    return partial(dd.all_reduce, torch.zeros(NUMEL), codec="fp16")


def _repeated_pair_sum(rank: int) -> Call:
    """The victim dies in about the eighth call, which takes the path of `WholeCall`."""
    return partial(dd.all_reduce, torch.zeros(PART_NBYTES // 15), codec="fp16")


def _two_levels(rank: int) -> Call:
    output = torch.zeros(NUMEL)
    return partial(
        dd.all_gather_into_tensor, output, torch.ones(NUMEL // 4), codec="sign", group=[[0, 1], [2, 3]]
    )


def _exchange(rank: int) -> Call:
    """A chain 0 - 1 - 2, in which rank 2 never talks to the victim."""
    packet = dance.encode(torch.ones(NUMEL), "none")
    peers = [0, 2] if rank == 1 else [1]
    outbox = [Message(source=rank, target=peer, kind="model", packet=packet) for peer in peers]
    expected = [Expected(source=peer, target=rank, kind="model", shape=(NUMEL,)) for peer in peers]
    return partial(ProcessGroupExchange().deliver, outbox, expected)


def _intercepted_send(rank: int) -> Call:
    compress_all(pairs="fp16")
    return partial(dist.recv if rank else dist.send, torch.ones(4_000_000), 1 - rank)


def _count_written_bytes() -> int:
    return int(Path("/proc/self/io").read_text().splitlines()[1].split()[1])


def _die_midway(limit_nbytes: int) -> None:
    while _count_written_bytes() < limit_nbytes:
        pass
    os.kill(os.getpid(), signal.SIGKILL)


def _call_until_failure(rank: int, store: str, make_call: Callable[[int], Call], survivors: Barrier) -> None:
    prepare()
    world = survivors.parties + 1
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=world, timeout=NEVER)
    call = make_call(rank)
    dist.barrier()
    if rank == 0:
        threading.Thread(target=_die_midway, args=(_count_written_bytes() + PART_NBYTES,)).start()
    try:
        while True:
            call()
    except (RuntimeError, dance.PeerError):
        survivors.wait()  # an exit would tell the others


@pytest.mark.parametrize(
    ("make_call", "world"),
    [(_all_reduce, 3), (_repeated_pair_sum, 2), (_two_levels, 4), (_exchange, 3), (_intercepted_send, 2)],
)
def test_all_survivors_fail(make_call: Callable[[int], Call], world: int, tmp_path: Path) -> None:
    context = forkserver()
    arguments = (f"file://{tmp_path}/store", make_call, context.Barrier(world - 1))
    ranks = [context.Process(target=_call_until_failure, args=(rank, *arguments)) for rank in range(world)]
    for process in ranks:
        process.start()
    try:
        wait_for(lambda: not any(process.is_alive() for process in ranks))
        assert [process.exitcode for process in ranks] == [-signal.SIGKILL] + [0] * (world - 1)
    finally:
        dump_stacks(ranks)
        for process in ranks:
            process.kill()


def _wait_after_exit(rank: int) -> list[float]:
    values = torch.full((2,), float(rank))
    group = dist.group.WORLD
    watchdog = get_watchdog(group)
    if rank == 1:
        dist.send(values, 0)
        return []
    watchdog.watch(1)
    work = dist.irecv(values, 1)
    wait_for(lambda: watchdog.list_lost_peers() == [1])
    assert wake(work), "this build of torch does not export the methods that the watchdog needs"
    watchdog.wait(work, 1, NEVER)
    return values.tolist()


def test_a_complete_message_counts_although_its_sender_has_exited() -> None:
    assert run_ranks(_wait_after_exit, 2)[0] == [1.0, 1.0]


def _start_uncompressed_call() -> Waitable:
    return dd.all_to_all_single(torch.zeros(3), torch.ones(3), codec="none", async_op=True)


def _start_receipts() -> Waitable:
    return Receipts(dist.group.WORLD, steps=1)


def _talk_after_failed_collective(rank: int, start_collective: Callable[[], Waitable], folder: Path) -> None:
    """Rank 0's part of the collective reaches rank 1 after that has given it up."""
    exchange = ProcessGroupExchange()
    dd.all_reduce(torch.ones(1))  # the first call of dance needs all ranks
    if rank == 2:
        wait_for((folder / "started").exists)
        time.sleep(0.5)  # gloo posts the messages in a thread of its own
        interrupt(dist.group.WORLD)
        return
    if rank == 0:
        wait_for((folder / "failed").exists)
    collective = start_collective()
    (folder / "started").touch()
    with pytest.raises(RuntimeError):
        collective.wait()
    (folder / "failed").touch()

    peer = 1 - rank
    message = Message(source=rank, target=peer, kind="model", packet=dance.encode(torch.ones(8), "none"))
    expected = Expected(source=peer, target=rank, kind="model", shape=(8,))
    with suppress(dance.PeerError):  # either outcome is right, unless it waits for the group's timeout
        exchange.deliver([message], [expected])
    (folder / f"ended{rank}").touch()
    wait_for((folder / f"ended{peer}").exists)  # an exit would tell the peer


@pytest.mark.parametrize("start_collective", [_start_uncompressed_call, _start_receipts])
def test_a_failed_collective_of_torch_blocks_no_survivor(
    start_collective: Callable[[], Waitable], tmp_path: Path
) -> None:
    run_ranks(_talk_after_failed_collective, 3, start_collective, tmp_path)
    assert sorted(path.name for path in tmp_path.glob("ended*")) == ["ended0", "ended1"]
