"""`Checkpoints` deletes only what it has continued or written, and gives back what was saved or says so."""

from __future__ import annotations

import collections
import copy
import random
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LinearLR, MultiStepLR, SequentialLR

from dance.elastic import Checkpoints


def _files(folder: Path) -> set[bytes]:
    return {path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def _long_run(folder: Path, **more: Any) -> nn.Module:
    model = nn.Linear(3, 3)
    saved = Checkpoints(folder, model=model, **more)
    for step in (2, 9):
        saved.save(step)
    return model


def test_a_run_that_does_not_resume_deletes_nothing_of_the_earlier_one(tmp_path: Path) -> None:
    _long_run(tmp_path)
    before, model = _files(tmp_path), nn.Linear(3, 3)
    saved = Checkpoints(tmp_path, keep=1, model=model)
    with pytest.warns(UserWarning, match=r"step 2, 9; they are now in .*previous-"):
        saved.save(2)
    for step in range(3, 8):
        saved.save(step)
    assert before <= _files(tmp_path)
    assert sorted(path.name for path in tmp_path.glob("step-*")) == ["step-00000006", "step-00000007"]
    again = nn.Linear(3, 3)
    assert Checkpoints(tmp_path, model=again).resume() == 7
    assert torch.equal(again.weight, model.weight)


def test_parts_that_were_not_loaded_are_kept(tmp_path: Path) -> None:
    _long_run(tmp_path, teacher=nn.Linear(2, 2))
    before, saved = _files(tmp_path), Checkpoints(tmp_path, keep=1, model=nn.Linear(3, 3))
    assert saved.resume() == 9
    with pytest.warns(UserWarning, match="previous-"):
        saved.save(10)
    for step in (11, 12):
        saved.save(step)
    assert before <= _files(tmp_path)


def test_a_part_that_is_missing_is_named(tmp_path: Path) -> None:
    trained, model = _long_run(tmp_path), nn.Linear(3, 3)
    with pytest.raises(ValueError, match="has no net, but model"):
        Checkpoints(tmp_path, net=model).resume()
    extended = Checkpoints(tmp_path, model=model, teacher=nn.Linear(2, 2))
    with pytest.raises(ValueError, match="has no teacher, which would start anew"):
        extended.resume()
    assert Checkpoints(tmp_path, model=model).resume() == 9  # the remedy
    with pytest.warns(UserWarning, match="previous-"):
        extended.save(10)
    assert extended.resume() == 10
    assert torch.equal(model.weight, trained.weight)


def test_a_path_may_begin_at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Checkpoints("~/saved", model=nn.Linear(1, 1)).save(1)
    assert [path.name for path in tmp_path.iterdir()] == ["saved"]


class _Pair(NamedTuple):
    first: int
    second: str


class _Settings(dict[str, int]):
    pass


class _Holder:
    def __init__(self, state: Any) -> None:
        self.state = state

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state: Any) -> None:
        self.state = state


def test_values_come_back_with_their_types(tmp_path: Path) -> None:
    """`repr` shows types, dtypes and order; the state that it is loaded into has only the user's classes."""
    state = {
        "counter": collections.Counter([3, 3, 6]),
        "lists": collections.defaultdict(list, {"a": [1]}),
        "ordered": collections.OrderedDict(b=1, a=2),
        "recent": collections.deque([1.5, float("inf")], maxlen=3),
        "sets": [{1, 2}, frozenset({"a"})],
        "numpy": [np.random.RandomState(0).get_state(), np.float32(0.1), np.array(3), np.arange(4)[::-1]],
        "python": [random.Random(0).getstate(), b"\x00\xff", 1j, 2**80],
        "torch": [torch.Size([2, 3]), torch.bfloat16, torch.device("cpu")],
        "own": (_Pair(1, "a"), _Settings(a=1)),
    }
    Checkpoints(tmp_path, part=_Holder(copy.deepcopy(state))).save(1)
    fresh = _Holder({"own": (_Pair(0, ""), _Settings())})
    Checkpoints(tmp_path, part=fresh).resume()
    assert repr(fresh.state) == repr(state)
    assert type(fresh.state["own"][1]) is _Settings


class _Versioned(nn.Linear):
    _version = 7
    seen: int | None = None

    def _load_from_state_dict(self, state: Any, prefix: str, metadata: Any, *rest: Any) -> None:
        self.seen = metadata.get("version")
        super()._load_from_state_dict(state, prefix, metadata, *rest)


def test_a_module_learns_the_version_that_saved_it(tmp_path: Path) -> None:
    Checkpoints(tmp_path, model=_Versioned(1, 1)).save(1)
    Checkpoints(tmp_path, model=(model := _Versioned(1, 1))).resume()
    assert model.seen == 7


def test_nested_schedulers_go_on(tmp_path: Path) -> None:
    def rates(steps: int) -> list[float]:
        optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=1.0)
        both = [LinearLR(optimizer, 0.5, total_iters=2), MultiStepLR(optimizer, [2], gamma=0.25)]
        schedule = SequentialLR(optimizer, both, [2])
        saved, found = Checkpoints(tmp_path, optimizer=optimizer, schedule=schedule), []
        for _ in range(saved.resume(), steps):
            optimizer.step()
            schedule.step()
            found.append(optimizer.param_groups[0]["lr"])
        saved.save(steps)
        return found

    assert rates(1) + rates(5) == [0.75, 1.0, 1.0, 0.25, 0.25]
