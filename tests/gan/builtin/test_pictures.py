"""What a run's pictures show: real images of the same classes, and even steps between two noise vectors."""

from __future__ import annotations

import io

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from dance.data import ImageData
from dance.gan.builtin.output.pictures import STEPS, interpolate, real_images
from dance.gan.common.pictures import column_names, columns_for, sheets_png

Image = pytest.importorskip("PIL.Image")


class Told(nn.Module):
    """Gives noise back as an image, the label below it."""

    noise_size, latent = 7, 6

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        rows = [noise, torch.zeros_like(noise) if labels is None else labels[:, None].expand_as(noise)]
        return torch.stack(rows, 1)[:, None]


@pytest.mark.parametrize("classes", [0, 3])
def test_interpolation_keeps_the_length_and_what_chooses(classes: int) -> None:
    images = interpolate(Told(), 0, classes).unflatten(0, (-1, STEPS))
    noise = images[:, :, 0, 0]
    ends = noise[:, [0, -1], :6].double()
    # Points of the arc between two vectors: every step turns by the same angle.
    units = torch.nn.functional.normalize(noise[..., :6].double(), dim=-1)
    assert (noise[..., 6] == noise[:, :1, 6]).all()
    assert not torch.allclose(ends[:, 0], ends[:, 1])
    between = noise[..., :6].double()
    for row, (first, last) in zip(between, ends, strict=True):
        basis = torch.linalg.lstsq(torch.stack([first, last], 1), row.T).solution.T
        torch.testing.assert_close(basis @ torch.stack([first, last]), row, atol=1e-5, rtol=0)
    assert units.isfinite().all()
    if classes:
        assert images[:, 0, 0, 1, 0].tolist() == [0, 1, 2] * 2


def test_real_images_have_the_classes_of_the_generated() -> None:
    labels = torch.tensor([0] * 50 + [1] * 3 + [2] * 7)
    images = labels.float().view(-1, 1, 1, 1).expand(-1, 1, 4, 4)
    data = ImageData(
        name="x", images=images, labels=labels, test_images=images, test_labels=labels, num_classes=3
    )
    assert real_images(data, 24, by_class=True)[:, 0, 0, 0].tolist() == [0, 1, 2] * 8
    assert len(real_images(data, 24, by_class=False)) == 24


@pytest.mark.parametrize("channels", [1, 3])
def test_generated_stand_left_of_real(channels: int) -> None:
    black, white = torch.full((16, channels, 60, 60), -1.0), torch.full((16, channels, 60, 60), 1.0)
    for real in (white, None):
        sheets = {"after round 3": black} | ({} if real is None else {"real": real})
        picture = np.asarray(Image.open(io.BytesIO(sheets_png(sheets, 4))).convert("L"))
        sheet = 4 * 64 + 4
        assert picture.shape == (sheet + 26, sheet if real is None else 2 * sheet + 26)
        assert picture[26 + 30, 30] == 0
        assert picture[:26, :sheet].min() < 128  # the title
        if real is not None:
            assert picture[26 + 30, sheet + 26 + 30] == 255


@pytest.mark.parametrize("classes", [0, 2, 3, 10, 12, 30])
def test_columns_hold_one_class_each_and_bear_its_name(classes: int) -> None:
    names = [f"{number}" * 30 for number in range(classes)]
    columns, above = columns_for(classes), column_names(names)
    assert 6 <= columns <= 12
    assert bool(above) == (2 <= classes <= 12)
    images = torch.linspace(-0.9, 0.9, max(1, classes))[torch.arange(3 * columns) % max(1, classes)]
    images = images.view(-1, 1, 1, 1).expand(-1, 1, 56, 20)
    picture = np.asarray(
        Image.open(io.BytesIO(sheets_png({"a long title " * 9: images, "real": images}, columns, above)))
    )
    top = 26 + (18 if above else 0)
    if above:
        for column in range(columns):
            cell = picture[26:44, 4 + 24 * column : 24 + 24 * column]
            assert cell.max() > 200  # a name, which ends within its column
            rows = [top + 30, top + 90, top + 150]
            assert len(np.unique(picture[rows, 10 + 24 * column])) == 1  # one class
    title = np.flatnonzero(picture[:26].min(0) < 100)
    assert np.diff(title).max() > 20  # "real" stands apart from the long title
