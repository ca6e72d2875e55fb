"""Central training, pooling, FL-GAN and MD-GAN, in one process. They send float32, which is counted."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence

import torch
from torch import nn

from benchmarks.own_gan.networks import Gan
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.tasks import BATCH, Examples, Task

_FL_GAN_EVERY = 25  # steps between two averages


def train_central(task: Task, seed: int) -> Outcome:
    """Trains on all images, in a batch as large as those of all sites."""
    gan = Gan(task, seed)
    outcome = Outcome()
    for step, real in enumerate(task.gather().draw_batches(task.steps, task.sites * BATCH), 1):
        gan.step(real)
        if step in task.scored_steps:
            outcome.add_snapshot(gan)
    return outcome


def train_pooled(task: Task, seed: int) -> Outcome:
    """Each site trains alone, and sends its generator once."""
    gans = [Gan(task, seed) for _ in range(task.sites)]
    outcome = Outcome(nbytes=_count_bytes(gans[0].g))
    for step, reals in _draw_steps(task):
        for gan, real in zip(gans, reals, strict=True):
            gan.step(real)
        if step in task.scored_steps:
            outcome.add_snapshot(*gans)
    return outcome


def train_fl_gan(task: Task, seed: int) -> Outcome:
    """A server averages whole GANs (Hardy et al. 2019)."""
    gans = [Gan(task, seed) for _ in range(task.sites)]
    outcome = Outcome()
    for step, reals in _draw_steps(task):
        for gan, real in zip(gans, reals, strict=True):
            gan.step(real)
        if step % _FL_GAN_EVERY == 0 or step in task.scored_steps:
            _average([gan.g for gan in gans])
            _average([gan.d for gan in gans])
            outcome.nbytes += 2 * (_count_bytes(gans[0].g) + _count_bytes(gans[0].d))
        if step in task.scored_steps:
            outcome.add_snapshot(gans[0])
    return outcome


def train_md_gan(task: Task, seed: int) -> Outcome:
    """A server's generator plays against discriminators that swap places (Hardy et al. 2019, with k = 2)."""
    gans = [Gan(task, seed) for _ in range(task.sites)]
    server = gans[0]
    outcome = Outcome()
    epoch_steps = len(task.divide()[0]) // BATCH
    for step, reals in _draw_steps(task):
        fakes = [server.generate(real.labels) for real in reals[:2]]
        losses = []
        for site, gan in enumerate(gans):
            gan.step_discriminator(reals[site], fakes[(site + 1) % 2])
            losses.append(gan.compute_generator_loss(fakes[site % 2]))
        server.g_adam.zero_grad()
        torch.autograd.backward(torch.stack(losses).mean())
        server.g_adam.step()
        outcome.nbytes += 3 * fakes[0].images.nbytes  # two batches, and the feedback for one
        if step % epoch_steps == 0:
            random.Random(seed + step).shuffle(gans)
            outcome.nbytes += _count_bytes(server.d)
        if step in task.scored_steps:
            outcome.add_snapshot(server)
    return outcome


def _draw_steps(task: Task) -> Iterator[tuple[int, Sequence[Examples]]]:
    """Yields the number of each step, from 1, with a batch of each site."""
    loaders = [part.draw_batches(task.steps) for part in task.divide()]
    return enumerate(zip(*loaders, strict=True), 1)


def _average(networks: Sequence[nn.Module]) -> None:
    states = [network.state_dict() for network in networks]
    for name in states[0]:
        mean = torch.stack([state[name] for state in states]).double().mean(0)
        for state in states:
            state[name].copy_(mean)


def _count_bytes(network: nn.Module) -> int:
    return sum(tensor.nbytes for tensor in network.state_dict().values())
