"""Local SGD with ``extra_steps``. The slow rank waits for signals of the others, so no test needs a clock."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from itertools import count
from signal import SIGKILL
from typing import Any

import pytest
import torch
import torch.distributed as dist
from faults import SILENCE_S, nodes
from processes import run_once
from torch import nn

import dance.distributed as dd
from dance.distributed.groups.torch_internals import get_store
from dance.distributed.members import Members
from dance.errors import NonFiniteError
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes
WORLD = 3
SLOW = 2
EXTRA = 2
CHANGE = 2.0**-6
START = 0.25
_RUNS = count()


def make(dtype: torch.dtype = torch.float32, **options: Any) -> tuple[nn.Linear, LocalSGD]:
    """Returns a model with a column for each rank, which only that rank changes."""
    model = nn.Linear(WORLD, 8, bias=False, dtype=dtype)
    nn.init.constant_(model.weight, START)  # zeros would look pruned
    return model, LocalSGD(model, **{"every": 2, "delay": 1, "extra_steps": EXTRA} | options)


def take_step(model: nn.Linear, local: LocalSGD) -> None:
    model.weight.data[:, dist.get_rank()] += CHANGE
    local.step()


def train(model: nn.Linear, local: LocalSGD, steps: int) -> None:
    """The slow rank sends each message only when the others have taken all their extra steps for it."""
    store = dist.PrefixStore(f"run {next(_RUNS)}", get_store())
    rank = dist.get_rank()
    for step in range(steps):
        if rank == SLOW or step == 0:
            local.state_dict()  # waits for the pending message
        if rank == SLOW and step + 1 < steps:
            store.wait([f"{peer} {step + 1}" for peer in range(SLOW)])
        if rank != SLOW and step > 0:
            for _ in range(EXTRA):
                take_step(model, local)
                assert local.is_late
            store.set(f"{rank} {step}", "")
        take_step(model, local)
        assert not local.is_late


def assert_equal_everywhere(value: object) -> None:
    values = [None] * WORLD
    dist.all_gather_object(values, value)
    assert values == [value] * WORLD


def all_ranks_move_the_model_equally_far(**options: Any) -> None:
    model, local = make(**options)
    train(model, local, 40)
    stats = local.stats()
    local.sync()
    assert_equal_everywhere(model.weight.tolist())
    is_slow = dist.get_rank() == SLOW
    assert (stats["steps"], stats["extra_steps"]) == (40, 0 if is_slow else 39 * EXTRA)
    # Paces 3, 3 and 1 give shares of 1/5, 1/5 and 3/5, so each column moves by 3/5 of a change in a step.
    # The plain mean, with 1 and 1/3, holds for the first two steps, which bounds the difference.
    assert stats["weight"] == pytest.approx(1.8 if is_slow else 0.6)
    assert ((model.weight.float() - START) / CHANGE - 40 * 0.6).abs().max() <= 2.0


def loops_that_count_extra_steps_still_end_with_one_model() -> None:
    model, local = make(every=4, delay=2, lockstep=True, codec="none")
    is_slow = dist.get_rank() == SLOW
    for _ in range(13 if is_slow else 1):
        local.state_dict()
        take_step(model, local)
    if is_slow:
        local.sync()
    else:
        with pytest.warns(UserWarning, match="is_late is False"):
            local.sync()
    assert_equal_everywhere((model.weight.tolist(), local.round, local.stats()["steps"], local.in_sync))
    assert (WORLD * (model.weight[0] - START) / CHANGE).tolist() == pytest.approx([1, 1, 13], rel=1e-5)


def resumes_with_a_message_in_flight() -> None:
    model, local = make()
    train(model, local, 5)
    weights = deepcopy(model.state_dict())
    state = local.state_dict()
    copies = [pickle.loads(pickle.dumps((model, local))), make(), make(extra_steps=0)]
    for model, local in copies[1:]:
        model.load_state_dict(weights)
        local.load_state_dict(state)
    for model, local in copies[:2]:
        train(model, local, 4)
        assert local.stats()["steps"] == 9
        local.state_dict()
    for model, local in copies:
        local.sync()
        assert_equal_everywhere(model.weight.tolist())
    assert torch.equal(copies[0][0].weight, copies[1][0].weight)


def survives_a_new_layer_and_nan() -> None:
    model, local = make()
    train(model, local, 3)
    model.bias = nn.Parameter(torch.full((8,), float(dist.get_rank())))
    while local.round < 4:
        take_step(model, local)
    model.weight.data[0, 0] = torch.nan if dist.get_rank() else START
    with pytest.raises(NonFiniteError):
        local.sync()
    model.weight.data[0, 0] = START
    local.sync()
    assert_equal_everywhere(model.weight.tolist())
    assert model.bias.tolist() == [1.0] * 8


def refuses_what_would_hang() -> None:
    with pytest.raises(ValueError, match="ranks differ in extra_steps"):
        make(extra_steps=dist.get_rank())
    model, local = make()
    _, second_local = make()
    if dist.get_rank() == SLOW:
        get_store().wait(["refused 0", "refused 1"])
    take_step(model, local)
    if dist.get_rank() != SLOW:
        take_step(model, local)
    second_local.step()
    if dist.get_rank() != SLOW:
        with pytest.raises(ValueError, match="used in an extra step"):
            local.step()
        get_store().set(f"refused {dist.get_rank()}", "")
    local.sync()


def collectives_of_the_script_keep_their_order() -> None:
    """The slow rank calls them before its first message, and the others after it, in an extra step."""
    model, local = make()
    if dist.get_rank() != SLOW:
        take_step(model, local)
        take_step(model, local)
        assert local.is_late
    total = torch.ones(8)
    dist.all_reduce(total)
    dd.all_reduce(total, codec="bf16", min_bytes=0)
    assert total.tolist() == [WORLD * WORLD] * 8
    take_step(model, local)
    local.sync()


CASES: dict[str, Callable[[], None]] = {
    "int8": all_ranks_move_the_model_equally_far,
    "auto": partial(all_ranks_move_the_model_equally_far, codec="auto"),
    "bfloat16": partial(all_ranks_move_the_model_equally_far, dtype=torch.bfloat16),
    "low memory": partial(all_ranks_move_the_model_equally_far, low_memory=True, codec="int4"),
    "unequal loops": loops_that_count_extra_steps_still_end_with_one_model,
    "resume": resumes_with_a_message_in_flight,
    "changes": survives_a_new_layer_and_nan,
    "collectives": collectives_of_the_script_keep_their_order,
    "refusals": refuses_what_would_hang,
}


def run_cases(rank: int, world: int) -> list[str]:
    for case in CASES.values():
        case()
    return list(CASES)


@pytest.mark.parametrize("case", CASES)
def test_extra_steps(case: str) -> None:
    assert all(case in passed for passed in run_once(run_cases, WORLD))


@pytest.mark.parametrize(
    "options", [{"extra_steps": -1}, {"extra_steps": True}, {"delay": 0}, {"every": "auto"}]
)
def test_invalid_settings_name_a_remedy(options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"extra_steps.*; pass"):
        make(**options)


def train_as_member(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    members = Members(store, node, range(WORLD), timeout_s=SILENCE_S)
    model = nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters())
    local = LocalSGD(model, every=2, delay=1, extra_steps=EXTRA, scale_lr=optimizer, members=members)

    def train_until(is_reached: Callable[[], bool]) -> None:
        while not is_reached():
            optimizer.zero_grad()
            model(torch.randn(2, 4) + node).square().sum().backward()
            optimizer.step()
            local.step()

    def report() -> None:
        local.sync()
        say((round(local.stats()["lr_scale"] ** 2), local.stats()["steps"], model.weight.tolist()))

    if local.round == 0:
        train_until(lambda: local.round >= 2 + node)  # node 0 follows the others when the slow one is lost
        if node == SLOW:
            say("stalls")
            hear()
        report()
        train_until(lambda: len(local.nodes) == WORLD)
    last_round = local.round + 3
    train_until(lambda: local.round >= last_round)
    report()
    hear()


def test_members_end_with_one_model_when_a_node_is_killed_and_when_it_returns() -> None:
    with nodes(train_as_member, *range(WORLD)) as run:
        assert run.next(SLOW) == ["stalls"]
        run.signal(SIGKILL, SLOW)
        first, second = run.next(0, 1)
        assert first == second
        assert first[0] == 2
        run.start(SLOW)
        first, second, third = run.next(*range(WORLD))
        assert first == second == third
        assert first[0] == WORLD
