"""The data parallel layout with ``extra_steps``: site 2 is slow, and rank 0 has no data."""

from __future__ import annotations

import os
import signal

import faults
import pytest
import torch
import torch.distributed as dist
from processes import run_ranks, wait_for

from dance.distributed.groups.torch_internals import get_store
from dance.distributed.members import Members
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
EVERY = 4
EXTRA = 12
ROUNDS = 12


def make(**options):
    """Returns the GAN, and weights of which each rank changes only its own."""
    networks = [torch.nn.Linear(3, 1, bias=False) for _ in range(2)]
    optimizers = [torch.optim.SGD(network.parameters()) for network in networks]
    weights = networks[0].weight.data.zero_()[0]
    usual = {"layout": "data-parallel", "codec": "none", "every": EVERY, "extra_steps": EXTRA}
    return attach(*networks, *optimizers, **usual | options), weights


def train_beside_a_slow_site(rank):
    gan, weights = make()
    loader = range(EVERY * ROUNDS) if rank else None
    for _ in gan.batches(loader):
        weights[rank] += 1.0
        stats = gan.stats()
        if rank == 1:
            get_store().set(f"extra {stats['extra_steps']}", "")
        else:  # waits until site 1 has used up this round's extra steps, or in an extra step the next round's
            rounds = min(ROUNDS, stats["extra_steps"] + 1)
            get_store().wait([f"extra {EXTRA * rounds}"])
            wait_for(lambda gan=gan: not gan._role._rounds.is_waiting)
    ends = [weights.tolist()]
    stats = gan.stats()
    state = gan.state_dict()
    gan.close()
    for extra_steps in (0, EXTRA):
        gan, weights = make(extra_steps=extra_steps)
        gan.load_state_dict(state)
        for index, _ in enumerate(gan.batches(loader)):
            weights[rank] += 1.0
            if index == EVERY * rank:  # site 1 leaves with a round in flight
                break
        gan.close()
        ends.append(weights.tolist())
    return ends, stats


def test_a_fast_site_trains_on_without_drowning_the_slow_one():
    ends, stats = zip(*run_ranks(train_beside_a_slow_site, 3), strict=True)
    assert ends[0] == ends[1] == ends[2]
    assert [rank["steps"] for rank in stats] == [EVERY * ROUNDS] * 3
    assert [rank["extra_steps"] for rank in stats] == [0, EXTRA * ROUNDS, ROUNDS]
    # A round holds 16 and 5 batches. The first is a plain mean; the others have shares of 5/21 and 16/21.
    fast = 4 / 2 + (16 * (ROUNDS - 1) + 12) * 5 / 21
    slow = 4 / 2 + (5 * (ROUNDS - 1) + 1) * 16 / 21
    assert ends[0][0] == pytest.approx([0.0, fast, slow], rel=1e-4)


def train_as_member(port, node, say, hear):
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=30.0)
    gan, weights = make(members=members)
    for epoch in range(4):
        for index, _ in enumerate(gan.batches(range(2 * EVERY))):
            weights[node] += 1.0
            if (node, epoch) == (2, 0):
                hear()
            if (node, epoch, index) == (1, 0, EVERY):
                say("trains on")
            if (node, epoch, index) == (1, 1, 0):
                say("has gone on")
                wait_for(members.waiting)
    result = weights.tolist(), gan.stats()["nodes"]
    gan.close()
    say(result)


def test_a_site_is_killed_during_extra_steps_and_returns():
    with faults.nodes(train_as_member, 0, 1, 2) as running:
        assert running.next(1) == ["trains on"]
        running.signal(signal.SIGKILL, 2)
        assert running.next(1) == ["has gone on"]
        running.start(2)
        first, second, returned = running.next(0, 1, 2)
    assert first == second == returned
    assert returned[1] == (0, 1, 2)
    assert returned[0][2] > 0


@pytest.mark.parametrize("options", [{"extra_steps": True}, {"extra_steps": -1}])
def test_invalid_settings_are_refused(options):
    with pytest.raises(ValueError, match="extra_steps"):
        make(**options)
