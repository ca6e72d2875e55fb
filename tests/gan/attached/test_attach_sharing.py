"""Discriminators of sites that use `gan.randn` gossip in slices, also after a state of the former mean."""

from __future__ import annotations

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from torch import nn

from dance.gan import attach

pytestmark = pytest.mark.processes
STEPS = 17  # per epoch
# Site r moves the discriminator by row r in each step.
MOVES = torch.randn(3, 20_000, generator=torch.Generator().manual_seed(0))


def train(rank, epochs=3, state=None, *, device="cpu", **options):
    """Returns the weights and the state."""
    generator = nn.Linear(4, 2).to(device)
    discriminator = nn.Sequential(nn.Linear(10_000, 2, bias=False)).to(device)
    weight = nn.init.zeros_(discriminator[0].weight)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 1.0) for network in (generator, discriminator))
    gan = attach(generator, discriminator, g_sgd, d_sgd, main_has_data=True, **options)
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(STEPS)):
            g_sgd.zero_grad()
            generator(gan.randn(2, 4, device=device)).mean().backward()
            g_sgd.step()
            d_sgd.step()
            weight.data.add_(MOVES[rank].view(2, -1).to(device))
    state = gan.state_dict()
    gan.close()
    return weight.detach().cpu().flatten(), state


def store_without_pipeline(state, weights):
    """Returns ``state`` as 0.13 stored it for sites that waited, whose gossip had a single slice."""
    role = {
        key: value
        for key, value in state["role"].items()
        if key not in ("slices", "retired", "site_overflow")
    }
    slices = state["role"]["slices"]
    node = dict(slices["nodes"][0])
    for name in (name for name, value in node.items() if isinstance(value, torch.Tensor)):
        node[name] = torch.cat([each[name] for each in slices["nodes"]])
    gossip = {"theta": weights, "sites": slices["sites"], "knows_copies": True, "node": node, "moving": [0]}
    return {**state, "role": {**role, "gossip": gossip, "mean": None, "norms": None}}


def check_gossip(rank):
    options = {"codec": "int8", "every": 1}
    weights, _ = train(rank, **options)
    start, state = train(rank, 1, **options)
    assert len(state["role"]["slices"]["nodes"]) == 2
    assert torch.equal(train(rank, 3, state, **options)[0], weights)
    old_state = store_without_pipeline(state, start)
    loaded = train(rank, 1, old_state, **options)[1]["role"]["slices"]["nodes"]
    for node, stored in zip(loaded, state["role"]["slices"]["nodes"], strict=True):
        assert all(torch.equal(node[name], stored[name]) for name in stored if "." in name)
    in_paper_order = train(rank, 3, state, method="ac-gan", codec="none")[0]
    old_state["role"]["gossip"] = None
    old_state["role"]["mean"] = {"shared": start, "step": 10, "batches": 7}
    after_mean = train(rank, 3, old_state, **options)[0]
    return torch.stack([weights, in_paper_order, after_mean])


def test_gossip_keeps_the_mean_and_continues_from_the_states_of_other_methods():
    """Without gossip a site would end 51 of its own moves from the start, and each round halves the gaps."""
    weights = torch.stack(run_ranks(check_gossip, 3))
    mean = 3 * STEPS * MOVES.mean(0)
    torch.testing.assert_close(weights.mean(0), mean.expand(3, -1), rtol=0, atol=1e-2)
    assert (weights - mean).norm(dim=2).max() < 6 * MOVES[0].norm()


def check_stored_run(rank):
    start, state = train(rank, 1)
    del state["sectors"]["is_halved"]  # as version 0.5 wrote it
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
