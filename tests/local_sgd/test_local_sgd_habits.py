"""Habits of plain training loops: swapping weights, saving in an emergency, and a sharded optimizer."""

from __future__ import annotations

import copy
import signal
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from processes import run_once, run_ranks
from torch import nn

from dance.local_sgd import LocalSGD, diloco

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WORLD = 3
WAYS: dict[str, dict[str, Any]] = {
    "delay": {},
    "no delay": {"delay": None},
    "momentum": {"outer_optimizer": diloco},
    "extra steps": {"extra_steps": 1},
    "bfloat16": {"dtype": torch.bfloat16},
}
WRITES = ("copy to data", "assign data", "load_state_dict")


class Loop:
    def __init__(self, dtype: torch.dtype = torch.float32, **options: Any) -> None:
        torch.manual_seed(0)
        self.model = nn.Linear(32, 32, bias=False, dtype=dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.local = LocalSGD(self.model, **{"every": 4, "delay": 2, "codec": "eden:bits=1"} | options)

    def train(self, steps: int, scale: float = 1.0) -> None:
        while steps:
            torch.manual_seed(WORLD * steps + dist.get_rank())
            self.model.weight.grad = scale * torch.randn_like(self.model.weight)
            self.optimizer.step()
            self.local.step()
            steps -= not self.local.is_late

    def read(self) -> np.ndarray:
        return self.model.weight.detach().float().numpy().copy()

    def write(self, values: np.ndarray, how: str = "copy to data") -> None:
        weight = torch.tensor(values).to(self.model.weight.dtype)
        if how == "copy to data":
            self.model.weight.data.copy_(weight)
        elif how == "assign data":
            self.model.weight.data = weight
        else:
            self.model.load_state_dict({"weight": weight})


def average_of(rank: int) -> np.ndarray:
    """Small integers, so that the mean over three ranks is exactly that of rank 1."""
    return np.arange(1024, dtype=np.float32).reshape(32, 32) % 7 + rank


def swap_and_sync(way: str, how: str, swaps: bool = True) -> dict[str, np.ndarray]:
    loop = Loop(**WAYS[way])
    loop.train(7)
    trained = loop.read()
    if swaps:
        loop.write(average_of(dist.get_rank()), how)
    loop.local.sync()
    evaluated = loop.read()
    if swaps:
        loop.write(trained, how)
    loop.train(1, scale=0.0)
    loop.local.sync()
    return {"trained": trained, "evaluated": evaluated, "end": loop.read()}


def swap_and_restore(how: str | None) -> tuple[bytes, int]:
    loop = Loop()
    loop.train(3)
    if how is not None:
        trained = loop.read()
        loop.write(average_of(0), "load_state_dict")
        loop.write(trained, how)
    loop.train(5)
    loop.local.sync()
    return loop.read().tobytes(), loop.local.bytes_sent


def roll_back(how: str) -> np.ndarray:
    loop = Loop(delay=None)
    loop.train(7)
    loop.write(average_of(1) + 2**-12 * (dist.get_rank() - 1), how)
    loop.train(1, scale=0.0)
    return loop.read()


def normalize_after_each_step() -> bool:
    loop = Loop()
    for _ in range(3):
        loop.train(1)
        loop.model.weight.data /= loop.model.weight.data.norm()
    is_swapped = loop.local.has_swapped_weights()
    loop.local.sync()
    return is_swapped


def save_ahead_of_peers(where: str) -> dict[str, np.ndarray]:
    """Rank 0 saves while its message cannot arrive, since the others wait until it has saved."""
    loop = Loop()
    saved = []

    def save(*_: object) -> None:
        saved.extend([loop.read(), copy.deepcopy(loop.local.state_dict())])

    if dist.get_rank() != 0:
        dist.barrier()
        loop.train(2)
        save()
    else:
        loop.train(2)
        if where == "signal handler":
            previous = signal.signal(signal.SIGUSR1, partial(save, "argument"))
            signal.raise_signal(signal.SIGUSR1)
            signal.signal(signal.SIGUSR1, previous)
        else:
            try:
                raise KeyboardInterrupt
            except KeyboardInterrupt:
                save()
        dist.barrier()
    loop.local.sync()
    resumed = Loop()
    resumed.write(saved[0])
    resumed.local.load_state_dict(saved[1])
    resumed.train(1, scale=0.0)
    resumed.local.sync()
    return {"saved": saved[0], "end": resumed.read()}


def train_with_zero() -> str:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    loop = Loop()
    loop.optimizer = ZeroRedundancyOptimizer([{"params": [loop.model.weight]}], torch.optim.SGD, lr=0.01)
    with pytest.raises(ValueError, match="ZeroRedundancyOptimizer") as refusal:
        loop.train(1)
    return str(refusal.value)


def work(rank: int, world: int) -> dict[Any, Any]:
    results: dict[Any, Any] = {(way, how): swap_and_sync(way, how) for way in WAYS for how in WRITES}
    results["main only"] = swap_and_sync("delay", "copy to data", swaps=rank == 0)
    results["restored"] = [swap_and_restore(how) for how in (None, *WRITES)]
    results["rolled back"] = [roll_back(how) for how in WRITES]
    results["normalized"] = normalize_after_each_step()
    results |= {where: save_ahead_of_peers(where) for where in ("signal handler", "except block")}
    return results | {"ZeRO": train_with_zero()}


def by_rank(key: Any) -> list[Any]:
    return [results[key] for results in run_once(work, WORLD)]


@pytest.mark.parametrize("how", WRITES)
@pytest.mark.parametrize("way", WAYS)
def test_swapped_and_restored_weights_are_averaged_without_the_codec(way: str, how: str) -> None:
    ranks = by_rank((way, how))
    trained_mean = np.mean([rank["trained"] for rank in ranks], axis=0)
    rounding = 2**-8 if way == "bfloat16" else 2**-22  # of weights below 1
    for rank in ranks:
        np.testing.assert_array_equal(rank["evaluated"], average_of(1))
        np.testing.assert_allclose(rank["end"], trained_mean, rtol=0, atol=rounding)


def test_weights_that_one_rank_swaps_in_are_not_mixed_with_trained_ones() -> None:
    ranks = by_rank("main only")
    for rank in ranks:
        np.testing.assert_array_equal(rank["evaluated"], average_of(0))
        np.testing.assert_array_equal(rank["end"], ranks[0]["trained"])


def test_a_swap_that_is_undone_changes_neither_the_run_nor_its_bytes() -> None:
    for runs in by_rank("restored"):
        assert len(set(runs)) == 1


def test_training_goes_on_from_weights_that_were_put_in() -> None:
    # At most the ranks' differences of 2**-12 pass through the codec; one bit errs by less than their norm.
    for weights in by_rank("rolled back")[0]:
        assert np.linalg.norm(weights - average_of(1)) < 32 * 2**-12


def test_a_change_after_every_step_is_part_of_training() -> None:
    assert by_rank("normalized") == [False] * WORLD


@pytest.mark.parametrize("where", ["signal handler", "except block"])
def test_an_emergency_snapshot_needs_no_peer_and_resumes(where: str) -> None:
    ranks = by_rank(where)
    for rank in ranks:
        np.testing.assert_array_equal(rank["end"], ranks[0]["saved"])


def save_after_peer_has_ended(rank: int) -> int:
    loop = Loop()
    if rank == 1:
        return 0
    loop.train(2)
    with pytest.warns(UserWarning, match="will not be exact"):
        return loop.local.state_dict()["steps"]


def test_a_snapshot_survives_a_peer_that_has_stopped_earlier() -> None:
    assert run_ranks(save_after_peer_has_ended, 2) == [2, 0]


def test_an_optimizer_that_is_sharded_over_all_ranks_is_refused() -> None:
    assert all("the optimizer that it wraps" in message for message in by_rank("ZeRO"))
