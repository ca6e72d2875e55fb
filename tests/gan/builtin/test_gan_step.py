"""One round of a GAN against plain autograd; its noise, batches, moving average and saved state."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_gan import BASE, SHAPE, d_node_of, gradient_of, last_gradient, noise_images, trained_pair
from torch import nn
from torch.nn.functional import softplus

from dance.gan import AcganConfig
from dance.gan.builtin.data.batches import Batches
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.builtin.models.losses import r1_penalty
from dance.gan.builtin.models.weights import load_weights, read_weights
from dance.gan.builtin.optimizers import Average
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.step import train_round
from dance.gan.one_shot.experts.node import Expert

pytestmark = pytest.mark.usefixtures("one_thread")
IMAGES = noise_images([20])[0]


def test_seeded_networks_are_equal_and_leave_torch_alone() -> None:
    before = torch.random.get_rng_state()
    assert torch.equal(*(read_weights(build_discriminator(BASE, SHAPE)) for _ in range(2)))
    assert torch.equal(torch.random.get_rng_state(), before)


def test_r1_is_applied_every_so_many_rounds_times_so_many() -> None:
    d = d_node_of(replace(BASE, r1=0.5, r1_every=4), IMAGES)
    net, fakes = d.discriminator, IMAGES[:5].flip(2)
    for r in range(6):
        reals = d.batches.batch(r)
        loss = softplus(-net(reals)).mean() + softplus(net(fakes)).mean()
        if r % 4 == 0:
            loss = loss + 0.5 * 4 * r1_penalty(net, reals)
        expected = gradient_of(loss, net)
        d.train(r, fakes, d.draw_inputs(r))
        torch.testing.assert_close(last_gradient(net), expected, rtol=1e-5, atol=1e-7)


def test_several_generators_and_one_discriminator_are_a_stackelberg_gan() -> None:
    """As Zhang et al. 2018 write it: D leads, against the mean over generators, and each G follows."""
    config = replace(
        BASE,
        g_nodes=3,
        g_optimizer="sgd",
        d_optimizer="sgd",
        r1=0.0,
        d_learning_rate=0.1,
        g_learning_rate=0.6,
    )
    g, d = trained_pair(config, 0)
    lead = build_discriminator(config, SHAPE)
    followers = [build_generator(config, SHAPE) for _ in range(3)]
    for r in range(3):
        (noise,) = d.draw_inputs(r)
        made = [follower(noise[index::3]) for index, follower in enumerate(followers)]
        fake_losses = torch.stack([softplus(lead(batch.detach())).mean() for batch in made])
        loss = softplus(-lead(d.batches.batch(r))).mean() + fake_losses.mean()
        load_weights(lead, read_weights(lead) - 0.1 * gradient_of(loss, lead))
        for follower, batch in zip(followers, made, strict=True):
            step = 0.6 / 3 * gradient_of(softplus(-lead(batch)).mean(), follower)
            load_weights(follower, read_weights(follower) - step)
        train_round(g, d, r)
        torch.testing.assert_close(read_weights(d.discriminator), read_weights(lead))
        torch.testing.assert_close(read_weights(g.network), read_weights(nn.ModuleList(followers)))


def test_learning_rates_fall_to_zero_in_a_line() -> None:
    config = replace(BASE, g_learning_rate=0.1, d_learning_rate=0.2, g_decay_rounds=4, d_decay_rounds=2)
    g, d = trained_pair(config, 0)
    rates = []
    for r in range(5):
        rates.append(g.optimizer.param_groups[0]["lr"])
        train_round(g, d, r)
        rates.append(d.optimizer.param_groups[0]["lr"])
    assert rates == pytest.approx([0.1, 0.2, 0.075, 0.1, 0.05, 0, 0.025, 0, 0, 0])


def test_epochs_show_every_image_once_in_an_order_of_their_own() -> None:
    source = Batches(data=NodeData(images=IMAGES), size=5, seed=3, node=1)
    first, second = ([source.batch(4 * epoch + k) for k in range(4)] for epoch in range(2))
    for epoch in (first, second):
        assert torch.equal(torch.cat(epoch).flatten(1).sort(0).values, IMAGES.flatten(1).sort(0).values)
    assert not torch.equal(torch.cat(first), torch.cat(second))
    assert torch.equal(source.batch(5), second[1])
    assert replace(source, size=6).per_epoch == 3  # without the incomplete last one


def test_noise_differs_between_rounds_and_nodes_unless_the_feedback_is_weighted() -> None:
    drawn = [d_node_of(BASE, IMAGES, node).draw_inputs(r)[0] for node in (1, 2) for r in (0, 1)]
    assert not any(torch.equal(*pair) for pair in combinations(drawn, 2))
    weighted = replace(BASE, acgan=AcganConfig(feedback_weights="f2u"))
    assert torch.equal(*(d_node_of(weighted, IMAGES, node).draw_inputs(0)[0] for node in (1, 2)))


def test_the_average_begins_short_and_ends_with_its_decay() -> None:
    net = nn.Linear(3, 1, bias=False)
    average, expected = Average(net, 0.9), net.weight.detach().double()
    for t in range(1, 200):
        nn.init.normal_(net.weight)
        average.update()
        decay = min(0.9, (1 + t) / (10 + t))
        expected = decay * expected + (1 - decay) * net.weight.detach().double()
    # One rounding of float32 a step, each forgotten at the decay's rate: 10 steps' worth.
    torch.testing.assert_close(average.weights[0].double(), expected, atol=10 * 2**-22, rtol=0)
    nn.init.ones_(net.weight)
    average.update(5)
    torch.testing.assert_close(average.weights[0], (1 + 0.9**5 * (expected - 1)).float())


@pytest.mark.parametrize(
    "changes",
    [
        {"beta1": 0.5},
        {"g_optimizer": "sgd", "d_optimizer": "sgd", "beta1": 0.5, "g_decay_rounds": 9},
        {"augment": ("colour", "shift"), "mirror": True, "local_steps": 2},
        {"g_optimizer": "muon", "loss": "wgan-gp"},
    ],
    ids=str,
)
def test_an_expert_goes_on_from_its_checkpoint_with_equal_bits(
    changes: dict[str, Any], tmp_path: Path
) -> None:
    data = NodeData(images=noise_images([20])[0])
    whole, resumed = (Expert(replace(BASE, **changes), data, 1) for _ in range(2))
    for _ in range(3):
        whole.train_round()
    whole.save(tmp_path)
    resumed.load(tmp_path)
    for expert in (whole, resumed):
        while expert.rounds_done < 6:
            expert.train_round()
    torch.testing.assert_close(resumed.g.pack(), whole.g.pack(), rtol=0, atol=0)
    assert resumed.losses == whole.losses


def test_a_finished_generator_keeps_the_averaged_and_the_raw_weights() -> None:
    g, d = trained_pair(BASE, 5)
    finished = FinishedGenerator(BASE, SHAPE, g.pack())
    (noise,) = d.draw_inputs(0)
    assert torch.equal(finished.module(raw=True)(noise), g.generator(noise))
    samples = finished.sample(6)
    assert not torch.equal(samples, finished.sample(6, raw=True))
    train_round(g, d, 5)
    assert torch.equal(finished.sample(6), samples)
