"""Local SGD that chooses codec, interval and delay: ranks alike, within a deadline and a number of bytes."""

from __future__ import annotations

import io
import math
import pickle
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from processes import run_once

import dance.distributed as dd
from dance.bandwidth import LinkEstimate
from dance.bandwidth.reading import Reading
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeeds
from dance.local_sgd import LocalSGD
from dance.local_sgd.choice import (
    CANDIDATES,
    Choice,
    Situation,
    choose,
    list_candidates,
    message_nbytes,
    predict_wait_s,
)
from dance.local_sgd.limits import Limits
from dance.local_sgd.message import Cost
from dance.local_sgd.outer import averaging
from dance.local_sgd.tuner import Tuner
from dance.policy import Auto

pytestmark = pytest.mark.processes

SIZES = {"a": 3000, "b": 20, "c": 1500, "d": 2000}
NUMEL = sum(SIZES.values())
SPARSE = "topk:ratio=0.0625"
START_S = 1.9e9


def work(rank: int, world: int) -> dict[str, Any]:
    return {name: job(rank) for name, job in JOBS.items()}


ran = partial(run_once, work)


class Clock:
    """Time that passes only as a test wants, so that messages, which take milliseconds, cost nothing."""

    def __init__(self) -> None:
        self.now_s = START_S

    def __call__(self) -> float:
        return self.now_s


class Run:
    """Parameters that walk, and the choices after each step."""

    def __init__(self, rank: int, **options: Any) -> None:
        self.rank, self.clock, self.steps = rank, Clock(), 0
        self.tensors = {name: torch.zeros(size) for name, size in SIZES.items()}
        with patch("time.time", self.clock):
            self.local = LocalSGD(self.tensors, every="auto", **options)
        self.seen: list[Any] = []

    def go(self, steps: int, step_s: float = 1.0) -> Run:
        for _ in range(steps):
            chance = np.random.default_rng([self.rank, self.steps])
            for each in self.tensors.values():
                each += torch.from_numpy(chance.standard_normal(len(each)).astype(np.float32))
            self.clock.now_s += step_s
            self.steps += 1
            self.local.step()
            self.seen.append((str(self.local.codec), self.local.every, self.local.delay))
            if self.local.done:
                break
        return self

    def bits(self) -> bytes:
        return b"".join(each.numpy().tobytes() for each in self.tensors.values())


def choose_alike(rank: int) -> Any:
    """The second rank is slower, and its link seems another one because of its clock."""
    run = Run(rank, codec="auto").go(60, 0.002 * (1 + rank)).go(30, 0.2)
    run.local.sync()
    return run.seen, run.bits(), run.local.bytes_sent


def within_bytes(rank: int) -> Any:
    """Bytes sent in 500 steps of a second, the last message included."""
    sent = []
    for budget, codec, steps in (
        (300_000, "auto", 500),
        (30_000, "auto", 500),
        ("20 kB a minute", "int8", None),
    ):
        run = Run(rank, codec=codec, budget=budget, steps=steps).go(500)
        run.local.sync()
        sent.append(run.local.bytes_sent)
    return sent


def within_time(rank: int) -> Any:
    """Steps become three times as slow, and the number of steps that fit is not known."""
    run = Run(rank, codec="auto", deadline=600).go(200).go(1000, 3.0)
    known = Run(rank, codec="auto", deadline=600, steps=100).go(1000)
    return run.clock.now_s - START_S, known.steps


def resume(rank: int) -> Any:
    """Saved with a message on its way; the bytes, which repeat, decide the interval."""
    options: dict[str, Any] = {"codec": SPARSE, "delay": 2, "budget": 60_000, "steps": 200}
    run = Run(rank, **options).go(101)
    while run.local.state_dict()["message"] is None:
        run.go(1)
    start = run.steps
    file = io.BytesIO()
    torch.save((run.tensors, run.local.state_dict()), file)
    file.seek(0)
    values, state = torch.load(file, weights_only=True)
    other = Run(rank, **options).go(7)
    other.clock.now_s, other.steps = run.clock.now_s, run.steps
    for name, each in values.items():
        other.tensors[name].copy_(each)
    other.local.load_state_dict(state)
    run.go(70)
    other.go(70)
    same = run.seen[start:] == other.seen[7:], run.bits() == other.bits(), len({*run.seen})
    run.local.sync()  # what is on its way would be counted in another test
    other.local.sync()
    return same


@patch("dance.local_sgd.shared_model.choose_decay", lambda codec: 1.0)
def change_in_the_air(rank: int) -> Any:
    """What ranks learned, and where they end with what residuals still hold, if the interval shrinks."""
    tensor = torch.zeros(4096)
    local = LocalSGD({"a": tensor}, every=16, delay=4, codec=SPARSE)
    learned, before = torch.zeros(4096), dd.stats()["raw_bytes"]
    for step in range(40):
        if step in (5, 23):  # a message has been on its way for a step
            local.every, local.delay = (2, 1) if step == 5 else (1, 0)
        if step == 15:
            local.every, local.delay = 16, 4
        change = torch.randn(4096, generator=torch.Generator().manual_seed(2 * step + rank))
        tensor += change
        learned += change
        local.step()
    local.sync()
    assert local.feedback is not None
    assert dd.stats()["raw_bytes"] - before == local.raw_bytes  # what was sent has landed
    return learned.numpy(), tensor.numpy(), local.feedback.residual("a").numpy()


def other_limits(rank: int) -> Any:
    """A run that has reached its limits is resumed with others: its further steps, bytes and codecs."""
    first = Run(rank, codec="auto", deadline=100, budget="1 MB a minute").go(1000)
    first.local.sync()
    state, found = first.local.state_dict(), []
    for options in (
        {"deadline": 200},
        {"steps": first.steps + 50},
        {"budget": "20 kB a minute", "deadline": 300},
    ):
        run = Run(rank, codec="int8", **options)
        for name, each in first.tensors.items():
            run.tensors[name].copy_(each)
        run.local.load_state_dict(state)
        run.go(1000).local.sync()
        found.append(
            (run.steps, run.local.bytes_sent - first.local.bytes_sent, {each[0] for each in run.seen})
        )
    return found, first.local.state_dict()["learning"]["work_s"][1]


def other_codecs(rank: int) -> Any:
    """The pending message of a snapshot has rows with the speeds of five codecs; the new run has one."""
    first = Run(rank, codec="auto", delay=1).go(1)
    state = first.local.state_dict()
    assert state["message"]["sent"]["rows"] is not None
    run = Run(rank, codec="int8", delay=1)
    for name, each in first.tensors.items():
        run.tensors[name].copy_(each)
    run.local.load_state_dict(state)
    first.local.sync()
    run.go(5).local.sync()
    return run.seen[-1][0], run.bits()


JOBS: dict[str, Callable[[int], Any]] = {
    "alike": choose_alike,
    "bytes": within_bytes,
    "time": within_time,
    "resume": resume,
    "limits": other_limits,
    "codecs": other_codecs,
    "air": change_in_the_air,
}


def test_ranks_choose_alike() -> None:
    first, second = (answers["alike"] for answers in ran(2))
    assert first == second
    assert len({*first[0]}) > 1  # something was chosen


def test_a_number_of_bytes_is_kept() -> None:
    for answers in ran(2):
        for sent, allowed in zip(answers["bytes"], (300_000, 30_000, 20_000 * 500 / 60), strict=True):
            assert 0.9 * allowed <= sent <= 1.03 * allowed


def test_a_run_ends_at_its_deadline() -> None:
    first, second = (answers["time"] for answers in ran(2))
    assert first == second
    seconds, known = first
    assert 0.97 * 600 <= seconds <= 1.03 * 600
    assert known == 100


def test_limits_given_now_override_those_of_a_snapshot() -> None:
    for answers in ran(2):
        (night, steps, budget), _ = answers["limits"]
        assert 0.97 * 200 <= night[0] <= 200
        assert steps[0] == 50
        assert budget[1] <= 1.03 * 20_000 * 300 / 60
        assert night[2] == steps[2] == budget[2] == {"int8:block=256"}


def test_a_run_with_pending_measurements_resumes_with_another_codec() -> None:
    first, second = (answers["codecs"] for answers in ran(2))
    assert first == second
    assert first[0] == "int8:block=256"


def test_the_arithmetic_of_a_round_counts_as_its_cost() -> None:
    assert all(answers["limits"][1] > 0.0 for answers in ran(2))
    free, costly = (at(1e6, step_s=1.0, steps=100, work_s=work_s) for work_s in (0.0, 2e-7))  # 2 s a round
    assert predict_wait_s(Choice(codec=CODECS[0], every=8, delay=2), costly) >= 2.0 / 8
    assert choose(CODECS, free).every == 1 < choose(CODECS, costly).every


def test_a_resumed_run_has_the_same_bits() -> None:
    for answers in ran(2):
        seen, bits, choices = answers["resume"]
        assert seen
        assert bits
        assert choices > 1


def test_nothing_is_lost_when_the_interval_shrinks_with_a_message_on_its_way() -> None:
    """Without a decay, the mean of all that ranks learned is in the parameters or in the residuals."""
    learned, ends, residuals = (np.stack(each) for each in zip(*(a["air"] for a in ran(2)), strict=True))
    assert ends[0].tobytes() == ends[1].tobytes()
    # 40 steps, each with a few roundings of sums below 64.
    np.testing.assert_allclose(ends[0] - residuals.mean(0), learned.mean(0), atol=200 * 64 * 2.0**-24)


CODECS = tuple(map(to_codec, CANDIDATES))
SPEED_OF = partial(CodecSpeeds().of, feedback=True)


def choices_of(changes: torch.Tensor, rounds: int) -> Choice:
    """The choice after rounds in which each rank sent its row of ``changes``, which took 50 ms."""
    clock, sizes = Clock(), [changes.shape[1]]
    ranks = [Tuner(sizes, len(changes), CODECS, None, Limits(), clock, SPEED_OF) for _ in changes]
    for step in range(rounds):
        for each in ranks:
            each.start_step_timer()
        clock.now_s += 0.1
        for each in ranks:
            each.count_step()
        rows = torch.stack([each.make_row(change) for each, change in zip(ranks, changes, strict=True)])
        for each in ranks:
            each.merge_rows(rows, step)
            # The busiest rank has sent more than float32 can tell from what the others have.
            nbytes = (1 << 26) + (each is ranks[0])
            link = Reading(rate_mbps=10.0, latency_s=0.0)
            each.measure_message(each.choice.codec, sizes[0], Cost(seconds=0.05, bytes_sent=nbytes), link)
    assert len({each.choice for each in ranks}) == 1
    assert pickle.loads(pickle.dumps(ranks[0])).choice == ranks[0].choice
    return ranks[0].choice


def test_ranks_that_pull_apart_stay_closer() -> None:
    common = torch.randn(4, 10_000, generator=torch.Generator().manual_seed(0))
    apart = common - 0.95 * common.mean(0)
    same = common[:1].repeat(4, 1)
    assert choices_of(same, 60).every > choices_of(apart, 60).every == 1


def at(mbps: float, **more: Any) -> Situation:
    link = LinkEstimate(rate_mbps=mbps, latency_s=0.01)
    values: dict[str, Any] = {"sizes": (10**6,) * 10, "world": 4, "step_s": 0.1, "steps": 5000, "link": link}
    return Situation(**(values | more))


def test_slower_links_get_fewer_bytes_a_step() -> None:
    def rate(now: Situation) -> float:
        choice = choose(CODECS, now)
        return message_nbytes(choice.codec, now) / choice.every

    rates = [rate(at(mbps)) for mbps in (1e5, 1e4, 1e3, 100, 10, 1, 0.1)]
    assert rates == sorted(rates, reverse=True)


def test_a_dead_link_leaves_ranks_to_train_alone() -> None:
    """Whatever is sent, ranks wait for less than a tenth of the time."""
    now = at(1e-3)
    choice = choose(CODECS, now)
    assert choice.every >= 1000


def test_a_deadline_of_known_length_leaves_no_time_to_wait() -> None:
    free, hurried = (at(20, steps=50, spread=5.0, spare_s=spare_s) for spare_s in (math.inf, 2e-3))
    assert (
        predict_wait_s(choose(CODECS, free), free) > 2e-3 >= predict_wait_s(choose(CODECS, hurried), hurried)
    )


def test_a_choice_stays_unless_another_promises_more() -> None:
    best = choose(CODECS, at(100))
    assert choose(CODECS, at(97), best) == best
    assert choose(CODECS, at(0.5), best) != best


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"budget": 10**9}, "steps or deadline"),
        ({"budget": "2 gigs"}, "2 GB per day"),
        ({"budget": "2 Gb a day"}, "B is a byte"),
        ({"budget": -1}, "-1"),
        ({"deadline": "soon"}, "'soon'"),
        ({"deadline": -5.0}, "has passed"),
        ({"deadline": datetime(2001, 1, 1)}, "has passed"),
        ({"steps": 0}, "at least 1"),
        ({"outer_optimizer": averaging}, "leave outer_optimizer"),
        ({"feedback": False}, "feedback"),
        ({"every": 20, "deadline": 60}, "every='auto'"),
        ({"every": "often"}, "'auto', got 'often'"),
    ],
)
def test_wrong_arguments_are_refused_with_a_remedy(options: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        LocalSGD({"a": torch.zeros(10)}, **({"every": "auto", "codec": "auto"} | options))


def test_what_cannot_be_chosen_from_is_refused() -> None:
    with pytest.raises(ValueError, match="got Auto"):
        list_candidates(Auto())
    limits = Limits(steps=10, nbytes=1000.0)
    with pytest.raises(ValueError, match="at least 5,7"):
        Tuner([10**5], 2, CODECS, None, limits, Clock(), SPEED_OF)


def test_limits_as_people_write_them() -> None:
    now_s = datetime(2030, 1, 31, 17, 0).timestamp()
    assert Limits.parse(None, "6:00", "500 KB/s", now_s) == Limits(
        end_s=now_s + 13 * 3600, nbytes=5e5, period_s=1.0
    )
    for deadline in (
        3600,
        now_s + 3600,
        timedelta(hours=1),
        "18:00",
        "2030-01-31 18:00",
        datetime(2030, 1, 31, 18),
    ):
        assert Limits.parse(None, deadline, None, now_s).end_s == now_s + 3600
    assert Limits.parse(None, "16:00", None, now_s).end_s == now_s + 23 * 3600
    for budget in ("2 GB a day", "2GB/day", "2000 MB per day", "2 GB each day"):
        assert Limits.parse(None, None, budget, now_s) == Limits(nbytes=2e9, period_s=86400.0)
    assert Limits.parse(10, None, "1.5 MiB", now_s) == Limits(steps=10, nbytes=1.5 * 2**20)


def test_a_choice_reads_well() -> None:
    assert str(Choice(codec=to_codec("int8"), every=8, delay=2)) == "int8:block=256 every 8 steps, 2 late"
