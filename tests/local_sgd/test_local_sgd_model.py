"""Local SGD follows a model that changes under it, and notices ranks that were resumed wrongly."""

from __future__ import annotations

import copy
import io
import pickle
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from processes import run_once
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel

from dance.local_sgd import LocalSGD, OuterSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]

STEPS, CHANGED = 12, 5
SPARSE = "topk:ratio=0.015625,values=sign"


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b, self.frozen = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 8).requires_grad_(False)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(4))
        self.register_buffer("mean", torch.zeros(4))


def seeded(make: Callable[[], nn.Module], seed: int = 7) -> nn.Module:
    torch.manual_seed(seed)
    return make()


def loaded(module: nn.Module, **options: Any) -> None:
    module.load_state_dict(seeded(lambda: nn.Linear(8, 8)).state_dict(), **options)


def resized(model: Net, rank: int) -> None:
    model.a.weight.data = torch.ones(12, 8)


# What happens to the model once, before a step in the middle of a round.
ONCE: dict[str, Callable[[Net, int], Any]] = {
    "nothing": lambda model, rank: None,
    "frozen": lambda model, rank: model.a.requires_grad_(False),
    "frozen at one rank": lambda model, rank: model.a.requires_grad_(rank > 0),
    "unfrozen": lambda model, rank: model.frozen.requires_grad_(True),
    "unfrozen at one rank": lambda model, rank: model.frozen.requires_grad_(rank == 0),
    "layer replaced": lambda model, rank: setattr(model, "a", seeded(lambda: nn.Linear(8, 8), rank)),
    "layer added": lambda model, rank: setattr(model, "c", seeded(lambda: nn.Linear(3, 5))),
    "layer removed": lambda model, rank: delattr(model, "b"),
    "resized": resized,
    "wrapped": lambda model, rank: setattr(model, "a", nn.Sequential(model.a)),
    "wrapped at one rank": lambda model, rank: rank or setattr(model, "a", checkpoint_wrapper(model.a)),
    "loaded": lambda model, rank: loaded(model.a),
    "loaded by assignment": lambda model, rank: loaded(model.a, assign=True),
    "frozen layer loaded": lambda model, rank: loaded(model.frozen),
    "buffer resized": lambda model, rank: setattr(model, "mean", torch.full((6,), 1.0 * rank)),
}
# What happens in every step.
ALWAYS: dict[str, Callable[[Net, int], Any]] = {
    "buffer assigned": lambda model, rank: setattr(model, "mean", model.mean + rank),
    "mask changes": lambda model, rank: model.mask.add_(rank),
    "moving average": lambda model, rank: model.frozen.weight.data.add_(0.01 * rank),
    "toggled": lambda model, rank: (model.b.weight.data.add_(0.01 * rank), model.b.requires_grad_(False)),
    "infinite parameter": lambda model, rank: None,
}
WAYS: dict[str, dict[str, Any]] = {
    "waiting": {"codec": "none"},
    "delay": {"codec": "none", "delay": 2},
    "int8": {"codec": "int8", "delay": 1},
    "low memory": {"codec": "int8", "delay": 2, "low_memory": True},
    "outer optimizer": {"codec": "none", "outer_optimizer": partial(torch.optim.SGD, lr=1.0)},
    "momentum": {"codec": "none", "outer_optimizer": partial(OuterSGD, lr=1.0, momentum=1e-9)},
}


def move(model: nn.Module, rank: int) -> None:
    """An inner step that does not depend on the weights, so averaging early or late is the same."""
    for each in model.parameters():
        if each.requires_grad:
            each.data += 0.01 * (1 + rank) * torch.arange(each.numel()).view_as(each).cos()


def values(model: nn.Module) -> list[np.ndarray]:
    return [each.clone().numpy() for each in model.state_dict().values()]


def changing(rank: int, change: str, way: dict[str, Any] | None) -> list[np.ndarray]:
    """The model at the end; without a ``way`` this rank trains alone."""
    model = Net()
    if change == "infinite parameter":
        model.b.bias.data[3] = -torch.inf
    local = None if way is None else LocalSGD(model, every=4, **way)
    for step in range(STEPS):
        if change in ALWAYS or step == CHANGED:
            (ONCE | ALWAYS)[change](model, rank)
        move(model, rank)
        if local is not None:
            local.step()
    if local is not None:
        local.sync()
    return values(model)


def told(body: Callable[[], Any]) -> str:
    """Returns the error or the warnings of ``body``."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            body()
        except ValueError as error:
            return f"error {error}"
    return " | ".join(str(each.message) for each in caught if "local_sgd" in str(each.message))


def train(model: nn.Module, local: LocalSGD, steps: int) -> None:
    for _ in range(steps):
        move(model, dist.get_rank())
        local.step()


def resumed(rank: int, how: str) -> None:
    model = Net()
    local, saved = LocalSGD(model, every=4, delay=2), []
    for steps in (6, 4, 1):
        train(model, local, steps)
        saved.append(copy.deepcopy((model.state_dict(), local.state_dict())))
    weights, state = saved[{"other round": rank, "other step": 1 + rank}.get(how, 0)]
    if how == "other start":
        state["start"]["a.bias"] += rank
    model = Net()
    local = LocalSGD(torch.compile(model, backend="eager") if how == "compiled" else model, every=4, delay=2)
    if not how.endswith("later"):
        model.load_state_dict(weights)
    local.load_state_dict(state)
    if how == "copied later":
        for name, each in model.state_dict().items():
            each.copy_(weights[name])
    elif how.endswith("later"):
        model.load_state_dict(weights)
    train(model, local, 6)
    local.sync()


def resumed_from_full_state(rank: int, how: str) -> list[bytes] | str:
    """Returns the ends of an unbroken and a resumed run, or the refusal of this rank."""
    model, again = Net(), Net()
    local, other = (LocalSGD(each, every=4) for each in (model, again))
    train(model, local, 2)
    if how == "synced":
        local.sync()
    weights, state = [copy.deepcopy(model.state_dict())], local.full_state_dict()
    if how != "own":
        dist.broadcast_object_list(weights, 0)
    loads = [partial(again.load_state_dict, *weights), partial(other.load_state_dict, state)]
    for call in (*(reversed(loads) if how == "one model later" else loads), partial(train, again, other, 1)):
        if refusal := told(call):
            return refusal
    if how.startswith("one model"):
        return ""  # rank 0 has its own model
    train(model, local, 6)
    train(again, other, 5)
    return [b"".join(each.tobytes() for each in values(net)) for net in (model, again)]


def misused(rank: int, how: str) -> None:
    model = Net()
    if "DDP" in how:
        group = dist.new_subgroups(1)[0] if how == "DDP within a site" else None
        ddp = DistributedDataParallel(model, process_group=group)
    local = LocalSGD(ddp if how == "DDP" else model, every=2, codec="int8")
    if how == "buffer at one rank" and rank == 0:
        model.register_buffer("late", torch.ones(3))
    elif how == "other codecs":
        local.codec = ("int8", "sign")[rank]
    train(model, local, 4)
    local.sync()


def unfrozen_and_resumed(rank: int) -> bool:
    def go(model: Net, local: LocalSGD) -> bytes:
        train(model, local, 7)
        return b"".join(each.tobytes() for each in values(model))

    model, again = Net(), Net()
    local, other = (LocalSGD(each, every=4, delay=2, codec="eden:bits=2") for each in (model, again))
    for each in (model, again):
        each.frozen.requires_grad_(True)
    train(model, local, 7)
    again.load_state_dict(model.state_dict())
    other.load_state_dict(local.state_dict())
    return go(model, local) == go(again, other)


def loaded_after_the_constructor(rank: int) -> tuple[float, int]:
    """How far a sparse round leaves the weights from those that were loaded, and its bytes."""
    model, pretrained = seeded(lambda: nn.Linear(256, 256), 1), seeded(lambda: nn.Linear(256, 256))
    local = LocalSGD(model, every=1, codec=SPARSE)
    model.load_state_dict(pretrained.state_dict())
    local.step()
    file = io.BytesIO()
    pickle.dump(model, file)
    assert b"dance." not in file.getvalue()
    pickle.loads(file.getvalue()).load_state_dict(model.state_dict())
    return float((model.weight - pretrained.weight).detach().abs().max()), local.bytes_sent


def replaced_after_the_constructor(rank: int) -> list[float]:
    """How far a round leaves the weights from those that rank 0 has loaded, or that all have written."""
    distances = []
    for codec in ("int8", SPARSE):
        model, pretrained = seeded(lambda: nn.Linear(64, 64), 1), seeded(lambda: nn.Linear(64, 64))
        local = LocalSGD(model, every=1, codec=codec)
        if codec == SPARSE:
            model.weight.data.copy_(pretrained.weight)
        elif rank == 0:
            model.load_state_dict(pretrained.state_dict())
        local.step()
        distances.append(float((model.weight - pretrained.weight).detach().abs().max()))
    return distances


RESUMES = {
    "right": ("", ""),
    "right later": ("", ""),
    "copied later": ("", ""),
    "compiled": ("", ""),
    "other round": ("ranks differ in their round: 2 at rank 0, 3 at rank 1",) * 2,
    "other step": ("error local_sgd",) * 2,
    "other start": ("ranks differ in their start",) * 2,
}
FULL_RESUMES = ("own", "synced", "one model", "one model later")
MISUSES = {
    "DDP": "dance.integrations.attach",
    "inside DDP": "dance.integrations.attach",
    "DDP within a site": "",
    "buffer at one rank": "ranks differ in 'late'",
    "other codecs": "different codecs",
}


def work(rank: int, world: int) -> dict[Any, Any]:
    found: dict[Any, Any] = {}
    for change in ONCE | ALWAYS:
        for name, way in {"alone": None, **WAYS}.items():
            found[change, name] = changing(rank, change, way)
    found |= {("resume", how): told(partial(resumed, rank, how)) for how in RESUMES}
    found |= {("misuse", how): told(partial(misused, rank, how)) for how in MISUSES}
    found |= {("full", how): resumed_from_full_state(rank, how) for how in FULL_RESUMES}
    jobs = (unfrozen_and_resumed, loaded_after_the_constructor, replaced_after_the_constructor)
    return found | {job.__name__: job(rank) for job in jobs}


ran = partial(run_once, work, 2)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("change", ONCE | ALWAYS)
def test_ranks_end_with_the_mean_of_what_they_would_have_alone(change: str, way: str) -> None:
    one, two = (answers[change, way] for answers in ran())
    assert [each.tobytes() for each in one] == [each.tobytes() for each in two]
    # Tens of float32 roundings below 16; int8 leaves half a level of a change that is below 0.16.
    bound = 50 * 2**-21 + (0.16 / 254 if WAYS[way]["codec"] == "int8" else 0.0)
    for found, *alone in zip(one, *(answers[change, "alone"] for answers in ran()), strict=True):
        np.testing.assert_allclose(found, np.mean(alone, axis=0), rtol=0, atol=bound)


@pytest.mark.parametrize("how", RESUMES)
def test_a_wrong_resume_is_noticed_and_a_right_one_is_not(how: str) -> None:
    for answers, words in zip(ran(), RESUMES[how], strict=True):
        assert words in answers["resume", how]
        assert words or not answers["resume", how]


@pytest.mark.parametrize("how", FULL_RESUMES)
def test_a_full_state_resumes_exactly_or_is_refused(how: str) -> None:
    first, second = (answers["full", how] for answers in ran())
    if how.startswith("one model"):
        assert first == ""
        assert "another rank's model" in second
    else:
        assert all(unbroken == resumed for unbroken, resumed in (first, second))


@pytest.mark.parametrize("how", MISUSES)
def test_users_are_told_the_remedy(how: str) -> None:
    for answers in ran():
        assert MISUSES[how] in answers["misuse", how]
        assert MISUSES[how] or not answers["misuse", how]


def test_a_run_with_an_unfrozen_layer_resumes_with_equal_bits() -> None:
    assert all(answers["unfrozen_and_resumed"] for answers in ran())


def test_weights_that_one_rank_loads_or_all_overwrite_are_the_start() -> None:
    assert [answers["replaced_after_the_constructor"] for answers in ran()] == [[0.0, 0.0]] * 2


def test_weights_loaded_after_the_constructor_are_the_start() -> None:
    for answers in ran():
        distance, sent = answers["loaded_after_the_constructor"]
        assert distance == 0.0
        assert sent < 256 * 256 / 10
