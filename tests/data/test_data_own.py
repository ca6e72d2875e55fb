"""Data of one's own: folders, .npz, torch Datasets, points; errors that name their file."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from dance import data
from dance.data.common.folder_tree import node_folder
from dance.data.sets.sources import DEVIATION
from dance.errors import DanceError


@pytest.fixture(autouse=True)
def own_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DANCE_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DANCE_DATA", str(tmp_path / "data"))


def picture(path: Path, *, size: tuple[int, int] = (6, 5), mode: str = "L", seed: int = 0) -> np.ndarray:
    """Write random pixels; returns them as (height, width) or (height, width, channels)."""
    shape = (size[1], size[0]) if mode == "L" else (size[1], size[0], len(mode))
    pixels = np.random.default_rng(seed).integers(0, 256, shape, dtype=np.uint8)
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path)
    return pixels


def in_range(pixels: np.ndarray) -> np.ndarray:
    return pixels.astype(np.float32) / 127.5 - 1


def test_flat_folder_has_no_labels(tmp_path: Path) -> None:
    first = picture(tmp_path / "mine" / "a.png", seed=1)
    picture(tmp_path / "mine" / "b.PNG", seed=2)
    (tmp_path / "mine" / "notes.txt").write_text("not an image")
    (tmp_path / "mine" / ".hidden.png").write_text("neither")
    mine = data.load(tmp_path / "mine")
    assert mine.images.shape == (2, 1, 5, 6)
    np.testing.assert_allclose(mine.images[0, 0].numpy(), in_range(first), atol=1e-6)
    assert (mine.labels, mine.test_labels, mine.num_classes, mine.class_names) == (None, None, 0, ())
    assert mine.test_images is mine.images
    assert mine.name == "mine"


def test_sub_folders_are_classes_in_order_of_their_names(tmp_path: Path) -> None:
    colour = picture(tmp_path / "cat" / "deep" / "1.png", mode="RGB")
    picture(tmp_path / "ape" / "2.jpg", mode="RGB")
    grey = picture(tmp_path / "dog" / "3.png")
    (tmp_path / "bee").mkdir()  # a class without images keeps its number
    mine = data.load(tmp_path)
    assert mine.labels is not None
    assert mine.labels.tolist() == [0, 2, 3]
    assert (mine.num_classes, mine.class_names) == (4, ("ape", "bee", "cat", "dog"))
    assert mine.shape == (3, 5, 6)
    np.testing.assert_allclose(mine.images[1].permute(1, 2, 0).numpy(), in_range(colour), atol=1e-6)
    np.testing.assert_allclose(mine.images[2].numpy(), np.stack([in_range(grey)] * 3), atol=1e-6)


def test_train_and_test_folders_are_the_two_parts(tmp_path: Path) -> None:
    picture(tmp_path / "train" / "b" / "1.png")
    picture(tmp_path / "test" / "a" / "2.png")
    mine = data.load(tmp_path)
    assert mine.labels is not None
    assert mine.test_labels is not None
    assert (mine.labels.tolist(), mine.test_labels.tolist(), mine.num_classes) == ([1], [0], 2)


def test_transparency_becomes_white_and_sixteen_bits_are_scaled(tmp_path: Path) -> None:
    clear = np.zeros((4, 4, 4), np.uint8)
    clear[0, 0] = (10, 20, 30, 255)
    Image.fromarray(clear).save(tmp_path / "a.png")
    Image.fromarray(np.full((4, 4), 0x80FF, np.uint16)).save(tmp_path / "b.png")
    first, second = data.load(tmp_path).images
    np.testing.assert_allclose(first[:, 0, 0].numpy(), in_range(np.array([10, 20, 30])), atol=1e-6)
    assert bool((first[:, 1] == 1).all())
    assert second.numpy() == pytest.approx(2 * 0x80FF / 65535 - 1, abs=1e-6)  # of all 16


def test_images_are_resized_and_cropped_in_the_middle(tmp_path: Path) -> None:
    wide = np.zeros((8, 16, 3), np.uint8)
    wide[:, 4:12] = 255  # what a centre crop keeps
    Image.fromarray(wide).save(tmp_path / "wide.png")
    picture(tmp_path / "small.png", size=(3, 5))
    mine = data.load(tmp_path, data.Fit(size=8, channels=1))
    assert mine.images.shape == (2, 1, 8, 8)
    assert bool((mine.images[1] == 1).all())  # "small" comes first


def empty(folder: Path) -> str:
    folder.mkdir()
    return r"mine.*no images in this folder.*\.png"


def mixed_sizes(folder: Path) -> str:
    picture(folder / "a.png")
    picture(folder / "b.png", size=(9, 5))
    return r"b\.png: 9 x 5 pixels, but a\.png has 6 x 5; add --image-size 5"


def corrupt(folder: Path) -> str:
    picture(folder / "a.png", size=(64, 64))
    path = folder / "b.png"
    path.write_bytes((folder / "a.png").read_bytes()[:-200])
    return r"b\.png: not a readable image.*repair or remove it"


def no_image_at_all(folder: Path) -> str:
    folder.mkdir()
    (folder / "b.jpg").write_text("<html>")
    return r"b\.jpg: not a readable image"


def beside_classes(folder: Path) -> str:
    picture(folder / "stray.png")
    picture(folder / "cat" / "a.png")
    return r"stray\.png is next to sub-folders with images \(cat\)"


def empty_train(folder: Path) -> str:
    (folder / "train").mkdir(parents=True)
    picture(folder / "test" / "a.png")
    return r"train: no images in this folder"


@pytest.mark.parametrize(
    "break_it", [empty, mixed_sizes, corrupt, no_image_at_all, beside_classes, empty_train]
)
def test_a_bad_folder_names_the_file_and_the_remedy(tmp_path: Path, break_it: object) -> None:
    message = break_it(tmp_path / "mine")  # type: ignore[operator]
    with pytest.raises(DanceError, match=message):
        data.load(tmp_path / "mine")


def test_folders_of_nodes(tmp_path: Path) -> None:
    assert node_folder(tmp_path, 1, alone=True) == tmp_path
    with pytest.raises(DanceError, match=r"D-Node 1 has no folder .*node-1; put its images there"):
        node_folder(tmp_path, 1, alone=False)
    (tmp_path / "node-2").mkdir()
    assert node_folder(tmp_path, 2, alone=True) == tmp_path / "node-2"
    with pytest.raises(DanceError, match="D-Node 1 has no folder"):  # PATH holds folders of nodes by now
        node_folder(tmp_path, 1, alone=True)


def test_gaussians() -> None:
    points = data.load("gaussians")
    assert points.shape == (1, 1, 2)
    assert points.centres is not None
    assert points.labels is not None
    offsets = points.images.view(-1, 2) - points.centres[points.labels]
    assert offsets.std().item() == pytest.approx(DEVIATION, rel=0.02)
    assert offsets.mean(0).abs().max() < 4 * DEVIATION / len(offsets) ** 0.5
    assert points.images.abs().max() < 1
    assert torch.equal(data.load("gaussians").images, points.images)
    assert torch.bincount(points.labels).tolist() == [2000] * 8


def test_size_and_channels_are_not_for_digits() -> None:
    with pytest.raises(ValueError, match=r"digits.*image_size.*do not apply; drop them"):
        data.load("digits", data.Fit(size=16))
