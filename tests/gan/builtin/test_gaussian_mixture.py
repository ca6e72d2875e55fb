"""The mixture of low-rank Gaussians: its moments, its bytes, its shares, and what few images reveal."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

import dance
from dance.gan.builtin.models.gaussians import CODECS, Gaussians, Layout, fit

SHAPE = (1, 6, 6)
LAYOUT = Layout(shape=SHAPE, clusters=4, rank=3)


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def shades(*counts: int) -> tuple[Tensor, Tensor]:
    """Returns images of the shades -0.6, 0 and 0.6, so many of each, and their classes."""
    labels = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
    return 0.6 * (labels.view(-1, 1, 1, 1) - 1) + 0.02 * normal(len(labels), *SHAPE), labels


def shade_of(images: Tensor) -> Tensor:
    return (images.mean((1, 2, 3)) / 0.6 + 1).round().long()


def test_samples_have_the_mean_and_covariance_of_the_images() -> None:
    rows = 0.1 + normal(2000, 3) @ (0.1 * normal(3, 36, seed=1))
    layout = Layout(shape=SHAPE, clusters=1, rank=3)
    drawn = Gaussians(layout, [fit(rows.view(-1, *SHAPE), layout, 0)])(normal(20_000, 5, seed=2)).flatten(1)
    assert (drawn.mean(0) - rows.mean(0)).abs().max() < 0.02
    # int4 errs by 0.13 of a factor, which a covariance has twice.
    assert (drawn.T.cov() - rows.T.cov()).norm() < 0.26 * rows.T.cov().norm()


@pytest.mark.parametrize(("shape", "nbytes"), [((1, 28, 28), 250_000), ((3, 16, 16), 44_000), (SHAPE, 3000)])
def test_a_fit_fills_its_bytes_and_arrives_as_it_is(shape: tuple[int, ...], nbytes: int) -> None:
    layout, images = Layout.within(shape, nbytes), 0.3 * normal(100, *shape)
    assert nbytes * (1 - 1.5 / layout.clusters) < layout.nbytes <= nbytes
    found, again = fit(images, layout, 3), fit(images, layout, 3)
    for name, tensor in found.items():
        arrived = dance.decode(dance.encode(tensor, CODECS[name]))
        assert torch.allclose(torch.as_tensor(arrived), tensor, atol=1e-6)
        assert torch.equal(tensor, again[name])


@pytest.mark.parametrize("kind", ["plain", "halved", "truncated"])
def test_nodes_keep_their_shares_under_truncation(kind: str) -> None:
    images, labels = shades(20, 60, 120)
    mixture = Gaussians(LAYOUT, [fit(images[labels == node], LAYOUT, node) for node in range(3)])
    noise = normal(40_000, mixture.noise_size)
    noise = {"plain": noise, "halved": noise / 2, "truncated": noise[noise[:, -2:].abs().amax(1) < 1]}[kind]
    found = shade_of(mixture(noise))
    assert torch.equal(found, mixture.owners[mixture.choose(noise)])
    assert torch.bincount(found) / len(found) == pytest.approx([0.1, 0.3, 0.6], abs=0.02)


def test_labels_choose_the_class_also_when_exported() -> None:
    images, labels = shades(30, 100, 30)
    mixture = Gaussians(LAYOUT, [fit(images, LAYOUT, 0, labels)], 3)
    given, size = (normal(50, mixture.noise_size), torch.arange(50) % 3), {0: torch.export.Dim("n", max=999)}
    assert torch.equal(shade_of(mixture(*given)), given[1])
    program = torch.export.export(mixture, (given[0][:2], given[1][:2]), dynamic_shapes=(size, size))
    assert torch.equal(program.module()(*given), mixture(*given))


@pytest.mark.parametrize("mirror", [False, True])
@pytest.mark.parametrize("count", [20, 60])
def test_no_image_of_a_small_node_can_be_rebuilt(count: int, mirror: bool) -> None:
    images = 0.1 * normal(count, 1, 16, 16)
    images[0] *= 5  # an outlier, which would have a direction to itself
    layout = Layout(shape=(1, 16, 16), clusters=16, rank=24)
    found = fit(images, layout, 0, mirror=mirror)
    span = torch.cat([found["means"], found["directions"].flatten(0, 1)])
    span, rows = span[span.any(1)], images.flatten(1)
    assert len(span) <= count / 4 + 1
    left = rows - rows @ torch.linalg.pinv(span) @ span
    assert (left.norm(dim=1) / rows.norm(dim=1))[1:].min() > 0.5
    assert torch.cosine_similarity(found["directions"], rows[0], -1).abs().max() < 0.5


def test_duplicates_count_once_and_equal_images_are_fitted() -> None:
    images = 0.3 * normal(100, *SHAPE)
    found = fit(torch.cat([images, images[:1].expand(50, *SHAPE)]), LAYOUT, 0)
    assert float(found["clusters"][:, 0].sum()) == 100
    assert torch.cdist(found["means"], images[:1].flatten(1)).min() > 0.5 * images[0].norm()
    mixture = Gaussians(LAYOUT, [fit(torch.full((50, *SHAPE), 0.5), LAYOUT, 0)])
    assert torch.allclose(mixture(normal(5, mixture.noise_size)), torch.tensor(0.5))


def test_too_few_images_and_too_many_classes_are_refused() -> None:
    with pytest.raises(ValueError, match="9 images and no 10 of one class"):
        fit(shades(9)[0], LAYOUT, 0)
    images, labels = shades(*[10] * 5)
    with pytest.raises(ValueError, match="5 classes, and its message holds 4 clusters"):
        fit(images, LAYOUT, 0, labels)
