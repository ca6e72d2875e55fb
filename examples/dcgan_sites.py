"""Trains a DCGAN on handwritten digits at three sites, each of which has other digits. Rank 0 is the G-Node.

    torchrun --standalone --nproc-per-node 4 examples/dcgan_sites.py

With `python examples/dcgan_sites.py --site 2` one site trains alone.
"""

import argparse
import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import interpolate, softplus

import dance

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--layout", choices=["model-parallel", "data-parallel"], default="model-parallel")
parser.add_argument("--epochs", type=int, default=30)
parser.add_argument("--site", type=int, default=int(os.environ.get("RANK", 1)), help="whose digits to use")
parser.add_argument("--out", default="generator.pt")
options = parser.parse_args()

digits, labels = map(torch.tensor, load_digits(return_X_y=True))
images = interpolate(digits.view(-1, 1, 8, 8).float() / 8 - 1, 16, mode="bilinear")
classes = torch.tensor([[], [0, 6, 8], [1, 4, 7, 9], [2, 3, 5]][options.site])
own = images[torch.isin(labels, classes)]
loader = torch.utils.data.DataLoader(own, 32, shuffle=True, drop_last=True) if len(own) else None

torch.manual_seed(options.site)
generator = nn.Sequential(
    *(nn.ConvTranspose2d(16, 32, 4, bias=False), nn.BatchNorm2d(32), nn.ReLU()),
    *(nn.ConvTranspose2d(32, 16, 4, 2, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()),
    *(nn.ConvTranspose2d(16, 1, 4, 2, 1), nn.Tanh()),
)
discriminator = nn.Sequential(
    *(nn.Conv2d(1, 16, 4, 2, 1), nn.LeakyReLU(0.2)),
    *(nn.Conv2d(16, 32, 4, 2, 1), nn.GroupNorm(4, 32), nn.LeakyReLU(0.2)),
    nn.Conv2d(32, 1, 4),
)
g_optimizer = torch.optim.Adam(generator.parameters(), 4e-3, (0.5, 0.999))
d_optimizer = torch.optim.Adam(discriminator.parameters(), 4e-3, (0.5, 0.999))
schedules = [
    torch.optim.lr_scheduler.LinearLR(each, 1, 0, options.epochs) for each in (g_optimizer, d_optimizer)
]

gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer, layout=options.layout)
for epoch in range(options.epochs):
    for real in gan.batches(loader):
        fake = generator(torch.randn(len(real), 16, 1, 1))
        d_optimizer.zero_grad()
        (softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))).mean().backward()
        d_optimizer.step()
        g_optimizer.zero_grad()
        softplus(-discriminator(fake)).mean().backward()
        g_optimizer.step()
    for schedule in schedules:
        schedule.step()
    if gan.is_main:
        torch.save(generator.state_dict(), options.out)
        print(f"epoch {epoch + 1}: {gan.stats()['bytes_sent'] / 1e6:.1f} MB sent, {gan.stats()['codecs']}")
