"""A script that resumes by itself keeps its sectors."""

from __future__ import annotations

import io

import pytest
import torch
from own_gans import adams, descend, mlp
from processes import run_ranks

from dance.gan import attach
from dance.gan.noise.sectors import Sectors

pytestmark = [pytest.mark.processes, pytest.mark.slow]
FORMS = {"model-parallel": {"main_has_data": True}, "data-parallel": {"layout": "data-parallel"}}


def train(rank, options, saved=None):
    """Returns whether the noise is halved, and the script's own checkpoint."""
    generator, discriminator = mlp(8, 4, 2), mlp(2, 4, 1)
    optimizers = adams(generator, discriminator)
    if saved is not None and rank == 0:
        for optimizer, state in zip(optimizers, torch.load(io.BytesIO(saved)), strict=True):
            optimizer.load_state_dict(state)
    gan = attach(generator, discriminator, *optimizers, codec="none", **options)
    for _ in gan.batches(range(2)):
        torch.manual_seed(rank)
        noise = gan.randn(16, 8)
        descend(optimizers[0], discriminator(generator(noise)).mean())
    gan.close()
    torch.manual_seed(rank)
    is_halved = noise.equal(Sectors(rank, {0: 1.0, 1: 1.0}, is_halved=True).randn(16, 8))
    return is_halved, save(optimizers) if rank == 0 else None


def save(optimizers):
    file = io.BytesIO()
    torch.save([optimizer.state_dict() for optimizer in optimizers], file)
    return file.getvalue()


def resume_in_turn(rank, form):
    networks = mlp(8, 4, 2), mlp(2, 4, 1)
    optimizers = adams(*networks)
    descend(optimizers[0], networks[0](torch.ones(2, 8)).sum())
    runs = {"new": train(rank, FORMS[form]), "unmarked": train(rank, FORMS[form], save(optimizers))}
    runs["new, resumed"] = train(rank, FORMS[form], runs["new"][1])
    for mark in ("directions", "halves"):  # as version 0.13 has stored them
        optimizers[0].param_groups[0]["dance_sectors"] = mark
        runs[mark] = train(rank, FORMS[form], save(optimizers))
        runs[f"{mark}, resumed"] = train(rank, FORMS[form], runs[mark][1])
    return {name for name, (is_halved, _) in runs.items() if is_halved}


@pytest.mark.parametrize("form", FORMS)
def test_the_optimizers_tell_the_sectors(form):
    assert run_ranks(resume_in_turn, 2, form) == 2 * [{"halves", "halves, resumed"}]
