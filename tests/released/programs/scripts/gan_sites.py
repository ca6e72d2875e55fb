"""A small GAN under `dance.gan.attach`, whose flags select networks and habits of real scripts.

Activations are smooth, and no bias precedes a BatchNorm: Adam would amplify its gradient of mere roundings.
"""

import argparse
import json
import os
import signal

import torch
from torch import nn
from torch.nn.functional import one_hot, softplus
from torch.optim.lr_scheduler import ExponentialLR

import dance

NOISE_SIZE = 8
CLASSES = 4
CLIP = 0.1

parser = argparse.ArgumentParser()
parser.add_argument("--attach", type=json.loads)
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--generator", choices=["plain", "norm"], default="plain")
parser.add_argument("--discriminator", choices=["plain", "norm", "cnn"], default="plain")
parser.add_argument("--plain-noise", action="store_true")
parser.add_argument("--labels", action="store_true", help="condition on labels that differ by site")
parser.add_argument("--step-hooks", action="store_true", help="clip and schedule in hooks of the optimizers")
parser.add_argument("--keep-hidden", action="store_true", help="use a hidden layer in the generator's loss")
parser.add_argument("--own-resume", action="store_true", help="save with torch.save, and load before attach")
parser.add_argument("--preempt", type=int, help="the step in which SIGTERM arrives")
options = parser.parse_args()


class Generator(nn.Module):
    def __init__(self):
        super().__init__()
        width = NOISE_SIZE + CLASSES if options.labels else NOISE_SIZE
        norm = nn.BatchNorm1d(16) if options.generator == "norm" else nn.Identity()
        self.body = nn.Sequential(nn.Linear(width, 16, bias=False), norm, nn.Tanh())
        self.head = nn.Linear(16, 16)

    def forward(self, inputs):
        hidden = self.body(inputs)
        if options.keep_hidden:
            self.hidden = hidden
        return self.head(hidden)


def make_discriminator():
    if options.discriminator == "cnn":
        layers = [nn.Unflatten(1, (1, 4, 4)), nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.Flatten()]
    elif options.discriminator == "norm":
        layers = [nn.Linear(16, 16, bias=False), nn.BatchNorm1d(16)]
    else:
        layers = [nn.Linear(16, 16)]
    return nn.Sequential(*layers, nn.Tanh(), nn.Linear(16, 1))


def clip(*_):
    for parameter in discriminator.parameters():
        parameter.data.clamp_(-CLIP, CLIP)


rank = int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", 0)))
torch.manual_seed(rank)
has_data = rank > 0 or options.attach["main_has_data"]
loader = (torch.randn(12 * 16, 16) + rank).split(16) if has_data else None
generator = Generator()
discriminator = make_discriminator()
g_optimizer = torch.optim.Adam(generator.parameters(), 1e-3, (0.5, 0.999))
d_optimizer = torch.optim.Adam(discriminator.parameters(), 2e-3, (0.5, 0.999))
g_scheduler = ExponentialLR(g_optimizer, 0.98)
if options.step_hooks:
    g_optimizer.register_step_post_hook(lambda *_: g_scheduler.step())
    d_optimizer.register_step_post_hook(clip)

parts = {"discriminator": discriminator, "d_optimizer": d_optimizer}
if rank == 0 or options.attach["layout"] == "data-parallel":
    parts |= {"generator": generator, "g_optimizer": g_optimizer}
path = f"rank-{rank}.pt"
if options.own_resume and os.path.exists(path):
    for name, state in torch.load(path).items():
        parts[name].load_state_dict(state)

gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer, **options.attach)
if "checkpoints" in options.attach:
    gan.register_for_checkpointing(g_scheduler=g_scheduler)
randn = torch.randn if options.plain_noise else gan.randn
losses = []
noise_sum = torch.zeros(NOISE_SIZE)
largest_weight = 0.0


def make_inputs(real):
    noise = randn(len(real), NOISE_SIZE)
    if not options.labels:
        return noise
    labels = 2 * rank + torch.randint(2, (len(real),))
    return torch.cat([noise, one_hot(labels, CLASSES)], dim=1)


def draw_epoch():
    if "pipeline" in options.attach:
        for real, fake in gan.samples(loader, make_inputs):
            yield real, gan.inputs, fake
        return
    for real in gan.batches(loader):
        inputs = make_inputs(real)
        yield real, inputs, generator(inputs)


for _ in range(gan.epoch, options.epochs):
    for real, inputs, fake in draw_epoch():
        noise = inputs[:, :NOISE_SIZE]
        noise_sum += noise.mean(0)

        d_optimizer.zero_grad()
        d_losses = softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))
        d_losses.mean().backward()
        d_optimizer.step()
        largest_weight = max(
            largest_weight, *(each.abs().max().item() for each in discriminator.parameters())
        )

        g_optimizer.zero_grad()
        g_loss = softplus(-discriminator(fake)).mean()
        if options.keep_hidden:
            g_loss = g_loss + 0.1 * (generator.hidden[:, :NOISE_SIZE] - noise).square().mean()
        g_loss.backward()
        g_optimizer.step()
        losses.append(g_loss.item())
        if len(losses) == options.preempt:
            os.kill(os.getpid(), signal.SIGTERM)
    if not options.step_hooks:
        g_scheduler.step()

results = {"losses": losses[::4], "is_main": [int(gan.is_main)]}
if options.own_resume:
    torch.save({name: part.state_dict() for name, part in parts.items()}, path)
    results["noise"] = noise_sum.tolist()
if options.step_hooks:
    results["largest_weight"] = [largest_weight]
