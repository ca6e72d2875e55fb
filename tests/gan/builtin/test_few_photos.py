"""Training on few photos: what the discriminator sees, mirrored images, strips in place of cropping."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from tiny_gan import BASE, d_node_of
from torch import Tensor, nn

from dance.data import load
from dance.data.common.picture import Fit, fit_image
from dance.errors import DanceError
from dance.gan.builtin.data.augment import augment_images, mirror_images

Image = pytest.importorskip("PIL.Image")
pytestmark = pytest.mark.usefixtures("one_thread")


def noise(*shape: int) -> Tensor:
    return torch.rand(shape, generator=torch.Generator().manual_seed(0)) * 2 - 1


def test_a_shift_moves_up_to_an_eighth_over_grey() -> None:
    images = noise(200, 3, 16, 8)
    seen = set()
    for image, moved in zip(images, augment_images(images, ["shift"], 1), strict=True):
        padded = torch.nn.functional.pad(image, (1, 1, 2, 2))
        found = [
            (down, right)
            for down, right in product(range(-2, 3), range(-1, 2))
            if torch.equal(moved, padded[:, 2 - down : 18 - down, 1 - right : 9 - right])
        ]
        assert len(found) == 1
        seen |= {*found}
    assert len(seen) == 15


def test_a_hole_is_grey_and_the_rest_as_it_was() -> None:
    images = noise(200, 3, 16, 8)
    sizes = set()
    for image, cut in zip(images, augment_images(images, ["cutout"], 1), strict=True):
        hole = (cut == 0).all(0)
        rows, columns = hole.any(1), hole.any(0)
        assert torch.equal(hole, rows[:, None] & columns)
        assert torch.equal(cut[:, ~hole], image[:, ~hole])
        sizes.add((int(rows.sum()), int(columns.sum())))
    assert max(sizes) == (8, 4)  # half of each side; less where it reaches over the border
    assert min(sizes) >= (4, 2)


def test_colours_change_alike_in_a_whole_image() -> None:
    grey = noise(50, 1, 6, 5)
    for image, changed in zip(grey, augment_images(grey, ["colour"], 1), strict=True):
        # Brightness adds up to a half, contrast scales by a half to one and a half around the mean.
        scale = changed.std() / image.std()
        assert 0.5 <= scale <= 1.5
        assert abs(changed.mean() - image.mean()) <= 0.5
        torch.testing.assert_close(changed, (image - image.mean()) * scale + changed.mean())


def test_the_generator_learns_through_the_changes() -> None:
    images = noise(3, 3, 4, 4).double().requires_grad_(True)
    torch.autograd.gradcheck(lambda x: augment_images(x, ["colour", "shift", "cutout"], 5), images)


class Watching(nn.Module):
    """A discriminator that keeps what it is shown."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(64, 1)
        self.seen: list[Tensor] = []

    def forward(self, images: Tensor) -> Tensor:
        self.seen.append(images.detach())
        logits: Tensor = self.layer(images.flatten(1))
        return logits


def test_real_and_generated_images_are_changed_alike() -> None:
    config = replace(BASE, augment=("cutout",), batch_size=6, r1=0.0)
    d = d_node_of(config, torch.ones(6, 1, 8, 8))
    d.discriminator = Watching()
    fakes, inputs = -torch.ones(6, 1, 8, 8), d.draw_inputs(0)
    d.train(0, fakes, inputs)
    gradient = d.compute_feedback(fakes, inputs)
    both, answered = d.discriminator.seen
    for shown in (both, answered):
        assert all((image == 0).sum() >= 4 for image in shown)
    assert both[:6].max() == 1
    assert both[6:].min() == -1
    assert torch.equal(gradient == 0, answered == 0)  # nothing is learnt where nothing was seen


def test_mirroring_turns_about_half() -> None:
    images = noise(400, 1, 4, 4)
    turned = (mirror_images(images, 3) == images.flip(3)).all(3).all(2).all(1)
    kept = (mirror_images(images, 3) == images).all(3).all(2).all(1)
    assert (turned ^ kept).all()
    assert 150 < int(turned.sum()) < 250  # five deviations


@pytest.mark.parametrize("mode", ["L", "RGB", "F"])
def test_strips_have_the_colour_of_the_border(mode: str) -> None:
    """A light picture with a dark middle, twice as wide as high: a quarter above and below is added."""
    pixels = np.full((80, 160), 200, np.uint8)
    pixels[20:60, 40:120] = 10
    picture = Image.fromarray(pixels).convert(mode)

    def grey(fit: Fit) -> np.ndarray:
        levels = fit_image(picture, fit).pixels[..., 0].astype(np.float64)
        return (levels + 1) * 127.5 if mode == "F" else levels

    padded = grey(Fit(size=40, pad=True, value_range=(0, 255)))
    assert padded.shape == (40, 40)
    # The resize filter reaches over three pixels.
    assert np.abs(np.r_[padded[:12], padded[28:]] - 200).max() <= 1
    assert np.abs(padded[18:22, 14:26] - 10).max() <= 1
    cropped = grey(Fit(size=40, value_range=(0, 255)))
    assert cropped[14:26, 0].max() < 60  # the light ends are gone


def test_large_photos_get_a_size_to_train_with(tmp_path: Path) -> None:
    for name, size in (("a", (640, 480)), ("b", (480, 640))):
        Image.new("RGB", size).save(tmp_path / f"{name}.png")
    with pytest.raises(DanceError, match="--image-size 32 "):
        load(tmp_path)
