"""A step is applied whole at all survivors or at none, and the run neither stalls nor ends with too few."""

from __future__ import annotations

import signal
from dataclasses import replace

import pytest
from faults import SILENCE_S
from plain_loop import ALL, Script, check, running, start

from benchmarks.faults.phases import REPAIR, STEP
from dance.distributed.recovery import AbortError

pytestmark = pytest.mark.processes
slow = pytest.mark.slow
AT_STEP = 6
CODECS = ["none", "lowrank:bits=1", "lowrank", "int8"]
MAIN_CASE = ("within the round", "none")
KILLS = [
    pytest.param(phase, codec, marks=() if (phase, codec) == MAIN_CASE else slow)
    for phase in ("computing", *STEP)
    for codec in CODECS
    if codec == "none" or phase in ("before the round", "within the round")
]


@pytest.mark.parametrize(("phase", "codec"), KILLS)
def test_the_survivors_of_a_kill_train_on_the_batches_that_took_part(phase, codec):
    script = Script(total=14, codec=codec, timeout_s=SILENCE_S)
    scripts = {0: script, 1: replace(script, phase=phase, at_step=AT_STEP), 2: script}
    if (phase, codec) == MAIN_CASE:  # node 1 lives until node 0 has completed the round
        scripts[0] = replace(script, phase="after the round", at_step=AT_STEP, fault="report")
        scripts[1] = replace(scripts[1], fault="wait")
    with running(scripts) as nodes:
        if (phase, codec) == MAIN_CASE:
            assert nodes.next(0, 1) == ["struck"] * 2
            nodes.signal(signal.SIGKILL, 1)
        results = nodes.next(0, 2)
    check(script, results)
    assert all(result.computed == list(range(14)) for result in results)
    history = results[0].history
    assert history[: AT_STEP - 1] == [ALL] * (AT_STEP - 1)
    assert history[AT_STEP + 1 :] == [(0, 2)] * (13 - AT_STEP)
    if phase in ("computing", "between steps", "before the round"):
        assert history[AT_STEP] == (0, 2)
    if (phase, codec) == MAIN_CASE:  # node 0 has completed the round, and node 2 has not
        assert history[AT_STEP] == ALL
        assert results[1].find("takes the outcome")
    assert all(any("node 1 is lost" in line for line, _ in result.log) for result in results)


@slow
@pytest.mark.parametrize("phase", REPAIR)
def test_the_only_node_that_has_completed_a_round_is_killed_too(phase):
    script = Script(total=12, nodes=(0, 1, 2, 3))
    scripts = dict.fromkeys(script.nodes, script)
    scripts[1] = replace(script, phase="within the round", at_step=AT_STEP)
    scripts[0] = replace(script, phase=phase, at_step=AT_STEP)
    with running(scripts) as nodes:
        results = nodes.next(2, 3)
    check(script, results)
    assert results[0].history[AT_STEP:] == [(2, 3)] * (12 - AT_STEP)


@slow
@pytest.mark.parametrize("codec", ["none", "lowrank"])
@pytest.mark.parametrize("phase", ["computing", "between steps", "after the round"])
def test_a_paused_node_is_dropped_and_returns(phase, codec):
    script = Script(groups=((1, 2), ALL), codec=codec, timeout_s=3.0)
    paused = replace(script, phase=phase, at_step=AT_STEP, fault="pause")
    witness = replace(script, phase="computing", at_step=AT_STEP + 4, fault="report")
    with running({0: paused, 1: witness, 2: script}) as nodes:
        nodes.next(0, 1)
        nodes.signal(signal.SIGCONT, 0)
        results = nodes.next(*ALL)
    check(script, results)
    assert results[0].find("copies the state")


@slow
def test_a_step_of_three_timeouts_drops_no_node():
    script = Script(total=8, timeout_s=3.0)
    with running(
        {0: script, 1: replace(script, phase="computing", at_step=3, fault="sleep"), 2: script}
    ) as nodes:
        nodes.next(1)
        results = nodes.next(*ALL)
    check(script, results)
    assert results[0].history == [ALL] * 8


@slow
@pytest.mark.parametrize("deviant", [0, 2])
def test_the_periodic_check_gives_a_deviant_node_the_weights_of_the_others(deviant):
    script = Script(total=24, codec="lowrank:bits=1")
    scripts = dict.fromkeys(ALL, script)
    scripts[deviant] = replace(script, phase="computing", at_step=12, fault="drift")
    with running(scripts) as nodes:
        nodes.next(deviant)
        results = nodes.next(*ALL)
    check(script, results)
    [(cause,)] = results[1].find("They now take the state")
    assert f"ranks [{deviant}] differ from the others' in step 20" in cause


@slow
def test_a_node_with_another_learning_rate_is_ended_and_the_others_go_on():
    script = Script(total=12)
    with running(
        {0: replace(script, phase="computing", at_step=5, fault="rate"), 1: script, 2: script}
    ) as nodes:
        nodes.next(0)
        error, *results = nodes.next(*ALL)
    assert isinstance(error, ValueError)
    assert "step differently" in str(error)
    assert results[0].weights == results[1].weights
    assert results[0].history[6:] == [(1, 2)] * 6


@slow
@pytest.mark.parametrize("phase", ["computing", "after the round"])
def test_too_few_nodes_save_and_end_with_an_error_and_all_resume(phase, tmp_path):
    script = Script(total=12, min_ranks=3, wait_s=1.0, folder=tmp_path)
    with running({0: script, 1: replace(script, phase=phase, at_step=AT_STEP), 2: script}) as nodes:
        for error in nodes.next(0, 2):
            assert isinstance(error, AbortError)
            assert "min_nodes is 3; it is saved" in str(error)
        for node in ALL:
            start(nodes, node, script)
        results = nodes.next(*ALL)
    check(script, results)
    assert results[1].computed[0] > AT_STEP
    assert results[0].history.count((0, 2)) <= 1


@slow
@pytest.mark.released
def test_too_few_nodes_wait_for_a_return_even_if_one_has_begun_a_step():
    script = Script(total=12, min_ranks=3)
    victim = replace(script, phase="between steps", at_step=AT_STEP)
    late = replace(script, phase="between steps", at_step=AT_STEP, fault="wait")
    with running({0: script, 1: victim, 2: late}) as nodes:  # the feeder 0 is in a round, and 2 is not
        nodes.next(1, 2)
        start(nodes, 1, replace(script, phase="asking", fault="report"))
        nodes.next(1)
        nodes.tell(None, 2)
        results = nodes.next(*ALL)
    check(script, results)
    assert results[0].history.count((0, 2)) <= 1


@slow
@pytest.mark.parametrize("codec", ["lowrank:bits=1", "int8"])
def test_all_nodes_resume_from_checkpoints_bit_for_bit(codec, tmp_path):
    script = Script(total=14, codec=codec, has_scaler=True)
    with running(dict.fromkeys(ALL, script)) as nodes:
        whole = nodes.next(*ALL)
    with running({}) as nodes:
        for total in (8, 14):
            for node in ALL:
                start(nodes, node, replace(script, total=total, folder=tmp_path))
            results = nodes.next(*ALL)
    check(script, [*whole, *results])
    assert results[0].computed[0] == 8


@slow
def test_a_run_resumes_with_more_and_with_fewer_nodes(tmp_path):
    for total, members in ((4, (0, 1)), (8, ALL), (12, (0, 2))):
        script = Script(total=total, nodes=members, folder=tmp_path)
        with running(dict.fromkeys(members, script)) as nodes:
            results = nodes.next(*members)
    check(script, results)
    assert results[0].history == [(0, 1)] * 4 + [ALL] * 4 + [(0, 2)] * 4
