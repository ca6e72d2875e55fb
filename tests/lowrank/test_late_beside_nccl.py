"""Late directions of a model on simulated GPUs: gloo carries them, and no call of NCCL outlasts a step."""

import logging
import os
import threading
from functools import partial
from unittest import mock

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from lowrank_scripts import Script
from processes import run_ranks
from simulated_ranks import GPU, on_gpu

from dance.codecs import _native
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.group import get_state
from dance.distributed.groups.twins import find_gloo_twin
from dance.lowrank.rate_choice import RateChoice
from dance.lowrank.wait_choice import LATE_SETTINGS, WaitChoice

pytestmark = pytest.mark.processes
LATE = "lowrank:bits=1,wait=0.25"


def train(script):
    """Returns the weights; NCCL must neither open a communicator nor go on after the step."""
    with simulated_nccl.record_calls() as calls:
        weights = script.train(range(4))
    assert calls
    assert not any(call.is_first for call in calls)
    assert all(call.has_ended() for call in calls)
    return weights


def train_on_a_slow_link(group):
    script = Script(codec="lowrank:wait=auto", group=group)
    with (
        mock.patch.object(WaitChoice, "propose", return_value=LATE_SETTINGS[-1]),
        mock.patch.object(RateChoice, "propose", lambda _, bits: bits),
    ):
        train(script)
    return script.state.stats()["wait"]


def make_group_without_gloo(rank):
    group = simulated_nccl.new_group()
    with (
        mock.patch.dict(os.environ, {"GLOO_SOCKET_IFNAME": "missing0"} if rank == 1 else {}),
        mock.patch.object(logging.getLogger("dance.distributed"), "warning") as warning,
    ):
        Script(codec=LATE, group=group)
    lines = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    assert len(lines) == (rank == 0)
    assert all(word in line for line in lines for word in ("rank 1", "missing0", "GLOO_SOCKET_IFNAME"))
    return group


def check_that_a_step_ends_before_its_late_parts():
    script = Script(codec=LATE)
    may_send = threading.Event()
    get_state(find_gloo_twin(dist.group.WORLD, GPU)).worker.submit(may_send.wait)
    script.train([0])
    torch.cuda.synchronize()
    num_bytes = script.state.stats()["bytes_sent"]
    may_send.set()
    script.state.state_dict()
    assert script.state.stats()["bytes_sent"] > num_bytes


def compare_routes(habit, rank):
    EncodeBuffer.packet_seed = lambda *_, **__: 1  # each transport would draw its own rotations
    if habit == "no kernels" and rank == 1:
        _native.cuda_problem = lambda: "old driver"
    if habit == "machines":
        os.environ.update(
            GROUP_RANK=str(rank // 2), LOCAL_WORLD_SIZE=str(2 - rank // 2), GROUP_WORLD_SIZE="2"
        )
    script = Script(habit, LATE)
    weights = train(script)
    script.state.state_dict()
    if habit == "machines":
        return weights  # the simulated NCCL needs gloo to connect the sites
    group = make_group_without_gloo(rank)
    assert torch.equal(train(Script(habit, LATE, group)), weights)
    if habit == "plain":
        assert train_on_a_slow_link(None) == 1 / 8
        assert train_on_a_slow_link(group) == 1
        check_that_a_step_ends_before_its_late_parts()
    return weights


@pytest.mark.parametrize(
    ("habit", "world"),
    [("plain", 2)]
    + [
        pytest.param(habit, 3, marks=pytest.mark.slow)
        for habit in ("bfloat16", "sites", "machines", "no kernels")
    ],
)
def test_results_are_equal_with_and_without_gloo(habit, world):
    simulated_gpu.require()
    first, *others = run_ranks(partial(on_gpu, compare_routes, habit), world)
    assert all(torch.equal(weights, first) for weights in others)
