"""A run of `attach` has one history, whichever ranks are frozen, killed or late."""

from __future__ import annotations

import os
import signal
import time
from functools import partial
from unittest.mock import Mock

import faults
import pytest
import torch
import torch.distributed as dist
from processes import run_ranks, wait_for
from test_attach_checkpoints import FORMS, count_step, make_counters

from dance.distributed.members import Members
from dance.errors import PeerError
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS = 6
EPOCHS = 3
LAST_STEP = STEPS * EPOCHS - 1
OPTIONS = {**FORMS, "server": {"layout": "data-parallel", "main_has_data": False}}
LAYOUTS = ["main-site", "data-parallel"]


def script(form, folder, port, rank, say, hear):
    """Stops before the steps that the test names, and then waits for a named condition of `Members`."""
    os.environ["WORLD_SIZE"] = "3"
    stops = hear()
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(3), timeout_s=2.0)
    members.allow = lambda seconds: None  # frozen ranks are dropped soon
    networks = make_counters()
    try:
        gan = attach(*networks, codec="none", every=2, members=members, checkpoints=folder, **OPTIONS[form])
        for epoch in range(gan.epoch, EPOCHS):
            for _ in gan.batches(range(STEPS) if rank or OPTIONS[form]["main_has_data"] else None):
                assert epoch == gan.epoch == gan.step // STEPS
                if gan.step in stops:
                    say(gan.step)
                    if condition := hear():
                        wait_for(getattr(members, condition))
                        say(condition)
                count_step(*networks)
        result = gan.epoch, gan.step, gan.stats()["nodes"]
        gan.close()
    except PeerError as error:
        members.close()
        result = type(error).__name__
    say(result)


def start(running, *stops_by_rank):
    for rank, stops in enumerate(stops_by_rank):
        running.start(rank)
        running.tell(stops, rank)


def freeze(running, rank):
    running.next(rank)
    running.signal(signal.SIGSTOP, rank)
    running.tell("", rank)


def test_sites_wait_for_a_frozen_g_node():
    with faults.nodes(partial(script, "main-site", None)) as running:
        start(running, [3], [3], [])
        running.next(1)
        freeze(running, 0)
        running.tell("lost", 1)
        running.next(1)
        time.sleep(2.0)  # for the sites to give up, if they would
        running.signal(signal.SIGCONT, 0)
        assert running.next(0, 1, 2) == [(EPOCHS, STEPS * EPOCHS, (0, 1, 2))] * 3


@pytest.mark.parametrize("form", LAYOUTS)
@pytest.mark.parametrize(
    "step", [8, *(pytest.param(step, marks=pytest.mark.exhaustive) for step in (5, 11, LAST_STEP))]
)
def test_a_dropped_site_wakes_up_at_the_epoch_and_step_of_the_run(form, step, tmp_path):
    with faults.nodes(partial(script, form, tmp_path)) as running:
        start(running, [step], [], [2])
        freeze(running, 2)
        running.next(0)
        running.signal(signal.SIGCONT, 2)
        running.tell("waiting", 0)
        running.next(0)
        assert running.next(0, 1, 2) == [(EPOCHS, STEPS * EPOCHS, (0, 1, 2))] * 3


@pytest.mark.parametrize("form", LAYOUTS)
def test_a_site_that_wakes_up_after_the_end_is_told_so_and_saves_nothing(form, tmp_path):
    with faults.nodes(partial(script, form, tmp_path)) as running:
        start(running, [], [], [LAST_STEP])
        freeze(running, 2)
        assert running.next(0, 1) == [(EPOCHS, STEPS * EPOCHS, (0, 1))] * 2
        files = sorted(tmp_path.rglob("*"))
        running.signal(signal.SIGCONT, 2)
        assert running.next(2) == ["RunEndedError"]
    assert sorted(tmp_path.rglob("*")) == files


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("step", [0, LAST_STEP])
def test_a_kill_at_the_first_or_last_step_hangs_nobody(form, step):
    with faults.nodes(partial(script, form, None)) as running:
        start(running, [], [], [step])
        running.next(2)
        running.signal(signal.SIGKILL, 2)
        assert running.next(0, 1) == [(EPOCHS, STEPS * EPOCHS, (0, 1))] * 2


@pytest.mark.exhaustive
def test_a_rank_from_before_a_restart_does_not_replace_newer_checkpoints(tmp_path):
    with faults.nodes(partial(script, "data-parallel", tmp_path)) as running:
        start(running, [14], [14], [2])
        freeze(running, 2)
        running.next(0, 1)
        running.signal(signal.SIGKILL, 0, 1)
        running.signal(signal.SIGCONT, 2)
        start(running, [], [])
        assert running.next(2) == ["AbortError"]
        assert running.next(0, 1) == [(EPOCHS, STEPS * EPOCHS, (0, 1))] * 2


@pytest.mark.exhaustive
def test_a_rank_without_data_waits_for_a_site():
    with faults.nodes(partial(script, "server", None)) as running:
        start(running, [], [8], [8])
        running.next(1, 2)
        running.signal(signal.SIGKILL, 1, 2)
        running.start(1)
        running.tell([8], 1)
        assert running.next(1) == [8]
        running.tell("", 1)
        assert running.next(0, 1) == [(EPOCHS, STEPS * EPOCHS, (0, 1))] * 2


def train_with_collectives(options, port, rank, say, hear):
    os.environ["WORLD_SIZE"] = "2"
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(2), timeout_s=30.0)
    members.regroup = Mock(wraps=members.regroup)
    networks = make_counters()
    gan = attach(*networks, every=2, members=members, **options)
    sums = []
    for _ in gan.batches(range(STEPS)):
        count_step(*networks)
        if not gan.is_late:
            total = torch.tensor(gan.step)
            dist.all_reduce(total)
            sums.append(total.item())
    dist.barrier()
    num_groups = members.regroup.call_count
    dist.destroy_process_group()
    gan.close()
    say((sums, num_groups))


@pytest.mark.parametrize("options", [FORMS["main-site"], {**FORMS["data-parallel"], "extra_steps": 3}])
def test_members_form_one_group_in_which_the_collectives_of_the_script_work(options):
    with faults.nodes(partial(train_with_collectives, options), 0, 1) as running:
        assert running.next(0, 1) == [([2 * step for step in range(STEPS)], 1)] * 2


def reduce_in_an_extra_step(rank):
    gan = attach(*make_counters(), layout="data-parallel", every=2, extra_steps=3)
    try:
        for _ in gan.batches(range(STEPS)):
            if gan.is_late and rank == 1:
                dist.all_reduce(torch.ones(1))
    except (ValueError, RuntimeError) as error:
        gan.close()
        return str(error)


def test_a_collective_that_extra_steps_derail_is_named():
    assert "gan.is_late" in run_ranks(reduce_in_an_extra_step, 2)[0]
