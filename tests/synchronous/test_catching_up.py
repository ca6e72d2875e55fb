"""A node that returns, or a new one, copies the state and replays the missed steps while the others train."""

from __future__ import annotations

import signal
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from faults import SILENCE_S
from plain_loop import ALL, Script, check, running, start, train
from processes import wait_for

from benchmarks.faults.phases import FEEDER, NEWCOMER
from dance.distributed.members import Meeting, Notes
from dance.errors import RunEndedError
from dance.synchronous.catch_up import Feeder
from dance.synchronous.training_state import TrainingState

pytestmark = pytest.mark.processes
slow = pytest.mark.slow
PAIR = (0, 1)
HABITS = {
    "lowrank and a GradScaler": {"codec": "lowrank:bits=1", "has_scaler": True},
    "no compression": {"has_scaler": True},
    "the automatic rate": {"codec": "lowrank"},
    "bfloat16": {"codec": "lowrank:bits=1", "dtype": torch.bfloat16},
    "a fused optimizer": {"codec": "lowrank:bits=1", "optimizer": "fused", "has_scaler": True},
    "SGD": {"codec": "lowrank:bits=1", "optimizer": "SGD"},
    "int8": {"codec": "int8"},
    "steps that only accumulate": {"codec": "lowrank:bits=1", "accumulates": 3},
    "a masked gradient": {"codec": "lowrank:bits=1", "habit": "masks"},
    "discarded gradients": {"codec": "lowrank:bits=1", "habit": "discards"},
}


def start_pair(script, **first):
    """Starts nodes 0 and 1; the latter reports its third step."""
    return running(
        {0: replace(script, **first), 1: replace(script, phase="computing", at_step=3, fault="report")}
    )


@pytest.mark.parametrize(
    "habit", [pytest.param(habit, marks=slow if index else ()) for index, habit in enumerate(HABITS)]
)
def test_the_replay_of_a_new_node_is_exact_so_that_nobody_waits_for_tensors(habit):
    script = Script(nodes=PAIR, groups=(ALL,), timeout_s=SILENCE_S, **HABITS[habit])
    with start_pair(script) as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, phase="copying", fault="lag"))
        nodes.next(2)
        results = nodes.next(*ALL)
    check(script, results)
    (_, step, _, num_replayed), *_ = results[2].find("it has replayed")
    assert results[2].computed[0] > step - num_replayed  # the step of its snapshot
    assert results[2].find("while the others wait") == [(0, 0)]
    assert results[0].computed == list(range(len(results[0].history)))


def train_with_short_journal(port, node, say, hear):
    TrainingState.journal_nbytes = 0
    train(port, node, say, hear)


@slow
def test_a_journal_that_outgrows_the_state_gives_way_to_it():
    script = Script(nodes=PAIR, groups=(ALL,), timeout_s=SILENCE_S)
    scripts = {0: script, 1: replace(script, phase="computing", at_step=3, fault="report")}
    with running(scripts, train_with_short_journal) as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, phase="copying", fault="lag"))  # six gradients, and a state of three
        nodes.next(2)
        results = nodes.next(*ALL)
    check(script, results)
    assert results[0].find("cannot keep up")
    [(_, nbytes)] = results[2].find("while the others wait")
    assert nbytes == 3 * len(results[2].weights)


@slow
@pytest.mark.parametrize("timeout_s", [10.0, 3000.0])
def test_two_killed_nodes_return_at_once_and_the_feeder_stays(timeout_s):
    script = Script(groups=((1,), ALL), timeout_s=timeout_s)
    victim = replace(script, phase="computing", at_step=4)
    witness = replace(script, phase="computing", at_step=7, fault="report")
    with running({0: victim, 1: witness, 2: victim}) as nodes:
        nodes.next(*ALL)
        start(nodes, 0, script)
        start(nodes, 2, replace(script, burst_s=0.7))
        results = nodes.next(*ALL)
    check(script, results)
    assert results[2].find("while the others wait") == [(1, 0)]


@slow
@pytest.mark.parametrize("phase", NEWCOMER)
def test_the_new_node_is_killed_and_comes_again(phase):
    script = Script(nodes=PAIR, groups=(ALL,))
    with start_pair(script) as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, phase=phase, timeout_s=3.0))
        nodes.next(2)
        start(nodes, 2, replace(script, timeout_s=3.0))
        check(script, nodes.next(*ALL))


@slow
@pytest.mark.parametrize("phase", FEEDER)
def test_the_feeder_is_killed(phase):
    script = Script(nodes=PAIR, groups=((1, 2),), timeout_s=5.0)
    with start_pair(script, phase=phase, at_step=2) as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, burst_s=0.1))
        nodes.next(0)
        check(script, nodes.next(1, 2))


@slow
def test_a_new_node_that_is_paused_while_it_copies_begins_again():
    script = Script(nodes=PAIR, groups=(ALL,), timeout_s=3.0)
    with start_pair(script, phase="forgetting", fault="report") as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, phase="copying", fault="pause"))
        nodes.next(2, 0)
        nodes.signal(signal.SIGCONT, 2)
        results = nodes.next(*ALL)
    check(script, results)
    assert len(results[2].find("copies the state")) == 2


@slow
def test_a_node_whose_catch_up_outlasts_the_run_is_told_so():
    script = Script(nodes=PAIR, total=40, timeout_s=1.5)
    with start_pair(script) as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, phase="copying", fault="wait"))
        nodes.next(2)
        check(script, nodes.next(*PAIR))
        nodes.tell(None, 2)
        [error] = nodes.next(2)
    assert isinstance(error, RunEndedError)


@slow
def test_a_checkpoint_that_is_newer_than_the_run_is_not_given_up(tmp_path):
    with running({2: Script(nodes=(2,), total=30, step_s=0.0, folder=tmp_path)}) as nodes:
        nodes.next(2)
    script = Script(nodes=PAIR, total=29, step_s=0.4)
    with start_pair(script) as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, folder=tmp_path))
        assert "has a checkpoint of step 30" in str(nodes.next(2)[0])
        check(script, nodes.next(*PAIR))


def test_a_feeder_that_was_dropped_leaves_its_own_request_to_the_others():
    """Its thread may be about to look for requests when it resigns, and asks for the state."""
    meeting = Meeting(dist.HashStore(), timeout_s=SILENCE_S)
    members = SimpleNamespace(node=0, alive=lambda: ALL, training=lambda: (1,), notes=lambda: Notes(meeting))
    notes = Notes(meeting)
    for node in (0, 2):
        notes.set(f"catch-up/{node}", f"stream of node {node}")
    feeder = Feeder(members, SimpleNamespace(journal_nbytes=0))
    feeder.is_in_charge = True
    wait_for(lambda: notes.take("stream of node 2"))
    feeder.close()
    assert notes.take("catch-up/0") == b"stream of node 0"
