"""Collectives, exchanges and channels whose messages are spread over several connections.

`ss` counts their bytes.
"""

from __future__ import annotations

import logging
import os
import re
import subprocess
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from logging.handlers import QueueHandler
from queue import SimpleQueue

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, forkserver

import dance
import dance.distributed as dd
from benchmarks.testbed import launch
from benchmarks.testbed.namespaces import why_unavailable
from benchmarks.testbed.profiles import Profile
from dance.base.tcp import monitor
from dance.base.tcp.limits import Limit
from dance.distributed.exchange import Channels, Expected, Message, Meters, ProcessGroupExchange
from dance.distributed.groups import lifetime
from dance.distributed.groups.torch_internals import get_store
from dance.distributed.members import Members
from dance.errors import PeerError

pytestmark = [pytest.mark.shaped, pytest.mark.processes, pytest.mark.slow]

FAR = Profile(round_trip_s=0.02, allows_bbr=False)


@pytest.fixture(scope="module", autouse=True)
def _available():
    if reason := why_unavailable():
        pytest.skip(reason)


def _run(function, profile, *args, world=2):
    with ProcessPoolExecutor(1, forkserver()) as pool:
        return pool.submit(launch.run_nodes, partial(function, *args), world, profile).result(HANGS_S)


def _sent_bytes():
    """Returns what each connection of this node has sent to another one."""
    command = "ss --tcp --info --numeric --oneline --no-header state established dst 10.77.0.0/24"
    return [int(n) for n in re.findall(r"bytes_sent:(\d+)", subprocess.getoutput(command))]


def _count_busy_connections():
    return sum(nbytes > 50_000 for nbytes in _sent_bytes())


def _send_until_spread(group=None):
    """Sends until every rank has used more connections than it has peers."""
    deadline_s = time.monotonic() + HANGS_S / 2
    is_spread = torch.zeros(1)
    while not is_spread:
        dd.all_reduce(torch.randn(500_000), group=group, codec="int8")
        is_spread.fill_(
            _count_busy_connections() > 2 * dist.get_world_size() or time.monotonic() > deadline_s
        )
        dist.all_reduce(is_spread, dist.ReduceOp.MIN, group=group)


def _assume_random_loss():
    monitor.LimitDetector.observe = lambda *_: Limit.LOSS


def _call_all(rank):
    """Returns the results of calls with fixed and varying sizes, one and two phases, and no codec."""
    values = torch.randn(600_000, generator=torch.Generator().manual_seed(rank))
    sums = [values.clone() for _ in range(4)]
    works = [
        dd.all_reduce(tensor, codec=codec, async_op=True)
        for tensor, codec in zip(sums, ("bf16", "lossless", "none"), strict=False)
    ]
    for work in works:
        work.wait()
    dd.broadcast(sums[3], 1, codec="lossless")
    return torch.cat(sums)


def _compare_bits(rank, bed):
    dist.init_process_group("gloo")
    expected = _call_all(rank)
    num_before = _count_busy_connections()
    _assume_random_loss()
    _send_until_spread()
    before = sorted(_sent_bytes())
    is_same = torch.equal(_call_all(rank).view(torch.int32), expected.view(torch.int32))
    after = sorted(_sent_bytes())
    return is_same, num_before, (after[-1] - before[-1]) / (sum(after) - sum(before))


def test_three_ranks_keep_their_bits():
    for is_same, num_before, share_of_busiest in _run(_compare_bits, FAR, world=3):
        assert is_same
        assert num_before == 2
        assert share_of_busiest < 0.25  # with one connection per peer it is a half


def _make_bytes(rank, num_bytes):
    generator = torch.Generator().manual_seed(rank + num_bytes)
    return torch.randint(256, (num_bytes,), dtype=torch.uint8, generator=generator)


def _repeat_until_spread(send):
    _assume_random_loss()
    deadline_s = time.monotonic() + HANGS_S / 2
    is_over = torch.zeros(1)
    while not is_over:
        send()
        is_over.fill_(_count_busy_connections() > 4 or time.monotonic() > deadline_s)
        dist.all_reduce(is_over, dist.ReduceOp.MIN)
    assert _count_busy_connections() > 4


def _swap_packets(exchange, rank, numels, expected_round=0):
    packets = [dance.encode(_make_bytes(rank, numel).float(), "none") for numel in numels]
    outbox = [Message(source=rank, target=1 - rank, kind="data", packet=packet) for packet in packets]
    expected = [
        Expected(source=1 - rank, target=rank, kind="data", shape=(numel,), round=expected_round)
        for numel in numels
    ]
    for message, numel in zip(exchange.deliver(outbox, expected), numels, strict=True):
        assert torch.equal(dance.decode(message.packet), _make_bytes(1 - rank, numel).float())


def _use_exchange(rank, bed):
    """The sizes lie on both sides of the receive that is posted in advance."""
    dist.init_process_group("gloo")
    for is_spread in (False, True):
        exchange = ProcessGroupExchange()
        if is_spread:
            _repeat_until_spread(partial(_swap_packets, exchange, rank, [100_000]))
        _swap_packets(exchange, rank, [1 << 20, 0, 3, (1 << 20) + 1])
        with pytest.raises(PeerError, match="round 0"):
            _swap_packets(exchange, rank, [1_100_000], expected_round=1)
        exchange.meanwhile = (lambda: None) if rank else None
        _swap_packets(exchange, rank, [5, 1_100_000])


def test_a_distant_exchange_delivers_any_size_before_and_after_it_is_spread():
    _run(_use_exchange, FAR)


def _swap_messages(channels, rank, sizes):
    for size in sizes:
        channels.send({1 - rank: bytearray(_make_bytes(rank, size).numpy())})
    for size in sizes:
        while rank and not channels.has_arrived(0):  # rank 0 blocks instead
            time.sleep(0.001)
        assert channels.receive(1 - rank) == _make_bytes(1 - rank, size).numpy().tobytes()


def _use_channels(rank, bed):
    dist.init_process_group("gloo")
    meters = Meters()
    channels = Channels(dist.new_group(), (0, 1), [1 - rank], meters)
    _repeat_until_spread(partial(_swap_messages, channels, rank, [200_000]))
    _swap_messages(channels, rank, [9, 1 << 18, (1 << 18) + 1, 700_000, 20_000, 1])
    meters.clear()
    for _ in range(8):
        _swap_messages(channels, rank, [200_000])
    dist.barrier()
    channels.close()
    return meters[1 - rank, rank].rate_mbps


def test_channels_keep_their_order_over_stripes_and_time_the_message_instead_of_its_stub():
    profile = Profile(up_mbps=40, down_mbps=40, round_trip_s=0.02, allows_bbr=False)
    assert max(_run(_use_channels, profile)) < 2 * 40  # a busy machine only lowers it


def _spread_by_itself(rank, bed):
    dist.init_process_group("gloo")
    _send_until_spread()
    return _count_busy_connections()


def test_random_loss_without_bbr_gets_more_connections():
    assert min(_run(_spread_by_itself, Profile(round_trip_s=0.1, loss=0.02, allows_bbr=False))) > 4


def _warn_beside_an_idle_group(rank, bed):
    records = SimpleQueue()
    logging.getLogger("dance.distributed").addHandler(QueueHandler(records))
    monitor._GRACE_S = 0.0
    _assume_random_loss()
    dist.init_process_group("gloo")
    for _ in range(4):
        dd.all_reduce(torch.ones(1), codec="none", group=dist.new_group())
    time.sleep(1.0)  # the monitors of these groups will check first
    has_warned = torch.zeros(1)
    while not has_warned:
        dd.all_reduce(torch.randn(500_000), codec="int8")
        has_warned.fill_(not records.empty())
        dist.all_reduce(has_warned, dist.ReduceOp.MIN)
    return records.get().getMessage()


def test_the_warning_has_the_loss_of_the_group_that_sends():
    for message in _run(_warn_beside_an_idle_group, Profile(round_trip_s=0.02, loss=0.01, allows_bbr=False)):
        assert float(re.search(r"packet loss of ([\d.]+)%", message)[1]) > 0.1


def _stay_near(rank, bed):
    _assume_random_loss()
    dist.init_process_group("gloo")
    list_sockets = partial(subprocess.getoutput, "ss --tcp --all --no-header")
    dist.barrier()
    before = list_sockets().count("LISTEN")
    for _ in range(5):
        dd.all_reduce(torch.randn(500_000), codec="int8")
    return list_sockets().count("LISTEN") - before, _count_busy_connections()


def test_near_ranks_open_nothing():
    assert _run(_stay_near, Profile(allows_bbr=False)) == [(0, 1)] * 2


def _lose_a_rank(how, rank, bed):
    """The ranks are children, so that one can die."""
    pid = os.fork()
    if pid:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    code = 1
    try:
        _assume_random_loss()
        dist.init_process_group("gloo")  # whose timeout is longer than the test's
        _send_until_spread()
        if rank == 2:
            end = partial(os._exit, 0) if how == "exit" else partial(lifetime.interrupt, dist.group.WORLD)
            threading.Timer(0.5, end).start()
        while True:
            dd.all_reduce(torch.randn(8_000_000), codec="int8")
    except PeerError:
        code = 0
    finally:
        os._exit(code)


@pytest.mark.parametrize("how", ["exit", "interrupt"])
def test_a_lost_rank_fails_the_calls_of_all(how):
    assert _run(_lose_a_rank, FAR, how, world=3) == [0, 0, 0]


def _leave_first(rank, bed):
    pid = os.fork()
    if pid:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    code = 1
    try:
        _assume_random_loss()
        dist.init_process_group("gloo")
        _send_until_spread()
        expected = torch.arange(1_000_000).bfloat16().float()
        values = expected * rank
        dd.broadcast(values, 1, codec="bf16")
        code = int(not torch.equal(values, expected))
    finally:
        os._exit(code)


def test_a_sender_may_exit_while_its_bytes_are_on_their_way():
    assert _run(_leave_first, Profile(up_mbps=20, round_trip_s=0.1, allows_bbr=False)) == [0, 0]


def _regroup(rank, bed):
    _assume_random_loss()
    dist.init_process_group("gloo")
    members = Members(get_store(), rank, range(3), timeout_s=HANGS_S)
    counts = []
    for _ in range(2):
        _send_until_spread(members.regroup().process_group)
        counts.append(_count_busy_connections())
        dist.barrier()
    members.close()
    deadline_s = time.monotonic() + HANGS_S / 4
    names = {"dance-stripe", "dance-spreader"}
    while names & {thread.name for thread in threading.enumerate()} and time.monotonic() < deadline_s:
        time.sleep(0.05)
    return min(counts) > 6, names & {thread.name for thread in threading.enumerate()}


def test_each_generation_of_members_is_spread_and_its_connections_end_with_it():
    assert _run(_regroup, FAR, world=3) == [(True, set())] * 3
