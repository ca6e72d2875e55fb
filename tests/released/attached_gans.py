"""States of `dance.gan.attach` in both layouts and by its named methods, at three ranks.

The first rank has no data, unless the method needs it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

import dance

RANKS = 3
SAVED, EPOCHS = 2, 3
LAYOUTS = ("model-parallel", "data-parallel")
METHODS = ("ac-gan", "synchronous")


def _descend(optimizer: torch.optim.Optimizer, losses: torch.Tensor) -> None:
    optimizer.zero_grad()
    losses.mean().backward()
    optimizer.step()


def _train(rank: int, way: str, folder: Path, *, resume: bool) -> Any:
    """Saves after `SAVED` epochs, or resumes there; returns the weights that this rank has trained."""
    torch.manual_seed(rank)
    points = torch.randn(160, 2) + rank
    loader = points.split(16) if rank or way == "synchronous" else None
    generator = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 2))
    discriminator = nn.Sequential(nn.Linear(2, 128), nn.Tanh(), nn.Linear(128, 1))
    g_optimizer = torch.optim.Adam(generator.parameters(), 1e-3)
    d_optimizer = torch.optim.Adam(discriminator.parameters(), 1e-3)
    options: dict[str, Any] = {"layout": way} if way in LAYOUTS else {"method": way}
    gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer, codec="int8", **options)
    path = folder / f"{way}-{rank}.pt"
    if resume:
        gan.load_state_dict(torch.load(path, weights_only=True))
        assert gan.epoch == SAVED
    for epoch in range(gan.epoch, EPOCHS):
        for real in gan.batches(loader):
            fake = generator(torch.randn(len(real), 8))
            _descend(d_optimizer, (discriminator(real) - 1).square() + discriminator(fake.detach()).square())
            _descend(g_optimizer, (discriminator(fake) - 1).square())
        if epoch + 1 == SAVED:
            torch.save(gan.state_dict(), path)
    network = generator if gan.is_main else discriminator
    weights = nn.utils.parameters_to_vector(network.parameters())
    gan.close()
    return weights.detach().numpy()


def begin(rank: int, folder: Path) -> None:
    """Writes a state for each layout and method, and ends-RANK.npz with the ends of uninterrupted runs."""
    folder.mkdir(exist_ok=True)
    ends = {way: _train(rank, way, folder, resume=False) for way in (*LAYOUTS, *METHODS)}
    np.savez(folder / f"ends-{rank}.npz", **ends)


def go_on(rank: int, folder: Path, way: str) -> Any:
    """The generator of rank 0, or the discriminator of a site, at the end of the resumed run."""
    return _train(rank, way, folder, resume=True)
