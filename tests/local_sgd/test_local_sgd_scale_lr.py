"""``scale_lr``: against DDP itself, and against an optimizer whose rate is multiplied by hand."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from functools import partial
from signal import SIGKILL
from typing import Any

import pytest
import torch
import torch.distributed as dist
from faults import SILENCE_S, nodes
from processes import run_once
from tiers import slow_except
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Adam, AdamW

from dance.codecs.dense import DENSE
from dance.distributed.members import Members
from dance.local_sgd import LocalSGD
from dance.local_sgd.learning_rate import RateScale
from dance.step_hooks import register_inner_pre_hook

RATE, DECAY, NUMEL = 2.0**-7, 2.0**-3, 20_000
CASES: dict[str, dict[str, Any]] = {kind.examples[0]: {"codec": kind.examples[0]} for kind in DENSE}
CASES |= {"delay": {"delay": 1}, "low memory": {"low_memory": True}, "bfloat16": {"dtype": torch.bfloat16}}


def _descent(rank: int, kind: Any, way: str) -> float:
    """How far weights move in 60 steps if each gradient is 0.1 plus a noise of 1."""
    model = nn.Linear(NUMEL, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = kind(model.parameters(), RATE)
    net = DistributedDataParallel(model) if way == "DDP" else model
    local = None if way == "DDP" else LocalSGD(model, every=20, scale_lr=way == "scaled" and optimizer)
    torch.manual_seed(rank)
    for _ in range(60):
        optimizer.zero_grad()
        net(0.1 + torch.randn(NUMEL)).backward()
        optimizer.step()
        if local is not None:
            local.step()
    return -model.weight.mean().item()


def _trained(rank: int, way: str, dtype: torch.dtype = torch.float32, **options: Any) -> list[float]:
    """The weights after 7 steps, with a scheduler that derives each rate from the one before."""

    def made() -> tuple[Any, ...]:
        torch.manual_seed(0)
        model = nn.Linear(40, 30).to(dtype)
        by_hand = math.sqrt(dist.get_world_size()) if way == "by hand" else 1.0
        optimizer = AdamW(model.parameters(), RATE * by_hand, weight_decay=DECAY * (1.0 / by_hand))
        local = LocalSGD(model, every=2, scale_lr=way != "by hand" and optimizer, **options)
        return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5), local

    parts = made()
    for step in range(7):
        if step == 3 and way == "resumed":
            states, parts = copy.deepcopy([each.state_dict() for each in parts]), made()
            for each, state in zip(parts, states, strict=True):
                each.load_state_dict(state)
        if step == 3 and way == "copied":
            parts = copy.deepcopy(parts)
        model, optimizer, scheduler, local = parts
        torch.manual_seed(10 * step + rank)
        optimizer.zero_grad()
        model(torch.randn(4, 40, dtype=dtype)).square().mean().backward()
        optimizer.step()
        scheduler.step()
        local.step()
    local.sync()
    return model.weight.flatten().tolist()


def _error(call: Callable[[], object]) -> str:
    try:
        call()
    except ValueError as error:
        return str(error)
    return ""


def _life(rank: int) -> dict[str, Any]:
    model = nn.Linear(2, 2)
    optimizer = Adam(model.parameters())
    found: dict[str, Any] = {"differ": _error(partial(LocalSGD, model, every=9, scale_lr=rank == 0))}
    local = LocalSGD(model, every=9, scale_lr=True)
    found["lacking"] = _error(local.step)
    local.add_optimizer(optimizer)
    found["added"] = _error(local.step), local.stats()["lr_scale"]
    local.close()
    return found | {"closed": local.stats()["lr_scale"]}


def _results(rank: int, world: int) -> dict[Any, Any]:
    found: dict[Any, Any] = _life(rank)
    found |= {(k, way): _descent(rank, k, way) for k in (Adam, SGD) for way in ("DDP", "scaled", "plain")}
    for name, options in CASES.items():
        found[name] = [_trained(rank, way, **options) for way in ("by hand", "scaled", "resumed", "copied")]
    return found


@pytest.mark.processes
@pytest.mark.parametrize("world", slow_except([2, 3], 2))
class TestRanks:
    def test_the_mean_moves_as_far_as_under_ddp(self, world: int) -> None:
        for found in run_once(_results, world):
            # Adam divides by sqrt(0.01 + 1 / N) under DDP, and by sqrt(1.01 / N) here: 1 % at three ranks.
            assert found[Adam, "scaled"] == pytest.approx(found[Adam, "DDP"], rel=0.02)
            assert found[Adam, "plain"] == pytest.approx(found[Adam, "DDP"] / math.sqrt(world), rel=0.02)
            assert found[SGD, "scaled"] == found[SGD, "plain"] == pytest.approx(found[SGD, "DDP"], rel=1e-3)

    @pytest.mark.parametrize("case", CASES)
    def test_all_ranks_have_the_bits_of_a_rate_set_by_hand_also_if_resumed(
        self, case: str, world: int
    ) -> None:
        first, *others = (weights for found in run_once(_results, world) for weights in found[case])
        assert all(each == first for each in others)

    def test_it_needs_an_optimizer_and_all_ranks_and_ends_on_close(self, world: int) -> None:
        for found in run_once(_results, world):
            assert "ranks differ in scale_lr" in found["differ"]
            assert "call add_optimizer" in found["lacking"]
            assert (found["added"], found["closed"]) == (("", math.sqrt(world)), 1.0)


def _of_sites(rank: int, world: int) -> list[float]:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    mesh = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("between", "within"))
    unequal = [dist.new_group(each) for each in ([0], [1, 2, 3])][rank > 0]
    found = []
    for wrap, group in [
        (lambda model: model, mesh),
        (partial(DistributedDataParallel, process_group=mesh.get_group("within")), None),
        (partial(DistributedDataParallel, process_group=unequal), None),
        (partial(fully_shard, mesh=mesh["within"]), None),
        (partial(fully_shard, mesh=mesh["within"]), mesh.get_group("between")),
    ]:
        model = wrap(nn.Linear(4, 4))
        local = LocalSGD(model, every=2, group=group, scale_lr=Adam(model.parameters()))
        found.append(local.stats()["lr_scale"] ** 2)
    return found


@pytest.mark.processes
def test_ranks_that_train_one_model_together_count_as_one() -> None:
    for rank, found in enumerate(run_once(_of_sites, 4)):
        assert found == pytest.approx([4, 2, 4 / 3 if rank else 4, 2, 2])


def _steps(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Says how long Adam's step is for a constant gradient, in units of its rate, in each round."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    weight = nn.Parameter(torch.zeros(1))
    optimizer, weight.grad = Adam([weight], RATE), torch.ones(1)
    members = Members(store, node, (0, 1, 2), timeout_s=SILENCE_S)
    local = LocalSGD({"w": weight}, every=1, members=members, scale_lr=optimizer)
    while True:
        before = weight.item()
        optimizer.step()
        say((before - weight.item()) / RATE)
        hear()
        local.step()


@pytest.mark.processes
def test_the_factor_follows_the_nodes_that_are_present() -> None:
    with nodes(_steps, 0, 1, 2) as run:
        assert run.next(0, 1, 2) == pytest.approx([math.sqrt(3)] * 3, rel=1e-5)
        run.signal(SIGKILL, 2)
        run.tell(None, 0, 1)
        assert run.next(0, 1) == pytest.approx([math.sqrt(2)] * 2, rel=1e-5)


class Nested(AdamW):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


class Wrapper(torch.optim.Optimizer):
    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer


def _seen_in_a_step(optimizer: Any) -> tuple[float, float]:
    seen, group = [], optimizer.param_groups[0]
    with register_inner_pre_hook(
        optimizer, lambda *_: seen.append((float(group["lr"]), group["weight_decay"]))
    ):
        optimizer.step()
    assert (float(group["lr"]), group["weight_decay"]) == (RATE, DECAY)
    return seen[0]


@pytest.mark.parametrize(
    ("kind", "rate", "decay"),
    [
        (AdamW, 2.0, 0.5),
        (Nested, 2.0, 0.5),
        (lambda params, lr, **more: AdamW(params, torch.tensor(lr), **more), 2.0, 0.5),
        (torch.optim.Adafactor, 2.0, 0.5),
        (partial(torch.optim.RAdam, decoupled_weight_decay=True), 2.0, 0.5),
        (Adam, 2.0, 1.0),
        (torch.optim.RMSprop, 2.0, 1.0),
        (SGD, 1.0, 1.0),
        (torch.optim.ASGD, 1.0, 1.0),
    ],
)
def test_settings_change_only_within_a_step(kind: Any, rate: float, decay: float) -> None:
    AdamW([torch.zeros(1)])  # gives the base class of Nested a step with hooks, too
    optimizer = kind([torch.zeros(1)], RATE, weight_decay=DECAY)
    scales = [RateScale(9, [optimizer]), RateScale(4, [optimizer, Wrapper(optimizer)])]  # the last one counts
    with register_inner_pre_hook(optimizer, lambda *_: 1 / 0), pytest.raises(ZeroDivisionError):
        optimizer.step()
    assert _seen_in_a_step(optimizer) == (rate * RATE, decay * DECAY)
    scales.clear()
    assert _seen_in_a_step(optimizer) == (RATE, DECAY)


@pytest.mark.parametrize("given", [2.0, "auto", [None], AdamW])
def test_scale_lr_takes_only_optimizers(given: Any) -> None:
    with pytest.raises(ValueError, match="expected scale_lr to be the inner optimizer"):
        LocalSGD(nn.Linear(1, 1), every=1, scale_lr=given)
