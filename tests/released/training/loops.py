"""Plain training loops, which save with `Checkpoints` or with `torch.save`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from released.contents import Leaves, list_leaves
from released.training.regression import WIDE, WIDTH, Model, Outcome, check_finite, get_rank, make_rows
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, DistributedSampler

import dance
import dance.distributed as dd
import dance.synchronous
from dance.elastic import Checkpoints
from dance.local_sgd import LocalSGD

STEPS = 4
Parts = dict[str, Any]


def _make_optimizer(model: nn.Module, *, adam: bool) -> torch.optim.Optimizer:
    if adam:
        return torch.optim.AdamW(model.parameters(), 0.01, eps=0.01)
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def _wrap(model: nn.Module, mesh_shape: tuple[int, ...]) -> nn.Module:
    """Returns DDP without a mesh, FSDP2 for one dimension, and HSDP for two."""
    if not mesh_shape:
        return DistributedDataParallel(model)
    names = ("replicate", "shard")[-len(mesh_shape) :]
    mesh = init_device_mesh("cpu", mesh_shape, mesh_dim_names=names)
    return fully_shard(model, mesh=mesh, reshard_after_forward=True)


def _collect(parts: Parts) -> dict[str, Any]:
    return {name: part.state_dict() for name, part in parts.items()}


def _resume(checkpoints: Checkpoints, parts: Parts) -> tuple[Leaves, int]:
    step = checkpoints.resume()
    return list_leaves(_collect(parts) | {"random": {"cpu": torch.get_rng_state()}}), step


def _renew_shards(state: Any, model: nn.Module) -> Any:
    """A pickled DeviceMesh works only in the version of torch that wrote it, so shards get the model's."""

    def renew(stored: DTensor) -> DTensor:
        like = next(weight for weight in model.parameters() if weight.shape == stored.shape)
        return DTensor.from_local(
            stored.to_local(), like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
        )

    return tree_map_only(DTensor, renew, state)


def _load(path: Path, parts: Parts) -> Leaves:
    if path.exists():
        for name, state in torch.load(path, weights_only=True).items():
            is_of_torch = name in ("model", "optimizer")
            parts[name].load_state_dict(_renew_shards(state, parts["model"]) if is_of_torch else state)
    return list_leaves(_collect(parts))


def _step(model: nn.Module, parts: Parts) -> None:
    rows = make_rows(32, seed=10 * parts["scheduler"].last_epoch + get_rank())
    parts["optimizer"].zero_grad()
    model(rows + get_rank())["loss"].backward()
    parts["optimizer"].step()
    parts["scheduler"].step()


def train_with_hook(codec: str, mesh_shape: tuple[int, ...] = (), *, look_ahead: bool = True) -> Outcome:
    dist.init_process_group("gloo")
    model = Model()
    wrapped = _wrap(model, mesh_shape)
    optimizer = _make_optimizer(wrapped, adam=False)
    attach = dance.fsdp.attach if mesh_shape else dance.ddp.attach
    compression = attach(wrapped, codec, min_bytes=0, optimizer=optimizer if look_ahead else None)
    scheduler = ExponentialLR(optimizer, 0.95)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "compression": compression}
    return _train_with_checkpoints(wrapped, parts, STEPS)


def train_with_batch_norm() -> Outcome:
    dist.init_process_group("gloo")
    model = Model()
    model.layers.insert(2, nn.BatchNorm1d(WIDTH))
    ddp = DistributedDataParallel(model)
    optimizer = _make_optimizer(ddp, adam=True)
    scheduler = LambdaLR(optimizer, lambda step: min(1.0, step / 6))
    compression = dance.ddp.attach(ddp, "int8", min_bytes=0, batch_norm="all-ranks")
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "compression": compression}
    return _train_with_checkpoints(ddp, parts, 24)  # offsets begin with the second exchange


def _train_with_checkpoints(wrapped: nn.Module, parts: Parts, num_steps: int) -> Outcome:
    checkpoints = Checkpoints("checkpoints", **parts)
    loaded, first_step = _resume(checkpoints, parts)
    for _ in range(num_steps):
        _step(wrapped, parts)
    checkpoints.save(first_step + num_steps)
    check_finite(wrapped)
    dist.barrier()
    return Outcome(loaded, first_step, parts["scheduler"].last_epoch)


def train_with_full_state() -> Outcome:
    """Rank 0 saves the residuals of all ranks in one file, and all ranks save them with DCP."""
    dist.init_process_group("gloo")
    ddp = DistributedDataParallel(Model())
    optimizer = _make_optimizer(ddp, adam=True)
    state = dance.ddp.attach(ddp, "int8", min_bytes=0)
    parts = {"model": ddp.module, "optimizer": optimizer, "scheduler": ExponentialLR(optimizer, 0.95)}
    by_dcp = {"compression": state.all_ranks}
    if Path("dcp").exists():
        dcp.load(by_dcp, checkpoint_id="dcp")
    from_dcp = list_leaves(state.full_state_dict(), "dcp")
    loaded = _load(Path("last.pt"), parts | {"dance": state}) | list_leaves(state.full_state_dict(), "dance")
    first_step = parts["scheduler"].last_epoch
    for _ in range(STEPS):
        _step(ddp, parts)
    full_state = state.full_state_dict(dst=0)
    dcp.save(by_dcp, checkpoint_id="dcp")
    if get_rank() == 0:
        torch.save(_collect(parts) | {"dance": full_state}, "last.pt")
        torch.save(full_state, "dcp.pt")
    dist.barrier()
    return Outcome(loaded | from_dcp, first_step, parts["scheduler"].last_epoch)


def reduce_with_feedback() -> Outcome:
    """Collectives with error feedback: under a key, and for several tensors.

    Up to version 0.13 a call could omit the key, and its residual was stored under "".
    """
    dist.init_process_group("gloo")
    parts = {name: dance.ErrorFeedback("topk:ratio=0.25") for name in ("keyed", "unnamed", "coalesced")}
    path = Path(f"rank-{get_rank()}.pt")
    first_step = int(path.exists())
    loaded = _load(path, parts)
    tensors = [make_rows(16, seed=10 * index + get_rank()) for index in range(4)]
    dd.all_reduce(tensors[0], feedback=parts["keyed"], key="weight", min_bytes=0)
    dd.all_reduce(tensors[1], feedback=parts["unnamed"], key="", min_bytes=0)
    dd.all_reduce_coalesced(tensors[2:], feedback=parts["coalesced"], keys=["first", "second"], min_bytes=0)
    torch.save(_collect(parts), path)
    dist.barrier()
    return Outcome(loaded, first_step, first_step + 1)


def train_with_attach(mesh_shape: tuple[int, ...] = (), *, members: bool = False, **options: Any) -> Outcome:
    """Trains for an epoch under `dance.attach`; its steps are epochs."""
    if members:
        options["members"] = dance.Members.per_machine()
    else:
        dist.init_process_group("gloo")
    model = Model(WIDE)
    wrapped = _wrap(model, mesh_shape)
    optimizer = _make_optimizer(wrapped, adam=False)
    scheduler = ExponentialLR(optimizer, 0.9)
    state = dance.attach(wrapped, optimizer, **options)
    if members:
        state.register(scheduler=scheduler)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "state": state}
    path = Path(f"rank-{get_rank()}.pt")
    loaded = _load(path, parts)
    first_epoch = scheduler.last_epoch
    rows = make_rows(192, seed=0)
    loader = DataLoader(rows, 32, sampler=DistributedSampler(rows))
    count_epochs = state.epochs if members else range
    for _ in count_epochs(first_epoch, first_epoch + 1):
        for batch in state.batches(loader) if members else loader:
            optimizer.zero_grad()
            wrapped(batch)["loss"].backward()
            optimizer.step()
        scheduler.step()
        torch.save(_collect(parts), path)
    check_finite(model)
    dist.barrier()
    state.close()
    return Outcome(loaded, first_epoch, scheduler.last_epoch)


def train_synchronously(codec: str, *, has_own_file: bool = False) -> Outcome:
    members = dance.Members.from_env()
    model = Model()
    optimizer = _make_optimizer(model, adam=has_own_file)
    scheduler = ExponentialLR(optimizer, 0.95)
    run = dance.synchronous.attach(model, optimizer, members=members, codec=codec)
    run.register(scheduler=scheduler)
    run.weight = 1 + members.node
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "run": run}
    path = Path(f"node-{members.node}.pt")
    if has_own_file:
        loaded = _load(path, parts)
    else:
        checkpoints = Checkpoints("checkpoints", **parts)
        loaded, _ = _resume(checkpoints, parts)
    first_step = run.step
    for _ in run.steps(first_step + STEPS):
        _step(model, parts)
    if has_own_file:
        torch.save(_collect(parts), path)
    else:
        checkpoints.save(run.step)
    check_finite(model)
    run.close()
    return Outcome(loaded, first_step, scheduler.last_epoch)


def train_locally(*, members: bool = False, **options: Any) -> Outcome:
    """Trains for three rounds of local SGD; its steps are rounds."""
    if members:
        options["members"] = dance.Members.from_env()
    else:
        dist.init_process_group("gloo")
    model = Model()
    optimizer = _make_optimizer(model, adam=True)
    local = LocalSGD(model, codec="int8", **options)
    parts = {"model": model, "optimizer": optimizer, "scheduler": ExponentialLR(optimizer, 0.95)}
    parts["local"] = local
    checkpoints = Checkpoints("checkpoints", **parts)
    loaded, _ = _resume(checkpoints, parts)
    first_round = local.round
    while local.round < first_round + 3:
        _step(model, parts)
        local.step()
    checkpoints.save(local.round)
    outcome = Outcome(loaded, first_round, local.round)
    check_finite(model)
    local.close()
    return outcome
