"""Scores the snapshots of a run against held-out images."""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor

from benchmarks.paper.distances import compute_frechet_distance, measure_kid
from benchmarks.paper.images import Images, join_images, load_dataset
from benchmarks.paper.networks import CLASSES
from benchmarks.paper.previews import encode_preview
from benchmarks.paper.records import Scores
from benchmarks.paper.runs import Snapshot
from benchmarks.paper.tasks import DATA, Dcgan, Task, divide_images, load_test_images
from dance.gan.scores.classifier import FeatureNetwork, cached_network, features_of
from dance.gan.scores.copies import isolation_in_pixels, share_of_copies

_SAMPLES = 1000
_KID_SAMPLES = 500
_PREVIEW_SAMPLES = 10
_BATCH = 125


def score(task: Task, snapshots: list[Snapshot], *, may_stop_early: bool) -> Scores:
    """Scores the last snapshot, or if ``may_stop_early`` the one of least distance, where that is better."""
    test = load_test_images()
    real_features = features_of(_load_feature_network(), test.pixels)
    samples = [draw_samples(snapshot, _SAMPLES).pixels for snapshot in snapshots]
    distances = [
        compute_frechet_distance(features_of(_load_feature_network(), pixels), real_features)
        for pixels in samples
    ]
    candidates = {len(snapshots) - 1}
    if may_stop_early:
        candidates.add(distances.index(min(distances)))
    kids = {index: measure_kid(samples[index][:_KID_SAMPLES], test.pixels[::2]) for index in candidates}
    chosen = min(candidates, key=lambda index: kids[index] * distances[index])
    isolation = _measure_isolation(task, samples[chosen])
    return Scores(
        distances=[round(distance, 2) for distance in distances],
        distance=round(distances[chosen], 2),
        kid=round(kids[chosen], 3),
        copies=share_of_copies(isolation, _measure_held_out_isolation(task)),
        preview=encode_preview(samples[chosen][:_PREVIEW_SAMPLES]),
    )


@torch.no_grad()
def draw_samples(snapshot: Snapshot, count: int) -> Images:
    """Returns samples of plain noise. Several generators get equal, random shares."""
    torch.manual_seed(0)
    nets = Dcgan()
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
    return _measure_isolation(task, load_test_images().pixels)


@cache
def _load_feature_network() -> FeatureNetwork:
    network, _ = cached_network(load_dataset(DATA), seed=0, folder=None, on_training=None)
    return network
