"""The shortest GAN over sites, with the default method of `gan.attach`. Each site has its own points.

    torchrun --standalone --nproc-per-node 3 examples/points_sites.py

It writes generator.pt. Comments mark the lines that differ from a plain script.
"""

import os

import torch
from torch import nn
from torch.nn.functional import softplus

import dance

rank = int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", 0)))
torch.manual_seed(rank)  # each site has its own seed
loader = (torch.randn(640, 2) + rank).split(64)  # and its own data
generator = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 2))
discriminator = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 1))
g_optimizer = torch.optim.Adam(generator.parameters(), 1e-3, (0.5, 0.999))
d_optimizer = torch.optim.Adam(discriminator.parameters(), 1e-3, (0.5, 0.999))

gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer)  # new
for epoch in range(5):
    for real in gan.batches(loader):  # changed
        fake = generator(gan.randn(len(real), 8))  # changed
        d_optimizer.zero_grad()
        (softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))).mean().backward()
        d_optimizer.step()
        g_optimizer.zero_grad()
        softplus(-discriminator(fake)).mean().backward()
        g_optimizer.step()
    if gan.is_main:  # new
        torch.save(generator.state_dict(), "generator.pt")
        print(f"epoch {epoch}: saved generator.pt")
