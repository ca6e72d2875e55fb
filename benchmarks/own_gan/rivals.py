"""Central training and pooling, in one process.

A loss is the mean over all sites. That scales each site's gradients by a constant, which Adam cancels.
"""

from __future__ import annotations

from benchmarks.own_gan.gans import join_networks, make_gan
from benchmarks.own_gan.images import Images, divide_train_images, join_images
from benchmarks.own_gan.outcome import MovingAverage, Outcome, count_bytes
from benchmarks.own_gan.stack import Stack
from benchmarks.own_gan.tasks import Task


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


def _draw_batches(task: Task, parts: list[Images]) -> Images:
    return join_images([images.draw(task.site_batch) for images in parts])
