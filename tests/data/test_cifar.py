"""CIFAR-10 and CIFAR-100 in all their forms, and pickles that hold more than arrays."""

from __future__ import annotations

import io
import pickle
import struct
import tarfile
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest

from dance import data
from dance.data.sets import cifar
from dance.data.sets.pickled import load_pickled
from dance.errors import DanceError


@pytest.fixture(autouse=True)
def own_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DANCE_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DANCE_DATA", str(tmp_path / "data"))


def in_range(pixels: np.ndarray) -> np.ndarray:
    return pixels.astype(np.float32) / 127.5 - 1


COUNT = 7


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> dict[str, np.ndarray]:
    """Six batches in the rows of the binary version, of a few images each."""
    monkeypatch.setattr(cifar, "_IMAGES_PER_BATCH", COUNT)
    random = np.random.default_rng(0)
    names = [*(f"data_batch_{k}" for k in range(1, 6)), "test_batch"]
    made = {name: random.integers(0, 256, (COUNT, 3073), dtype=np.uint8) for name in names}
    for rows in made.values():
        rows[:, 0] %= 10
    return made


def write_binary(folder: Path, batches: dict[str, np.ndarray]) -> None:
    folder.mkdir(parents=True)
    for name, rows in batches.items():
        (folder / f"{name}.bin").write_bytes(rows.tobytes())


def write_archive(folder: Path, batches: dict[str, np.ndarray]) -> None:
    folder.mkdir(parents=True)
    with tarfile.open(folder / cifar.ARCHIVE, "w:gz") as archive:
        for name, rows in {"readme": np.zeros(3, np.uint8), **batches}.items():
            member = tarfile.TarInfo(f"cifar-10-batches-bin/{name}.bin")
            member.size = rows.nbytes
            archive.addfile(member, io.BytesIO(rows.tobytes()))


def python_2(rows: np.ndarray, key: str = "labels") -> bytes:
    """A batch as the authors' Python 2 pickled it: protocol 2, and texts that are bytes."""
    text = lambda word: b"U" + bytes([len(word)]) + word.encode()  # noqa: E731
    shape = b"M" + struct.pack("<H", len(rows)) + b"M" + struct.pack("<H", 3072) + b"\x86"
    array = b"cnumpy.core.multiarray\n_reconstruct\n(cnumpy\nndarray\nK\x00\x85U\x01btR"
    dtype = b"cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb"
    raw = b"\x89T" + struct.pack("<I", len(rows) * 3072) + rows[:, -3072:].tobytes()
    labels = b"](" + b"".join(b"K" + bytes([value]) for value in rows[:, -3073]) + b"e"
    array += b"(K\x01" + shape + dtype + raw + b"tb"
    return b"\x80\x02}(" + text("data") + array + text(key) + labels + b"u."


def write_python(folder: Path, batches: dict[str, np.ndarray]) -> None:
    folder.mkdir(parents=True)
    for name, rows in batches.items():
        (folder / name).write_bytes(python_2(rows))


def write_python_archive(folder: Path, batches: dict[str, np.ndarray]) -> None:
    """As Python 3 pickles them, in every protocol."""
    folder.mkdir(parents=True)
    with tarfile.open(folder / "cifar-10-python.tar.gz", "w:gz") as archive:
        for protocol, (name, rows) in enumerate(batches.items()):
            batch = {
                b"data": rows[:, 1:],
                b"labels": rows[:, 0].tolist(),
                b"filenames": [b"a.png"] * len(rows),
            }
            body = pickle.dumps(batch, protocol=protocol)
            member = tarfile.TarInfo(f"cifar-10-batches-py/{name}")
            member.size = len(body)
            archive.addfile(member, io.BytesIO(body))


@pytest.mark.parametrize("write", [write_binary, write_archive, write_python, write_python_archive])
def test_cifar_in_its_forms(tmp_path: Path, batches: dict[str, np.ndarray], write: object) -> None:
    write(tmp_path / "data" / "cifar10", batches)  # type: ignore[operator]
    found = data.load("cifar10")
    train = np.concatenate(list(batches.values())[:5])
    assert found.labels is not None
    assert found.labels.tolist() == train[:, 0].tolist()
    np.testing.assert_allclose(found.images.flatten(1).numpy(), in_range(train[:, 1:]), atol=1e-6)
    expected = in_range(batches["test_batch"][:, 1:])
    np.testing.assert_allclose(found.test_images.flatten(1).numpy(), expected, atol=1e-6)
    assert (found.num_classes, found.class_names[3], found.shape) == (10, "cat", (3, 32, 32))


@pytest.mark.parametrize(
    ("write", "file"),
    [
        (write_binary, "data_batch_3.bin"),
        (write_archive, cifar.ARCHIVE),
        (write_python, "data_batch_3"),
        (write_python_archive, "cifar-10-python.tar.gz"),
    ],
)
def test_damaged_cifar_is_named(
    tmp_path: Path, batches: dict[str, np.ndarray], write: object, file: str
) -> None:
    folder = tmp_path / "data" / "cifar10"
    write(folder, batches)  # type: ignore[operator]
    whole = (folder / file).read_bytes()
    (folder / file).write_bytes(whole[: len(whole) // 2])
    with pytest.raises(DanceError, match=f"{file}.*dance data fetch cifar10"):
        data.load("cifar10")
    batches["data_batch_2"][3, 0] = 10
    for path in folder.iterdir():
        path.unlink()
    folder.rmdir()
    write(folder, batches)  # type: ignore[operator]
    with pytest.raises(DanceError, match="labels must be 0 to 9, found"):
        data.load("cifar10")


def test_cifar_by_its_path(tmp_path: Path, batches: dict[str, np.ndarray]) -> None:
    write_python(tmp_path / "root" / "cifar-10-batches-py", batches)  # torchvision's root="root"
    write_archive(tmp_path / "packed", batches)
    found = data.load(tmp_path / "root" / "cifar-10-batches-py")
    for path in (tmp_path / "root", tmp_path / "packed", tmp_path / "packed" / cifar.ARCHIVE):
        assert data.load(path).images.equal(found.images)
    (tmp_path / "root" / "cifar-10-batches-py" / "data_batch_4").unlink()
    with pytest.raises(DanceError, match=r"data_batch_4 is missing"):
        data.load(tmp_path / "root")


def test_cifar_beside_its_unpacked_copy(tmp_path, batches):
    write_archive(tmp_path / "data" / "cifar10", batches)
    write_python(tmp_path / "data" / "cifar10" / "cifar-10-batches-py", batches)
    assert len(data.load("cifar10").images) == 5 * COUNT


def test_several_sets_in_a_folder_are_named(tmp_path: Path, batches: dict[str, np.ndarray]) -> None:
    write_python(tmp_path / "cifar-10-batches-py", batches)
    (tmp_path / "cifar-100-python").mkdir()
    (tmp_path / "cifar-100-python" / "train").write_bytes(b"\x80\x02")
    with pytest.raises(DanceError, match=r"CIFAR-10 and CIFAR-100; .*cifar-10-batches-py"):
        data.load(tmp_path)
    (tmp_path / "cifar-100-python" / "train").unlink()
    (tmp_path / "MNIST" / "raw").mkdir(parents=True)
    (tmp_path / "MNIST" / "raw" / "train-images-idx3-ubyte").touch()
    with pytest.raises(DanceError, match=r"several datasets, .*raw and .*cifar-10-batches-py"):
        data.load(tmp_path)


def test_cifar_100(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cifar, "_IMAGES_PER_BATCH", COUNT)
    random = np.random.default_rng(0)
    parts = {"train": 5 * COUNT, "test": COUNT}
    made = {name: random.integers(0, 100, (count, 3074), dtype=np.uint8) for name, count in parts.items()}
    for kind in ("binary", "python"):
        (tmp_path / kind).mkdir()
        for name, rows in made.items():
            body = rows.tobytes() if kind == "binary" else python_2(rows, "fine_labels")
            (tmp_path / kind / (f"{name}.bin" if kind == "binary" else name)).write_bytes(body)
    names = [f"thing {k}" for k in range(100)]
    (tmp_path / "python" / "meta").write_bytes(pickle.dumps({"fine_label_names": names}, protocol=2))
    for kind in ("binary", "python"):
        found = data.load(tmp_path / kind)
        assert found.labels is not None
        assert found.labels.tolist() == made["train"][:, 1].tolist()  # the fine ones
        np.testing.assert_allclose(found.images.flatten(1).numpy(), in_range(made["train"][:, 2:]), atol=1e-6)
        assert (len(found.test_images), found.num_classes) == (COUNT, 100)
    assert found.class_names == tuple(names)


class Runs:
    """What unpickling would run."""

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return Path.touch, ("ran",)


@pytest.mark.parametrize("protocol", [0, 2, 4, 5])
def test_a_pickle_of_anything_else_is_refused_by_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, protocol: int
) -> None:
    monkeypatch.chdir(tmp_path)
    for value, name in (
        (Runs(), r"pathlib[\w.]*\.Path|builtin.*\.getattr"),
        ({"data": Fraction(1, 2)}, "fractions.Fraction"),
        (np.array([None, 1]), "dtype O"),
        (np.zeros(2, [("a", "i4")]), "dtype V"),
    ):
        with pytest.raises(DanceError, match=f"a.pkl: holds .*({name}).*numpy.savez"):
            load_pickled(Path("a.pkl"), pickle.dumps(value, protocol=protocol))
    assert not Path("ran").exists()


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"<html>",
        b"\x80\x02Nr\xff\xff\xff\x7f.",  # a memo of 16 GB
        b"\x80\x04B\xff\xff\xff\x7fabc",
        # One text, encoded again and again: 4 MB from each 10 bytes
        b"\x80\x02c_codecs\nencode\nq\x00X"
        + struct.pack("<I", 1 << 22)
        + bytes(1 << 22)
        + b"q\x01]("
        + b"h\x00h\x01X\x06\x00\x00\x00latin1\x86R" * 50
        + b"e.",
    ],
)
def test_a_damaged_pickle_takes_no_memory(body: bytes) -> None:
    with pytest.raises(DanceError, match=r"a.pkl: (damaged|holds)"):
        load_pickled(Path("a.pkl"), body)
