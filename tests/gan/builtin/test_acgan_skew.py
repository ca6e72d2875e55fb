"""The skew that AC-GAN's adaptive layout goes by, against the vectors that its sketches stand for."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor, nn

from dance.gan import AcganConfig, RunConfig
from dance.gan.builtin.adaptive import Decision, find_switch_round
from dance.gan.skew import SIZE, Sketcher, skew

pytestmark = pytest.mark.slow


def vectors() -> dict[str, Tensor]:
    """Of a matrix with as many columns as a sketch has buckets, and half of another row."""
    numel = 3 * SIZE + SIZE // 2
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(numel, generator=generator)
    spike, column, few = noise.clone(), torch.zeros(numel), torch.zeros(numel)
    spike[5] = 60.0  # most of the energy in one element
    column[7::SIZE] = 1.0
    few.view(-1, SIZE // 2)[:, :20] = noise.view(-1, SIZE // 2)[:, :20]
    return {"noise": noise, "spike": spike, "column": column, "few": few}


@pytest.mark.parametrize("name", vectors())
def test_a_sketch_is_linear_and_keeps_energies(name: str) -> None:
    """|sketch|^2 / |x|^2 has mean 1 and a deviation of at most sqrt(2 / SIZE), but for chance; 400 draws."""
    x, draws = vectors()[name], 400
    y = torch.ones_like(x)
    ratios = []
    for seed in range(draws):
        sketcher = Sketcher(len(x), seed << 1)
        ratios.append(float(sketcher(x).square().sum() / x.square().sum()))
        torch.testing.assert_close(sketcher(2 * x - y), 2 * sketcher(x) - sketcher(y), rtol=1e-4, atol=1e-4)
    deviation = math.sqrt(2 / SIZE)
    mean = sum(ratios) / draws
    spread = math.sqrt(sum((ratio - mean) ** 2 for ratio in ratios) / draws)
    assert abs(mean - 1) < 4 * deviation / math.sqrt(draws)
    assert spread < deviation * (1 + 4 / math.sqrt(2 * draws))


def test_signs_and_buckets_are_those_of_the_seed() -> None:
    x = torch.ones(5 * SIZE)
    assert torch.equal(Sketcher(len(x), 6)(x), Sketcher(len(x), 6)(x))
    assert not torch.equal(Sketcher(len(x), 6)(x), Sketcher(len(x), 8)(x))


def test_skew_is_what_lasts_of_what_workers_have_of_their_own_over_what_they_share() -> None:
    """In vectors no longer than a sketch an element has a bucket for itself: nothing is lost."""
    for count in (2, 8):
        own = torch.eye(count, 20)  # of energy 1 each
        shared = torch.zeros(20)
        shared[-1], other = 2.0, torch.zeros(20)
        other[-2] = 3.0
        sketcher = Sketcher(20, 4)

        def sketched(vectors: Tensor, sketcher: Sketcher = sketcher) -> Tensor:
            return torch.stack([sketcher(x) for x in vectors])

        before = sketched(shared + own)
        assert skew(before, before) == pytest.approx(1 / 4, rel=1e-5)
        # Twice as much of their own, about a shared part of 2 and then of 3: 2 over 2 * 3.
        assert skew(before, sketched(other + 2 * own)) == pytest.approx(2 / 6, rel=1e-5)
        # What they have of their own in one of them alone does not count, however much it is ...
        assert skew(before, sketched(shared + 5 * own.roll(9, 1))) == pytest.approx(0.0, abs=1e-6)
        # ... and below 0 is what turns round.
        assert skew(before, sketched(shared - own)) == pytest.approx(-1 / 4, rel=1e-5)
    assert skew(torch.ones(1, 4), torch.ones(1, 4)) == 0.0, "one worker alone"
    assert skew(torch.zeros(3, 4), torch.zeros(3, 4)) == 0.0, "nothing moved"
    apart = torch.tensor([[1.0], [-1.0]])
    assert skew(apart, apart) == math.inf
    assert skew(apart, -apart) == -math.inf


@pytest.mark.parametrize(("after", "period", "expected"), [(800, 200, 800), (801, 200, 1000), (0, 5, 15)])
def test_the_layout_decides_at_an_exchange_but_not_before_the_third(
    after: int, period: int, expected: int
) -> None:
    settings = AcganConfig(switch_after=after, sync_period=period)
    assert find_switch_round(RunConfig(layout="adaptive", acgan=settings)) == expected
    assert find_switch_round(RunConfig(layout="data-parallel", acgan=settings)) is None


@pytest.mark.parametrize(
    ("num_nodes", "threshold", "switched"), [(3, 0.24, 8), (3, 0.26, None), (1, -1, None)]
)
def test_the_decision_follows_the_nodes_own_steps_also_after_a_resume(
    num_nodes: int, threshold: float, switched: int | None
) -> None:
    """Each step has a shared part of energy 4 and an own one of energy 1. Averages do not count as steps."""
    config = RunConfig(
        layout="adaptive", acgan=AcganConfig(sync_period=2, switch_after=8, switch_above=threshold)
    )
    sketches = []
    for node in range(num_nodes):
        decision, net = Decision(config), nn.Linear(20, 1, bias=False)
        for round_index in range(8):
            with decision.watch(round_index, net):
                net.weight.data[0, node] += 1.0 if round_index >= 2 else 50.0  # the first period is ignored
                net.weight.data[0, -1] += 2.0
            net.weight.data.zero_()
            state, decision = decision.state_dict(), Decision(config)
            decision.load_state_dict(state)
        sketches.append(decision.sketches)
    hub = Decision(config)
    hub.decide(sketches)
    assert hub.metrics() == {"skew": pytest.approx(0.25) if num_nodes > 1 else None, "switched": switched}
