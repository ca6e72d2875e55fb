"""Late directions under DDP on three real ranks, crossed with what training scripts do."""

import copy
import threading
from functools import partial

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from lowrank_scripts import (
    CODEC,
    GPU_HABITS,
    HABITS,
    Script,
    check_runs,
    measure_lost_gradient,
    train_and_resume,
)
from processes import run_once, run_ranks
from simulated_ranks import on_gpu
from tiers import slow_except

import dance
from dance.distributed.engine.group import get_state
from dance.lowrank.settings import LowRankCodec
from dance.synchronous.compression import parse_gradient_codec

LATE = "lowrank:bits=1,wait=0.25"
MAIN_HABITS = ["plain", "scaler", "changing wait"]
OTHER_HABITS = [habit for habit in HABITS if habit not in MAIN_HABITS]


def read_grads(script):
    return torch.cat([param.grad.flatten() for param in script.model.parameters()])


def save_at_one_rank():
    script = Script(codec=LATE)
    for step in range(6):
        weights = script.train([step])
        if dist.get_rank() == step % 3:
            script.state.state_dict()
    return torch.equal(weights, Script(codec=LATE).train(range(6)))


def deliver_after(action):
    """Returns the gradient of a step whose loss is zero, which has only the late directions of the last."""
    script = Script(codec=LATE)
    checkpoint = copy.deepcopy(script.model.state_dict())
    script.train(range(4))
    if action == "rollback at one rank" and dist.get_rank() == 1:
        script.model.load_state_dict(checkpoint)
    elif action == "forget_step":
        script.state.forget_step()
    elif action == "rescale":
        script.state.rescale(4.0)
    elif action == "another codec":
        script.state.codec = "int8"
        script.train([4])
        script.state.codec = LATE
    script.model.zero_grad()
    (0 * script.compute_loss(script.ddp, 0, 0)).backward()
    has_residual = bool(script.state.state_dict()["residuals"]["residuals"]["head.weight"].any())
    return read_grads(script), has_residual


def call_collectives_while_a_message_is_held_up():
    """Rank 0 holds up the thread of the late message until the script's collectives have returned."""
    script = Script(codec=LATE)
    script.train(range(3))
    script.state.state_dict()
    may_send = threading.Event()
    submit = script.state.low_rank._late.send

    def send_later(derive_seed):
        if dist.get_rank() == 0:
            get_state(script.state.group).worker.submit(may_send.wait)
        submit(derive_seed)

    script.state.low_rank._late.send = send_later
    script.train([3])
    sums = torch.ones(2, 1 << 15)
    dist.all_reduce(sums[0])
    dance.distributed.all_reduce(sums[1], codec="bf16")
    may_send.set()
    weights = script.train(range(4, 6))
    return bool((sums == 3).all()) and torch.equal(weights, Script(codec=LATE).train(range(6)))


def train_on_uneven_inputs():
    """Ranks that have joined take part with zeros, as in pytorch/pytorch#60611."""
    script = Script(codec=LATE)
    with script.ddp.join():
        script.train(range(3 + dist.get_rank()))
    script.backward(8)
    return read_grads(script)


def run_scripts(rank, world):
    results = {habit: train_and_resume(habit, LATE) for habit in MAIN_HABITS}
    results["lost"] = [measure_lost_gradient(habit, LATE) for habit in ("plain", "sites", "changing wait")]
    results["lost"].append(measure_lost_gradient("plain", "lowrank:wait=auto"))
    results["uneven"] = train_on_uneven_inputs()
    results["save"] = save_at_one_rank()
    for action in ("nothing", "rollback at one rank", "forget_step", "rescale", "another codec"):
        results[action] = deliver_after(action)
    results["collectives"] = call_collectives_while_a_message_is_held_up()
    return results


def run_other_habits(rank, world):
    return {habit: train_and_resume(habit, LATE) for habit in OTHER_HABITS}


def collect(name):
    return [
        results[name] for results in run_once(run_other_habits if name in OTHER_HABITS else run_scripts, 3)
    ]


@pytest.mark.processes
@pytest.mark.parametrize("habit", slow_except(MAIN_HABITS + OTHER_HABITS, *MAIN_HABITS))
def test_ranks_learn_stay_equal_and_resume_exactly(habit):
    check_runs(collect(habit))


@pytest.mark.processes
def test_no_gradient_is_lost():
    assert max(collect("lost")[0]) < 72 * 2**-23  # 72 updates of float32 values below 1


@pytest.mark.processes
def test_a_snapshot_at_one_rank_changes_no_result():
    assert all(collect("save"))


@pytest.mark.processes
def test_late_directions_follow_the_loss_scale():
    for (grads, _), (scaled_grads, _) in zip(collect("nothing"), collect("rescale"), strict=True):
        assert grads.any()
        assert torch.equal(scaled_grads, 4 * grads)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("action", "has_residuals"),
    [
        ("rollback at one rank", [True, False, True]),
        ("forget_step", [False] * 3),
        ("another codec", [True] * 3),
    ],
)
def test_all_ranks_drop_late_directions_that_are_outdated(action, has_residuals):
    assert not any(grads.any() for grads, _ in collect(action))
    assert [has_residual for _, has_residual in collect(action)] == has_residuals


@pytest.mark.processes
def test_the_scripts_collectives_do_not_wait_for_the_late_message():
    assert all(collect("collectives"))


@pytest.mark.processes
def test_ranks_with_uneven_inputs_go_on_with_equal_gradients():
    first, *others = collect("uneven")
    assert first.isfinite().all()
    assert all(torch.equal(grads, first) for grads in others)


def lose_a_peer(rank):
    script = Script(codec=LATE)
    script.train(range(3))
    if rank == 1:
        return None
    weights = script.train([])
    with pytest.raises((RuntimeError, dance.errors.PeerError), match="rank 1"):
        script.train([3])
    return torch.equal(script.train([]), weights)


@pytest.mark.processes
def test_a_lost_peer_raises_and_leaves_the_weights():
    assert run_ranks(lose_a_peer, 2)[0]


def run_gpu_scripts(rank):
    assert measure_lost_gradient("changing wait", LATE) < 72 * 2**-23
    assert measure_lost_gradient("plain", "lowrank:wait=auto") < 72 * 2**-23
    assert save_at_one_rank()
    assert torch.equal(deliver_after("rescale")[0], 4 * deliver_after("nothing")[0])
    return [train_and_resume(habit, LATE) for habit in GPU_HABITS]


@pytest.mark.processes
@pytest.mark.slow
def test_on_simulated_gpus():
    simulated_gpu.require()
    for runs in zip(*run_ranks(partial(on_gpu, run_gpu_scripts), 3), strict=True):
        check_runs(runs)


@pytest.mark.parametrize("text", ["lowrank", "lowrank:wait=auto", "lowrank:bits=0.5,wait=0.125", CODEC])
def test_a_setting_is_printed_as_it_was_written(text):
    assert str(LowRankCodec.parse(text)) == text


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("wait=0.5", "two numbers"),
        ("bits=1,wait=auto", "two numbers"),
        ("bits=4,wait=0.5", "fewer than 2 bits"),
        ("bits=1,wait=0", "above 0"),
        ("bits=1,wait=nan", "above 0"),
        ("wait=long", "wait=auto"),
    ],
)
def test_an_invalid_wait_names_its_remedy(options, remedy):
    with pytest.raises(ValueError, match=remedy):
        LowRankCodec.parse(f"lowrank:{options}")


def test_runs_with_members_refuse_it():
    with pytest.raises(ValueError, match="leave wait out"):
        parse_gradient_codec("lowrank:wait=auto")
