"""Trains a GAN with a gradient penalty on a medical table whose rows lie at three sites, by tumour size.

    torchrun --standalone --nproc-per-node 3 examples/table_sites.py
    python examples/table_sites.py --site 2       # one site alone

The score is the accuracy on held-out patients of a classifier that has seen only generated rows.
"""

import argparse
import os

import torch
from sklearn.datasets import load_breast_cancer
from sklearn.neighbors import KNeighborsClassifier
from torch import nn

import dance

rank = int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", 0)))
parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--layout", choices=["model-parallel", "data-parallel"], default="model-parallel")
parser.add_argument("--site", type=int, default=rank, help="whose rows to use")
parser.add_argument("--seed", type=int, default=0)
options = parser.parse_args()

table = load_breast_cancer()
features = torch.tensor(table.data).float()
features = (features - features.mean(0)) / features.std(0)  # all sites must agree on these units
labels = 4 * torch.tensor(table.target).float() - 2  # 2: benign, -2: malignant
rows = torch.cat([features, labels[:, None]], dim=1)
held_out = rows[::4]
rows = rows[torch.arange(len(rows)) % 4 > 0]
rows_by_size = rows[rows[:, 0].argsort()]
site_rows = rows_by_size.chunk(3)[options.site]

torch.manual_seed(10 * options.seed + options.site)
generator = nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 31))
critic = nn.Sequential(
    nn.Linear(31, 64), nn.LeakyReLU(0.2), nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, 1)
)
g_optimizer = torch.optim.Adam(generator.parameters(), 2e-3, (0.5, 0.9))
d_optimizer = torch.optim.Adam(critic.parameters(), 4e-3, (0.5, 0.9))

gan = dance.gan.attach(generator, critic, g_optimizer, d_optimizer, layout=options.layout)
loader = (site_rows[torch.randint(len(site_rows), (64,))] for _ in range(500))
for real in gan.batches(loader):  # keeps the sites in step
    # Each site draws from its own sector of the normal distribution; together they cover all of it.
    fake = generator(gan.randn(len(real), 16))
    interpolated = torch.lerp(real, fake.detach(), torch.rand(len(real), 1)).requires_grad_()
    (grad,) = torch.autograd.grad(critic(interpolated).sum(), interpolated, create_graph=True)
    penalty = (grad.norm(dim=1) - 1).square().mean()
    d_loss = critic(fake.detach()).mean() - critic(real).mean() + penalty
    d_optimizer.zero_grad()
    d_loss.backward()
    d_optimizer.step()
    g_optimizer.zero_grad()
    g_loss = -critic(fake).mean()
    g_loss.backward()
    g_optimizer.step()

if gan.is_main:
    samples = generator.eval()(torch.randn(2000, 16)).detach()
    classifier = KNeighborsClassifier().fit(samples[:, :-1], samples[:, -1] > 0)
    print(f"accuracy {classifier.score(held_out[:, :-1], held_out[:, -1] > 0):.3f}")
