"""Central training, pooling, FL-GAN and MD-GAN, in one process. They send float32, which is counted.

A loss is the mean over all sites. That scales each site's gradients by a constant, which Adam cancels.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from benchmarks.own_gan.images import divide_train_images, draw_batches
from benchmarks.own_gan.networks import Gan, make_gan
from benchmarks.own_gan.outcome import MovingAverage, Outcome, count_bytes
from benchmarks.own_gan.stack import Stack
from benchmarks.own_gan.tasks import Task

_FL_GAN_EVERY = 25  # steps between two averages


def train_central(task: Task, seed: int) -> Outcome:
    gan = make_gan(task, seed)
    average = MovingAverage(task, gan.g)
    for step, real in _draw_steps(task):
        gan.step(real)
        average.update(step)
    return average.make_outcome(nbytes=0)


def train_pooled(task: Task, seed: int) -> Outcome:
    """Each site trains alone, and sends its generator once."""
    initial = make_gan(task, seed)
    generators = Stack(initial.g, task.sites)
    gan = Gan(generators, Stack(initial.d, task.sites), task.learning_rate)
    average = MovingAverage(task, generators.network)
    for step, real in _draw_steps(task):
        gan.step(real)
        average.update(step)
    outcome = average.make_outcome(count_bytes(initial.g.state_dict()))
    outcome.snapshots = [generators.split_state(state) for (state,) in outcome.snapshots]
    outcome.last_generators = generators.split_state(outcome.last_generators[0])
    return outcome


def train_fl_gan(task: Task, seed: int) -> Outcome:
    """A server averages whole GANs (Hardy et al. 2019)."""
    server = make_gan(task, seed)
    generators = Stack(server.g, task.sites)
    discriminators = Stack(server.d, task.sites)
    gan = Gan(generators, discriminators, task.learning_rate)
    average = MovingAverage(task, server.g)
    nbytes = 0
    for step, real in _draw_steps(task):
        gan.step(real)
        if step % _FL_GAN_EVERY == 0 or step == task.steps:
            server.g.load_state_dict(generators.average())
            discriminators.average()
            nbytes += 2 * count_bytes(server.g.state_dict(), server.d.state_dict())
        average.update(step)
    return average.make_outcome(nbytes)


def train_md_gan(task: Task, seed: int) -> Outcome:
    """A server's generator plays against discriminators that swap places (Hardy et al. 2019, with k = 2)."""
    server = make_gan(task, seed)
    gan = Gan(server.g, Stack(server.d, task.sites), task.learning_rate)
    average = MovingAverage(task, server.g)
    epoch_steps = len(divide_train_images(task.sites)[0]) // task.site_batch
    hosts = list(range(task.sites))  # the site of each discriminator
    nbytes = 0
    for step, real in _draw_steps(task):
        reals = real.chunk(task.sites)
        fakes = [gan.generate(task.site_batch) for _ in range(2)]
        training_fake = torch.cat([fakes[(site + 1) % 2] for site in hosts])
        judged_fake = torch.cat([fakes[site % 2] for site in hosts])
        gan.step_discriminator(torch.cat([reals[site] for site in hosts]), training_fake)
        gan.step_generator(gan.compute_generator_loss(judged_fake))
        nbytes += 3 * fakes[0].nbytes  # two batches, and the feedback for one
        if step % epoch_steps == 0:
            hosts = torch.randperm(task.sites).tolist()
            nbytes += count_bytes(server.d.state_dict())
        average.update(step)
    return average.make_outcome(nbytes)


def _draw_steps(task: Task) -> Iterator[tuple[int, Tensor]]:
    """Yields the number of each step, from 1, with the concatenated batches of the sites."""
    parts = divide_train_images(task.sites)
    loaders = [draw_batches(images, task.site_batch, task.steps) for images in parts]
    for step, batches in enumerate(zip(*loaders, strict=True), 1):
        yield step, torch.cat(batches)
