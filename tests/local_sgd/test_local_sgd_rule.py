"""The outer step by codec against the oracle: decay, rate, and what becomes of residuals."""

from __future__ import annotations

import io
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from collective_oracle import all_reduce
from processes import run_once

import dance.distributed as dd
from dance.codecs import TopK
from dance.codecs import codec as to_codec
from dance.errors import NonFiniteError
from dance.local_sgd import LocalSGD, reshard
from dance.plan import plan
from dance.policy import Fixed, PerLayer

pytestmark = [pytest.mark.processes, pytest.mark.slow]

F32 = np.float32
NUMEL, ROUNDS = 700, 50
MANY = 1 << 20
SPARSE = "topk:ratio=0.015625,values=sign"
# Decay that a codec should have, and its rate between two ranks and among more.
RULE = {
    SPARSE: (0.95, 1.5, 2.5),
    "topk:ratio=0.0625,values=int2": (0.95, 1.125, 1.375),
    "sign": (1.0, 1.0, 1.0),
    "int8": (1.0, 1.0, 1.0),
    "none": (1.0, 1.0, 1.0),
}


STEADY = (*RULE, "topk:ratio=0.03125", "topk:ratio=0.25", "dgc:ratio=0.0625", "eden:bits=1")


def work(rank: int, world: int) -> dict[str, Any]:
    return {name: job(rank) for name, job in JOBS[world].items()}


ran = partial(run_once, work)


def walk(rank: int, step: int, numel: int = NUMEL) -> np.ndarray:
    """What a round adds: partly the same in each, of another size at each rank."""
    steady, noise = (np.random.default_rng([rank, seed]).standard_normal(numel) for seed in (0, 1 + step))
    return ((0.01 + 0.01 * rank) * (steady + noise)).astype(F32)


def follow(rank: int) -> dict[str, np.ndarray]:
    """Where all go on from after each round, by the codec of a tensor."""
    tensors = {codec: torch.zeros(NUMEL) for codec in RULE}
    local = LocalSGD(tensors, every=1, codec=PerLayer({codec: codec for codec in RULE}, default="none"))
    starts: dict[str, list[np.ndarray]] = {codec: [] for codec in RULE}
    for step in range(ROUNDS):
        for each in tensors.values():
            each += torch.from_numpy(walk(rank, step))
        local.step()
        for codec, each in tensors.items():
            starts[codec].append(each.numpy().copy())
    return {codec: np.stack(each) for codec, each in starts.items()}


def steady(rank: int) -> dict[str, float]:
    """The share of a steady change by which the start moves in a round, once residuals have settled."""
    changes = np.random.default_rng(7).laplace(size=(dist.get_world_size(), 4096)).astype(F32)
    mean = changes.mean(axis=0).astype(np.float64)
    tensors = {codec: torch.zeros(4096) for codec in STEADY}
    local = LocalSGD(tensors, every=1, codec=PerLayer({codec: codec for codec in STEADY}, default="none"))
    for step in range(100):
        if step == 50:
            before = {codec: each.clone() for codec, each in tensors.items()}
        for each in tensors.values():
            each += torch.from_numpy(changes[rank])
        local.step()
    return {
        codec: float((each - before[codec]).numpy() @ mean / (mean @ mean) / 50)
        for codec, each in tensors.items()
    }


def descend(rank: int) -> tuple[np.ndarray, float, float]:
    """f_i(x) = |x - c_i|^2 / 2 with a centre for each rank: the end, and the largest change and residual."""
    x, goal = torch.zeros(512), torch.from_numpy(centers()[rank])
    local = LocalSGD({"x": x}, every=4, codec=SPARSE)
    assert local.feedback is not None
    change = residual = 0.0
    for step in range(4 * 100):
        if step % 4 == 0:
            start = x.clone()
        x -= 0.02 * (x - goal)
        change = max(change, float((x - start).norm()))
        if local.step():
            residual = max(residual, float(local.feedback.residual("x").norm()))
    return x.numpy().copy(), change, residual


def centers() -> np.ndarray:
    return np.random.default_rng(3).standard_normal((2, 512)).astype(F32)


def stumble(rank: int) -> list[np.ndarray]:
    """The residuals of a run, and of one with a round that fails and is tried again."""
    residuals = []
    for fails in (False, True):
        x = torch.zeros(NUMEL)
        local = LocalSGD({"x": x}, every=1, codec=SPARSE)
        for step in range(4):
            x += torch.from_numpy(walk(rank, step))
            if fails and step == 2:
                kept = x.clone()
                x[rank] = torch.nan
                with pytest.raises(NonFiniteError):
                    local.step()
                x.copy_(kept)
            local.step()
        assert local.feedback is not None
        residuals.append(local.feedback.residual("x").numpy().copy())
    return residuals


def turn(rank: int, how: str) -> tuple[np.ndarray, float]:
    """A sparse round, then one without a change that is sent uncompressed: what the second moves."""
    x = torch.zeros(NUMEL)
    local = LocalSGD({"x": x}, every=1, codec=SPARSE)
    x += torch.from_numpy(walk(rank, 0))
    local.step()
    before = x.clone()
    local.codec = {
        "codec": "none",
        "policy": Fixed("none"),
        "rules": PerLayer({"x": "none"}, default=SPARSE),
    }[how]
    local.step()
    assert local.feedback is not None
    return (x - before).numpy(), float(local.feedback.residual("x").abs().max())


def share(rank: int) -> bytes:
    x = torch.zeros(NUMEL)
    local = LocalSGD({"x": x}, every=1, codec=SPARSE)
    for step in range(3):
        x += torch.from_numpy(walk(rank, step))
        local.step()
    file = io.BytesIO()
    torch.save(local.state_dict(), file)
    return file.getvalue()


def count(rank: int) -> int:
    """Bytes of the packets that a rank sends in a round."""
    x = torch.zeros(MANY)
    local = LocalSGD({"x": x}, every=1, codec=SPARSE)
    x += torch.from_numpy(walk(rank, 0, MANY))
    before = dd.stats()["bytes_sent"]
    local.step()
    return dd.stats()["bytes_sent"] - before - 64 * (dist.get_world_size() - 1)  # less a note to each peer


JOBS: dict[int, dict[str, Callable[[int], Any]]] = {
    1: {"follow": follow},
    2: {
        "follow": follow,
        "steady": steady,
        "descend": descend,
        "descend undecayed": patch("dance.local_sgd.shared_model.choose_decay", lambda codec: 1.0)(descend),
        "stumble": stumble,
        **{f"turn {how}": partial(turn, how=how) for how in ("codec", "policy", "rules")},
        "share": share,
        "count": count,
    },
    4: {"follow": follow, "steady": steady, "share": share, "count": count},
}


def oracle(codec: str, world: int) -> np.ndarray:
    """The starts of `follow`, every operation rounded to float32."""
    decay, rate, rate_of_many = RULE[codec]
    if world != 2:  # one rank sends nothing
        rate = rate_of_many if world > 2 else 1.0
    start, residuals = np.zeros(NUMEL, F32), [np.zeros(NUMEL, F32)] * world
    starts = []
    for step in range(ROUNDS):
        changes = [start - (start + walk(rank, step)) for rank in range(world)]
        sent = codec if world > 1 else "none"
        round_ = all_reduce(sent, changes, residuals=residuals, mean=True, two_hops=True)
        residuals = [each * F32(decay) for each in round_.residuals]
        start = start - round_.output * F32(rate)
        starts.append(start)
    return np.stack(starts)


@pytest.mark.parametrize("codec", RULE)
@pytest.mark.parametrize("world", [1, 2, 4])
@pytest.mark.sampled(4)
def test_the_outer_step_is_that_of_the_oracle(codec: str, world: int) -> None:
    for answers in ran(world):
        np.testing.assert_array_equal(answers["follow"][codec], oracle(codec, world))


@pytest.mark.parametrize("world", [2, 4])
@pytest.mark.parametrize("codec", STEADY)
def test_a_steady_change_moves_the_start_by_as_much_each_round(codec: str, world: int) -> None:
    hops = 2 if world > 2 else 1
    assert ran(world)[0]["steady"][codec] == pytest.approx(
        1.0, abs=0.1 * hops
    )  # what `choose_outer_rate` promises


def test_what_a_rank_sends_does_not_grow_with_their_number() -> None:
    for world in (2, 4):
        assert {answers["count"] for answers in ran(world)} == {round_nbytes(world)}
    for world in (3, 4, 8):
        assert round_nbytes(world) < 1.2 * round_nbytes(2)


def test_a_plan_knows_what_two_hops_cost() -> None:
    for world in (2, 4, 8):
        found = plan("all_reduce", SPARSE, MANY, world, two_hops=True)
        assert found.bytes_sent == round_nbytes(world)
        assert found.phases == min(2, world - 1)
    for codec in ("none", "int8", "randk:ratio=0.1"):  # too large, or not to be added up
        assert plan("all_reduce", codec, MANY, 4, two_hops=True) == plan("all_reduce", codec, MANY, 4)


def round_nbytes(world: int) -> int:
    """What a rank sends in a round: a packet to each owner of a shard, and to all others one of its own."""
    if world == 2:
        return to_codec(SPARSE).packet_nbytes(MANY)
    codec = TopK(ratio=world / (2 * (world - 1)) / 64, values="sign")
    return 2 * (world - 1) * codec.packet_nbytes(-(-MANY // world))


def test_decay_bounds_residuals_where_ranks_pull_apart() -> None:
    """A codec leaves at most q = sqrt(1 - ratio) of v = e + d, so |e| <= b q / (1 - b q) |d| with decay b."""
    mean = centers().astype(np.float64).mean(axis=0)
    decayed, undecayed = (ran(2)[0][name] for name in ("descend", "descend undecayed"))
    _, change, residual = decayed
    left = 0.95 * (1 - 1 / 64) ** 0.5
    assert residual <= left / (1 - left) * change < undecayed[2]
    assert np.linalg.norm(decayed[0] - mean) < np.linalg.norm(undecayed[0] - mean)


def test_a_round_that_is_tried_again_decays_once() -> None:
    for answers in ran(2):
        np.testing.assert_array_equal(*answers["stumble"])


@pytest.mark.parametrize("how", ["codec", "policy", "rules"])
def test_an_uncompressed_round_does_not_pay_out_residuals(how: str) -> None:
    for answers in ran(2):
        moved, left = answers[f"turn {how}"]
        np.testing.assert_array_equal(moved, np.zeros(NUMEL, F32))
        assert left == 0.0


@pytest.mark.parametrize(("old", "new"), [(4, 2), (2, 4), (4, 1)])
def test_another_number_of_ranks_keeps_the_mean_of_what_is_to_come(old: int, new: int) -> None:
    states = [torch.load(io.BytesIO(answers["share"]), weights_only=True) for answers in ran(old)]
    before = np.mean(
        [state["feedback"]["residuals"]["x"].numpy().astype(np.float64) for state in states], axis=0
    )
    assert np.abs(before).max() > 0
    parts = [reshard(states, rank, new)["feedback"]["residuals"].get("x") for rank in range(new)]
    after = sum(each.numpy().astype(np.float64) for each in parts if each is not None) / new
    # A sum of two to four and a product, of values below 1.
    np.testing.assert_allclose(after, before, rtol=0, atol=4 * 2**-24)
