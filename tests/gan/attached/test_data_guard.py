"""The guard of a site refuses real data in any ordinary disguise, and passes noise and labels."""

from __future__ import annotations

import pytest
import torch
from torch.nn import functional as F  # noqa: N812

from dance.gan.attached.diagnostics.data_guard import DataGuard

N = 16
REPEATS = 20


def draw_photos(count=N):
    return F.interpolate(torch.rand(count, 3, 4, 4), size=16, mode="bicubic") * 2 - 1


def draw_grain(count=N):
    return torch.rand(count, 3, 16, 16) * 2 - 1


def draw_labels():
    return torch.randint(3, (N,))


def draw_rows(labels):
    """Five numbers that mostly follow the class, and the class in one-hot columns."""
    return torch.cat([3.0 * labels[:, None] + 0.2 * torch.randn(N, 5), F.one_hot(labels, 3)], 1)


def is_refused(batch, inputs, *, is_training=True):
    guard = DataGuard()
    if batch is not None:
        guard.set_batch(batch)
    try:
        guard.check_inputs(inputs, is_training=is_training)
    except ValueError as error:
        assert "share_data=True" in str(error)  # noqa: PT017
        return True
    return False


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


IMAGE_DISGUISES = {
    "plain": lambda x: x,
    "masked": lambda x: x * (torch.rand_like(x) < 0.3),
    "noised": lambda x: x + torch.randn_like(x),
    "rescaled": lambda x: 127.5 * x + 127.5,
    "bytes": lambda x: (127.5 * x + 127.5).clamp(0, 255).byte(),
    "bfloat16": lambda x: x.bfloat16(),
    "cropped": lambda x: x[..., 3:11, 5:13].clone(),
    "pooled": lambda x: F.avg_pool2d(x, 4),
    "nearest": lambda x: F.interpolate(x, size=8),
    "grey": lambda x: x.mean(1, keepdim=True),
    "mirrored": lambda x: x.flip(-1),
    "shuffled": lambda x: x.roll(1, 0),
    "outline": lambda x: x[:, 0] > 0,
    "channels last": lambda x: x.permute(0, 2, 3, 1),
    "beside noise": lambda x: torch.cat([torch.randn(len(x), 20, 16, 16), x], 1),
    "flat": lambda x: torch.cat([torch.randn(len(x), 8), x.flatten(1)], 1),
    "pooled and flat": lambda x: F.avg_pool2d(x, 4).flatten(1),
    "nested": lambda x: (torch.randn(len(x), 8), {"source": [x]}),
}


@pytest.mark.parametrize("draw", [draw_photos, draw_grain])
@pytest.mark.parametrize("disguise", IMAGE_DISGUISES)
def test_images_of_the_batch_are_refused(draw, disguise):
    source = draw()
    assert is_refused({"target": draw(), "source": source}, IMAGE_DISGUISES[disguise](source))


@pytest.mark.parametrize("draw", [draw_photos, draw_grain])
@pytest.mark.parametrize("count", [1, N])
def test_single_images_and_those_of_no_batch_are_refused(draw, count):
    images = draw(count)
    assert is_refused(images.numpy(), images + 0.1 * torch.randn_like(images))
    assert is_refused(None, images, is_training=False)
    assert is_refused(draw(), images, is_training=False)


ROW_DISGUISES = {
    "plain": lambda x: x,
    "masked": lambda x: x * (torch.rand_like(x) < 0.7),
    "noised": lambda x: x + 0.3 * torch.randn_like(x),
    "some columns": lambda x: 2 * x[:, 1:3] + 1,
    "beside noise": lambda x: torch.cat([torch.randn(N, 4), x, torch.randn(N, 4)], 1),
    "shuffled": lambda x: x.roll(1, 0),
}


@pytest.mark.parametrize("disguise", ROW_DISGUISES)
def test_rows_of_a_table_are_refused(disguise):
    rows = draw_rows(draw_labels())
    assert is_refused(rows, ROW_DISGUISES[disguise](rows))


def test_a_table_of_whole_numbers_is_refused():
    rows = torch.randint(2, (N, 12)).float()
    assert is_refused(rows, rows)


HARMLESS = {
    "noise": lambda y: torch.randn(N, 100, 1, 1),
    "noise as wide as a row": lambda y: torch.randn(N, 8),
    "uniform noise": lambda y: torch.rand(N, 48),
    "noise images": lambda y: torch.randn(N, 3, 16, 16),
    "uniform noise images": lambda y: torch.rand(N, 3, 16, 16),
    "small planes of noise": lambda y: torch.randn(N, 64, 4, 4).bfloat16(),
    "a repeated code": lambda y: torch.randn(N, 1, 64).expand(N, 6, 64),
    "classes": lambda y: (y, y[:, None], y[:, None].float(), F.one_hot(y, 3), F.one_hot(y, 40).float()),
    "noise and classes": lambda y: torch.cat([torch.randn(N, 5), F.one_hot(y, 3)], 1),
    "embeddings": lambda y: torch.randn(3, 8)[y],
    "noise and embeddings": lambda y: torch.cat([torch.randn(N, 24), torch.randn(3, 24)[y]], 1),
    "embedded planes": lambda y: torch.randn(3, 1, 16, 16)[y],
    "planes of classes": lambda y: torch.cat(
        [torch.randn(N, 1, 16, 16), F.one_hot(y, 3)[..., None, None].expand(N, 3, 16, 16)], 1
    ),
    "an age": lambda y: torch.cat([3.0 * y[:, None] + torch.rand(N, 1), torch.randn(N, 7)], 1),
}


@pytest.mark.parametrize("inputs", HARMLESS)
def test_noise_and_labels_pass(inputs):
    for _ in range(REPEATS):
        labels = draw_labels()
        images = 0.1 * draw_photos() + draw_photos(3)[labels] + labels.view(N, 1, 1, 1)
        rows = draw_rows(labels)
        one_hot = F.one_hot(labels, 3).float()
        for batch in [(images, labels), (images.flatten(1), one_hot), rows, (rows[:, :2], one_hot)]:
            assert not is_refused(batch, HARMLESS[inputs](labels))


def test_a_column_of_the_table_is_a_label_and_previews_may_interpolate():
    rows = draw_rows(draw_labels())
    assert not is_refused(rows, (torch.randn(N, 4), rows[:, :1], rows[:, 5:]))
    for shape in [(100,), (4, 8, 8), (1, 32, 32)] * REPEATS:
        shares = torch.linspace(0, 1, N).view(N, *[1] * len(shape))
        assert not is_refused(None, torch.randn(shape).lerp(torch.randn(shape), shares), is_training=False)


def test_vectors_beside_images_are_data_unless_they_are_noise():
    noise, embeddings = torch.randn(N, 64), torch.rand(N, 64)
    assert not is_refused((draw_photos(), noise), noise)
    assert is_refused((draw_photos(), embeddings), embeddings)


def test_noise_that_was_overwritten_with_images_is_refused():
    guard = DataGuard()
    noise = torch.randn(N, 3, 16, 16)
    guard.note_noise(noise)
    with pytest.raises(ValueError, match="share_data"):
        guard.check_inputs(noise.copy_(draw_photos()), is_training=True)
