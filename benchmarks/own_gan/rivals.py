"""Central training, pooling, FL-GAN and MD-GAN, in one process. They send float32, which is counted.

A loss is the mean over all sites. That scales each site's gradients by a constant, which Adam cancels.
"""

from __future__ import annotations

import torch
from torch import Tensor

from benchmarks.own_gan.gans import join_networks, make_gan
from benchmarks.own_gan.images import Images, divide_train_images, join_images
from benchmarks.own_gan.outcome import MovingAverage, Outcome, count_bytes
from benchmarks.own_gan.stack import Stack
from benchmarks.own_gan.tasks import Task

FL_GAN_EVERY = 10  # steps between two averages


def train_central(task: Task, seed: int) -> Outcome:
    (images,) = divide_train_images(task)
    gan = make_gan(task, seed)
    average = MovingAverage(task, gan.g)
    for step in range(1, task.steps + 1):
        gan.step(images.draw(task.total_batch))
        average.update(step)
    return Outcome(average.snapshots)


def train_pooled(task: Task, seed: int) -> Outcome:
    """Each site trains alone, and sends its generator once."""
    parts = divide_train_images(task)
    initial = make_gan(task, seed)
    generators = Stack(initial.g, task.sites)
    gan = join_networks(task, generators, Stack(initial.d, task.sites))
    average = MovingAverage(task, generators.network)
    for step in range(1, task.steps + 1):
        gan.step(_draw_batches(task, parts))
        average.update(step)
    snapshots = [generators.split_state(state) for (state,) in average.snapshots]
    return Outcome(snapshots, count_bytes(initial.g.state_dict()))


def train_fl_gan(task: Task, seed: int) -> Outcome:
    """A server averages whole GANs (Hardy et al. 2019)."""
    parts = divide_train_images(task)
    server = make_gan(task, seed)
    generators = Stack(server.g, task.sites)
    discriminators = Stack(server.d, task.sites)
    gan = join_networks(task, generators, discriminators)
    average = MovingAverage(task, server.g)
    nbytes = 0
    for step in range(1, task.steps + 1):
        gan.step(_draw_batches(task, parts))
        if step % FL_GAN_EVERY == 0 or step == task.steps:
            server.g.load_state_dict(generators.average())
            discriminators.average()
            nbytes += 2 * count_bytes(server.g.state_dict(), server.d.state_dict())
        average.update(step)
    return Outcome(average.snapshots, nbytes)


def train_md_gan(task: Task, seed: int) -> Outcome:
    """A server's generator plays against discriminators that swap places (Hardy et al. 2019).

    Each site gets a batch of its own, for both steps. The server generates them as one batch.
    """
    parts = divide_train_images(task)
    server = make_gan(task, seed)
    gan = join_networks(task, server.g, Stack(server.d, task.sites))
    average = MovingAverage(task, server.g)
    epoch_steps = len(parts[0]) // task.site_batch
    nbytes = 0
    for step in range(1, task.steps + 1):
        real = _draw_batches(task, parts)
        gan.step(real)
        nbytes += _count_exchanged_bytes(task, real.pixels, real.conditions) // task.sites
        if step % epoch_steps == 0:
            parts = [parts[site] for site in torch.randperm(task.sites).tolist()]
            nbytes += count_bytes(server.d.state_dict())
        average.update(step)
    return Outcome(average.snapshots, nbytes)


def _count_exchanged_bytes(task: Task, pixels: Tensor, conditions: Tensor) -> int:
    """Returns the bytes of the samples, of their feedback, and of the drawings that the generator takes."""
    return 2 * pixels.nbytes + (conditions.nbytes if task.network == "pix2pix" else 0)


def _draw_batches(task: Task, parts: list[Images]) -> Images:
    return join_images([images.draw(task.site_batch) for images in parts])
