"""Several generators in one: their classifier's best answer by closed form, its gradient, and runs."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_gan import d_node_of, gradient_of, last_gradient
from torch.nn.functional import cross_entropy, softplus

from dance.gan import AcganConfig, RunConfig, load_generator, run
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.labels import draw_labels
from dance.gan.builtin.models.build import build_generator
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.losses import choose_loss, r1_penalty

pytestmark = [pytest.mark.slow]

CONFIG = RunConfig(mixture=3, latent=5, g_widths=(7,), d_widths=(6,), channels=4, batch_size=6)


def test_best_classifier_gives_each_generator_its_share_of_an_image() -> None:
    """C_k(x) = p_k(x) / sum_j p_j(x); G's term there is log K less K-fold Jensen-Shannon divergence."""
    counts = torch.tensor([[4, 1, 0, 3], [2, 2, 2, 2], [1, 5, 1, 1]])  # of four images, by generator
    game = choose_loss(replace(CONFIG, loss="hinge", mixture_weight=0.5))
    d_loss = partial(game.discriminator, torch.zeros(1, 2))
    p = counts.double() / 8
    best = (p / p.sum(0)).clamp_min(1e-300)
    scores = best.log().T.contiguous().requires_grad_()  # (image, generator)
    who, image = counts.nonzero().T.repeat_interleave(counts[counts > 0], 1)

    def judged(scores: torch.Tensor) -> torch.Tensor:
        known = torch.log_softmax(scores, 1)[image, who]
        return torch.stack([torch.zeros_like(known), known], 1)

    outputs = judged(scores)
    for _ in range(20):
        assert d_loss(judged(scores + 0.1 * torch.randn(4, 3))) > d_loss(outputs)
    (slope,) = torch.autograd.grad(d_loss(outputs), scores, retain_graph=True)
    torch.testing.assert_close(slope, torch.zeros_like(slope), rtol=0, atol=1e-12)
    entropy = -torch.special.xlogy(p, p).sum(1).mean()
    mean = p.mean(0)
    divergence = -torch.special.xlogy(mean, mean).sum() - entropy
    term = game.generator(outputs) / 0.5
    torch.testing.assert_close(term, torch.tensor(3.0).double().log() - divergence)


def test_a_discriminator_learns_who_drew_and_judges_as_before() -> None:
    config = replace(CONFIG, r1_every=1, r1=0.3)
    random = torch.Generator().manual_seed(0)
    images, fakes = torch.randn(12, 1, 3, 5, generator=random), torch.randn(6, 1, 3, 5, generator=random)
    d = d_node_of(config, images)
    net: Any = d.discriminator
    reals, who = d.batches.batch(0), draw_labels(config, 0, 6)
    assert who.bincount().tolist() == [2, 2, 2]

    def logits(x: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = net.logit.layer(net.layers(x))
        return found

    total = softplus(-logits(reals)).mean() + softplus(logits(fakes)).mean()
    total = total + cross_entropy(net.logit.generators(net.layers(fakes)), who)
    total = total + 0.3 * r1_penalty(logits, reals)
    expected = gradient_of(total, net)
    d.train(0, fakes, d.draw_inputs(0))
    torch.testing.assert_close(last_gradient(net), expected, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("model", ["mlp", "dcgan", "sngan"])
def test_generators_share_all_but_their_first_layer(model: str) -> None:
    config = replace(CONFIG, model=model)
    check_models(config, (1, 8, 8))
    torch.manual_seed(0)
    g = build_generator(config, (1, 8, 8))
    noise, who = torch.randn(6, 5), torch.arange(6) % 3
    before = g(noise, who)
    first = next(p for p in g.parameters() if p.shape[1:] == (18,))
    with torch.no_grad():
        first[:, 6:12] = 0  # of generator 1, whose images then are all alike
    after = g(noise, who)
    same = (before == after).flatten(1).all(1)
    assert same.tolist() == [True, False, True] * 2
    torch.testing.assert_close(after[1], after[4])
    # A layer of 6 inputs alone, the noise and a 1, has weights up to 1 / sqrt(6).
    assert 0.9 < first.abs().max().item() * (3 * 6) ** 0.5 <= 1.0001


@pytest.mark.parametrize(
    "config",
    [
        RunConfig(layout="model-parallel", g_nodes=2),
        RunConfig(layout="adaptive", acgan=AcganConfig(sync_period=2, switch_after=4, switch_above=-1.0)),
        RunConfig(algorithm="md-gan"),
        RunConfig(algorithm="fl-gan"),
        RunConfig(algorithm="standalone"),
    ],
    ids=lambda config: config.algorithm + " " + config.layout,
)
def test_every_algorithm_trains_them_and_a_last_number_chooses(config: RunConfig, tmp_path: Path) -> None:
    config = replace(config, mixture=3, simulate=True, d_nodes=2, rounds=8, latent=32, g_widths=(7,))
    run(replace(config, evaluate_images=64, out=str(tmp_path)))
    made = load_generator(tmp_path)
    assert made.noise_size == 33
    noise = torch.randn(1, 33).sign().repeat(4, 1)  # the last number counts relative to the others
    noise[:, 32] = torch.tensor([-0.5, 0.0, 0.4, 0.5])  # thirds of Student's t distribution end at +-0.435
    images = made(noise)
    assert torch.equal(images[1], images[2])
    assert not torch.equal(images[0], images[1])
    assert not torch.equal(images[2], images[3])
    program = torch.export.load(tmp_path / "generator.pt2").module()
    torch.testing.assert_close(program(noise), images)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"algorithm": "experts"}, "experts are several generators already"),
        ({"algorithm": "moments", "conditional": True}, "moments trains no networks; drop it"),
        ({"conditional": True}, "drop --conditional"),
        ({"discriminator": "nets:judge"}, "nets:judge has no classifier.*--model mlp, dcgan or sngan"),
        ({"loss": "d2gan"}, "another --loss"),
        ({"acgan": AcganConfig(feedback_weights="f2u")}, "f2u omits their classifier; use mean"),
    ],
)
def test_what_does_not_go_with_them_is_refused(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=f"--mixture: .*{words}"):
        validate(replace(CONFIG, simulate=True, **changes))
