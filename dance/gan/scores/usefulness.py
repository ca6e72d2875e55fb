"""The utility of samples for training a classifier, and a membership inference test.

The classification accuracy score (Ravuri and Vinyals 2019) trains on samples and tests on real
images. The membership test assumes that samples lie closer to memorized images than to unseen ones; it is one
simple attack, and others may find more.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.data import ImageData
from dance.gan.scores.classifier import (
    FeatureNetwork,
    fit,
    hold_out_fifth,
    measure_accuracy,
    reproducible,
)

# Enough for 97 % on digits; more images and steps raise both accuracies alike.
MAX_TRAIN_IMAGES = 5000
_STEPS = 300
_BATCH_SIZE = 64
_LEARNING_RATE = 0.005

# Numbers of images in the membership test.
_MIN_SPLIT_SIZE = 100
_MAX_CANDIDATES = 1000  # of members, and of non-members
_MAX_SEARCH_SIZE = 5000  # in a nearest-neighbour search


@dataclass(frozen=True, kw_only=True)
class Usefulness:
    """Test accuracies on the same real images, after training on generated or on real ones."""

    generated: float
    real: float


def usefulness(images: Tensor, labels: Tensor, data: ImageData) -> Usefulness:
    """Trains a small classifier on generated images, and another on as many real ones.

    Args:
        images: Generated images (n, c, h, w) in [-1, 1]. Up to 5,000 are used, in the real class shares.
        labels: Their classes, (n,).
        data: Labelled real images. Without a test split, a fifth is held out.

    Returns:
        Both test accuracies; for example, ``usefulness(images, labels, load("digits")).generated``.
    """
    assert data.labels is not None
    assert data.test_labels is not None
    sample_indices = match_class_shares(labels, data.labels, MAX_TRAIN_IMAGES)

    train_indices = torch.randperm(len(data.images), generator=torch.Generator().manual_seed(0))
    test_images = data.test_images
    test_labels = data.test_labels
    if test_images is data.images:  # the data has no test split
        train_indices, test_indices = hold_out_fifth(train_indices)
        test_images = data.images[test_indices]
        test_labels = data.labels[test_indices]
    train_indices = train_indices[: len(sample_indices)]

    real_accuracy = _train_and_test(
        data.images[train_indices], data.labels[train_indices], test_images, test_labels, data.num_classes
    )
    sample_accuracy = _train_and_test(
        images[sample_indices], labels[sample_indices], test_images, test_labels, data.num_classes
    )
    return Usefulness(generated=sample_accuracy, real=real_accuracy)


def match_class_shares(labels: Tensor, real_labels: Tensor, max_count: int) -> Tensor:
    """Returns the indices of up to about `max_count` labels, capping each class at its real share."""
    shares = torch.bincount(real_labels) / len(real_labels)
    quotas = (shares * min(max_count, len(labels))).round().long()
    indices = []
    for label, quota in enumerate(quotas.tolist()):
        class_indices = (labels == label).nonzero().flatten()
        indices.append(class_indices[:quota])
    return torch.cat(indices)


def membership(samples: Tensor, data: ImageData) -> float | None:
    """Returns the attack's ROC AUC for telling `data.images` from test images: 0.5 is chance, 1 is perfect.

    `samples`, (n, c, h, w), come from a generator that was trained on `data.images`. The result is None
    without a separate test split, or if either split has fewer than 100 images.
    """
    from sklearn.metrics import roc_auc_score  # optional, and slow to import

    if data.test_images is data.images or min(len(data.images), len(data.test_images)) < _MIN_SPLIT_SIZE:
        return None
    rng = torch.Generator().manual_seed(0)
    train_order = torch.randperm(len(data.images), generator=rng)
    test_order = torch.randperm(len(data.test_images), generator=rng)
    members = data.images[train_order[:_MAX_CANDIDATES]].flatten(1)

    # Disjoint parts of the test split serve as non-members and as the reference for distances.
    test_rows = data.test_images[test_order].flatten(1)
    num_non_members = min(_MAX_CANDIDATES, len(test_rows) // 2)
    non_members = test_rows[:num_non_members]
    references = test_rows[num_non_members : num_non_members + _MAX_SEARCH_SIZE]

    sample_rows = samples.flatten(1)[:_MAX_SEARCH_SIZE]
    member_scores = _score_candidates(members, sample_rows, references)
    non_member_scores = _score_candidates(non_members, sample_rows, references)
    scores = torch.cat([member_scores, non_member_scores])
    targets = [1] * len(members) + [0] * len(non_members)
    return float(roc_auc_score(targets, scores.numpy()))


def _score_candidates(candidates: Tensor, samples: Tensor, references: Tensor) -> Tensor:
    """Returns how much nearer each candidate is to a sample than to a real reference, as a log ratio."""
    sample_distances = torch.cdist(candidates, samples).amin(1).clamp(min=1e-6)
    reference_distances = torch.cdist(candidates, references).amin(1).clamp(min=1e-6)
    return (reference_distances / sample_distances).log()


def _train_and_test(
    images: Tensor, labels: Tensor, test_images: Tensor, test_labels: Tensor, classes: int
) -> float:
    """Trains a new classifier from a fixed seed, and returns its test accuracy."""
    channels, height, width = images.shape[1:]
    with reproducible():
        rng = torch.Generator().manual_seed(0)
        network = FeatureNetwork((channels, height, width), classes)
        network.to(memory_format=torch.channels_last)  # as in `Classifier`
        images = images.contiguous(memory_format=torch.channels_last)
        batches = [torch.randint(len(images), (_BATCH_SIZE,), generator=rng) for _ in range(_STEPS)]
        losses = (F.cross_entropy(network(images[indices]), labels[indices]) for indices in batches)
        fit(network, losses, _STEPS, _LEARNING_RATE)
        return measure_accuracy(network, test_images, test_labels)
