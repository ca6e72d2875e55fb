"""Trains a conditional DCGAN at three sites with different handwritten digits.

    torchrun --standalone --nproc-per-node 3 examples/dcgan_sites.py

With `python examples/dcgan_sites.py --site 2` one site trains alone.
"""

import argparse
import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import softplus
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, TensorDataset

import dance

SITE_DIGITS = [[0, 1, 2], [3, 4, 5, 6], [7, 8, 9]]
NOISE_SIZE = 8
DIGIT_CODES = 2 * torch.eye(10)

rank = int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", 0)))
parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--method", choices=["auto", "ac-gan"], default="auto", help="ac-gan: the paper's order")
parser.add_argument("--pipeline", action="store_const", const="auto", help="lets ac-gan request ahead too")
parser.add_argument("--layout", choices=["model-parallel", "data-parallel"], default="model-parallel")
parser.add_argument("--links", help="emulates a link at each rank, such as steps:10,0.5@30s")
parser.add_argument("--epochs", type=int, default=80)
parser.add_argument("--site", type=int, default=rank, help="whose digits to use")
parser.add_argument("--out", default="generator.pt")
parser.add_argument("--checkpoints", help="a folder to save to and resume from")
options = parser.parse_args()

pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
images = pixels.view(-1, 1, 8, 8).float() / 8 - 1
at_site = torch.isin(labels, torch.tensor(SITE_DIGITS[options.site]))
dataset = TensorDataset(images[at_site], labels[at_site])
loader = DataLoader(dataset, 64, shuffle=True, drop_last=True)

torch.manual_seed(options.site)
generator = nn.Sequential(  # takes noise and the code of a digit
    nn.Linear(NOISE_SIZE + 10, 512),
    nn.Unflatten(1, (32, 4, 4)),
    nn.BatchNorm2d(32),
    nn.ReLU(),
    nn.ConvTranspose2d(32, 1, 4, 2, 1),
    nn.Tanh(),
)
# One score per digit, so that a site does not learn to reject the digits of the others.
discriminator = nn.Sequential(nn.Conv2d(1, 48, 4, 2, 1), nn.LeakyReLU(0.2), nn.Flatten(), nn.Linear(768, 10))
g_optimizer = torch.optim.Adam(generator.parameters(), 2e-3, (0.5, 0.999))
d_optimizer = torch.optim.Adam(discriminator.parameters(), 8e-3, (0.5, 0.999))
g_scheduler = LinearLR(g_optimizer, 1, 0, options.epochs)
d_scheduler = LinearLR(d_optimizer, 1, 0, options.epochs)


def make_latents(batch: list[torch.Tensor]) -> torch.Tensor:
    _, digits = batch
    return torch.cat([torch.randn(len(digits), NOISE_SIZE), DIGIT_CODES[digits]], dim=1)


gan = dance.gan.attach(
    generator,
    discriminator,
    g_optimizer,
    d_optimizer,
    method=options.method,
    pipeline=options.pipeline,
    layout=options.layout,  # model-parallel: rank 0 runs the only generator; else each site has its own
    links=options.links,
    checkpoints=options.checkpoints,
)
# gan.epoch is 0 unless the run has resumed. gan.samples repeats short loaders, so all sites take equal steps.
for epoch in range(gan.epoch, options.epochs):
    for (real, digits), fake in gan.samples(loader, inputs=make_latents):
        real = gan.match(real)  # rounds it like the samples, which a slow link may then make coarse
        d_optimizer.zero_grad()
        d_losses = softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))
        d_losses.gather(1, digits[:, None]).mean().backward()
        d_optimizer.step()
        g_optimizer.zero_grad()
        g_losses = softplus(-discriminator(fake))
        g_losses.gather(1, digits[:, None]).mean().backward()
        g_optimizer.step()
    g_scheduler.step()
    d_scheduler.step()
    if gan.is_main:
        torch.save(generator.state_dict(), options.out)
        print(f"epoch {epoch + 1}: {gan.stats()['bytes_sent'] / 1e6:.1f} MB sent, {gan.stats()['codecs']}")
