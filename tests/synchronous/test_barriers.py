"""Barriers after `Members.per_machine()`. A file that one rank writes late shows whether the others wait."""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from processes import wait_for
from torch import nn
from trainer_nodes import direct, run_machines

import dance
from dance.errors import PeerError, VersionError

pytestmark = [pytest.mark.processes, pytest.mark.slow]
TIMEOUT_S = 2


def start():
    members = dance.Members.per_machine(timeout_s=TIMEOUT_S)
    dist.barrier()
    return members


def attach(members):
    net = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)

    def learn():
        net(torch.ones(4)).sum().backward()
        optimizer.step()

    return dance.attach(net, optimizer, members=members, codec="none"), learn


def check_barrier(writer, name, *, seconds=1, group=None):
    if dist.get_rank() == writer:
        ctypes.PyDLL(None).sleep(seconds)  # holds the GIL
        Path(name).touch()
    dist.barrier(group)
    assert Path(name).exists()


def hold_the_gil(rank):
    members = start()
    group = dist.new_group()  # like those of a trainer, its barriers are no rounds
    check_barrier(0, "before", seconds=2 * TIMEOUT_S)
    run, learn = attach(members)
    for step in run.steps(3):
        learn()
        if step == 0:
            check_barrier(0, "within", seconds=2 * TIMEOUT_S, group=group)
    run.close()
    check_barrier(1, "after", seconds=2 * TIMEOUT_S)


def test_all_machines_wait_for_a_rank_that_holds_the_gil():
    direct(run_machines, hold_the_gil, (2, 1), {})


def lose_rank_0(rank, signal_number):
    start()
    if rank == 0:
        os.kill(os.getpid(), signal_number)
        time.sleep(1)
        Path("woken").touch()
    try:
        dist.barrier()
    except PeerError as error:
        return str(error)
    return Path("woken").exists()


def test_a_dead_rank_ends_its_machine_and_no_other():
    _, sibling, other = direct(run_machines, lose_rank_0, (2, 1), {"signal_number": signal.SIGKILL})
    assert "rank 0 of this machine has failed" in sibling
    assert other is False


def suspend(launcher):
    launcher.start_machines(lose_rank_0, [0, 1], (2, 1), signal_number=signal.SIGSTOP)
    others = launcher.join(2)
    launcher.signal(signal.SIGCONT, 0)
    return launcher.join(0, 1) + others


def test_only_its_own_machine_waits_for_a_suspended_rank():
    assert direct(suspend) == [True, True, False]


def outlive_the_store(rank):
    start()
    Path(f"started{rank}").touch()
    wait_for(Path("gone").exists)
    for writer in range(2):
        check_barrier(writer, f"data{writer}")


def lose_the_store(launcher):
    launcher.start_machines(outlive_the_store, [0], (2,))
    for rank in range(2):
        launcher.wait_for_file(f"started{rank}")
    launcher.kill_store()
    Path("gone").touch()
    launcher.join(0, 1)


def test_the_ranks_of_a_machine_need_no_store():
    direct(lose_the_store)


def save_after_an_interrupt(rank):
    run, learn = attach(start())
    try:
        for _ in run.steps(2):
            learn()
            raise KeyboardInterrupt
    except KeyboardInterrupt:
        run.close()
    check_barrier(0, "saved")


def test_the_ranks_of_a_machine_meet_after_it_has_left_the_run():
    direct(run_machines, save_after_an_interrupt, (2,), {})


def meet_another_version(rank):
    logging.basicConfig(filename=f"said{rank}", force=True)
    dance.__version__ = f"9.{rank}"
    try:
        run, learn = attach(start())
        for _ in run.steps(1):
            learn()
    except VersionError as error:
        return str(error)
    return Path(f"said{rank}").read_text()


def test_both_machines_name_unequal_versions():
    first, second = direct(run_machines, meet_another_version, (1, 1), {})
    assert "9.1 at node 1, 9.0 here" in first
    assert "9.0 at node 0, 9.1 here" in second
