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
from dance.gan.metrics.network import FeatureNetwork, accuracy_of, fit, reproducible

# Enough for 97 % on digits; more images and steps raise both accuracies alike.
MOST_IMAGES = 5000
_STEPS, _BATCH, _RATE = 300, 64, 0.005
_JUDGED = 1000  # training images, and unseen images, that the membership test scores
_MOST = 5000  # the most images in a nearest-neighbour search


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
    chosen = as_common(labels, data.labels, MOST_IMAGES)
    images, labels = images[chosen], labels[chosen]
    random = torch.Generator().manual_seed(0)
    order = torch.randperm(len(data.images), generator=random)
    test_images, test_labels = data.test_images, data.test_labels
    if test_images is data.images:
        held, order = order[: len(order) // 5], order[len(order) // 5 :]
        test_images, test_labels = data.images[held], data.labels[held]
    order = order[: len(images)]
    test = test_images, test_labels, data.num_classes
    real = _accuracy(data.images[order], data.labels[order], *test)
    return Usefulness(generated=_accuracy(images, labels, *test), real=real)


def as_common(labels: Tensor, real: Tensor, most: int) -> Tensor:
    """Returns indices (m,) of about `most` labels at most, capping each class at its share in `real`."""
    shares = torch.bincount(real) / len(real)
    wanted = (shares * min(most, len(labels))).round().long().tolist()
    places = [(labels == k).nonzero()[:count, 0] for k, count in enumerate(wanted)]
    return torch.cat(places)


def membership(drawn: Tensor, data: ImageData) -> float | None:
    """Returns the attack's ROC AUC for telling `data.images` from test images.

    0.5 is chance, 1 is perfect. drawn: samples (n, c, h, w) of a generator trained on `data.images`. Returns
    None without a separate test split, or if either split has fewer than 100 images.
    """
    from sklearn.metrics import roc_auc_score

    if data.test_images is data.images or min(len(data.images), len(data.test_images)) < 100:
        return None
    random = torch.Generator().manual_seed(0)
    inside = data.images[torch.randperm(len(data.images), generator=random)[:_JUDGED]].flatten(1)
    others = data.test_images[torch.randperm(len(data.test_images), generator=random)].flatten(1)
    # Disjoint parts of the test split serve as non-members and as the reference for distances.
    half = min(_JUDGED, len(others) // 2)
    outside, known = others[:half], others[half : half + _MOST]
    scores = torch.cat([_nearness(rows, drawn.flatten(1)[:_MOST], known) for rows in (inside, outside)])
    return float(roc_auc_score([1] * len(inside) + [0] * len(outside), scores.numpy()))


def _nearness(rows: Tensor, drawn: Tensor, known: Tensor) -> Tensor:
    """Returns how much nearer the nearest generated image is than the nearest real one, as a logarithm."""
    near, usual = (torch.cdist(rows, others).min(1).values.clamp(min=1e-6) for others in (drawn, known))
    return (usual / near).log()


def _accuracy(
    images: Tensor, labels: Tensor, test_images: Tensor, test_labels: Tensor, classes: int
) -> float:
    channels, height, width = images.shape[1:]
    with reproducible(0):
        random = torch.Generator().manual_seed(0)
        network = FeatureNetwork((channels, height, width), classes)
        network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # as in `cached_network`
        images = images.contiguous(memory_format=torch.channels_last)
        batches = [torch.randint(len(images), (_BATCH,), generator=random) for _ in range(_STEPS)]
        fit(network, (F.cross_entropy(network(images[i]), labels[i]) for i in batches), _STEPS, _RATE)
        return accuracy_of(network, test_images, test_labels)
