"""The arithmetic of "lowrank" beside its plain version, without a process group."""

import math
from dataclasses import replace
from itertools import product

import pytest
import torch
from grains import small_grains
from lowrank_oracle import PlainLowRank

from dance.codecs import _native
from dance.lowrank.algorithm import expand, project, settle
from dance.lowrank.budget import Budget
from dance.lowrank.planner import Gradients, Planner
from dance.lowrank.products import BatchedProducts
from dance.lowrank.settings import LowRankCodec

SHAPES = [(), (7,), (5000,), (1, 40, 50), (700, 1), (400, 2), (16, 768), (33, 65), (8, 6, 5, 5), (531, 1030)]


def use_batched_products(plan, message):
    """Returns ``message`` with the products of a GPU."""
    arrays = message.bases, message.local_factors, message.factors
    return replace(message, products=BatchedProducts(plan.layout, message.passes, *arrays))


def settle_as_a_gpu(late, errors):
    passes = late.make_passes(late_errors=errors.data_ptr())
    passes.accept_late()
    late.batch_products(passes).deduct_late()


class Ranks:
    """One tensor at several ranks, whose factors are added up after ``lose`` of each was dropped."""

    def __init__(self, world, shape, lose=0.0, is_batched=False):
        self.is_batched = is_batched
        self.shape = torch.Size(shape)
        self.planners = [Planner({}) for _ in range(world)]
        self.residuals = torch.zeros(world, *shape)
        self.lose = lose
        self.steps = 0

    def step(self, grads, density=0.125, wait=1.0):
        grads = grads.clone()
        world = len(grads)
        self.messages = []
        for planner, grad, residual in zip(self.planners, grads, self.residuals, strict=True):
            gradients = Gradients(
                names=("w",),
                shapes=[self.shape],
                values=grad.view(-1),
                residuals=[residual],
                budget=Budget([]),
            )
            plan = planner.get_plan([gradients], density=density, step=self.steps, world=world, wait=wait)
            message = plan.allocate([grad], weight=1 / world, seed=self.steps)
            self.messages.append(use_batched_products(plan, message) if self.is_batched else message)
            project(self.messages[-1])
        factors = torch.stack([message.factors for message in self.messages])
        reports = sum(message.reports for message in self.messages)
        for message, errors in zip(self.messages, self.lose * factors, strict=True):
            message.factors.copy_((1 - self.lose) * factors.sum(0))
            message.reports.copy_(reports)
            message.errors.copy_(errors)
            expand(message)
        if self.messages[0].late is not None:
            factors = torch.stack([message.late.factors for message in self.messages])
            for message, errors in zip(self.messages, self.lose * factors, strict=True):
                message.late.factors.copy_((1 - self.lose) * factors.sum(0))
                (settle_as_a_gpu if self.is_batched else settle)(message.late, errors)
        for planner in self.planners:
            planner.end_spare_room(plan)
        self.steps += 1
        torch.testing.assert_close(grads, grads[0].expand_as(grads), rtol=0, atol=0, equal_nan=True)
        return grads[0]


def distance(result, expected):
    return float((result - expected).norm() / expected.norm())


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


@pytest.mark.parametrize(("wait", "prompt_rank"), [(1.0, None), (0.3, 2), (0.01, 1)])
@pytest.mark.parametrize("outlier", [1, 20])
def test_steps_are_those_of_the_plain_version(outlier, wait, prompt_rank):
    """Rounding a basis of n = 64 values to 1/127 costs sqrt(n / 12) / 127 = 1.8 %. A step uses it twice, and
    rounds and dithers its factor about as much; independent errors add up over the steps."""
    ranks = Ranks(3, (48, 64), lose=0.2)
    sizes = torch.outer(torch.logspace(0, 0.7, 48), torch.logspace(0, 0.7, 64))
    plain = None
    for step in range(1, 6):
        grads = torch.randn(3, 48, 64) * sizes
        grads[0] *= outlier if step == 3 else 1
        result = ranks.step(grads, wait=wait)
        plain = plain or PlainLowRank(3, 48, ranks.messages[0].bases.view(-1, 64).T, prompt_rank)
        expected = plain.step(grads, lambda factors: (0.8 * factors.sum(0), 0.2 * factors))
        bound = 4 * 0.018 * math.sqrt(step)
        assert distance(result, expected) < bound
        assert distance(ranks.residuals, plain.residuals) < bound


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_nothing_is_lost_while_the_rate_changes(shape, dtype):
    ranks = Ranks(3, shape, lose=0.1)
    unsent = 0.0
    for density in (0.1, 0.1, 0.3, 1.0, 0.01, 0.1):
        grads = (1 + torch.randn(3, *shape)).to(dtype)
        unsent += grads.double().mean(0) - ranks.step(grads, density)
    # 18 updates, each with a few float32 roundings of values below 32.
    assert (ranks.residuals.sum(0) - unsent).abs().max() < 18 * 4 * 2**-20


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_nothing_is_lost_while_directions_are_late(shape, dtype, is_batched):
    ranks = Ranks(3, shape, lose=0.1, is_batched=is_batched)
    unsent = 0.0
    settings = [(0.1, 0.125)] * 2 + [
        (0.5, 0.125),
        (0.02, 0.5),
        (0.3, 0.125),
        (1.0, 1.0),
        (0.3, 0.1),
        (0.1, 1.0),
    ]
    for density, wait in settings:
        grads = (1 + torch.randn(3, *shape)).to(dtype)
        unsent += grads.double().mean(0) - ranks.step(grads, density, wait)
    # 48 updates, each with a few float32 roundings of values below 32.
    assert (ranks.residuals.sum(0) - unsent).abs().max() < 48 * 4 * 2**-20
    ranks.step(grads, 0.1)
    assert ranks.planners[0].states["w"].debt_rank == 0


def test_one_rank_can_drop_the_late_directions_for_all():
    ranks = Ranks(3, (40, 50))
    for vetoes in (True, False):
        ranks.step(torch.randn(3, 40, 50), wait=0.25)
        if vetoes:
            ranks.planners[1].states["w"].veto_debts()
        assert ranks.step(torch.zeros(3, 40, 50), wait=0.25).any() != vetoes


def test_a_step_that_is_not_finite_leaves_the_late_directions_for_the_next():
    results = []
    for magnitudes in ([0.0], [math.inf, 0.0]):
        torch.manual_seed(0)
        ranks = Ranks(2, (40, 50))
        ranks.step(torch.randn(2, 40, 50), wait=0.25)
        results += [ranks.step(torch.full((2, 40, 50), magnitude), wait=0.25) for magnitude in magnitudes]
    assert results[0].any()
    assert results[1].isnan().all()
    assert torch.equal(results[2], results[0])


@pytest.mark.parametrize("wait", [1.0, 0.125])
@pytest.mark.parametrize("magnitude", [1e-20, 1.0, 1e25])
def test_a_gradient_of_low_rank_arrives_at_any_magnitude(magnitude, wait):
    ranks = Ranks(2, (100, 120))
    grad = torch.randn(100, 3) @ torch.randn(3, 120)
    total = sum(ranks.step(grad.expand(2, -1, -1) * magnitude, wait=wait) / magnitude for _ in range(10))
    assert distance(total, 10 * grad) < 0.05 + 0.1 * (wait < 1)  # half a step is outstanding, and a late one


@pytest.mark.parametrize("growth", [20, 1e6, 1e20])
def test_an_outlier_leaves_no_more_than_three_usual_gradients(growth):
    ranks = Ranks(2, (40, 40))
    ranks.step(torch.randn(2, 40, 40))
    residuals = ranks.residuals.clone()
    grads = torch.randn(2, 40, 40)
    assert (ranks.step(growth * grads) / growth).norm() > 1
    assert (ranks.residuals - residuals).norm() < 3 * (grads / 2).norm()


@pytest.mark.parametrize(
    "magnitudes",
    [[2.0**power for power in range(40)], [2.0**power for power in range(126)], [1e9] * 15, [1e3, math.nan]],
    ids=["slowly", "to the limit", "at once", "to NaN"],
)
@pytest.mark.parametrize("shape", [(100, 120), (300,)], ids=str)
def test_a_tile_recovers_from_a_divergence(shape, magnitudes):
    """Only the residuals are dropped. Four steps later it remembers what a tile without that past does."""
    diverged, fresh = Ranks(2, shape), Ranks(2, shape)
    for magnitude in [1.0, *magnitudes]:
        diverged.step(magnitude * torch.randn(2, *shape) * torch.logspace(-2, 0, shape[-1]))
    diverged.residuals.zero_()
    for grads in torch.randn(4, 2, *shape):
        diverged.step(grads)
        fresh.step(grads)
    found, expected = (ranks.planners[0].states["w"].histories[0, :3] for ranks in (diverged, fresh))
    assert (found <= 3 * expected).all()
    assert (found >= expected / 3).all()


def test_a_tiny_gradient_makes_no_outlier_of_the_next():
    ranks = Ranks(2, (40, 40))
    unsent = 0.0
    for magnitude in (1, 1, 1e-9, 1e-9, 1, 1):
        grads = magnitude * torch.randn(2, 40, 40)
        unsent += grads.mean(0) - ranks.step(grads)
    assert distance(ranks.residuals.sum(0), unsent) < 1e-5


@pytest.mark.parametrize("density", [0.125, 1.0])
@pytest.mark.parametrize("world", [2, 4, 9])
def test_rows_get_gradients_only_for_16_steps_after_their_use(world, density):
    ranks = Ranks(world, (1100, 32), lose=0.5)
    for step in range(18):
        grads = torch.zeros(world, 1100, 32)
        grads[:, ::10] = torch.randn(world, 110, 32)
        grads[-1, 1001] = float(step == 0)
        has_moved = ranks.step(grads, density).any(dim=1)
        if step == 0 or step >= 16:
            assert has_moved[1001] == (step == 0)
        has_moved[1001] = False
        assert has_moved.nonzero().flatten().tolist() == list(range(0, 1100, 10))


def test_a_thin_tile_keeps_its_latest_long_factors():
    ranks = Ranks(1, (768, 16))
    factors = []
    for _ in range(7):
        ranks.step(torch.randn(1, 768, 16))
        factors.insert(0, ranks.messages[0].factors)
    assert torch.equal(
        ranks.planners[0].states["w"].factors[:, :768].flatten().float(), torch.cat(factors[::2])
    )


@pytest.mark.parametrize("density", [0.01, 0.1, 0.66])
def test_the_products_of_the_core_are_those_of_torch(density):
    """Sums of n <= 1024 terms differ by about sqrt(n) roundings. With equal factors, all else is exact."""
    shapes = [torch.Size(shape) for shape in SHAPES]
    grads = torch.randn(sum(shape.numel() for shape in shapes))
    for step in (0, 1):
        messages = []
        residuals = torch.zeros(2, len(grads))
        for residual in residuals:
            gradients = Gradients(
                names=tuple(map(str, shapes)),
                shapes=shapes,
                values=grads.clone(),
                residuals=residual.split([shape.numel() for shape in shapes]),
                budget=Budget([]),
            )
            plan = Planner({}).get_plan([gradients], density=density, step=step, world=1)
            messages.append((plan, plan.allocate([gradients.values], weight=1.0, seed=0)))
        core, batched = messages[0][1], use_batched_products(*messages[1])
        project(core)
        project(batched)
        assert torch.equal(core.bases, batched.bases)
        assert (core.factors - batched.factors).abs().max() < 32 * 2**-24 * core.factors.abs().max()
        batched.factors.copy_(core.factors)
        batched.reports.copy_(core.reports)
        expand(core)
        expand(batched)
        assert torch.equal(core.grads[0], batched.grads[0])
        assert (residuals[0] - residuals[1]).abs().max() < 2 * 32 * 2**-24 * grads.abs().max()


@pytest.mark.parametrize("is_batched", [False, True])
def test_threads_and_autocast_change_no_bit(is_batched):
    grads = torch.randn(2, 600, 1100)
    expected = Ranks(2, (600, 1100), is_batched=is_batched).step(grads)
    with _native.num_threads(3), small_grains(), torch.autocast("cpu"):
        assert torch.equal(Ranks(2, (600, 1100), is_batched=is_batched).step(grads), expected)


@pytest.mark.parametrize("shape", [*SHAPES, (0, 5), (50257, 17), (1025, 1025)], ids=str)
def test_tiles_cover_each_element_once(shape):
    counts = torch.zeros(math.prod(shape))
    for offset, stride, rows, columns in _native.LowRankTiling(shape).list_tiles():
        assert max(rows, columns) * 128**2 <= 2**24
        counts.as_strided((rows, columns), (stride, 1), offset).add_(1)
    assert (counts == 1).all()


@pytest.mark.parametrize("density", [0.08, 0.3])
def test_the_budget_is_spent_but_not_exceeded(density):
    shapes = [torch.Size(shape) for shape in SHAPES]
    budget = Budget(shapes)
    sizes = []
    for shape, step in product(shapes, (0, 1)):
        grad = torch.zeros(shape).view(-1)
        gradients = Gradients(names=("w",), shapes=[shape], values=grad, residuals=[grad], budget=budget)
        plan = Planner({}).get_plan([gradients], density=density, step=step, world=2)
        sizes.append(len(plan.allocate([grad], weight=1.0, seed=0).factors))
    assert 0.9 * density < sum(sizes) / 2 / sum(shape.numel() for shape in shapes) <= density


@pytest.mark.parametrize("text", ["bits=0", "bits=33", "bits=nan", "bits=few", "rank=4"])
def test_invalid_settings_name_the_option(text):
    with pytest.raises(ValueError, match="bits"):
        LowRankCodec.parse(f"lowrank:{text}")
