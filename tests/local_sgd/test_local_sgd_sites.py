"""Local SGD between sites whose ranks train alone, under DDP or under fully_shard."""

from __future__ import annotations

import pickle
import time
from collections.abc import Callable
from copy import deepcopy
from functools import cache, partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from processes import run_once
from test_hierarchy import MACHINES, WORLD, is_equal_everywhere, of_all, run_cases
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from dance.distributed.groups.torch_internals import get_store
from dance.errors import NonFiniteError
from dance.local_sgd import LocalSGD, diloco, sites

pytestmark = [pytest.mark.processes, pytest.mark.slow]
UNEQUAL = [[0], [1, 2, 3]]
KINDS = ("alone", "alone, unequal", "ddp", "ddp, one of each", "ddp, unequal", "fsdp", "fsdp, one of each")
OPTIONS: dict[str, dict[str, Any]] = {
    "int8": {},
    "delay": {"delay": 1},
    "sparse": {"codec": "topk:ratio=0.25", "sync_codec": "none"},
    "low memory": {"low_memory": True, "codec": "int4", "sync_codec": "none"},
    "low rank": {"low_rank": 4, "codec": "eden:bits=4", "sync_codec": "none"},
    "torch's optimizer": {"outer_optimizer": partial(torch.optim.SGD, lr=1.0), "delay": 1},
}


@cache
def groups() -> tuple[DeviceMesh, Any]:
    unequal = [dist.new_group(each) for each in UNEQUAL][dist.get_rank() > 0]
    return DeviceMesh("cpu", MACHINES, mesh_dim_names=("between", "within")), unequal


def made(kind: str, **options: Any) -> tuple[Any, LocalSGD]:
    """A model with shards of unequal size, one of them empty."""
    from torch.distributed.fsdp import fully_shard

    (mesh, unequal), group = groups(), None
    torch.manual_seed(dist.get_rank())
    model: Any = torch.nn.Sequential(torch.nn.Linear(100, 201), torch.nn.Linear(201, 1))
    if kind.startswith("ddp"):
        model = DistributedDataParallel(
            model, process_group=unequal if "unequal" in kind else mesh.get_group(1)
        )
    elif kind.startswith("fsdp"):
        fully_shard(model, mesh=mesh["within"])
    elif "unequal" in kind:
        group = UNEQUAL
    if kind.endswith("one of each"):
        group = mesh.get_group("between")
    return model, LocalSGD(model, group=group, **{"every": 2} | options)


def vector(model: Any) -> torch.Tensor:
    found = [getattr(each, "full_tensor", each.clone)() for each in model.parameters()]
    return parameters_to_vector(found).detach()


def learn(kind: str, model: Any, step: int) -> torch.Tensor:
    """Changes the weights, alike at ranks that train together; returns the mean change of all ranks."""
    rank, before = dist.get_rank(), vector(model)
    site = min(rank, 1) if "unequal" in kind else rank // 2
    torch.manual_seed(10 * step + (site if kind.startswith("ddp") else rank))
    for each in model.parameters():
        values = each.detach().to_local() if kind.startswith("fsdp") else each.detach()
        values += 0.01 * torch.rand(values.shape)
    return of_all(vector(model) - before).mean(0)


def averages(rank: int, kind: str, options: str) -> None:
    """Nothing that was learned is lost, replicas stay equal, and a resumed run has the same bits."""
    model, local = made(kind, **OPTIONS[options])
    expected = vector(model)
    assert is_equal_everywhere(expected)
    for step in range(5):
        if step == 3:
            saved = deepcopy(model.state_dict()), local.state_dict()
        expected += learn(kind, model, step)
        local.step()
        gather_settings = of_all(vector(model))
        assert kind.startswith("alone") or torch.equal(gather_settings[2], gather_settings[3])
    local.sync()
    assert is_equal_everywhere(vector(model))
    # Half a step of int8 for changes below 0.02; with low_memory, of bfloat16 for weights below 0.25.
    assert (vector(model) - expected).abs().max() <= (6 * 2**-11 if options == "low memory" else 0.021 / 254)
    resumed, local = made(kind, **OPTIONS[options])
    resumed.load_state_dict(saved[0])
    local.load_state_dict(saved[1])
    for step in range(3, 5):
        learn(kind, resumed, step)
        local.step()
    local.sync()
    assert torch.equal(vector(resumed), vector(model))


def takes_extra_steps_together(rank: int, kind: str) -> None:
    """Ranks of a site would hang in their backward pass if they took different numbers of steps."""
    model, local = made(kind, delay=1, extra_steps=3)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    store = dist.PrefixStore(kind, get_store())
    if rank >= 2:
        store.wait(["late"])
    while local.round < 8:
        optimizer.zero_grad()
        model(torch.randn(2, 100)).sum().backward()
        optimizer.step()
        local.step()
        if local.is_late:
            store.set("late", "")
    local.sync()
    assert is_equal_everywhere(vector(model))
    taken = of_all(torch.tensor(local.stats()["extra_steps"]))
    assert kind == "alone" or (taken[0] == taken[1] > 0 and taken[2] == taken[3])


def sends_one_model(rank: int, kind: str) -> None:
    model, local = made(kind, every=1, outer_optimizer=diloco)
    before, numel = local.bytes_sent, len(vector(model))
    learn(kind, model, 0)
    local.step()
    sent = of_all(torch.tensor(local.bytes_sent - before))
    for ranks in UNEQUAL if "unequal" in kind else MACHINES:
        assert numel < sent[ranks].sum() < 1.15 * numel


def chooses_once(rank: int, kind: str) -> None:
    clock = SimpleNamespace(time=lambda: time.time() * 100 ** (rank % 2))
    for every in ("auto", 2):
        with patch("dance.local_sgd.auto.time", clock):
            model, local = made(kind, every=every, codec="auto")
        for step in range(16):
            learn(kind, model, step)
            local.step()
            choices = [None] * WORLD
            dist.all_gather_object(choices, (local.every, local.delay, str(local.codec)))
            assert len({*choices}) == 1
        local.sync()
        assert is_equal_everywhere(vector(model))


def survives_changes(rank: int, kind: str) -> None:
    """NaN in one shard is raised at all ranks, and a layer is unfrozen at all."""
    model, local = made(kind, every=1)
    first = next(model.parameters()).detach()
    first = first.to_local() if kind.startswith("fsdp") else first
    first[0, 0] = torch.nan if rank == 3 else 0.0
    with pytest.raises(NonFiniteError, match=r"rank (\d, )*3"):
        local.step()
    first[0, 0] = 0.0
    local.sync()
    model, _ = made(kind)
    [*model.parameters()][-2].requires_grad_(False)
    local = LocalSGD(model, every=1)
    model.requires_grad_(True)
    learn(kind, model, 0)
    local.step()
    assert is_equal_everywhere(vector(model))


def loads_single_level(rank: int, kind: str) -> None:
    """The residuals of a snapshot from one level, as released versions saved them, are sent."""
    model, local = made(kind, hierarchical=False, **OPTIONS["sparse"])
    expected = vector(model)
    for step in range(2):
        expected += learn(kind, model, step)
        local.step()
    saved = {k: v for k, v in local.state_dict().items() if k != "shard" and not k.startswith("part")}
    resumed, local = made(kind, **OPTIONS["sparse"])
    resumed.load_state_dict(model.state_dict())
    local.load_state_dict(saved)
    local.sync()
    assert (vector(resumed) - expected).abs().max() < 1e-6


def tensor_parallel(rank: int) -> None:
    """Parameters that all ranks of a site hold in full stay equal beside the shards."""
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    for codec in ("int8", "topk:ratio=0.5"):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8), torch.nn.LayerNorm(8))
        parallelize_module(model, groups()[0]["within"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
        local = LocalSGD(model, every=2, delay=1, codec=codec, sync_codec="int8")
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        torch.manual_seed(rank // 2)
        for _ in range(3):
            (model(torch.randn(4, 8)) * torch.randn(8)).mean().backward()
            optimizer.step()
            local.step()
        local.sync()
        assert is_equal_everywhere(vector(model))


def refusals(rank: int) -> None:
    from torch.distributed.fsdp import fully_shard

    _, local = made("fsdp")
    gather_settings = local.full_state_dict()
    local.load_state_dict(gather_settings)
    with pytest.raises(ValueError, match="local_sgd: the state is of"):
        local.load_state_dict(gather_settings["ranks"][rank ^ 1])
    mesh = DeviceMesh.from_group(groups()[1], "cpu")
    with pytest.raises(ValueError, match="sites of unequal size"):
        LocalSGD(fully_shard(torch.nn.Linear(6, 6), mesh=mesh), every=1)
    _, local = made("ddp, one of each", every="auto", hierarchical=False)
    with pytest.raises(ValueError, match="drift apart"):
        local.step()
    model, local = pickle.loads(pickle.dumps(made("alone, unequal", every=1)))
    learn("alone", model, 0)
    local.step()
    assert is_equal_everywhere(vector(model))


def only_leaders(rank: int) -> None:
    """One rank of each site averages, and the others make no LocalSGD."""
    mesh, _ = groups()
    model = DistributedDataParallel(torch.nn.Linear(4, 4), process_group=mesh.get_group(1))
    if rank % 2 == 0:
        options = {"every": 1, "codec": "none", "group": mesh.get_group("between")}
        with patch.object(sites, "_PATIENCE_S", 0.2), pytest.raises(ValueError, match="hierarchical=False"):
            LocalSGD(model, **options)
        local = LocalSGD(model, hierarchical=False, **options)
        expected = vector(model) + 1.0
        for each in model.parameters():
            each.detach().add_(rank)
        local.step()
        assert torch.allclose(vector(model), expected)


AVERAGES: dict[str, Callable[[int], None]] = {
    f"{options}, {kind}": partial(averages, kind=kind, options=options)
    for kind in KINDS
    for options in (OPTIONS if kind in ("alone, unequal", "ddp, one of each", "fsdp") else ["int8"])
}
CASES: dict[str, Callable[[int], None]] = {
    f"{case.__name__}, {kind}": partial(case, kind=kind)
    for case, kinds in (
        (sends_one_model, KINDS),
        (takes_extra_steps_together, ("alone", "ddp", "fsdp")),
        (chooses_once, ("alone, unequal", "ddp, one of each", "fsdp")),
        (survives_changes, ("alone", "ddp", "fsdp")),
        (loads_single_level, ("alone", "ddp, one of each")),
    )
    for kind in kinds
}
if not hasattr(torch.cpu.Stream, "record_event"):  # FSDP2 of torch 2.6 cannot run a model on a CPU
    CASES = {name: case for name, case in CASES.items() if "fsdp" not in name}
CASES |= {"tensor parallel": tensor_parallel, "refusals": refusals}
CASES["only leaders"] = only_leaders  # last, because ranks have then made unequally many


@patch("dance.local_sgd.shared_model.choose_decay", lambda codec: 1.0)  # residuals then keep all
def _averages(rank: int, world: int) -> list[str]:
    return run_cases(AVERAGES, rank)


@patch("dance.local_sgd.shared_model.choose_decay", lambda codec: 1.0)  # residuals then keep all
def _others(rank: int, world: int) -> list[str]:
    return run_cases(CASES, rank)


@pytest.mark.parametrize("case", AVERAGES | CASES)
def test_sites(case: str) -> None:
    assert all(case in passed for passed in run_once(_others if case in CASES else _averages, WORLD))
