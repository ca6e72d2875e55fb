"""Auto in simulated worlds: about as fast as the best fixed codec, whatever the link, and when it changes."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby, product

import numpy as np
import pytest
from policy_world import Drive, World, drive, steady, steps

import dance
from dance.bandwidth import LinkEstimate, Trace
from dance.bandwidth.trace import cellular, markov, walk
from dance.codecs import Codec
from dance.policy import Auto, Fixed, Outcome, Policy, Send
from dance.policy.base import ask
from dance.policy.candidates import MAX_GRADIENT_ERROR

pytestmark = pytest.mark.usefixtures("simulated_speeds")


def totals_s(
    run: Callable[[Callable[[], Policy]], Drive],
    *,
    feedback: bool = False,
    ranks: int = 2,
    is_gloo: bool = True,
) -> tuple[float, list[float]]:
    """Returns the total time with `Auto`, and with each fixed codec that it may choose."""
    send = Send(kind="all_reduce", round=1, numel=1, world=ranks, feedback=feedback, needs_size=not is_gloo)
    fixed = [run(lambda codec=codec: Fixed(codec)).total_s for codec in Auto().candidates.list_for(send)]
    return run(Auto).total_s, fixed


@pytest.mark.parametrize("numel", [1 << 16, 1 << 22])
@pytest.mark.parametrize(
    ("ranks", "feedback", "is_gloo"), [(2, False, True), (4, True, True), (2, True, False)]
)
@pytest.mark.parametrize(
    ("mbps", "latency_s"), [(1e5, 3e-5), (1e4, 3e-5), (1e3, 2e-4), (1e2, 5e-4), (1e1, 1e-3)]
)
def test_within_a_tenth_of_the_best_fixed_codec(
    mbps: float, latency_s: float, ranks: int, feedback: bool, is_gloo: bool, numel: int
) -> None:
    """All 200 calls count, the first ones, trials and exchanges of figures included."""

    def run(make: Callable[[], Policy]) -> Drive:
        world = World(
            trace=steady(mbps), world=ranks, latency_s=latency_s, direct_mbps=5e4, seed=5, is_gloo=is_gloo
        )
        return drive(world, make, numel, calls=200, feedback=feedback)

    auto_s, fixed_s = totals_s(run, feedback=feedback, ranks=ranks, is_gloo=is_gloo)
    assert auto_s <= 1.1 * min(fixed_s) + 0.004  # what the first calls and trials take on the fastest links


@pytest.mark.parametrize("seed", range(5))
def test_noise_stalls_and_late_ranks_do_not_confuse_it(seed: int) -> None:
    random = np.random.default_rng(seed)
    mbps, numel = 10.0 ** random.uniform(1.0, 4.5), int(2.0 ** random.uniform(16.0, 22.0))

    def run(make: Callable[[], Policy]) -> Drive:
        world = World(trace=steady(mbps), world=3, noise=0.15, stall=0.02, late_s=5e-4, seed=seed)
        return drive(world, make, numel, calls=150)

    auto_s, fixed_s = totals_s(run, ranks=3)
    assert auto_s <= 1.15 * min(fixed_s)


class BusyAtFirst(World):
    """In the first calls, a compressed call loses 20 ms."""

    def call(self, send: Send, codec: Codec) -> list[Outcome]:
        self.call_s = 0.02 if send.round < 20 else 3e-4
        return super().call(send, codec)


def test_a_codec_that_was_measured_on_a_busy_machine_is_tried_again() -> None:
    done = drive(BusyAtFirst(trace=steady(5e3)), Auto, 1 << 20, calls=200)
    assert done.names[:50].count("none") > 10
    assert done.names[-50:].count("int8") >= 48


def test_a_cold_first_call_on_a_slow_link_causes_no_uncompressed_trial() -> None:
    assert set(drive(World(trace=steady(100.0)), Auto, 1 << 17, calls=30).names[1:]) == {"rice"}


@pytest.mark.parametrize("mbps", [1.0, 1e2, 1e4, 3e4, 1e5])
def test_the_model_of_a_link_keeps_its_rate_and_latency(mbps: float) -> None:
    for latency_s in np.geomspace(1e-6, 0.1, 16):
        auto = Auto()
        auto.believe(rate_mbps=mbps, latency_s=latency_s)
        link = auto.link_estimate()
        assert link is not None
        assert (link.rate_mbps, link.latency_s) == pytest.approx((mbps, latency_s), rel=0.01)


def test_follows_the_link_and_beats_every_fixed_codec() -> None:
    # none is best at 100 Gbit/s, int8 at 100 and 10 Mbit/s.
    trace = steps((1e5, 0.2), (100.0, 20.0), (10.0, 60.0), (100.0, 20.0), (1e5, 1e3))

    def run(make: Callable[[], Policy]) -> Drive:
        return drive(World(trace=trace, direct_mbps=6e4, seed=3), make, 1 << 21, calls=700)

    auto_s, fixed_s = totals_s(run)
    assert auto_s < min(fixed_s)


def test_beats_every_fixed_codec_over_a_set_of_links() -> None:
    links: Sequence[Trace] = [
        steady(8e4),
        steady(1e3),
        cellular(30.0, deviation=0.8, seed=1),
        markov([5e4, 50.0], hold_s=3.0, seed=2),
        walk(300.0, volatility=0.4, span=30.0, seed=3),
    ]
    relative = []
    for seed, trace in enumerate(links):

        def run(make: Callable[[], Policy], trace: Trace = trace, seed: int = seed) -> Drive:
            return drive(World(trace=trace, direct_mbps=8e4, seed=seed), make, 1 << 19, calls=150)

        auto_s, fixed_s = totals_s(run)
        relative.append([each / fixed_s[0] for each in (auto_s, *fixed_s)])  # so that slow links count alike
    auto, *fixed = np.sum(relative, axis=0)
    assert auto < min(fixed)


@pytest.mark.parametrize("mbps", [100.0, 1e5])
def test_tensors_of_several_sizes_take_turns(mbps: float) -> None:
    sends = [(1 << 20, "big"), (1 << 17, "small"), (1 << 20, "other")]

    def run(make: Callable[[], Policy]) -> Drive:
        return drive(World(trace=steady(mbps), direct_mbps=1e5, world=4), make, sends, calls=240)

    auto_s, fixed_s = totals_s(run, ranks=4)
    assert auto_s <= 1.1 * min(fixed_s)


def test_noise_does_not_make_it_change_the_codec() -> None:
    world = World(trace=steady(100.0), noise=0.1)
    names = drive(world, partial(Auto, ["fp16", "bf16"]), 1 << 18, calls=300).names  # they take the same time
    held = [name for name, calls in groupby(names) if len(list(calls)) > 1]  # without trials
    assert len(list(groupby(held))) <= 5


def test_it_takes_no_codec_beyond_the_bound_on_the_error() -> None:
    """On a link so slow that the smallest packet is best."""
    for bound, ranks, feedback, coarsest in (
        (None, 2, False, "rice:error=0.02"),
        (None, 3, False, "rice:error=0.00995"),  # a sum is rounded twice
        (None, 2, True, f"rice:error={MAX_GRADIENT_ERROR}"),
        (0.61, 2, True, "rice:error=0.61"),
        (1.0, 2, True, "topk:ratio=0.01"),
    ):
        world = World(trace=steady(1.0), world=ranks)
        done = drive(world, partial(Auto, max_error=bound), 1 << 18, calls=20, feedback=feedback)
        assert str(done.codecs[-1]) == coarsest


@pytest.mark.parametrize("bound", [2e-4, 1e-3, 0.005, 0.02, 0.07, 0.5])
@pytest.mark.parametrize("needs_size", [False, True])
def test_every_candidate_keeps_the_bound_on_any_values(bound, needs_size):
    random = np.random.default_rng(0)
    signs = random.choice([-1.0, 1.0], 1 << 14)
    is_peak = np.arange(signs.size) % 32 == 0
    arrays = [signs, random.standard_t(1, signs.size), np.where(is_peak, 254.0, signs), 1e-20 * signs]
    arrays.append(np.where(np.arange(signs.size) % 256 == 0, 254.0, signs))  # the worst case of int8
    for world in (2, 3):
        send = Send(kind="all_reduce", round=1, numel=1, world=world, needs_size=needs_size)
        codecs = Auto(max_error=bound).candidates.list_for(send, has_budget=True)
        assert len(codecs) > 1
        for codec, x in product(codecs, arrays):
            error = np.linalg.norm(dance.decode(dance.encode(x, codec)) - x) / np.linalg.norm(x)
            assert (1 + error) ** (world - 1) - 1 <= bound, codec
            assert codec.fixed_size or not needs_size


def test_the_codec_for_gradients_is_only_as_coarse_as_saves_time():
    names = {}
    for mbps in (10.0, 5e3, 1e5):
        world = World(trace=steady(mbps), direct_mbps=1e5)
        names[mbps] = drive(world, Auto, 1 << 20, calls=30, feedback=True).names[-1]
    assert names == {10.0: "rice", 5e3: "int8", 1e5: "none"}


@pytest.mark.parametrize(("is_gloo", "size_share"), [(True, 1.0), (True, 0.6), (False, 1.0)])
@pytest.mark.parametrize("budget_s", [0.05, 0.07, 0.09])
def test_a_time_budget_gets_the_finest_step_that_fits(budget_s, is_gloo, size_share) -> None:
    """Half a bit more takes 5 ms, times the share that these values need of the size of normal ones."""
    world = World(trace=steady(100.0), is_gloo=is_gloo, size_share=size_share, noise=0.005)
    budget_s *= size_share
    done = drive(world, partial(Auto, budget_s=budget_s, max_error=0.9), 1 << 20, calls=40)
    assert budget_s - 0.006 * size_share < np.median(np.diff(done.ends_s)[4:]) <= 1.01 * budget_s


def test_a_time_budget_follows_the_link_within_the_bound() -> None:
    trace = steps((1e3, 1.0), (100.0, 5.0), (10.0, 30.0), (1e3, 1e3))
    done = drive(World(trace=trace), partial(Auto, budget_s=0.1), 1 << 20, calls=200)
    codecs = [str(done.codecs[np.searchsorted(done.ends_s, time_s)]) for time_s in (0.9, 5.9, 35.0, 38.0)]
    assert codecs == ["none", "rice:error=0.00707", "rice:error=0.02", "none"]


@pytest.mark.parametrize(("mbps", "numel"), [(100.0, 1 << 20), (1e5, 1 << 15)])
def test_on_a_steady_link_about_every_8th_to_32nd_call_has_an_exchange(mbps: float, numel: int) -> None:
    done = drive(World(trace=steady(mbps), direct_mbps=1e5), Auto, numel, calls=300)
    late = [number for number in done.shared_after if number > 100]
    assert 200 / 32 - 1 <= len(late) <= 200 / 8 + 5  # a trial or a surprise adds a few


def test_a_resumed_policy_goes_on_as_before() -> None:
    world = World(trace=steady(100.0))
    policy = Auto()
    drive_one(policy, world, range(1, 20))
    state = json.loads(json.dumps(policy.state_dict()))
    again = Auto()
    again.load_state_dict(state)
    assert again.log == policy.log
    assert json.loads(json.dumps(again.state_dict())) == state
    send = Send(kind="all_reduce", round=20, numel=1 << 20, world=2)
    assert str(again.explain(send)) == str(policy.explain(send))
    world.rng = np.random.default_rng(9)
    first = drive_one(policy, world, range(20, 40))
    world.rng = np.random.default_rng(9)
    assert drive_one(again, world, range(20, 40)) == first


def test_a_snapshot_of_version_0_2_opens() -> None:
    policy, again = Auto(dwell_rounds=1), Auto()
    for number, mbps in enumerate((1.0, 1e5, 1e5, 1e5)):
        links = [LinkEstimate(rate_mbps=mbps, latency_s=0.0)]
        ask(policy, Send(kind="gossip", round=number, numel=1 << 20, links=links, budget_s=1.0))
    state = policy.state_dict()
    old = json.loads(json.dumps(state).replace("switched_to_finer", "rose"))
    assert old["courses"][0][1]["rose"]
    again.load_state_dict(old)
    assert again.state_dict() == state


def drive_one(policy: Auto, world: World, rounds: range) -> list[Codec]:
    chosen = []
    for number in rounds:
        send = Send(kind="all_reduce", round=number, numel=1 << 20, world=2)
        chosen.append(ask(policy, send))
        policy.observe(send, chosen[-1], world.call(send, chosen[-1])[0])
        if policy.shares(number):
            policy.agree(policy.figures())
    return chosen


def test_explain_tells_what_choose_will_do() -> None:
    policy = Auto()
    world = World(trace=steady(100.0))
    send = Send(kind="all_reduce", round=1, numel=1 << 20, world=2)
    assert "nothing is measured yet" in policy.explain(send).reason
    drive_one(policy, world, range(1, 12))
    explanation = policy.explain(Send(kind="all_reduce", round=12, numel=1 << 20, world=2))
    assert [row.codec for row in explanation.rows] == ["none", "bf16", "int8:block=32", "rice:error=0.02"]
    assert explanation.chosen.codec == "rice:error=0.02"
    cost = explanation.chosen.cost
    assert cost is not None
    # 6.1 bits at 100 Mbit/s: 64 ms; the world adds 0.1 ms a phase.
    assert cost.wire_s == pytest.approx(6.1 * (1 << 20) * 1e-8 + 1e-4, rel=0.05)
    assert cost.encode_s == pytest.approx(0.9e-9 * (1 << 20), rel=0.3)
    text = str(explanation)
    assert "encode" in text
    assert "<- chosen" in text
    assert text.splitlines()[-1].startswith("all_reduce of 1048576, round 12: ")


def test_a_link_that_is_believed_in_explains_before_any_call() -> None:
    policy = Auto()
    policy.believe(rate_mbps=10.0, latency_s=1e-3)
    send = Send(kind="all_reduce", round=1, numel=1 << 20, world=4)
    rows = policy.explain(send).rows
    assert [row.cost is not None for row in rows] == [True] * 4
    assert rows[0].cost is not None
    assert rows[0].cost.wire_s == pytest.approx(2 * 1e-3 + rows[0].num_bytes * 8e-7, rel=0.02)
    estimate = policy.link_estimate()
    assert estimate is not None
    assert estimate.rate_mbps == pytest.approx(10.0, rel=0.02)
    # The first call that measures the link replaces the belief.
    drive_one(policy, World(trace=steady(1e3)), range(1, 8))
    estimate = policy.link_estimate()
    assert estimate is not None
    assert estimate.rate_mbps == pytest.approx(1e3, rel=0.1)
    with pytest.raises(ValueError, match="rate_mbps above 0"):
        policy.believe(rate_mbps=0.0)


def test_late_outcomes_count_in_a_later_exchange() -> None:
    policy = Auto()
    world = World(trace=steady(100.0))
    waiting: list[tuple[Send, Codec, Outcome]] = []
    for number in range(1, 30):
        send = Send(kind="all_reduce", round=number, numel=1 << 20, world=2)
        codec = ask(policy, send)
        waiting.append((send, codec, world.call(send, codec)[0]))
        if len(waiting) > 4:  # four calls are under way
            policy.observe(*waiting.pop(0))
        if policy.shares(number):
            policy.agree(policy.figures())
    estimate = policy.link_estimate()
    assert estimate is not None
    assert estimate.rate_mbps == pytest.approx(100.0, rel=0.1)


def test_refusals() -> None:
    with pytest.raises(ValueError, match="objective 'time' or 'error', got 'speed'"):
        Auto(objective="speed")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="max_error of at least 0"):
        Auto(max_error=-1.0)
    send = Send(kind="all_reduce", round=1, numel=1 << 20, world=2)
    with pytest.raises(
        ValueError, match=r"none of sign:block=256 .* has an error of at most 0\.02; add none"
    ):
        Auto(["sign"]).choose(send)


@pytest.mark.parametrize(
    ("max_error", "remedy"),
    [(1.1e-3, ""), (1.1e-5, "lossless"), (0.011, ""), (0, "")],
)
def test_a_bound_that_no_default_codec_meets_is_named_once(max_error, remedy, caplog):
    for _ in range(2):
        Auto(max_error=max_error).candidates.list_for(Send(kind="all_reduce", round=1, numel=1, world=2))
    assert caplog.text.count("does not compress") == bool(remedy)
    assert remedy in caplog.text


@pytest.mark.parametrize("scale", [1e-20, 1.0, 1e20])
def test_a_tight_bound_halves_values_of_any_scale(scale):
    _, codec, _ = Auto(max_error=1e-3).candidates.list_for(Send(kind="all_reduce", round=1, numel=1, world=2))
    values = np.random.default_rng(0).standard_t(2, 1 << 14)
    packet = dance.encode((scale * values).astype(np.float32), codec)
    assert len(packet.to_bytes()) < 2.05 * values.size
    assert np.linalg.norm(dance.decode(packet) / scale - values) < 1e-3 * np.linalg.norm(values)


def test_a_tight_bound_leaves_tensors_of_16_bits_exact():
    candidates = Auto(max_error=1e-3).candidates
    for dtype, count in (("float32", 3), ("float16", 1), ("bfloat16", 1)):
        send = Send(kind="all_reduce", round=1, numel=1, world=2, dtype=dtype)
        assert len(candidates.list_for(send)) == count
