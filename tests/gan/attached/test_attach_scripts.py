"""Whole scripts at three sites: `gan.randn`, progress lines, and warnings about their habits."""

from __future__ import annotations

import logging
import logging.handlers
import warnings

import pytest
import torch
from own_gans import BATCH, adams, d_loss, descend, mlp
from processes import run_ranks
from torch import nn

from dance.gan import attach
from dance.gan.attached import history

pytestmark = [pytest.mark.processes, pytest.mark.slow]
both_layouts = pytest.mark.parametrize("layout", ["model-parallel", "data-parallel"])


def make_networks(width=8):
    g = mlp(4, width, 3)
    d = mlp(3, 8, 1, norm=nn.BatchNorm1d)
    return g, d, *adams(g, d)


def train_step(networks, noise):
    g, d, g_adam, d_adam = networks
    fake = g(noise)
    descend(d_adam, d_loss(d(torch.randn(BATCH, 3)), d(fake.detach())))
    descend(g_adam, -d(fake).square().mean())


def record_messages(rank, script, *args):
    torch.manual_seed(rank)
    log = logging.handlers.BufferingHandler(1000)
    logging.getLogger("dance.gan").addHandler(log)
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        script(rank, *args)
    lines = [record.getMessage() for record in log.buffer]
    return "\n".join(lines + [str(warning.message) for warning in warned])


def draw_and_resume(rank, layout):
    def train(epochs, state=None):
        torch.manual_seed(rank)
        networks = make_networks()
        gan = attach(*networks, layout=layout, codec="int8", weight=rank or 1)
        if state is not None:
            gan.load_state_dict(state)
        for _ in range(gan.epoch, epochs):
            for _ in gan.batches(range(4) if rank else None):
                train_step(networks, gan.randn(BATCH, 4))
                quantiles = torch.special.ndtr(gan.randn(100, 1))
                cuts = [0, 1 / 6, 3 / 6, 1]
                assert cuts[rank - 1] <= quantiles.min() < quantiles.max() <= cuts[rank]
        state = gan.state_dict()
        gan.close()
        return state

    return train(2)["role"]["tensors"], train(2, train(1))["role"]["tensors"]


@both_layouts
def test_sectors_follow_the_weights_and_resume_bit_for_bit(layout):
    for whole, resumed in run_ranks(draw_and_resume, 4, layout):
        torch.testing.assert_close(whole, resumed, rtol=0, atol=0)


def careless_script(rank, layout):
    networks = make_networks()
    if rank == 2:
        train_step(networks, torch.randn(BATCH, 4))  # as if it had resumed
    gan = attach(*networks, layout=layout)
    for _ in gan.batches([{"image": torch.randn(BATCH, 8), "path": object()}] * 3 if rank else None):
        train_step(networks, torch.randn(BATCH, 4))
        with pytest.raises(ValueError, match="run nowhere"):
            _ = gan.is_main
    gan.close()


def test_each_habit_is_named_once_at_the_rank_that_has_it():
    messages = run_ranks(record_messages, 3, careless_script, "data-parallel")
    expected = {"networks of rank 2": [1, 1, 0], "moving average": [1, 0, 0]}
    assert {words: [text.count(words) for text in messages] for words in expected} == expected


def careful_script(rank, layout):
    networks = make_networks()
    gan = attach(*networks, layout=layout, every=1)
    history.LOG_INTERVAL_S = 0.0
    for _ in gan.batches(range(8) if rank or layout == "data-parallel" else None):
        train_step(networks, gan.randn(BATCH, 4))
    gan.close()


@both_layouts
def test_rank_0_reports_progress_and_a_careful_script_gets_no_warning(layout):
    main, *sites = run_ranks(record_messages, 4, careful_script, layout)
    assert sites == [""] * 3
    assert "attach:" not in main
    assert "steps per second" in main
    assert "in total 8 steps" in main


def attach_other_widths(rank):
    with pytest.raises(ValueError, match="ranks differ") as raised:
        attach(*make_networks(8 + rank))
    return str(raised.value)


def test_differing_networks_are_named_by_tensor_and_shape():
    for message in run_ranks(attach_other_widths, 2):
        assert "generator.0.weight: (8, 4) torch.float32 at rank 0, (9, 4)" in message
