"""Several generators and weighted feedback, against autograd on the published formulas."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from processes import run_ranks
from torch import Tensor, nn
from torch.nn.functional import softplus

from dance.gan import attach
from dance.gan.builtin.hub import Generators, Verdict, WeightedGenerator, Weighting, fill_in

SCHEMES = ("mean", "f2u", "f2a", "gman", "ua")
SHARPNESS = 2.5
NUM_IMAGES = (100, 700, 200)
BATCH = 300  # a single tensor of so many logits would be compressed
STEPS = 3


def mean_loss(logits: Tensor) -> Tensor:
    return softplus(-logits).mean()


def apply_formula(scheme: str, images: Tensor) -> Tensor:
    """Works with probabilities, and without the module's logarithms."""
    d = torch.stack([make_discriminator(site).to(images)(images).sigmoid().flatten() for site in range(3)])
    v = -d.log().mean(1)
    odds = (torch.tensor(NUM_IMAGES).to(d) / 1000) @ (d / (1 - d))
    return {
        "mean": v.mean(),
        "f2u": -d.max(0).values.log().mean(),
        "f2a": -((SHARPNESS * d).softmax(0) * d).sum(0).log().mean(),
        "gman": ((SHARPNESS * v).softmax(0) * v).sum(),
        "ua": -(odds / (1 + odds)).log().mean(),
    }[scheme]


def make_discriminator(site: int) -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(site)
        return nn.Sequential(nn.Flatten(), nn.Linear(16, 8), nn.Tanh(), nn.Linear(8, 1))


@pytest.mark.parametrize("scheme", SCHEMES)
def test_combined_verdicts_are_the_gradient_of_the_formula(scheme: str) -> None:
    images = (3 * torch.randn(7, 1, 4, 4, dtype=torch.float64)).requires_grad_()
    verdicts = []
    for site, count in enumerate(NUM_IMAGES):
        logits = make_discriminator(site).double()(images).flatten()
        verdicts.append(Verdict(logits, torch.autograd.grad(logits.sum(), images)[0], count))
    [expected] = torch.autograd.grad(apply_formula(scheme, images), images)
    torch.testing.assert_close(Weighting(scheme, mean_loss, SHARPNESS).combine(verdicts), expected)


def test_sharp_f2a_forgives_first_and_sharp_gman_hears_the_harshest() -> None:
    logits = torch.tensor([[2.0, -1.0], [-2.0, 0.5], [0.0, 0.0]])[..., None]
    shares = torch.full((3,), 1 / 3)
    f2a, gman = (Weighting(name, mean_loss, 1e3).compute_loss(logits, shares) for name in ("f2a", "gman"))
    torch.testing.assert_close(f2a, mean_loss(logits.amax(0)))
    torch.testing.assert_close(gman, max(map(mean_loss, logits)))


@pytest.mark.parametrize("scheme", SCHEMES)
def test_sure_discriminators_leave_everything_finite(scheme: str) -> None:
    logits = torch.tensor([[200.0, -200.0], [-200.0, -200.0], [0.0, 200.0]])
    verdicts = [Verdict(row, torch.ones(2, 1, 2, 2), 10) for row in logits]
    assert Weighting(scheme, mean_loss, SHARPNESS).combine(verdicts).isfinite().all()


@pytest.mark.parametrize("count", [1, 2, 6, 7])
def test_generators_take_the_rows_in_turn(count: int) -> None:
    generators = Generators(nn.Bilinear(2, 2, 4) for _ in range(3))
    noise, labels = torch.randn(2, count, 2)
    expected = torch.stack([generators[row % 3](noise[row], labels[row]) for row in range(count)])
    torch.testing.assert_close(generators(noise, labels), expected)


def draw_noise(step: int) -> Tensor:
    return torch.randn(BATCH, 3, generator=torch.Generator().manual_seed(step))


def make_generators(has_norm: bool) -> nn.Module:
    torch.manual_seed(0)
    return Generators(
        nn.Sequential(
            nn.Linear(3, 16), nn.BatchNorm1d(16) if has_norm else nn.Tanh(), nn.Unflatten(1, (1, 4, 4))
        )
        for _ in range(2)
    )


def train_weighted(rank: int, scheme: str, has_norm: bool, folder: Path, options: dict[str, Any]) -> Any:
    """Returns the hub's generator. The second epoch resumes from the checkpoint of the first."""
    for epoch in range(2):
        generator = make_generators(has_norm)
        weighted = WeightedGenerator(generator, Weighting(scheme, mean_loss, SHARPNESS))
        g_optimizer = torch.optim.SGD(weighted.parameters(), 0.5)
        shared = nn.Linear(1, 1)  # the judges stay outside of the gossip
        d_optimizer = torch.optim.SGD(shared.parameters())
        gan = attach(
            weighted, shared, g_optimizer, d_optimizer, weight=1 + rank, checkpoints=folder, **options
        )
        gan.add_generator_loss(weighted.compute_loss)
        loader = range(epoch * STEPS, (epoch + 1) * STEPS) if rank else None
        for _, (fake, form) in gan.samples(loader, inputs=draw_noise):
            d_optimizer.step()
            g_optimizer.zero_grad()
            fill_in(form, make_discriminator(rank - 1)(fake), NUM_IMAGES[rank - 1]).backward()
            g_optimizer.step()
        gan.close()
    return generator if rank == 0 else None


def measure_error(scheme: str, has_norm: bool, folder: Path, **options: Any) -> float:
    """Returns the distance from plain SGD on the formula, relative to the way that this has gone."""
    trained, *_ = run_ranks(train_weighted, 4, scheme, has_norm, folder, {"method": "ac-gan", **options})
    expected = make_generators(has_norm)
    optimizer = torch.optim.SGD(expected.parameters(), 0.5)
    for step in range(2 * STEPS):
        optimizer.zero_grad()
        apply_formula(scheme, expected(draw_noise(step))).backward()
        optimizer.step()
    networks = make_generators(has_norm), expected, trained
    first, last, actual = (nn.utils.parameters_to_vector(net.parameters()) for net in networks)
    return ((actual - last).norm() / (last - first).norm()).item()


@pytest.mark.processes
@pytest.mark.parametrize(("scheme", "has_norm", "pipeline"), [("f2a", True, 0), ("ua", False, None)])
def test_the_hub_descends_the_formula(scheme: str, has_norm: bool, pipeline: Any, tmp_path: Path) -> None:
    # Weights near 1 are rounded by 1e-7 in each step, and move by 1e-2.
    assert measure_error(scheme, has_norm, tmp_path, pipeline=pipeline, codec="none") < 1e-4


@pytest.mark.processes
def test_logits_and_counts_travel_exactly_beside_coarse_feedback(tmp_path: Path) -> None:
    # int8 rounds a gradient by under 1 %. It would round all logits in the block of a count to whole numbers.
    codec = {"input": "none", "image": "none", "feedback": "int8"}
    assert measure_error("f2u", False, tmp_path, pipeline=0, codec=codec) < 0.01
