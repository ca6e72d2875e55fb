"""Under HSDP a rank saves only its shard of the residuals, and any other sharding can load that."""

from __future__ import annotations

import io
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from processes import run_ranks
from sharded_net import backward, fsdp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard

import dance
import dance.fsdp

pytestmark = pytest.mark.processes

WORLD = 4
STEPS = 2


def make_model() -> nn.Module:
    """Has a padded shard, a matrix that is divided by columns, and a bias of which one rank has nothing."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(10, 33), nn.Linear(33, 6), nn.Linear(6, 1))


def attach(mesh_shape: tuple[int, ...]) -> tuple[nn.Module, dance.fsdp.Compression]:
    mesh = init_device_mesh("cpu", mesh_shape, mesh_dim_names=("replica", "shard")[-len(mesh_shape) :])
    model = make_model()

    def place(param: nn.Parameter) -> Shard:
        return Shard(1 if param.shape == (33, 10) and mesh_shape[-1] == 2 else 0)

    for module in (model[0], model):
        fsdp.fully_shard(module, mesh=mesh, shard_placement_fn=place)
    return model, dance.fsdp.attach(model, "sign", min_bytes=0)


def read_gradients(model: nn.Module) -> torch.Tensor:
    return torch.cat([param.grad.full_tensor().flatten() for param in model.parameters()])


def compute_mean_gradient(step: int) -> torch.Tensor:
    model = make_model()
    grads = []
    for rank in range(WORLD):
        backward(model, rank, step)
        grads.append(torch.cat([param.grad.flatten() for param in model.parameters()]))
    return torch.stack(grads).mean(0)


def drain(mesh_shape: tuple[int, ...], state: dict, *, saves_again: bool = False) -> torch.Tensor:
    """Returns what an uncompressed step without gradients delivers after loading ``state``."""
    model, compression = attach(mesh_shape)
    compression.load_state_dict(state)
    if saves_again:
        return drain(mesh_shape, compression.state_dict())
    compression.codec = dance.codec("none")
    (0 * model(torch.ones(1, 10))).sum().backward()
    return read_gradients(model)


def save_and_load(folder: Path, rank: int) -> None:
    model, compression = attach((2, 2))
    owed = torch.tensor(0.0)
    for step in range(STEPS):
        backward(model, rank, step)
        owed = owed + compute_mean_gradient(step) - read_gradients(model)
    file = io.BytesIO()
    torch.save(compression.state_dict(), file)
    state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    shapes = [tuple(state["residuals"][name].shape) for name, _ in model.named_parameters()]
    assert shapes == [(33, 5), (17,), (3, 33), (3,), (1, 6), (1,)]

    for mesh_shape in ((2, 2), (4, 1), (4,)):
        torch.testing.assert_close(drain(mesh_shape, state), owed)

    # Three ranks, and then one, have all the residuals; the others start from nothing.
    states = compression.full_state_dict()["ranks"]
    for world in (3, 1):
        merged = [dance.codecs.feedback.reshard(states, each, world) for each in range(world)]
        torch.testing.assert_close(drain((2, 2), {"ranks": merged}), owed)
        torch.testing.assert_close(drain((2, 2), {"ranks": merged}, saves_again=True), owed)

    dcp.save({"compression": compression}, checkpoint_id=folder)
    dist.barrier()
    backward(model, rank, STEPS)
    for target in (compression, attach((2, 2))[1]):
        dcp.load({"compression": target}, checkpoint_id=folder)
        torch.testing.assert_close(target.state_dict()["residuals"], state["residuals"], rtol=0, atol=0)

    compression.whole_residuals = True
    whole_state = compression.state_dict()
    assert "places" not in whole_state  # dcp.load would demand them from a checkpoint of version 0.7
    for name, param in model.named_parameters():
        assert whole_state["residuals"][name].shape == param.shape
    torch.testing.assert_close(drain((2, 2), whole_state), owed)

    state["residuals"]["1.weight"] = torch.zeros(3, 32)
    with pytest.raises(ValueError, match=r"a shard of a tensor of shape \(6, 33\)"):
        compression.load_state_dict(state)


@pytest.mark.slow
def test_a_rank_saves_its_shard_and_nothing_is_lost(tmp_path: Path) -> None:
    run_ranks(partial(save_and_load, tmp_path), WORLD)
