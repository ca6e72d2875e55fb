"""D2GAN: its optimum on a small distribution by the paper's closed form, and runs with two discriminators."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from dance.gan import AcganConfig, RunConfig, load_generator, run
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.models.build import build_discriminator
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.losses import LOSSES, r1_penalty

pytestmark = [pytest.mark.slow]

# How often each of four images is there among real and among generated ones.
REAL, FAKE = torch.tensor([1, 4, 2, 3]), torch.tensor([6, 1, 2, 1])
LOSS = LOSSES["d2gan"]


def losses(logits: Tensor) -> tuple[Tensor, Tensor]:
    """The losses of D and of G, means over images, for logits (4, 2) at the four images."""
    real, fake = (logits.repeat_interleave(counts, 0) for counts in (REAL, FAKE))
    return LOSS.discriminator(real, fake), LOSS.generator(fake)


def test_best_discriminators_are_the_ratios_of_the_papers_proposition() -> None:
    """D1 = p / q and D2 = q / p; D's loss there is 2 - KL(p || q) - KL(q || p)."""
    p, q = REAL.double() / 10, FAKE.double() / 10
    ratios = torch.stack([p / q, q / p], 1)
    logits = torch.expm1(ratios).log().requires_grad_()
    loss, _ = losses(logits)
    expected = 2 - (p * (p / q).log()).sum() - (q * (q / p).log()).sum()
    torch.testing.assert_close(loss, expected)
    (slope,) = torch.autograd.grad(loss, logits)
    torch.testing.assert_close(slope, torch.zeros_like(slope), rtol=0, atol=1e-12)
    for direction in torch.randn(20, 4, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64):
        assert losses(logits + 0.1 * direction)[0] > loss


def test_the_generator_moves_towards_what_it_draws_too_seldom() -> None:
    """By the logits of an image, G's loss falls with D1 and rises with D2."""
    logits = torch.randn(4, 2, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    logits.requires_grad_()
    (slope,) = torch.autograd.grad(losses(logits)[1], logits)
    share = FAKE.double() / 10
    sure = torch.sigmoid(logits.detach())  # the derivative of softplus
    torch.testing.assert_close(slope[:, 0], -share * sure[:, 0])
    torch.testing.assert_close(
        slope[:, 1], share * sure[:, 1] / nn.functional.softplus(logits.detach()[:, 1])
    )


def test_far_logits_keep_a_loss_and_a_gradient() -> None:
    logits = torch.tensor([[-500.0, -500.0], [500.0, 500.0]], requires_grad=True)
    total = LOSS.discriminator(logits, logits)
    (slope,) = torch.autograd.grad(total, logits)
    assert total.item() == pytest.approx((500 + 500 + 500 + 500) / 2, rel=0.01)
    assert bool(torch.isfinite(slope).all())


@pytest.mark.parametrize("classes", [0, 3])
def test_the_two_share_nothing_and_are_both_penalised(classes: int) -> None:
    config = RunConfig(loss="d2gan", d_widths=(5,), conditional=classes > 0, num_classes=classes)
    check_models(config, (1, 3, 3))
    both = build_discriminator(config, (1, 3, 3))
    one = build_discriminator(replace(config, loss="hinge"), (1, 3, 3))
    assert sum(p.numel() for p in both.parameters()) == 2 * sum(p.numel() for p in one.parameters())
    if classes:
        return
    images = torch.randn(6, 1, 3, 3)
    alone = [r1_penalty(lambda x, k=k: both(x)[:, k : k + 1], images) for k in (0, 1)]
    torch.testing.assert_close(r1_penalty(both, images), alone[0] + alone[1])


def test_nodes_train_and_average_both(tmp_path: Path) -> None:
    config = RunConfig(loss="d2gan", layout="model-parallel", simulate=True, d_nodes=2, rounds=4)
    run(replace(config, evaluate_images=64, out=str(tmp_path)))
    assert load_generator(tmp_path).sample(2).shape == (2, 1, 8, 8)


def test_weights_of_single_logits_are_refused() -> None:
    with pytest.raises(ValueError, match=r"--acgan.feedback-weights: gman.*d2gan has two.*weights mean"):
        validate(RunConfig(loss="d2gan", layout="model-parallel", acgan=AcganConfig(feedback_weights="gman")))
