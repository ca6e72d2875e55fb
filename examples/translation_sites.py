"""Learns to restore the lower half of a digit from its upper half, as pix2pix does, at three sites.

    torchrun --standalone --nproc-per-node 3 examples/translation_sites.py
    python examples/translation_sites.py --site 2       # one site alone

Each site has other digits. The upper halves are the generator's input, so the model parallel layout
sends them to rank 0. The score is the mean absolute error on held-out images of all digits.
"""

import argparse
import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import l1_loss, softplus

import dance

SITE_DIGITS = [[0, 6, 8], [1, 4, 7, 9], [2, 3, 5]]

rank = int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", 0)))
parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--layout", choices=["model-parallel", "data-parallel"], help="default: synchronous")
parser.add_argument("--site", type=int, default=rank, help="whose digits to use")
parser.add_argument("--seed", type=int, default=0)
options = parser.parse_args()

digits, labels = map(torch.tensor, load_digits(return_X_y=True))
images = digits.view(-1, 1, 8, 8).float() / 8 - 1
held_out = torch.arange(len(labels)) % 5 == 0
classes = torch.tensor(SITE_DIGITS[options.site])
site_images = images[torch.isin(labels, classes) & ~held_out]
loader = torch.utils.data.DataLoader(site_images, 32, shuffle=True, drop_last=True)

torch.manual_seed(10 * options.seed + options.site)
generator = nn.Sequential(
    nn.Conv2d(1, 16, 4, 2, 1),
    nn.LeakyReLU(0.2),
    nn.Conv2d(16, 64, (2, 4)),
    nn.BatchNorm2d(64),
    nn.ReLU(),
    nn.Dropout(0.1),
    nn.ConvTranspose2d(64, 16, (2, 4)),
    nn.ReLU(),
    nn.ConvTranspose2d(16, 1, 4, 2, 1),
    nn.Tanh(),
)
discriminator = nn.Sequential(nn.Conv2d(2, 16, 3), nn.LeakyReLU(0.2), nn.Conv2d(16, 1, 2))
g_optimizer = torch.optim.Adam(generator.parameters(), 4e-3, (0.5, 0.999))
d_optimizer = torch.optim.Adam(discriminator.parameters(), 4e-3, (0.5, 0.999))

# `attach` makes the sites train these networks together.
method = "auto" if options.layout else "synchronous"
gan = dance.gan.attach(
    generator,
    discriminator,
    g_optimizer,
    d_optimizer,
    method=method,
    layout=options.layout,
    share_data=options.layout == "model-parallel",  # rank 0 then sees the digits
)
for _ in range(15):
    for batch in gan.batches(loader):  # one epoch, which is equally long at all sites
        upper, lower = batch.chunk(2, dim=2)
        restored = generator(upper)
        real = torch.cat([upper, lower], 1)
        fake = torch.cat([upper, restored], 1)
        d_optimizer.zero_grad()
        d_losses = softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))
        d_losses.mean().backward()
        d_optimizer.step()
        g_optimizer.zero_grad()
        g_loss = softplus(-discriminator(fake)).mean() + 20 * l1_loss(restored, lower)
        g_loss.backward()
        g_optimizer.step()

if gan.is_main:  # rank 0, which has the trained generator in either layout
    upper, lower = images[held_out].chunk(2, dim=2)
    print(f"error {l1_loss(generator.eval()(upper), lower):.3f}")
