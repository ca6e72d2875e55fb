"""Local SGD that does not wait: parts of the parameters on their way while ranks go on training."""

from __future__ import annotations

import copy
import io
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from processes import run_once

from dance.errors import NonFiniteError
from dance.local_sgd import LocalSGD, reshard
from dance.local_sgd.parts import even_parts, whole_parts

pytestmark = pytest.mark.processes

F32 = np.float32
SIZES = {"a": 300, "b": 20, "c": 150, "d": 200, "e": 7}
SPARSE = "topk:ratio=0.0625"


def work(rank: int, world: int) -> dict[str, Any]:
    return {name: job(rank) for name, job in JOBS[world].items()}


ran = partial(run_once, work)


def walk(rank: int, step: int, size: int) -> np.ndarray:
    noise = np.random.default_rng([rank, step, size]).standard_normal(size)
    return (0.01 * (1 + rank) * noise).astype(F32)


def parameters() -> dict[str, torch.Tensor]:
    return {name: torch.zeros(size) for name, size in SIZES.items()}


def go(local: LocalSGD, tensors: Mapping[str, torch.Tensor], rank: int, steps: range) -> list[bytes]:
    """The bits of the parameters after each step."""
    seen = []
    for step in steps:
        for each in tensors.values():
            each += torch.from_numpy(walk(rank, step, each.numel()))
        local.step()
        seen.append(b"".join(each.numpy().tobytes() for each in tensors.values()))
    return seen


def late(rank: int, every: int, delay: int) -> dict[str, Any]:
    """Parameters after each step and after `sync`; the last rank is slow."""
    tensors = parameters()
    local = LocalSGD(tensors, every=every, delay=delay, codec="none")
    ends = []
    for step in range(3 * every):
        if rank == 1 and step < 4:
            time.sleep(0.05)
        for each in tensors.values():
            each += torch.from_numpy(walk(rank, step, each.numel()))
        ended = local.step()
        assert ended == ((step + 1) % every == 0)
        ends.append({name: each.numpy().copy() for name, each in tensors.items()})
    sent = local.raw_bytes
    for _ in range(2):
        local.sync()
        ends.append({name: each.numpy().copy() for name, each in tensors.items()})
    return {"ends": ends, "sent": sent, "round": local.round}


def resume(rank: int) -> dict[str, bool]:
    """Saved with a message on its way, at several steps of a round: is the rest of the run the same?"""
    same = {}
    for stop in (8, 11, 12, 14):
        tensors, again = parameters(), parameters()
        local = LocalSGD(tensors, every=8, delay=2, codec=SPARSE)
        go(local, tensors, rank, range(stop))
        file = io.BytesIO()
        torch.save((tensors, local.state_dict()), file)
        copied_tensors, copied = copy.deepcopy((tensors, local))
        expected = go(local, tensors, rank, range(stop, 25))
        file.seek(0)
        values, state = torch.load(file, weights_only=True)
        other = LocalSGD(again, every=8, delay=2, codec=SPARSE)
        go(other, again, rank, range(3))  # has a message of its own on its way
        for name, each in values.items():
            again[name].copy_(each)
        other.load_state_dict(state)
        same[f"resumed at {stop}"] = go(other, again, rank, range(stop, 25)) == expected
        same[f"copied at {stop}"] = go(copied, copied_tensors, rank, range(stop, 25)) == expected
        same[f"bytes at {stop}"] = other.bytes_sent == local.bytes_sent
    return same


def stumble(rank: int, saves: bool) -> list[Any]:
    """One rank sends NaN: when all are told, and where they are in the end."""
    tensors = parameters()
    local = LocalSGD(tensors, every=4, delay=1, codec="int8")
    told = []
    for step in range(12):
        for name, each in tensors.items():
            each += 1.0
            if (rank, step, name) == (1, 4, "a"):
                kept = each.clone()
                each[3] = torch.nan
        try:
            local.step()
        except NonFiniteError:
            told.append(step)
        if (rank, step) == (1, 4):
            tensors["a"].copy_(kept)
        if saves and step == 4:
            state = local.state_dict()
            local = LocalSGD(tensors, every=4, delay=1, codec="int8")
            local.load_state_dict(state)
    local.codec = "none"
    local.sync()
    return [told, {name: (float(each.min()), float(each.max())) for name, each in tensors.items()}]


def freeze(rank: int) -> dict[str, Any]:
    """Batch norm, 16 bits, and a layer that is frozen while its change is on its way."""
    torch.manual_seed(rank)
    model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 4))
    local = LocalSGD(model, every=4, delay=2, codec="none")
    frozen = []
    for step in range(12):
        model(torch.randn(16, 6) + rank)
        with torch.no_grad():
            for each in model.parameters():
                if each.requires_grad:
                    each += 0.1 * torch.randn(each.shape)
        local.step()
        if step == 5:
            model[0].requires_grad_(False)
        frozen.append(model[0].weight.detach().numpy().tobytes())
    means = {name: each.numpy().copy() for name, each in model.named_buffers()}
    local.sync()
    ends = {name: each.detach().numpy().tobytes() for name, each in model.state_dict().items()}
    return {"frozen": frozen, "means": means, "ends": ends}


def halves(rank: int) -> list[float]:
    """Twenty steps of 1, where neighbours in bfloat16 are 1 apart."""
    x = torch.full((64,), 128.0, dtype=torch.bfloat16)
    local = LocalSGD({"x": x}, every=2, delay=1, codec="none")
    for _ in range(20):
        x += 1
        local.step()
    local.sync()
    return x.float().tolist()


def share(rank: int) -> bytes:
    tensors = parameters()
    local = LocalSGD(tensors, every=8, delay=2, codec=SPARSE)
    go(local, tensors, rank, range(11))
    file = io.BytesIO()
    torch.save(local.state_dict(), file)
    return file.getvalue()


SCHEDULES = ((8, 2), (10, 3), (7, 2), (3, 3), (5, 1))
JOBS: dict[int, dict[str, Callable[[int], Any]]] = {
    2: {
        **{f"late {every} {delay}": partial(late, every=every, delay=delay) for every, delay in SCHEDULES},
        "resume": resume,
        **{f"stumble {saves}": partial(stumble, saves=saves) for saves in (False, True)},
        "freeze": freeze,
        "halves": halves,
        "share": share,
    },
}


def oracle(every: int, delay: int, world: int = 2) -> list[list[np.ndarray]]:
    """The parameters of all ranks after each step, as one vector each."""
    count, numel = every // delay, sum(SIZES.values())
    size = -(-numel // count)
    start = np.zeros(numel, F32)
    theta = [np.zeros(numel, F32) for _ in range(world)]
    under_way: dict[int, Any] = {}
    ends = []
    for step in range(1, 3 * every + 1):
        for rank, mine in enumerate(theta):
            mine += np.concatenate([walk(rank, step - 1, each) for each in SIZES.values()])
        if step in under_way:
            part, sent, mean = under_way.pop(step)
            start[part] -= mean
            for mine, before in zip(theta, sent, strict=True):
                mine[part] = start[part] + (mine[part] - before)
        for k in range(count):
            # Part k leaves as soon as (k + 1) / count of the round are over.
            if (step - 1) % every + 1 == -(-(k + 1) * every // count):
                part = slice(k * size, (k + 1) * size)
                sent = [mine[part].copy() for mine in theta]
                under_way[step + delay] = part, sent, sum(start[part] - each for each in sent) / F32(world)
        ends.append([mine.copy() for mine in theta])
    return ends


@pytest.mark.parametrize(("every", "delay"), SCHEDULES)
def test_parts_land_later_and_keep_what_was_learned_meanwhile(every: int, delay: int) -> None:
    ends = oracle(every, delay)
    numel, count = sum(SIZES.values()), every // delay
    for rank, answers in enumerate(ran(2)):
        got = answers[f"late {every} {delay}"]
        for step, expected in enumerate(ends):
            np.testing.assert_array_equal(np.concatenate([*got["ends"][step].values()]), expected[rank], step)
        assert got["round"] == 5
        # Every parameter once a round in float32, but for the last part, which is on its way.
        assert got["sent"] == 4 * (2 * numel + (count - 1) * -(-numel // count))


@pytest.mark.parametrize(("every", "delay"), SCHEDULES)
def test_sync_leaves_equal_parameters(every: int, delay: int) -> None:
    one, two = (answers[f"late {every} {delay}"]["ends"] for answers in ran(2))
    for name in SIZES:
        assert not np.array_equal(one[-3][name], two[-3][name])
        np.testing.assert_array_equal(one[-2][name], two[-2][name])
        np.testing.assert_array_equal(one[-1][name], one[-2][name])


def test_a_message_on_its_way_is_saved_and_copied() -> None:
    for answers in ran(2):
        assert all(answers["resume"].values()), answers["resume"]


@pytest.mark.parametrize("saves", [False, True])
def test_all_are_told_of_a_late_nan_when_it_lands(saves: bool) -> None:
    for answers in ran(2):
        told, ends = answers[f"stumble {saves}"]
        assert told == [5]
        # int8 rounds equal values of 1 to 12 by a few units in the last place, a dozen times.
        for low, high in ends.values():
            assert 12 - 1e-4 <= low <= high <= 12 + 1e-4


def test_frozen_parts_and_statistics_land_too() -> None:
    one, two = (answers["freeze"] for answers in ran(2))
    assert one["frozen"][-1] == two["frozen"][-1] != one["frozen"][5]
    assert one["ends"].keys() == two["ends"].keys()
    assert all(one["ends"][name] == two["ends"][name] for name in one["ends"])


def test_parameters_of_16_bits_lose_nothing() -> None:
    for answers in ran(2):
        assert answers["halves"] == [148.0] * 64


@pytest.mark.parametrize(("count", "whole_tensors"), [(1, 677), (2, 357), (3, 300), (4, 300), (9, 300)])
def test_parts_are_even_or_as_even_as_whole_tensors_allow(count: int, whole_tensors: int) -> None:
    spans = {name: (0, size) for name, size in SIZES.items()}
    for divide, largest in ((even_parts, -(-677 // count)), (whole_parts, whole_tensors)):
        parts = [[(k, i) for k, span in part.items() for i in range(*span)] for part in divide(spans, count)]
        assert [each for part in parts for each in part] == [
            (k, i) for k, n in SIZES.items() for i in range(n)
        ]
        assert len(parts) <= count
        assert max(map(len, parts)) == largest


def test_another_number_of_ranks_takes_over_what_is_on_its_way() -> None:
    states = [torch.load(io.BytesIO(answers["share"]), weights_only=True) for answers in ran(2)]
    assert states[0]["message"]["sent"]["spans"] == states[1]["message"]["sent"]["spans"] != {}
    for rank in range(4):
        got, former = reshard(states, rank, 4)["message"], states[rank % 2]["message"]
        for name, each in former["sent"]["before"].items():
            assert torch.equal(got["sent"]["before"][name], each)
