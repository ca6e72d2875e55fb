"""Trains a GAN under Lightning at two sites, each of which has one cluster of points.

    torchrun --standalone --nproc-per-node 2 examples/gan_lightning.py

Each site runs a Trainer of its own on one device, and asks `gan.batches` for a new loader in every epoch.
"""

import os
from collections.abc import Iterator

import lightning
import torch
from torch import nn
from torch.nn.functional import softplus

import dance

CENTRES = torch.tensor([[-3.0, 0.0], [3.0, 0.0]])


class Model(lightning.LightningModule):
    def __init__(self, points: torch.Tensor) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.points = points
        self.generator = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 2))
        self.discriminator = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 1))

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        g_optimizer = torch.optim.Adam(self.generator.parameters(), 1e-3, (0.5, 0.999))
        d_optimizer = torch.optim.Adam(self.discriminator.parameters(), 4e-3, (0.5, 0.999))
        # Every site trains the whole GAN; the iterator of `gan.batches` averages them every few steps.
        self.gan = dance.gan.attach(
            self.generator, self.discriminator, g_optimizer, d_optimizer, layout="data-parallel"
        )
        return [g_optimizer, d_optimizer]

    def train_dataloader(self) -> Iterator[torch.Tensor]:
        return self.gan.batches(self.points.split(64))

    def training_step(self, real: torch.Tensor) -> None:
        g_optimizer, d_optimizer = self.optimizers()
        # Each site draws from its own part of the normal distribution, which the generator learns to map to
        # that site's data. Together the parts make up `torch.randn`.
        fake = self.generator(self.gan.randn(len(real), 4, device=self.device))
        d_losses = softplus(-self.discriminator(real)) + softplus(self.discriminator(fake.detach()))
        d_optimizer.zero_grad()
        self.manual_backward(d_losses.mean())
        d_optimizer.step()
        g_optimizer.zero_grad()
        self.manual_backward(softplus(-self.discriminator(fake)).mean())
        g_optimizer.step()

    def on_train_end(self) -> None:
        self.gan.close()  # averages the last steps


rank = int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", 0)))
torch.manual_seed(rank)
model = Model(CENTRES[rank] + torch.randn(6400, 2))
trainer = lightning.Trainer(devices=1, max_epochs=8, reload_dataloaders_every_n_epochs=1, barebones=True)
trainer.fit(model)

if model.gan.is_main:
    samples = model.generator(torch.randn(1000, 4))
    shares = (torch.cdist(samples, CENTRES) < 2.5).float().mean(0)
    print(f"samples near each site's cluster: {shares[0]:.2f} {shares[1]:.2f}")
