"""Checkpoints: loaded by other numbers of ranks, after damage and kills, and from disks of their own."""

from __future__ import annotations

import contextlib
import random
import shutil
import time
import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from processes import forkserver, run_ranks
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import dance
from dance.base.packing import Piece, pack, unpack
from dance.elastic import Checkpoints
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes

ULP = 2.0**-24  # the largest relative error of one rounding to float32

Arrays = dict[str, np.ndarray]


def arrays(tensors: Mapping[str, torch.Tensor]) -> Arrays:
    return {name: each.detach().numpy().copy() for name, each in tensors.items()}


def momenta(optimizer: torch.optim.Optimizer) -> Arrays:
    """In the order of the parameters, unsharded."""
    found = optimizer.state_dict()["state"]
    buffers = {str(key): each["momentum_buffer"] for key, each in found.items()}
    return arrays({k: v.full_tensor() if hasattr(v, "full_tensor") else v for k, v in buffers.items()})


class Run:
    """A way to train, its checkpoints and what its ranks owe."""

    def __init__(self, kind: str, folder: str, rank: int, world: int) -> None:
        torch.manual_seed(0)
        self.model: nn.Module = nn.Sequential(nn.Linear(10, 33), nn.Tanh(), nn.Linear(33, 5))
        self.local = None
        if kind == "fsdp":
            from sharded_net import sharded

            self.model = sharded(world)
            self.state: Any = dance.fsdp.attach(self.model, "int4", min_bytes=0)
        elif kind == "ddp":
            self.run: nn.Module = DistributedDataParallel(self.model)
            self.state = dance.ddp.attach(self.run, "int4", min_bytes=0)
        else:
            self.state = self.local = LocalSGD(self.model, every=2, codec="topk:ratio=0.1")
        self.call = self.run if kind == "ddp" else self.model
        trained = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = torch.optim.SGD(trained, lr=0.1, momentum=0.9)
        self.rank = rank
        self.saved = Checkpoints(folder, model=self.model, optimizer=self.optimizer, state=self.state)

    def train(self, first: int, end: int) -> None:
        for step in range(first, end):
            generator = torch.Generator().manual_seed(1000 * step + self.rank)
            self.optimizer.zero_grad()
            (self.call(torch.randn(8, 10, generator=generator)) - 1).square().mean().backward()
            self.optimizer.step()
            if self.local is not None:
                self.local.step()

    def told(self) -> dict[str, Arrays]:
        weights = dict(self.model.named_parameters())
        whole = {k: v.full_tensor() if hasattr(v, "full_tensor") else v for k, v in weights.items()}
        state = self.state.state_dict()
        owed = (state["feedback"] if self.local else state if "residuals" in state else {})["residuals"]
        owed = owed.get("residuals", owed)  # DDP's are one level deeper
        return {"weights": arrays(whole), "momenta": momenta(self.optimizer), "owed": arrays(owed)}


KINDS = ["ddp", "fsdp", "local"]


def begin(rank: int, world: int, folder: str) -> dict[str, dict[str, Arrays]]:
    """Trains and saves."""
    told = {}
    for kind in KINDS:
        run = Run(kind, f"{folder}/{kind}", rank, world)
        assert run.saved.resume() == 0
        run.train(0, 4)
        run.saved.save(4)
        told[kind] = run.told()
    return told


def go_on(rank: int, world: int, folder: str) -> dict[str, Any]:
    """Loads what `begin` has saved, also twice from disks of their own, and then trains on, twice."""
    told: dict[str, Any] = {}
    for kind in KINDS:
        run = Run(kind, f"{folder}/{kind}", rank, world)
        assert run.saved.resume() == 4
        told[kind] = run.told()
        run.train(4, 6)  # DDP promises equal bits after two steps
        run.saved.save(6)
        run.train(6, 8)
        again = Run(kind, f"{folder}/{kind}", rank, world)
        assert again.saved.resume() == 6
        again.train(6, 8)
        told[f"{kind} on"] = run.told(), again.told()
    own = f"{folder}/disk{rank}"
    run = Run("ddp", own, rank, world)
    run.train(0, 3)
    for step in (3, 4):
        run.saved.save(step)
        if step == 3:
            told["disk"] = run.told()
            run.train(3, 4)
    torch.distributed.barrier()
    if rank == 0:  # the newest has no model anywhere; of the one before rank 1 has all
        shutil.rmtree(own)
    else:
        for file in Path(own).glob("step-00000004/model-*"):
            file.write_bytes(file.read_bytes()[:-4] + b"oops")
    torch.distributed.barrier()
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        again = Run("ddp", own, rank, world)
        told["disk again"] = again.saved.resume(), again.told(), [str(each.message) for each in said]
    return told


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> tuple[list[Any], list[Any]]:
    """What three ranks saved, and what two ranks made of it."""
    pytest.importorskip("sharded_net")
    folder = str(tmp_path_factory.mktemp("elastic"))
    return run_ranks(begin, 3, 3, folder), run_ranks(go_on, 2, 2, folder)


def same(one: Mapping[str, Any], other: Mapping[str, Any]) -> None:
    assert one.keys() == other.keys()
    for name, each in one.items():
        if isinstance(each, Mapping):
            same(each, other[name])
        else:
            assert each.tobytes() == other[name].tobytes(), name


@pytest.mark.parametrize("kind", KINDS)
def test_other_numbers_of_ranks_go_on_and_owe_as_much(kind: str, runs: tuple[list[Any], list[Any]]) -> None:
    former, now = ([told[kind] for told in ranks] for ranks in runs)
    for rank, told in enumerate(now):
        same(told["weights"], former[rank]["weights"])
        same(told["momenta"], former[rank]["momenta"])
    assert any(np.any(each) for each in former[2]["owed"].values())
    for name in former[0]["owed"]:
        # Local SGD owes the mean over the ranks, the others the sum.
        shares = [3.0, 2.0] if kind == "local" else [1.0, 1.0]
        before, after = (
            sum(told["owed"][name].astype(float) for told in ranks) / share
            for ranks, share in zip((former, now), shares, strict=True)
        )
        size = sum(np.abs(told["owed"][name].astype(float)) for told in former)
        # A residual is added once, and with local SGD multiplied by a rounded factor.
        assert np.all(np.abs(after - before) <= 3 * ULP * size), name


@pytest.mark.parametrize("kind", KINDS)
def test_as_many_ranks_go_on_with_equal_bits(kind: str, runs: tuple[list[Any], list[Any]]) -> None:
    for told in runs[1]:
        same(*told[f"{kind} on"])


def test_disks_that_are_not_shared(runs: tuple[list[Any], list[Any]]) -> None:
    """A rank without files gets those of another. Its residuals are lost, and a warning says so."""
    for rank, told in enumerate(runs[1]):
        step, again, said = told["disk again"]
        assert step == 3
        same(again["weights"], told["disk"]["weights"])
        assert any("step 4 is damaged" in each for each in said) == (rank == 0)
        assert any("state of rank 0 after step 3 is on no machine" in each for each in said) == (rank == 0)


# ---------------------------------------------------------------------------------------- without other ranks


class Counter:
    """A state that follows from the number of steps."""

    def __init__(self) -> None:
        self.values = torch.zeros(50_000)

    def state_dict(self) -> dict[str, Any]:
        return {"values": self.values, "step": int(self.values[0])}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.values = state["values"]
        assert bool((self.values == state["step"]).all())


def count(folder: str, said: Any) -> None:
    counter = Counter()
    saved = Checkpoints(folder, counter=counter)
    for step in range(saved.resume(), 1 << 30):
        assert int(counter.values[0]) == step
        counter.values += 1
        saved.save(step + 1)
        said.value = step + 1


def test_a_kill_at_any_moment_loses_no_saved_step(tmp_path: Path) -> None:
    context = forkserver()
    generator = random.Random(0)
    said = context.Value("q", 0, lock=False)  # a killed process would never release a lock
    for _ in range(10):
        before = said.value
        process = context.Process(target=count, args=(str(tmp_path), said))
        process.start()
        while said.value < before + 2:
            assert process.is_alive()
            time.sleep(0.001)
        time.sleep(generator.uniform(0.0, 0.02))
        process.kill()
        process.join()
        counter = Counter()
        assert Checkpoints(tmp_path, counter=counter).resume() in (said.value, said.value + 1)
        assert int(counter.values[0]) in (said.value, said.value + 1)


def test_damaged_files_give_way_to_the_checkpoint_before(tmp_path: Path) -> None:
    counter = Counter()
    saved = Checkpoints(tmp_path, counter=counter, generator=torch.Generator())
    for step in range(1, 6):
        counter.values += 1
        saved.save(step)
    assert sorted(path.name for path in tmp_path.iterdir()) == [f"step-{k:08d}" for k in (3, 4, 5)]
    for damaged, file in ((5, "counter-*"), (4, "rank-*")):
        (path,) = tmp_path.glob(f"step-{damaged:08d}/{file}")
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
        again = Checkpoints(tmp_path, counter=counter, generator=torch.Generator())
        if damaged == 5:
            with pytest.warns(UserWarning, match="step 5 is damaged"):
                assert again.resume() == 4
        else:
            with pytest.warns(UserWarning, match="step 5 is damaged"):
                assert again.resume() == 3
    assert int(counter.values[0]) == 3


def test_a_full_disk_does_not_end_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counter = Counter()
    saved = Checkpoints(tmp_path / "here", counter=counter)
    saved.resume()
    for step in (1, 2):
        counter.values += 1
        saved.save(step)
    write = dance.base.files.os.fsync

    def full(handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("dance.base.files.os.fsync", full)
    for step in range(3, 7):
        counter.values += 1
        with pytest.warns(UserWarning, match=r"continues, but cannot write .*disk is full.* step 2 stays"):
            saved.save(step)
    monkeypatch.setattr("dance.base.files.os.fsync", write)
    assert Checkpoints(tmp_path / "here", counter=counter).resume() == 2


def test_states_become_bytes_and_back() -> None:
    state = {
        "numbers": (1, -2.5, float("inf"), True, None, 1 << 80),
        7: [torch.arange(3, dtype=torch.int8), torch.tensor(2.5), torch.zeros(0, 4), np.arange(4.0)],
        (1, "a"): {"half": torch.ones(5, dtype=torch.bfloat16), "piece": Piece(torch.ones(2), (3,), (5,))},
    }
    data = pack(state)
    assert data == pack(state)
    again = unpack(bytearray(data))
    assert again.keys() == state.keys()
    assert again["numbers"] == state["numbers"]
    for one, other in zip(again[7], state[7], strict=True):
        assert (one.dtype, one.shape, one.tolist()) == (other.dtype, other.shape, other.tolist())
    assert torch.equal(again[1, "a"]["half"], state[1, "a"]["half"])
    assert (again[1, "a"]["piece"].start, again[1, "a"]["piece"].shape) == ((3,), (5,))
    safetensors = pytest.importorskip("safetensors.torch")
    assert {tuple(each.shape) for each in safetensors.load(data).values()} == {
        (3,),
        (),
        (0, 4),
        (4,),
        (5,),
        (2,),
    }


def test_bytes_that_are_no_state_are_refused() -> None:
    """Any cut and any changed byte of the head gives a state or a ValueError, never another error."""
    data = pack({"a": [torch.ones(3), (1, 2)], "b": Piece(torch.ones(2), (0,), (2,))})
    for end in range(len(data)):
        with pytest.raises(ValueError, match=r".+"):
            unpack(bytearray(data[:end]))
    for at in range(len(data)):
        for value in (0, 0x22, 0x39, 0x7B, 0xFF):
            changed = bytearray(data)
            changed[at] = value
            with contextlib.suppress(ValueError):
                unpack(changed)


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (partial(Checkpoints, "x"), "objects to save"),
        (partial(Checkpoints, "x", model=3), "expected model to be an object with state_dict"),
        (partial(Checkpoints, "x", keep=0, model=nn.Linear(1, 1)), "keep at least 1, got 0"),
        (partial(pack, {"a": [object()]}), r"state\['a'\]\[0\] is a object"),
    ],
)
def test_wrong_arguments_are_told(make: Any, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        make()
