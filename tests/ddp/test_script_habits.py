"""Habits of DDP scripts: one rank saves the checkpoint for all, and weights are stored channels last."""

import copy
import logging
from functools import partial
from unittest import mock

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from lowrank_scripts import Script
from processes import run_ranks
from simulated_ranks import on_gpu
from torch import nn

import dance
from dance.base.snapshot import unwrap_snapshot

pytestmark = pytest.mark.processes
LATE = "lowrank:bits=1,wait=0.25"
slow = partial(pytest.param, marks=pytest.mark.slow)


def resume(script, snapshots):
    with mock.patch.object(logging.getLogger("dance"), "warning") as warning:
        for part, snapshot in zip(script.list_parts(), copy.deepcopy(snapshots), strict=True):
            part.load_state_dict(snapshot)
    return script.train(range(3, 6)), warning.call_count


def resume_from_one_file(habit, codec, saver, rank):
    """The oracle loads each rank's own snapshot, with zeros in place of the residuals that were not saved."""
    script = Script(habit, codec)
    script.train(range(3))
    own, *others = [part.state_dict() for part in script.list_parts()]
    file = [copy.deepcopy(own)]
    dist.broadcast_object_list(file, src=saver)
    if rank != saver:
        for residual in own["residuals"]["residuals"].values():
            residual.zero_()
    expected, _ = resume(Script(habit, codec), [own, *others])
    weights, num_warnings = resume(Script(habit, codec), [*file, *others])
    assert torch.equal(weights, expected)
    assert num_warnings == (rank != saver)

    early = dance.ddp.CompressionState("int8")
    early.load_state_dict(file[0])
    dance.ddp.attach(nn.parallel.DistributedDataParallel(copy.deepcopy(script.model)), state=early)
    assert early.state_dict()["rank"] == rank
    assert early.step == 3
    assert early.residuals.has_residual("head.weight") == (rank == saver)
    if saver == 0:
        of_another_world = unwrap_snapshot(file[0]) | {"world": 5}
        weights, num_warnings = resume(Script(habit, codec), [of_another_world, *others])
        assert torch.equal(weights, expected)
        assert num_warnings == 1
    return weights


@pytest.mark.parametrize(
    ("habit", "codec", "saver", "world"),
    [
        ("plain", LATE, 0, 2),
        slow("bfloat16", "int8", 2, 3),
        slow("two optimizers", "powersgd:rank=2", 0, 2),
        slow("sites", LATE, 0, 3),
        slow("gpu", LATE, 1, 2),
    ],
)
def test_all_ranks_resume_from_the_snapshot_of_one(habit, codec, saver, world):
    run = partial(resume_from_one_file, habit, codec, saver)
    if habit == "gpu":
        simulated_gpu.require()
        run = partial(on_gpu, run)
    first, *others = run_ranks(run, world)
    assert all(torch.equal(weights, first) for weights in others)


def resume_convolutions(rank):
    def attach():
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Conv2d(8, 8, 3) for _ in range(3))).to(memory_format=torch.channels_last)
        ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.002)
        return ddp, dance.ddp.attach(ddp, "sign", min_bytes=0)

    def average(ddp, step):
        images = torch.randn(2, 8, 9, 9, generator=torch.Generator().manual_seed(2 * step + rank))
        ddp.zero_grad()
        ddp(images).square().sum().backward()
        return torch.cat([param.grad.flatten() for param in ddp.parameters()])

    unbroken, state = attach()
    for step in range(3):
        average(unbroken, step)
    assert len(state.layout.buckets) > 1  # whereas a new module begins with one
    resumed, new_state = attach()
    new_state.load_state_dict(state.state_dict())
    for step in (3, 4):
        assert torch.equal(average(resumed, step), average(unbroken, step))


def test_weights_that_are_stored_channels_last_resume_with_the_same_bits():
    run_ranks(resume_convolutions, 2)
