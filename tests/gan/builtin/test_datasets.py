"""Datasets of torch, torchvision and Hugging Face, and arrays in memory."""

from __future__ import annotations

import io
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from dance import data
from dance.gan import RunConfig
from dance.gan.builtin.data.node_data import RunData, run_data
from dance.gan.builtin.launch.processes import map_data_file, write_data_file

CONFIG = RunConfig(d_nodes=2)
COLOUR = np.random.default_rng(0).integers(0, 256, (8, 12, 10, 3), dtype=np.uint8)
IMAGES = torch.from_numpy(COLOUR).permute(0, 3, 1, 2)
LABELS = np.arange(8) % 4
PICTURES = [Image.fromarray(pixels) for pixels in COLOUR]


class Own(Dataset[Any]):
    """As torchvision's: items by number, and the names of classes."""

    def __init__(self, items: list[Any], classes: list[str] | None = None) -> None:
        self.items = items
        if classes is not None:
            self.classes = classes

    def __getitem__(self, index: int) -> Any:
        return self.items[index]

    def __len__(self) -> int:
        return len(self.items)


class Rows(Own):
    """As Hugging Face's: rows are dicts, and features know the names of classes."""

    def __init__(self, items: list[Any], names: list[str], key: str = "label") -> None:
        super().__init__(items)
        self.features = {"image": object(), key: SimpleNamespace(names=names)}
        self.shape = (len(items), 2)


def pairs(images: Any, labels: Any) -> list[Any]:
    return list(zip(images, labels, strict=False))


def rows(image: str = "image", label: str = "label") -> list[dict[str, Any]]:
    return [
        {image: picture, label: int(y), "id": k} for k, (picture, y) in enumerate(pairs(PICTURES, LABELS))
    ]


def check(found: data.ImageData) -> None:
    expected = IMAGES.float() / 127.5 - 1
    torch.testing.assert_close(found.images, expected, atol=1e-6, rtol=0)
    assert found.labels is not None
    assert (found.labels.tolist(), found.num_classes) == (LABELS.tolist(), 4)


@pytest.mark.parametrize(
    "dataset",
    [
        pairs(PICTURES, LABELS),
        pairs(COLOUR, LABELS.tolist()),
        [(image, y, 9) for image, y in pairs(IMAGES, torch.from_numpy(LABELS))],  # a third field
        pairs(IMAGES / 255, LABELS),  # ToTensor
        pairs(IMAGES / 127.5 - 1, LABELS),  # Normalize(0.5, 0.5)
        rows(),
        rows("img", "fine_label"),
        Rows(rows(), ["a", "b", "c", "d"]),
        TensorDataset(IMAGES, torch.from_numpy(LABELS)),
        ConcatDataset([Own(pairs(PICTURES[:3], LABELS)), Own(pairs(PICTURES[3:], LABELS[3:]))]),
        (COLOUR, LABELS),
        (IMAGES, torch.from_numpy(LABELS)[:, None]),
        {"images": COLOUR, "labels": LABELS},
        {"train": Own(pairs(PICTURES, LABELS))},
    ],
)
def test_what_people_call_a_data_set(dataset: Any) -> None:
    check(data.from_dataset(dataset))


def test_parts_of_a_data_set() -> None:
    whole = rows()
    for parts in (
        {"train": Own(whole), "test": Own(whole[:3]), "validation": Own(whole[:2])},
        {"val": Own(whole[:3]), "train": Own(whole)},
        {"x_train": COLOUR, "y_train": LABELS, "x_test": COLOUR[:3], "y_test": LABELS[:3]},
        ((COLOUR, LABELS), (COLOUR[:3], LABELS[:3])),  # what keras.datasets' load_data gives
    ):
        found = data.from_dataset(parts)
        check(found)
        assert found.test_labels is not None
        assert found.test_labels.tolist() == LABELS[:3].tolist()
        assert found.left_out == (("validation (2 items)",) if "validation" in parts else ())
    check(data.from_dataset((COLOUR, LABELS), (COLOUR, LABELS)))


def test_names_of_classes() -> None:
    names = ("ape", "bee", "cat", "dog", "emu")
    items = pairs(PICTURES, LABELS)
    for dataset in (Own(items, list(names)), Rows(rows(), list(names))):
        assert data.from_dataset(dataset).class_names == names
        assert data.from_dataset(Subset(dataset, [0, 3])).class_names == names
    hidden = [row | {"label": -1} for row in rows()]
    found = data.from_dataset({"train": Rows(rows(), list(names)), "test": Rows(hidden, list(names))})
    assert (found.num_classes, found.test_labels) == (5, None)
    changed = Own(items, list(names))
    changed.target_transform = lambda y: y // 2  # type: ignore[attr-defined]
    assert data.from_dataset(changed).class_names == ()


def test_pictures_are_read_as_a_viewer_shows_them() -> None:
    palette = PICTURES[0].quantize(64)
    file = io.BytesIO()
    palette.save(file, "PNG")
    found = data.from_dataset([palette, {"image": {"bytes": file.getvalue(), "path": None}}["image"]])
    expected = np.asarray(palette.convert("RGB")).transpose(2, 0, 1) / 127.5 - 1
    for image in found.images:
        np.testing.assert_allclose(image.numpy(), expected, atol=1e-6)


def test_a_range_is_for_floats_only() -> None:
    floats = list(IMAGES.float() * 4)  # 0 to 1020
    with pytest.raises(ValueError, match=r"from 0 to 1020.*value_range"):
        data.from_dataset(floats)
    for dataset in (floats, list(IMAGES)):
        found = data.from_dataset(dataset, value_range=(0, 1020))
        torch.testing.assert_close(found.images, IMAGES.float() / 127.5 - 1, atol=1e-6, rtol=0)


def test_more_than_eight_bits_are_kept(tmp_path: Path) -> None:
    """As float32 has them, in every form; 16 bits too."""
    rng = np.random.default_rng(0)
    floats = rng.uniform(0, 1, (300, 3, 4, 5)).astype(np.float32)
    points = rng.uniform(-3, 3, (2000, 1, 1, 2)).astype(np.float32)
    deep = rng.integers(0, 65536, (300, 4, 5), dtype=np.uint16)
    for name, array in (("floats", floats), ("points", points), ("deep", deep)):
        np.save(tmp_path / f"{name}.npy", array)
        np.savez(tmp_path / f"{name}.npz", images=array)
    (tmp_path / "folder").mkdir()
    for k, pixels in enumerate(deep):
        Image.fromarray(pixels).save(tmp_path / "folder" / f"{k:03}.png")
    Image.fromarray(np.full((4, 5), 51, np.uint8)).save(
        tmp_path / "folder" / "999.png"
    )  # one of 8 among them
    wide = data.Fit(value_range=(-3, 3))
    for array, low, high, found in (
        (floats, 0, 1, data.from_dataset(list(torch.from_numpy(floats)))),
        (floats, 0, 1, data.from_dataset(TensorDataset(torch.from_numpy(floats)))),
        (floats, 0, 1, data.load(tmp_path / "floats.npy")),
        (floats * 2 - 1, -1, 1, data.from_dataset(floats * 2 - 1)),
        (points, -3, 3, data.from_dataset(list(torch.from_numpy(points)), value_range=(-3, 3))),
        (points, -3, 3, data.from_dataset(points, value_range=(-3, 3))),
        (points, -3, 3, data.load(tmp_path / "points.npz", wide)),
        (deep[:, None], 0, 65535, data.load(tmp_path / "deep.npz")),
        (deep[:, None], 0, 65535, data.load(tmp_path / "folder")),
    ):
        expected = (array.astype(np.float64) - low) / (high - low) * 2 - 1
        # Half a unit in the last place of 1 for each of: the difference, the factor, the product.
        np.testing.assert_allclose(found.images[: len(array)].numpy(), expected, rtol=0, atol=1.5 * 2**-23)
    assert found.images[-1].numpy() == pytest.approx(51 / 127.5 - 1)


def test_what_is_not_finite_is_named_whatever_the_range() -> None:
    floats = IMAGES / 255
    floats[3, 0, 0, 0] = torch.nan
    for dataset in (floats, list(floats)):
        for value_range in (None, (0, 1)):
            with pytest.raises(ValueError, match="item 3: values that are not finite"):
                data.from_dataset(dataset, value_range=value_range)


def test_floats_outside_of_the_range_given_are_an_error() -> None:
    for dataset in (IMAGES / 127.5, list(IMAGES / 127.5)):
        with pytest.raises(ValueError, match=r"values from .* to 2, expected 0 to 1; .*value_range"):
            data.from_dataset(dataset, value_range=(0, 1))
        cut = data.from_dataset(dataset, fit=data.Fit(value_range=(0, 1)))
        torch.testing.assert_close(cut.images, (IMAGES / 127.5).clip(0, 1) * 2 - 1, atol=1e-6, rtol=0)


def test_a_range_given_leaves_bytes_alone() -> None:
    for dataset in (list(IMAGES), TensorDataset(IMAGES), COLOUR):
        found = data.from_dataset(dataset, value_range=(0, 1))
        torch.testing.assert_close(found.images, IMAGES.float() / 127.5 - 1, atol=1e-6, rtol=0)


def test_its_way_to_other_processes() -> None:
    mine = data.from_dataset((IMAGES / 255, LABELS + 2001), name="mine")
    pair = data.from_dataset(PICTURES, PICTURES[:1], name="pair")
    assert torch.equal(pair.images[:1], pair.test_images)
    for one in (mine, pair, data.load("gaussians")):
        with write_data_file(CONFIG, RunData(parts=[], real=one, num_classes=one.num_classes)) as file:
            back = map_data_file(CONFIG, file.fileno()).real
        assert isinstance(back, data.ImageData)
        assert (back.test_images is back.images) == (one.test_images is one.images)
        for field in fields(one):
            here, there = getattr(one, field.name), getattr(back, field.name)
            assert torch.equal(here, there) if isinstance(here, torch.Tensor) else here == there


def test_processes_get_divided_images_once() -> None:
    config = RunConfig(partition="classes:5", d_nodes=2)
    digits = run_data(config)
    with write_data_file(config, digits) as file:
        nbytes = file.tell()
        parts = map_data_file(config, file.fileno()).parts
    assert nbytes < 1.2 * digits.real.images.nbytes  # An image has 256 bytes, and its label 8.
    for part, expected in zip(parts, digits.parts, strict=True):
        assert torch.equal(part.images, expected.images)
        assert torch.equal(part.labels, expected.labels)


class Broken(Own):
    def __getitem__(self, index: int) -> Any:
        if index == 2:
            raise KeyError("lost.png")
        return super().__getitem__(index)


class Endless(IterableDataset[Any]):
    def __iter__(self) -> Any:
        yield from PICTURES


@pytest.mark.parametrize(
    ("dataset", "message"),
    [
        ([], "empty"),
        ({}, "empty"),
        ([torch.zeros(1, 4, 4), torch.zeros(1, 4, 5)], r"item 1: 5 x 4 pixels, but .*item 0 has 4 x 4"),
        ([torch.full((1, 4, 4), -0.5)], r"from -0.5 to -0.5.*value_range"),
        ([np.zeros((2, 3, 4, 4))], r"item 0: shape \(2, 3, 4, 4\)"),
        ([(torch.zeros(1, 4, 4), 0), torch.zeros(1, 4, 4)], "item 1: every item must have a label"),
        ([torch.zeros(1, 4, 4), (torch.zeros(1, 4, 4), 0)], "item 1: every item must have a label"),
        ([{"text": "a", "label": 1}], "item 0: no image among text, label"),
        (Broken(PICTURES), "item 2: KeyError: 'lost.png'"),
        (Endless(), r"Endless cannot be indexed.*islice"),
        ((picture for picture in PICTURES), r"generator cannot be indexed.*islice"),
        (DataLoader(Own(PICTURES)), r"give its dataset, loader.dataset"),
        ("photos", r"'photos' is a path; use it as RunConfig"),
    ],
)
def test_a_bad_data_set_names_item_and_remedy(dataset: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        data.from_dataset(dataset)


def test_labels_that_are_no_classes_are_left_out() -> None:
    for label in ({"boxes": []}, np.ones(40), None, [1, 2]):
        found = data.from_dataset([(picture, label) for picture in PICTURES])
        assert found.labels is None
        assert bool(found.left_out) == (label is not None)
