"""The codec "lowrank" between two replicas of two shards each."""

import copy
from functools import partial

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from sharded_net import fsdp
from simulated_ranks import on_gpu
from torch import nn
from torch.distributed import device_mesh

import dance.fsdp

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 101), nn.Tanh(), nn.Linear(101, 64))


def backward(model, step, rank):
    torch.manual_seed(10 * step + rank)
    inputs = torch.randn(16, 64)
    (model(inputs) - inputs).square().mean().backward()


class Script:
    def __init__(self, mesh_shape=(2, 2), codec="lowrank:bits=1", **options):
        mesh = device_mesh.init_device_mesh("cpu", mesh_shape, mesh_dim_names=("replica", "shard"))
        self.model = make_model()
        for module in (self.model[0], self.model):
            fsdp.fully_shard(module, mesh=mesh)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, 0.9)
        self.state = dance.fsdp.attach(self.model, codec, optimizer=self.optimizer, min_bytes=0, **options)

    def train(self, steps, rank):
        for step in steps:
            self.optimizer.zero_grad()
            backward(self.model, step, rank)
            self.optimizer.step()
        return torch.cat([param.full_tensor().detach().flatten() for param in self.model.parameters()])


def check_that_nothing_is_lost(rank):
    script = Script(codec="lowrank")
    twin = make_model()
    for step in range(10):
        backward(script.model, step, rank)
        for peer in range(4):
            backward(twin, step, peer)
    residuals = dance.codecs.feedback.reshard(script.state.full_state_dict()["ranks"], 0, 1)["residuals"]
    for name, param in script.model.named_parameters():
        residuals[name] = residuals[name].to(param.device)
        torch.testing.assert_close(
            4 * param.grad.full_tensor() + residuals[name], twin.get_parameter(name).grad
        )


def check_that_a_rollback_drops_the_residuals(rank):
    script = Script()
    script.train(range(2), rank)
    checkpoint = copy.deepcopy(script.model.state_dict())
    script.train(range(2, 4), rank)
    script.model.load_state_dict(checkpoint)
    (0 * script.model(torch.ones(1, 64))).sum().backward()
    assert not any(residual.any() for residual in script.state.state_dict()["residuals"].values())


def check_that_the_look_ahead_resumes_without_residuals(rank):
    for feedback in (True, False):
        script, resumed = (Script(codec="none", feedback=feedback) for _ in range(2))
        script.train(range(3), rank)
        resumed.state.load_state_dict(script.state.full_state_dict())
        resumed.model.load_state_dict(script.model.state_dict())
        resumed.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))
        assert torch.equal(resumed.train(range(3, 5), rank), script.train(range(3, 5), rank))


def train_and_resume(rank):
    with pytest.raises(ValueError, match="2-D mesh"):
        Script((1, 4))
    check_that_nothing_is_lost(rank)
    check_that_a_rollback_drops_the_residuals(rank)
    check_that_the_look_ahead_resumes_without_residuals(rank)
    script = Script()
    assert not torch.equal(script.train(range(3), rank), Script(look_ahead=0).train(range(3), rank))
    assert script.state.bytes_sent["gradients"] < script.state.raw_bytes["gradients"] / 10
    snapshot = script.state.full_state_dict()
    resumed = Script()
    resumed.model.load_state_dict(script.model.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))
    resumed.state.load_state_dict(snapshot)
    weights = script.train(range(3, 6), rank)
    assert torch.equal(resumed.train(range(3, 6), rank), weights)
    other_mesh = Script((4, 1))
    other_mesh.state.load_state_dict(snapshot)
    return torch.cat([weights, other_mesh.train(range(3), rank)])


def resume_from_the_snapshot_of_rank_0(rank):
    script, resumed = (Script(codec="lowrank:bits=1,wait=0.25") for _ in range(2))
    script.train(range(3), rank)
    file = [script.state.state_dict()]
    torch.distributed.broadcast_object_list(file)
    resumed.model.load_state_dict(script.model.state_dict())
    resumed.state.load_state_dict(file[0])
    snapshot = resumed.state.state_dict()
    assert bool(snapshot["residuals"]) == (rank == 0)
    assert ("low_rank" in snapshot) == (rank in (0, 2))
    return resumed.train(range(3, 6), rank)


def test_replicas_that_load_the_snapshot_of_rank_0_stay_equal():
    first, *others = run_ranks(resume_from_the_snapshot_of_rank_0, 4)
    assert all(torch.equal(weights, first) for weights in others)


def train_late_and_resume(rank):
    codec = "lowrank:bits=1,wait=0.25"
    script = Script(codec=codec)
    twin = make_model()
    for step in range(6):
        script.state.codec = codec if step < 5 else "lowrank:bits=1"  # delivers the last late directions
        backward(script.model, step, rank)
        for peer in range(4):
            backward(twin, step, peer)
    residuals = dance.codecs.feedback.reshard(script.state.full_state_dict()["ranks"], 0, 1)["residuals"]
    for name, param in script.model.named_parameters():
        total = 4 * param.grad.full_tensor() + residuals[name].to(param.device)
        torch.testing.assert_close(total, twin.get_parameter(name).grad)

    script, resumed = Script(codec=codec), Script(codec=codec)
    assert not torch.equal(script.train(range(3), rank), Script().train(range(3), rank))
    resumed.state.load_state_dict(script.state.state_dict())
    resumed.model.load_state_dict(script.model.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))
    weights = Script(codec=codec).train(range(6), rank)
    assert torch.equal(resumed.train(range(3, 6), rank), weights)
    automatic = Script(codec="lowrank:wait=auto", report=True)
    automatic.train(range(8), rank)
    assert 0 < automatic.state.stats()["speedup"] < 2
    return weights


@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_late_directions_lose_nothing_and_resume(device):
    if device == "gpu":
        simulated_gpu.require()
    run = partial(on_gpu, train_late_and_resume) if device == "gpu" else train_late_and_resume
    first, *others = run_ranks(run, 4)
    assert all(torch.equal(weights, first) for weights in others)


@pytest.mark.parametrize("device", ["cpu", pytest.param("gpu", marks=pytest.mark.slow)])
def test_replicas_stay_equal_lose_nothing_and_resume(device):
    if device == "gpu":
        simulated_gpu.require()
    first, *others = run_ranks(partial(on_gpu, train_and_resume) if device == "gpu" else train_and_resume, 4)
    assert all(torch.equal(weights, first) for weights in others)
