"""The membership test finds images that a generator repeats, and nothing where there is nothing to find."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from dance.data import ImageData
from dance.gan.scores.usefulness import membership

pytestmark = pytest.mark.usefixtures("one_thread")


def images(count: int, seed: int) -> Tensor:
    return torch.rand(count, 1, 4, 4, generator=torch.Generator().manual_seed(seed)) * 2 - 1


def data(inside: Tensor, others: Tensor) -> ImageData:
    return ImageData(
        name="some", images=inside, labels=None, test_images=others, test_labels=None, num_classes=0
    )


def test_images_learned_by_heart_are_found_and_others_are_not() -> None:
    found = data(images(600, 0), images(1600, 1))
    repeated = found.images + 0.01 * images(600, 2)
    assert (membership(repeated, found) or 0) > 0.99
    # The standard deviation of an AUC of 600 and 800 images that are alike is 0.016.
    assert membership(images(600, 3), found) == pytest.approx(0.5, abs=0.08)


def test_without_unseen_images_nothing_is_said() -> None:
    own = images(300, 0)
    assert membership(own, data(own, own)) is None
    assert membership(own, data(own, images(99, 1))) is None
