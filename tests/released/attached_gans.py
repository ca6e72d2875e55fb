"""States of `dance.gan.attach` in both layouts and by its named methods, at three ranks.

The first rank has no data, unless the method needs it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from released.contents import Leaves, list_leaves
from torch import nn

import dance

RANKS = 3
SAVED = 2
LAYOUTS = ("model-parallel", "data-parallel")
METHODS = ("ac-gan", "synchronous")


def _descend(optimizer: torch.optim.Optimizer, losses: torch.Tensor) -> None:
    optimizer.zero_grad()
    losses.mean().backward()
    optimizer.step()


def _train(rank: int, way: str, folder: Path, *, resume: bool) -> Leaves:
    """Saves after `SAVED` epochs, or resumes there for one more; returns the state before it trained."""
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
    loaded = list_leaves(gan.state_dict())
    for _ in range(1 if resume else SAVED):
        for real in gan.batches(loader):
            fake = generator(torch.randn(len(real), 8))
            _descend(d_optimizer, (discriminator(real) - 1).square() + discriminator(fake.detach()).square())
            _descend(g_optimizer, (discriminator(fake) - 1).square())
    if resume:
        assert (gan.epoch, gan.step) == (SAVED + 1, 10 * (SAVED + 1))
    else:
        torch.save(gan.state_dict(), path)
    gan.close()
    return loaded


def begin(rank: int, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for way in (*LAYOUTS, *METHODS):
        _train(rank, way, folder, resume=False)


def go_on(rank: int, folder: Path, way: str) -> Leaves:
    """Returns the state of this rank after it has loaded its file."""
    return _train(rank, way, folder, resume=True)
