"""Rank 0 seeds and draws while its standby thread is in the middle of a site's validation call."""

from __future__ import annotations

import random
import threading

import pytest
import torch
import torch.distributed as dist
from own_gans import adams, descend
from processes import run_ranks
from torch import nn

from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
MEETING = threading.Barrier(2)


def draw_noise():
    noise = torch.randn(20) + torch.randn_like(torch.ones(20)) + torch.randint(9, (20,)) + torch.randperm(20)
    return nn.functional.dropout(noise + torch.rand_like(noise) + torch.bernoulli(torch.rand(20)))


class Generator(nn.Linear):
    def forward(self, noise, *, meets=False):
        if meets:
            MEETING.wait()
            MEETING.wait()
        return super().forward(noise) if self.training else draw_noise()


def validate(rank):
    torch.manual_seed(7)
    expected_noise = draw_noise()
    expected_number = torch.rand(1)
    for codec in ("none", "int8"):
        g = Generator(1, 1)
        d = nn.Linear(1, 1)
        g_adam, d_adam = adams(g, d)
        gan = attach(g, d, g_adam, d_adam, codec=codec)
        for batch in gan.batches([torch.zeros(1, 1)] if rank else None):
            descend(g_adam, g(batch).sum())
        if rank == 0:
            MEETING.wait()
            torch.manual_seed(42)
            random.seed(42)
            MEETING.wait()
            dist.barrier()
            gan.close()
            assert torch.rand(1) == torch.rand(1, generator=torch.Generator().manual_seed(42))
            assert random.random() == random.Random(42).random()
            continue
        torch.manual_seed(7)
        with torch.no_grad():
            noise = g.eval()(batch, meets=True)
            dist.barrier()
            if codec == "none":
                assert torch.equal(noise, expected_noise)
                assert torch.rand(1) == expected_number
                g(batch)  # rank 0 is closing
        gan.close()


def test_validation_leaves_the_seeds_of_rank_0_alone():
    run_ranks(validate, 2)
