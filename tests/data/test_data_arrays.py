"""Arrays in files, as Keras, MedMNIST, NumPy and torch save them, and labels of every kind."""

from __future__ import annotations

import gzip
import pickle
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from dance import data
from dance.data.common.labels import index_classes
from dance.data.common.reading import reading
from dance.data.sets import pixels
from dance.errors import DanceError

GREY = np.random.default_rng(0).integers(0, 256, (20, 12, 10), dtype=np.uint8)
COLOUR = np.random.default_rng(1).integers(0, 256, (20, 12, 10, 3), dtype=np.uint8)
DIGITS = np.arange(20) % 10


def in_range(pixels: np.ndarray) -> np.ndarray:
    """As (n, channels, height, width) in [-1, 1]."""
    pixels = pixels[..., None] if pixels.ndim == 3 else pixels
    return pixels.transpose(0, 3, 1, 2).astype(np.float32) / 127.5 - 1


def saved(path: Path, arrays: dict[str, Any]) -> data.ImageData:
    np.savez(path / "a.npz", **arrays)
    return data.load(path / "a.npz")


@pytest.mark.parametrize(
    "names",
    [
        ("images", "labels", "test_images", "test_labels"),
        ("x_train", "y_train", "x_test", "y_test"),  # Keras
        ("train_images", "train_labels", "test_images", "test_labels"),  # MedMNIST
        ("X_train", "Y_train", "X_val", "Y_val"),
        ("trainX", "trainY", "testX", "testY"),
        ("arr_0", "arr_1", "arr_2", "arr_3"),
        ("train/data", "train/targets", "test/data", "test/targets"),
    ],
)
def test_names_of_arrays(tmp_path: Path, names: tuple[str, str, str, str]) -> None:
    columns = DIGITS[:, None]
    found = saved(tmp_path, dict(zip(names, (GREY, columns, GREY[:5], columns[:5]), strict=True)))
    np.testing.assert_allclose(found.images.numpy(), in_range(GREY), atol=1e-6)
    np.testing.assert_allclose(found.test_images.numpy(), in_range(GREY[:5]), atol=1e-6)
    assert found.labels is not None
    assert found.test_labels is not None
    assert (found.labels.tolist(), found.test_labels.tolist()) == (DIGITS.tolist(), DIGITS[:5].tolist())
    assert (found.num_classes, found.class_names, found.left_out, found.name) == (10, (), (), "a")


def test_what_is_beside_the_images_is_named(tmp_path: Path) -> None:
    arrays = {"train_images": GREY, "val_images": GREY[:4], "test_images": GREY[:5], "ages": DIGITS}
    found = saved(tmp_path, arrays)
    assert len(found.test_images) == 5
    assert found.left_out == ("array val_images (4, 12, 10)", "array ages (20,)")
    found = saved(tmp_path, {"scans": GREY, "classes": np.array(["a", "b"]), "y": DIGITS % 2})
    assert found.labels is not None
    assert (len(found.images), found.labels.tolist()) == (20, (DIGITS % 2).tolist())
    assert (found.class_names, found.left_out) == (("a", "b"), ())


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        (lambda: GREY[..., None], GREY),
        (lambda: GREY[:, None], GREY),
        (lambda: COLOUR, COLOUR),
        (lambda: COLOUR.transpose(0, 3, 1, 2), COLOUR),
        (lambda: np.asfortranarray(COLOUR), COLOUR),
        (lambda: GREY.astype(">i4"), GREY),
        (lambda: GREY.astype(np.int64), GREY),
        (lambda: GREY.astype(np.float16), GREY),
        (lambda: GREY / 255, GREY),
        (lambda: GREY / 127.5 - 1, GREY),
        (lambda: GREY.astype(np.uint16) * 257, GREY),
        (lambda: GREY > 99, (GREY > 99) * np.uint8(255)),
        (lambda: GREY[:, :10].reshape(20, 100), GREY[:, :10]),
        (lambda: np.concatenate([COLOUR, np.full((20, 12, 10, 1), 255, np.uint8)], 3), COLOUR),
    ],
)
@pytest.mark.parametrize("save", [np.savez, np.savez_compressed, np.save])
def test_shapes_and_dtypes(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    form: Callable[[], np.ndarray],
    expected: np.ndarray,
    save: Callable[..., None],
) -> None:
    monkeypatch.setattr(pixels, "_BLOCK_NUMEL", 1000)  # several blocks, the last one shorter
    path = tmp_path / ("a.npy" if save is np.save else "a.npz")
    save(path, form())
    np.testing.assert_allclose(data.load(path).images.numpy(), in_range(expected), atol=1 / 255)


def test_arrays_are_fitted(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", images=COLOUR.astype(np.uint16) * 16)  # 12 bits
    with pytest.raises(DanceError, match=r"a.npz: values range from 0 to 4080.*--image-range 0 4095"):
        data.load(tmp_path / "a.npz")
    found = data.load(tmp_path / "a.npz", data.Fit(value_range=(0, 4080)))
    np.testing.assert_allclose(found.images.numpy(), in_range(COLOUR), atol=1e-6)
    small = data.load(tmp_path / "a.npz", data.Fit(size=8, channels=1, value_range=(0, 4080)))
    assert small.images.shape == (20, 1, 8, 8)
    assert small.images.mean() == pytest.approx(found.images[..., 1:-1, :].mean().item(), abs=0.05)


@pytest.mark.parametrize(
    "name", ["a.pt", "a.pkl", "list.pkl", "a.pkl.gz", "a.safetensors", "folder", "processed"]
)
def test_other_files_of_arrays(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    if name == "a.pt":
        torch.save((torch.from_numpy(GREY), torch.from_numpy(DIGITS)), path)
    elif name == "a.pkl":
        path.write_bytes(pickle.dumps({"features": GREY, "labels": DIGITS.tolist()}))
    elif name == "list.pkl":
        path.write_bytes(pickle.dumps({"images": list(GREY), "labels": DIGITS}))
    elif name == "processed":  # as torchvision had MNIST
        path.mkdir()
        torch.save((torch.from_numpy(GREY), torch.from_numpy(DIGITS)), path / "training.pt")
        torch.save((torch.from_numpy(GREY[:2]), torch.from_numpy(DIGITS[:2])), path / "test.pt")
    elif name == "a.pkl.gz":  # as the first deep learning tutorials had MNIST
        flat = (GREY[:, :10].reshape(20, 100) / 255).astype(np.float32)
        path.write_bytes(gzip.compress(pickle.dumps(((flat, DIGITS), (flat[:3], DIGITS[:3])), protocol=2)))
    elif name == "a.safetensors":
        from safetensors.numpy import save_file

        save_file({"images": GREY, "labels": DIGITS}, path)
    else:
        path.mkdir()
        np.save(path / "X_train.npy", GREY)
        np.save(path / "y_train.npy", DIGITS)
    found = data.load(path)
    height = 10 if name == "a.pkl.gz" else 12
    np.testing.assert_allclose(found.images.numpy(), in_range(GREY[:, :height]), atol=1e-6)
    assert found.labels is not None
    assert found.labels.tolist() == DIGITS.tolist()


@pytest.mark.parametrize("form", ["label first", "class last", "bare", "unlabelled", "floats"])
def test_tables_of_pixels(tmp_path: Path, form: str) -> None:
    pixels = GREY[:, :10].reshape(20, 100)
    columns = [DIGITS[:, None], pixels] if form != "class last" else [pixels, DIGITS[:, None]]
    table = np.concatenate(columns[form == "unlabelled" :], 1) / (255 if form == "floats" else 1)
    names = [f"pixel{k}" for k in range(100)]
    if form == "floats":
        table[:, 0] = DIGITS
    header = {"label first": ["label", *names], "class last": [*names, "class"]}.get(form, [])
    np.savetxt(tmp_path / "a.csv", table, "%g", ",", header=",".join(header), comments="")
    found = data.load(tmp_path / "a.csv")
    np.testing.assert_allclose(found.images.numpy(), in_range(GREY[:, :10]), atol=1 / 255)
    assert (found.labels is None) == (form == "unlabelled")
    assert found.labels is None or found.labels.tolist() == DIGITS.tolist()


def test_parts_in_files_of_their_own(tmp_path: Path) -> None:
    pixels = GREY[:, :10].reshape(20, 100)
    for part, count in (("train", 20), ("test", 5)):
        (tmp_path / "csv").mkdir(exist_ok=True)
        (tmp_path / "npz").mkdir(exist_ok=True)
        table = np.column_stack([DIGITS, pixels])[:count]
        np.savetxt(tmp_path / "csv" / f"fashion-mnist_{part}.csv", table, "%d", ",")
        np.savez(tmp_path / "npz" / f"{part}.npz", images=GREY[:count, :10], labels=DIGITS[:count])
    (tmp_path / "csv" / "sample_submission.csv").write_text("ImageId,Label\n1,0\n")
    for form in ("csv", "npz"):
        found = data.load(tmp_path / form)
        np.testing.assert_allclose(found.images.numpy(), in_range(GREY[:, :10]), atol=1e-6)
        assert found.test_labels is not None
        assert found.test_labels.tolist() == DIGITS[:5].tolist()


def test_files_of_one_picture_each_are_refused(tmp_path: Path) -> None:
    for k in range(21):
        np.save(tmp_path / f"slice{k}.npy", GREY[0])
    with pytest.raises(DanceError, match=r"21 files such as slice0.npy; .*numpy.stack"):
        data.load(tmp_path)


def test_a_table_of_something_else_is_named(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("file,label\na.png,cat\n")
    with pytest.raises(DanceError, match=r"a.csv, line 2: expected a table of pixels.*a.png"):
        data.load(tmp_path / "a.csv")


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"ages": DIGITS}, r"no key 'images', found ages \(20,\)"),
        ({"before": GREY, "after": GREY}, r"no key 'images', found before \(20, 12, 10\), after"),
        ({"images": GREY.reshape(20, 120)}, r"images has shape \(20, 120\)"),
        ({"images": np.moveaxis(COLOUR, 0, 3)}, r"images has shape \(12, 10, 3, 20\)"),
        ({"images": np.zeros((12, 12, 30))}, r"30 images along the last axis use numpy.moveaxis"),
        ({f"a{k}": GREY for k in range(9)}, r"found a0 \(20, 12, 10\), .* and 4 more; save"),
        ({"images": COLOUR[0]}, r"images has shape \(12, 10, 3\), a single image"),
        ({"images": np.where(GREY > 250, np.nan, 0.5)}, r"images, item \d+: values that are not finite"),
        ({"images": GREY[:0]}, "train images are empty"),
        ({"images": GREY, "labels": DIGITS[:3]}, "20 train images but 3 labels"),
        ({"images": np.array([[GREY[0], None]], object)}, "images holds Python objects.*different sizes"),
        ({"images": GREY, "labels": np.array(["a", None] * 10, object)}, "labels holds Python objects"),
    ],
)
def test_a_bad_array_is_named(tmp_path: Path, arrays: dict[str, np.ndarray], message: str) -> None:
    with pytest.raises(DanceError, match=f"a.npz.*{message}"):
        saved(tmp_path, arrays)


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed, np.save])
@pytest.mark.parametrize("damage", ["cut", "changed"])
def test_a_damaged_file_of_arrays_is_named(tmp_path: Path, save: Callable[..., None], damage: str) -> None:
    path = tmp_path / ("a.npy" if save is np.save else "a.npz")
    save(path, GREY)
    whole = bytearray(path.read_bytes())
    if damage == "cut":
        del whole[len(whole) // 2 :]
    elif save is np.save:
        whole[20:24] = b"}}}}"
    else:
        whole[len(whole) // 2] ^= 1
    path.write_bytes(whole)
    with pytest.raises(DanceError, match=f"{path.name}.*damaged"):
        data.load(path)


def test_more_than_memory_holds_is_refused_before_it_is_read(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "a.npz", "w") as archive, archive.open("images.npy", "w") as file:
        header = {"descr": "|u1", "fortran_order": False, "shape": (1 << 30, 256, 256)}
        np.lib.format.write_array_header_1_0(file, header)
    with pytest.raises(DanceError, match=r"a.npz: images: 1,073,741,824 images of 256 x 256 need .* GB"):
        data.load(tmp_path / "a.npz")
    with pytest.raises(DanceError, match=r"a.npz: images.npy: damaged file"):  # small ones would fit
        data.load(tmp_path / "a.npz", data.Fit(size=1, channels=1, value_range=(0, 99)))


def test_other_files_are_named_by_what_they_are(tmp_path: Path) -> None:
    for start, message in (
        (b"\x89HDF\r\n\x1a\n", "a file that begins .*HDF.* in Python"),
        (b"\x89PNG\r\n\x1a\n", "a file that begins .*PNG.*folder"),
        (b"hello, world", "a file that begins b'hello"),
    ):
        (tmp_path / "a.npz").write_bytes(start)
        with pytest.raises(DanceError, match=f"a.npz: {message}"):
            data.load(tmp_path / "a.npz")


@pytest.mark.parametrize(
    ("labels", "numbers", "names"),
    [
        ([0, 2, 1, 0], [0, 2, 1, 0], ()),
        ([1, 2, 3, 1], [0, 1, 2, 0], ("1", "2", "3")),
        ([2023, 2021, 2021, 2024], [1, 0, 0, 2], ("2021", "2023", "2024")),
        ([-1, 0, 1, -1], [0, 1, 2, 0], ("-1", "0", "1")),
        ([1.0, 5.0, 1.0, 5.0], [0, 1, 0, 1], ("1", "5")),
        (["dog", "cat ", "dog", "ant"], [2, 1, 2, 0], ("ant", "cat", "dog")),
        (["10", "9", "1", "9"], [2, 1, 0, 1], ("1", "9", "10")),
        ([b"b", b"a", b"a", b"a"], [1, 0, 0, 0], ("a", "b")),
        ([True, False, True, True], [1, 0, 1, 1], ()),
        (np.eye(3)[[2, 0, 1, 2]], [2, 0, 1, 2], ()),
    ],
)
def test_labels_become_the_classes_that_are_there(
    labels: Any, numbers: list[int], names: tuple[str, ...]
) -> None:
    both = np.asarray(labels)
    found = index_classes([both, both[:1], None])
    first, second, third = found.labels_by_split
    assert first is not None
    assert second is not None
    assert (first.tolist(), second.tolist(), third) == (numbers, numbers[:1], None)
    assert (found.names, found.count) == (names, 3 if len(set(numbers)) == 3 else 2)


def test_parts_are_numbered_alike_and_names_keep_empty_classes() -> None:
    found = index_classes([[5, 7], [6, 5]])
    assert [None if part is None else part.tolist() for part in found.labels_by_split] == [[0, 2], [1, 0]]
    assert index_classes([[0, 2]], ["a", "b", "c"]).names == ("a", "b", "c")
    assert index_classes([["c", "a"]], ["a", "b", "c"]).count == 3
    assert index_classes([[1, 4]], ["a", "b", "c"]).names == ("1", "4")  # of other labels


@pytest.mark.parametrize("labels", [np.ones((20, 3), int), DIGITS / 3, np.zeros((20, 2, 2))])
def test_labels_that_are_no_classes_are_left_out(tmp_path: Path, labels: np.ndarray) -> None:
    found = saved(tmp_path, {"images": GREY, "labels": labels})
    assert (found.labels, found.num_classes) == (None, 0)
    assert found.left_out[0].startswith("labels (")


def test_a_transposed_array_in_a_pickle_of_protocol_5(tmp_path: Path) -> None:
    """Recent versions of NumPy store it in memory order, with the order of its axes."""
    images = np.ascontiguousarray(COLOUR.transpose(0, 3, 1, 2)).transpose(0, 2, 3, 1)
    (tmp_path / "a.pkl").write_bytes(pickle.dumps({"images": images}, protocol=5))
    assert np.allclose(data.load(tmp_path / "a.pkl").images, in_range(COLOUR), atol=1e-6)


def test_an_error_without_a_message_is_named_by_its_type() -> None:
    with pytest.raises(DanceError, match=r"damaged file \(EOFError\)"), reading("a.npz"):
        raise EOFError
