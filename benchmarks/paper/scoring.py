"""Scores the snapshots of a run against held-out images."""

from __future__ import annotations

from torch import Tensor

from benchmarks.own_gan.images import divide_train_images, join_images, load_dataset, load_test_images
from benchmarks.own_gan.records import encode_preview
from benchmarks.own_gan.scores import compute_frechet_distance, draw_samples, measure_kid
from benchmarks.own_gan.tasks import Task
from benchmarks.paper.races import RACES
from benchmarks.paper.records import Record
from benchmarks.paper.runs import Course
from dance.gan.builtin.metrics.copies import isolation_in_pixels, share_of_copies
from dance.gan.builtin.metrics.network import cached_network, features_of

SAMPLES = 1000
_PREVIEW_SAMPLES = 16


def score(course: Course, race: str, method: str, seed: int) -> Record:
    task = RACES[race].task
    test = load_test_images(task)
    network, _ = cached_network(load_dataset(task.data), seed=0, folder=None, on_training=None)
    real_features = features_of(network, test.pixels)
    distances = []
    for snapshot in course.snapshots:
        samples = draw_samples(task, snapshot, test.conditions[:SAMPLES])
        distances.append(compute_frechet_distance(features_of(network, samples), real_features))
    stride = SAMPLES // _PREVIEW_SAMPLES  # so that all pooled generators appear
    has_kid = RACES[race].has_kid
    return Record(
        race=race,
        method=method,
        seed=seed,
        steps=course.steps,
        distances=[round(distance, 2) for distance in distances],
        nbytes=[round(nbytes) for nbytes in course.nbytes],
        times_s=[round(time_s, 2) for time_s in course.times_s],
        kid=round(measure_kid(samples[::2], test.pixels[::2]), 3) if has_kid else None,
        copies=_count_copies(task, samples[::2], test.pixels[::4]) if task.image_stride > 1 else None,
        lag=course.lag,
        overhead_ms=course.overhead_ms,
        preview=encode_preview(samples[stride // 2 :: stride]) if has_kid and seed == 0 else "",
    )


def _count_copies(task: Task, samples: Tensor, held_out: Tensor) -> float:
    train = join_images(divide_train_images(task)).pixels
    return share_of_copies(isolation_in_pixels(samples, train), isolation_in_pixels(held_out, train))
