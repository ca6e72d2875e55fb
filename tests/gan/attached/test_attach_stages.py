"""A second `attach` of the same networks continues from their weights, in any order of layouts."""

from __future__ import annotations

from itertools import product

import pytest
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn

from dance.gan import attach

pytestmark = pytest.mark.processes
FORMS = [{}, {"main_has_data": True}, {"layout": "data-parallel"}]
STEPS = 2


def train_in_stages(rank, forms, *, closes, dtype):
    """Each step lowers both biases by 1."""
    g = nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 1)).to(dtype)
    g.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    d = nn.Linear(1, 1).to(dtype)
    nn.init.zeros_(g[1].bias)
    nn.init.zeros_(d.bias)
    zeros = torch.zeros(2, 1, dtype=dtype)
    g_optimizer = None
    for options in forms:
        if closes or g_optimizer is None:
            g_optimizer = torch.optim.SGD(g.parameters(), 1.0, momentum=1e-20)
            d_optimizer = torch.optim.SGD(d.parameters(), 1.0, momentum=1e-20)
        gan = attach(g, d, g_optimizer, d_optimizer, codec="none", every=1, **options)
        for _ in gan.batches(range(STEPS) if rank or options else None):
            descend(g_optimizer, g(zeros).mean())
            descend(d_optimizer, d(zeros).mean())
        if closes:
            gan.close()
    gan.close()
    expected = pytest.approx(-STEPS * len(forms), abs=0.1)
    if rank == 0 or "layout" in options:
        assert g.state_dict()["1.bias"].item() == expected, forms
        assert g.mask.tolist() == [0.0, -torch.inf], forms
    if gan.has_data:
        assert d.bias.item() == expected, forms


def train_all_pairs(rank):
    for index, forms in enumerate(product(FORMS, repeat=2)):
        closes = index % 2 == 0
        train_in_stages(rank, forms, closes=closes, dtype=torch.float32 if closes else torch.bfloat16)


def test_a_second_stage_keeps_the_steps_of_the_first():
    run_ranks(train_all_pairs, 3)
