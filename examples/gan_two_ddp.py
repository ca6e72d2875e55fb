"""A GAN with two DistributedDataParallel modules, each with a state of its own, and no unused parameters.

    torchrun --standalone --nproc-per-node 2 examples/gan_two_ddp.py --codec int8

A module is called through DDP only where its own gradients are wanted: DDP then finds every parameter used in
every backward pass, with no find_unused_parameters, and no gradient is sent that nobody applies.
"""

import argparse

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits as cross_entropy
from torch.nn.parallel import DistributedDataParallel

import dance

parser = argparse.ArgumentParser()
parser.add_argument("--codec", default="auto")
parser.add_argument("--steps", type=int, default=60)
options = parser.parse_args()

torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
generator = nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 64), nn.Sigmoid())
discriminator = nn.Sequential(nn.Linear(64, 256), nn.LeakyReLU(0.2), nn.Linear(256, 1))
g_ddp = DistributedDataParallel(generator)
d_ddp = DistributedDataParallel(discriminator)
# `attach` makes a module compress its gradients, and returns the state of that compression.
states = [dance.ddp.attach(ddp, codec=options.codec) for ddp in (g_ddp, d_ddp)]
g_optimizer = torch.optim.Adam(g_ddp.parameters(), lr=1e-3, betas=(0.5, 0.99))
d_optimizer = torch.optim.Adam(d_ddp.parameters(), lr=1e-3, betas=(0.5, 0.99))

images = torch.tensor(load_digits().data, dtype=torch.float32) / 16
torch.manual_seed(rank + 1)
ones = torch.ones(64, 1)
zeros = torch.zeros(64, 1)
for step in range(options.steps):
    real = images[torch.randint(len(images), (64,))]
    with torch.no_grad():  # the plain generator: its gradients are not wanted here
        fake = generator(torch.randn(64, 32))
    d_optimizer.zero_grad()
    logits = d_ddp(torch.cat([real, fake]))  # one pass through DDP, then one backward
    d_loss = cross_entropy(logits, torch.cat([ones, zeros]))
    d_loss.backward()
    d_optimizer.step()

    g_optimizer.zero_grad()
    discriminator.requires_grad_(False)  # the plain discriminator: its gradients are not wanted here
    g_loss = cross_entropy(discriminator(g_ddp(torch.randn(64, 32))), ones)
    g_loss.backward()
    discriminator.requires_grad_(True)
    g_optimizer.step()
    if rank == 0 and (step + 1) % 20 == 0:
        print(f"step {step + 1:3d}  d_loss {d_loss.item():.3f}  g_loss {g_loss.item():.3f}")
if rank == 0:
    sent = sum(state.stats()["bytes_sent"] for state in states) / 1e6
    raw = sum(state.stats()["raw_bytes"] for state in states) / 1e6
    print(f"sent {sent:.2f} MB instead of {raw:.2f} MB ({raw / sent:.1f}x less)")
dist.destroy_process_group()
