"""Scores the snapshots of a run against held-out images."""

from __future__ import annotations

from functools import cache
from statistics import fmean

import torch
from torch import Tensor

from benchmarks.own_gan.accuracy import measure_cnn_accuracy
from benchmarks.own_gan.images import Images, join_images, load_dataset
from benchmarks.own_gan.networks import CLASSES
from benchmarks.own_gan.outcome import Snapshot
from benchmarks.own_gan.records import encode_preview
from benchmarks.own_gan.scores import compute_frechet_distance, measure_kid
from benchmarks.paper.records import Scores
from benchmarks.paper.tasks import Dcgan, Task, bleach, divide_images, load_test_images
from dance.gan.builtin.metrics.network import FeatureNetwork, cached_network, features_of, photograph_network
from dance.gan.common.copies import isolation_in_pixels, share_of_copies

_SAMPLES = 1000
_KID_SAMPLES = 500
_CLASSIFIER_SAMPLES = 8000
_PREVIEW_SAMPLES = 10
_BATCH = 125


def score(task: Task, snapshots: list[Snapshot], *, may_stop_early: bool) -> Scores:
    """Scores the last snapshot, or if ``may_stop_early`` the one of least distance, where that is better."""
    test = load_test_images(task)
    real_features = _extract_features(task, test.pixels)
    samples = [draw_samples(task, snapshot, _SAMPLES).pixels for snapshot in snapshots]
    distances = [
        compute_frechet_distance(_extract_features(task, pixels), real_features) for pixels in samples
    ]
    candidates = {len(snapshots) - 1}
    if may_stop_early:
        candidates.add(distances.index(min(distances)))
    kids = {index: measure_kid(samples[index][:_KID_SAMPLES], test.pixels[::2]) for index in candidates}
    chosen = min(candidates, key=lambda index: kids[index] * distances[index])
    accuracy = None
    if task.has_labels:
        accuracy = measure_cnn_accuracy(draw_samples(task, snapshots[chosen], _CLASSIFIER_SAMPLES), test)
    isolation = _measure_isolation(task, samples[chosen])
    return Scores(
        distances=[round(distance, 2) for distance in distances],
        distance=round(distances[chosen], 2),
        kid=round(kids[chosen], 3),
        copies=share_of_copies(isolation, _measure_held_out_isolation(task)),
        accuracy=accuracy,
        preview=encode_preview(samples[chosen][:_PREVIEW_SAMPLES]),
    )


def score_real_images(task: Task) -> dict[str, float]:
    """Returns the accuracies of classifiers that have learned from real images."""
    parts = divide_images(task)
    test = load_test_images(task)
    return {
        "one site": fmean(measure_cnn_accuracy(images, test) for images in parts),
        "all sites": measure_cnn_accuracy(join_images(parts), test),
    }


@torch.no_grad()
def draw_samples(task: Task, snapshot: Snapshot, count: int) -> Images:
    """Returns samples of plain noise, whose labels count up. Several generators get equal, random shares."""
    torch.manual_seed(0)
    nets = Dcgan(task)
    nets.g.eval()
    labels = torch.arange(count) % CLASSES
    order = torch.randperm(count)
    samples: list[Tensor] = []
    for state, part in zip(snapshot, labels[order].tensor_split(len(snapshot)), strict=True):
        nets.g.load_state_dict(state)
        samples += map(nets.generate, torch.split(part, _BATCH))
    return Images(torch.cat(samples)[order.argsort()].contiguous(), labels)


def _measure_isolation(task: Task, pixels: Tensor) -> Tensor:
    return isolation_in_pixels(pixels[:_KID_SAMPLES], join_images(divide_images(task)).pixels)


@cache
def _measure_held_out_isolation(task: Task) -> Tensor:
    return _measure_isolation(task, load_test_images(task).pixels)


def _extract_features(task: Task, pixels: Tensor) -> Tensor:
    return features_of(_load_feature_network(task), bleach(pixels) if task.is_dyed else pixels)


@cache
def _load_feature_network(task: Task) -> FeatureNetwork:
    if task.data == "cifar10":
        return photograph_network()
    network, _ = cached_network(load_dataset(task.data), seed=0, folder=None, on_training=None)
    return network
