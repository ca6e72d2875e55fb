"""The noise and the batches of Opacus are secret and never repeat, and its accountant knows every step."""

from __future__ import annotations

import shutil

import pytest
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from dance.gan import attach
from dance.gan.attached.saving.dp_sgd import make_secret_generator

STEPS = 4


def train(folder, epochs, *, noise_seed=None, copy_at=None, **options):
    """Follows the guide, with its public seed. Returns each step's noise and rows, and the counted steps."""
    from opacus import PrivacyEngine

    g, d = nn.Linear(2, 8), nn.Linear(8, 1)
    g_sgd, d_sgd = (torch.optim.SGD(net.parameters(), 1e-6) for net in (g, d))
    engine = PrivacyEngine(accountant="rdp")
    d, d_sgd, loader = engine.make_private(
        module=d,
        optimizer=d_sgd,
        data_loader=DataLoader(TensorDataset(torch.arange(256.0).repeat(8, 1).T), 256 // STEPS),
        noise_multiplier=1,
        max_grad_norm=1,
        noise_generator=None if noise_seed is None else torch.Generator().manual_seed(noise_seed),
    )
    gan = attach(g, d, g_sgd, d_sgd, checkpoints=folder, **options)
    torch.manual_seed(gan.rank)
    noise, batches = [], []
    for _ in range(gan.epoch, epochs):
        for (real,), fake in gan.samples(loader, lambda batch: torch.ones(len(batch[0]), 2)):
            assert gan.match(real) is real
            descend(d_sgd, d(real).mean())
            weight = d_sgd.params[0]
            noise.append((weight.grad * d_sgd.expected_batch_size - weight.summed_grad).flatten())
            batches.append(tuple(real[:, 0].tolist()))
            d.disable_hooks()
            descend(g_sgd, d(fake).mean())
            d.enable_hooks()
            if gan.step == copy_at:  # as a kill would leave it
                shutil.copytree(folder, folder.with_name("killed"))
    gan.close()
    return torch.stack(noise), set(batches), sum(steps for *_, steps in engine.accountant.history)


def are_independent(first, second):
    """Eight independent normal values all agree within 0.01 with a probability below 1e-17."""
    distances = (first[0][:, None] - second[0]).abs().amax(2)
    return bool(distances.min() > 0.01) and not first[1] & second[1]


def train_twice(rank):
    options = {"method": "ac-gan", "pipeline": 1, "main_has_data": True}
    return are_independent(train(None, 1, **options), train(None, 1, **options))


@pytest.mark.processes
def test_a_public_seed_gives_neither_the_noise_nor_the_batches():
    pytest.importorskip("opacus")
    assert run_ranks(train_twice, 2) == [True, True]


@pytest.mark.medium
@pytest.mark.parametrize("noise_seed", [None, 7])
def test_a_resume_after_a_kill_draws_anew_and_counts_the_lost_steps(noise_seed, tmp_path):
    pytest.importorskip("opacus")
    first = train(tmp_path / "run", 2, noise_seed=noise_seed, copy_at=STEPS + 1)
    second = train(tmp_path / "killed", 2, noise_seed=noise_seed)
    assert are_independent(first, second)
    assert second[2] == STEPS + 2 + STEPS


@pytest.mark.medium
def test_a_checkpoint_without_an_accountant_counts_the_steps_of_the_run(tmp_path):
    pytest.importorskip("opacus")
    train(tmp_path, 2)
    (tmp_path / "privacy-rank-0000.json").unlink()
    assert train(tmp_path, 3)[2] == 3 * STEPS


def test_a_secret_generator_does_not_follow_from_its_seed():
    generator = make_secret_generator(torch.device("cpu"))
    seeded = torch.Generator().manual_seed(generator.initial_seed())
    values = torch.randn(10_000, generator=generator)
    assert not torch.equal(values, torch.randn(10_000, generator=seeded))
    assert values.std().item() == pytest.approx(1, abs=0.05)  # seven standard errors
