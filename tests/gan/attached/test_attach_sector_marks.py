"""A script that resumes by itself keeps its sectors, or is told once that dance cannot know them."""

from __future__ import annotations

import io
import warnings

import pytest
import torch
from own_gans import adams, descend, mlp
from processes import run_ranks

from dance.gan import attach
from dance.gan.noise.sectors import Sectors

pytestmark = [pytest.mark.processes, pytest.mark.slow]
FORMS = {"model-parallel": {"main_has_data": True}, "data-parallel": {"layout": "data-parallel"}}


def train(rank, options, saved=None):
    """Returns whether the noise is halved, the number of warnings, and the script's own checkpoint."""
    generator, discriminator = mlp(8, 4, 2), mlp(2, 4, 1)
    optimizers = adams(generator, discriminator)
    if saved is not None and rank == 0:
        for optimizer, state in zip(optimizers, torch.load(io.BytesIO(saved)), strict=True):
            optimizer.load_state_dict(state)
    with warnings.catch_warnings(record=True) as records:
        warnings.simplefilter("always")
        gan = attach(generator, discriminator, *optimizers, codec="none", **options)
        for _ in gan.batches(range(2)):
            torch.manual_seed(rank)
            noise = gan.randn(16, 8)
            descend(optimizers[0], discriminator(generator(noise)).mean())
        gan.close()
    torch.manual_seed(rank)
    is_halved = noise.equal(Sectors(rank, {0: 1.0, 1: 1.0}, is_halved=True).randn(16, 8))
    num_warnings = sum("which sectors" in str(record.message) for record in records)
    return is_halved, num_warnings, save(optimizers) if rank == 0 else None


def save(optimizers):
    file = io.BytesIO()
    torch.save([optimizer.state_dict() for optimizer in optimizers], file)
    return file.getvalue()


def resume_in_turn(rank, form):
    networks = mlp(8, 4, 2), mlp(2, 4, 1)
    optimizers = adams(*networks)
    descend(optimizers[0], networks[0](torch.ones(2, 8)).sum())
    unmarked = save(optimizers)
    runs = {"new": train(rank, FORMS[form]), "unmarked": train(rank, FORMS[form], unmarked)}
    runs["new, resumed"] = train(rank, FORMS[form], runs["new"][2])
    runs["told"] = train(rank, FORMS[form] | {"sectors": "halves"}, unmarked)
    runs["told, resumed"] = train(rank, FORMS[form], runs["told"][2])
    return {name: run[:2] for name, run in runs.items()}


@pytest.mark.parametrize("form", FORMS)
def test_the_optimizers_or_the_script_tell_the_sectors(form):
    for rank, runs in enumerate(run_ranks(resume_in_turn, 2, form)):
        assert runs["new"] == runs["new, resumed"] == (False, 0)
        assert runs["unmarked"] == (False, int(rank == 0))
        assert runs["told"] == runs["told, resumed"] == (True, 0)
