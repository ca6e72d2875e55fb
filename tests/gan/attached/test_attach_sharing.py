"""Discriminators of sites that use `gan.randn` are averaged."""

from __future__ import annotations

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from torch import nn

from dance.gan import attach

pytestmark = pytest.mark.processes
STEPS = 17  # per epoch, so that rounds fall inside of epochs
# Site r has weight r + 1, and moves the discriminator by row r in each step.
MOVES = torch.randn(3, 3000, generator=torch.Generator().manual_seed(0))
MEAN_MOVE = torch.tensor([1, 2, 3]) / 6 @ MOVES


def train(
    rank, epochs=3, state=None, *, offset=0.0, norm=nn.Identity, dtype=torch.float32, device="cpu", **options
):
    """Returns the weights and the state. After three epochs, the last round was one step ago."""
    generator = nn.Linear(4, 2).to(device)
    discriminator = nn.Sequential(nn.Linear(3000, 1), norm(1)).to(device, dtype)
    weight, frozen_bias = (nn.init.zeros_(tensor) for tensor in discriminator[0].parameters())
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 1.0) for network in (generator, discriminator))
    gan = attach(generator, discriminator, g_sgd, d_sgd, main_has_data=True, weight=rank + 1, **options)
    if state is not None:
        gan.load_state_dict(state)
    weight.data.add_(offset)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(STEPS)):
            g_sgd.zero_grad()
            generator(gan.randn(2, 4, device=device)).mean().backward()
            g_sgd.step()
            weight.data.add_(MOVES[rank].to(device))
    state = gan.state_dict()
    if not options and norm is nn.Identity and gan.step == 3 * STEPS:
        assert gan.stats()["codecs"]["discriminator"] == "eden:bits=3"
    gan.close()
    assert frozen_bias.item() == 0
    return weight.detach().float().cpu()[0], state


def measure_error(weights, rank):
    return float((weights - 50 * MEAN_MOVE - MOVES[rank]).norm() / MOVES[rank].norm())


def check_means(rank):
    assert measure_error(train(rank, codec="none")[0], rank) < 1e-4
    # One bit leaves out 0.6 of a change, so a site lags by 10 * 0.6 / (1 - 0.6) steps at most.
    assert measure_error(train(rank, codec="eden:bits=1")[0], rank) < 15
    # Three bits leave out 0.19: a lag of 2.3 steps, and each of five means is off by 0.19 * 10 * 0.62.
    weights, _ = train(rank)
    assert measure_error(weights, rank) < 2.3 + 5**0.5 * 1.2
    assert measure_error(train(rank, norm=nn.BatchNorm1d, codec="none")[0], rank) < 1e-4
    assert measure_error(train(rank, dtype=torch.bfloat16)[0], rank) < 15
    assert measure_error(train(rank, norm=nn.BatchNorm2d, codec="none")[0], rank) < 1e-4

    # Weights that are loaded after `attach` do not pass through the codec.
    assert measure_error(train(rank, offset=1e4)[0] - 1e4, rank) < 15

    _, state = train(rank, 1)
    assert torch.equal(train(rank, 3, state)[0], weights)

    # From states of different epochs, the sites meet again in the next round.
    _, later_state = train(rank, 2)
    weights, _ = train(rank, 3, state if rank == 1 else later_state, codec="none")
    coarse_weights, _ = train(rank, 3, state if rank == 1 else later_state)
    assert (coarse_weights - weights).norm() < 8 * MOVES[rank].norm()  # the errors of the last round alone
    return weights - MOVES[rank]


def test_discriminators_follow_the_weighted_mean_and_resume():
    first, *others = run_ranks(check_means, 3)
    for weights in others:
        torch.testing.assert_close(weights, first, rtol=0, atol=1e-3)


def check_stored_run(rank):
    start, state = train(rank, 1)
    del state["sectors"]["is_halved"], state["role"]["mean"]  # as version 0.5 wrote it
    weights, state = train(rank, 2, state if rank != 2 else None)
    assert state["sectors"]["is_halved"]
    if rank != 2:
        torch.testing.assert_close(weights, start + STEPS * MOVES[rank], rtol=0, atol=1e-3)


def test_a_stored_run_keeps_its_sectors_and_its_separate_discriminators():
    run_ranks(check_stored_run, 3)


def check_gpus(rank, library):
    simulated_gpu.start(library)
    assert torch.equal(train(rank, 1, device="cpu" if rank == 1 else "cuda:1")[0], train(rank, 1)[0])
    assert simulated_gpu.faults() == []


@pytest.mark.slow
def test_sites_with_gpus_get_the_bits_of_cpus():
    simulated_gpu.require()
    run_ranks(check_gpus, 3, simulated_gpu.build())
