"""A fault leaves the ranks with states of different epochs, and all of them are started again."""

from __future__ import annotations

import os

import pytest
import torch
import torch.distributed as dist
from own_gans import descend
from processes import run_ranks
from torch import nn

from dance.distributed.members import Members
from dance.gan import attach

pytestmark = pytest.mark.processes
STEPS, EPOCHS, RATE = 3, 4, 0.125
SAVED_EPOCHS = [(2, 1, 1), (2, 2, 1), (1, 2, 2), (2, 0, 2)]  # by rank; 0: the rank has no file


def train(rank, layout, members, state):
    """Every step lowers the generator's bias by `RATE`. Returns the state after each epoch, and the bias."""
    torch.manual_seed(rank)
    g = nn.Linear(1, 1)
    nn.init.zeros_(g.bias)
    d = nn.Linear(1, 1)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), RATE) for network in (g, d))
    gan = attach(g, d, g_sgd, d_sgd, layout=layout, codec="none", members=members)
    if state is not None:
        gan.load_state_dict(state)
    states = {}
    for _ in range(gan.epoch, EPOCHS):
        for _ in gan.batches(range(STEPS) if rank else None):
            descend(d_sgd, d(torch.zeros(1, 1)).sum())
            descend(g_sgd, g(torch.zeros(1, 1)).sum())
        states[gan.epoch] = gan.state_dict()
    assert gan.stats()["steps"] == STEPS * EPOCHS
    dist.barrier()
    gan.close()
    return states, g.bias.item() if gan.is_main else None


def resume_all(rank, layout, port):
    os.environ["WORLD_SIZE"] = "3"

    def make_members(name):
        if port is None:
            return None
        return Members(
            dist.PrefixStore(name, dist.TCPStore("127.0.0.1", port)), rank, range(3), timeout_s=30.0
        )

    states, _ = train(rank, layout, make_members("first"), None)
    return [
        train(rank, layout, make_members(str(saved)), states.get(saved[rank]))[1] for saved in SAVED_EPOCHS
    ]


@pytest.mark.parametrize("has_members", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("layout", ["model-parallel", "data-parallel"])
def test_all_ranks_continue_from_the_newest_generator(layout, has_members):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    biases, *_ = run_ranks(resume_all, 3, layout, store.port if has_members else None)
    for saved, bias in zip(SAVED_EPOCHS, biases, strict=True):
        kept_epochs = saved[0] if layout == "model-parallel" else max(saved)
        assert bias == pytest.approx(-RATE * STEPS * (kept_epochs + EPOCHS - max(saved))), saved
