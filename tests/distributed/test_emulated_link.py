"""An emulated link holds back all that gloo sends, by the times of its model."""

import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from clocks import stopped_clock
from processes import HANGS_S, run_once

from dance.bandwidth import parse_links
from dance.distributed.exchange import EmulatedLink, emulated
from dance.distributed.groups import lifetime
from dance.distributed.groups.connections import estimate_path
from dance.distributed.groups.torch_internals import get_store

NBYTES = 50_000  # a tenth of a second at 4 Mbit/s
# The links, the senders and their receivers, and the least seconds.
CASES = {
    "uplink": ("1: 4mbit/1gbit", [(1, 0), (1, 2)], 0.2),
    "downlink": ("0: 1gbit/4mbit", [(1, 0), (2, 0)], 0.2),
    "delays": ("1gbit,50ms; 0: 1gbit,100ms", [(1, 0)], 0.15),
    "outage": ("steps:0,100@0.3s", [(0, 1)], 0.3),
}


def test_bytes_arrive_in_order_at_the_rates_of_a_trace():
    link = parse_links("steps:8,0.8@1s,5ms").default
    data = bytes(range(250)) * 4000  # a second at the first rate
    with stopped_clock(emulated) as clock:
        line = emulated._Line(link.sent_s, link.delay_s)
        origin_s = clock.now_s
        first = line.schedule(data)
        queued = line.schedule(data[:50_000])
        clock.now_s += 4
        after_pause = line.schedule(data[:100])
    assert b"".join(piece for _, piece in first) == data
    assert [len(piece) for _, piece in first] == [1000] * 1000
    assert [due_s - origin_s for due_s, _ in first] == pytest.approx([0.006 + n / 1e3 for n in range(1000)])
    assert queued[-1][0] - origin_s == pytest.approx(1.505)
    assert [due_s - origin_s for due_s, _ in after_pause] == pytest.approx([4.0051])


def connect(name, rank):
    timeout = timedelta(seconds=HANGS_S)
    return lifetime.make_group(get_store(), name, range(3), rank, connect_s=HANGS_S, timeout=timeout)


def agree_on_time():
    """Returns a time before any rank goes on. All processes of a machine have one clock."""
    now_s = torch.tensor(time.monotonic(), dtype=torch.float64)
    dist.all_reduce(now_s, dist.ReduceOp.MAX)
    return now_s.item()


def cross_links(rank, _):
    results = {}
    message = torch.arange(NBYTES).to(torch.uint8)
    for name, (text, flows, _) in CASES.items():
        link = EmulatedLink(parse_links(text, 3), rank)
        group = connect(name, rank)
        inboxes = {source: torch.zeros_like(message) for source, target in flows if target == rank}
        works = [group.recv([inbox], source, 0) for source, inbox in inboxes.items()]
        start_s = agree_on_time()
        link.restart_trace(start_s)
        works += [group.send([message], target, 0) for source, target in flows if source == rank]
        for work in works:
            work.wait()
        results[f"{name} path"] = estimate_path(group)
        if not inboxes:  # it leaves while its bytes are still on their way
            link.close(drains=True)
            lifetime.destroy(group)
        assert all(inbox.equal(message) for inbox in inboxes.values())
        results[name] = time.monotonic() - start_s if inboxes else 0.0
        dist.barrier()
        link.close(drains=True)

    link = EmulatedLink(parse_links("4mbit", 3), rank) if rank else None
    group = connect("mixed", rank)
    total = torch.ones(NBYTES // 4)
    start_s = agree_on_time()
    dist.all_reduce(total, group=group)
    results["all_reduce"] = time.monotonic() - start_s, total.unique().tolist()
    if link is not None:
        with pytest.raises(ValueError, match="has an emulated link already"):
            EmulatedLink(parse_links("4mbit"), rank)
        link.close(drains=True)
    return results


@pytest.mark.processes
@pytest.mark.parametrize("name", CASES)
def test_messages_arrive_whole_and_no_sooner_than_their_links_allow(name):
    *_, least_s = CASES[name]
    assert max(results[name] for results in run_once(cross_links, 3)) >= least_s - 0.001


@pytest.mark.processes
def test_torchs_own_collectives_are_slowed_even_if_one_rank_has_no_link():
    """Each rank of a ring receives four thirds of the tensor."""
    for results in run_once(cross_links, 3)[1:]:
        seconds, sums = results["all_reduce"]
        assert sums == [3]
        assert seconds >= 0.1 * 4 / 3 - 0.001


@pytest.mark.processes
def test_a_delay_is_known_as_a_kernel_would_know_it_but_no_rate():
    results = run_once(cross_links, 3)[1]
    path = results["delays path"]
    assert (path.round_trip_s, path.rate_mbps) == (pytest.approx(0.3), None)
    assert results["outage path"] is None
