"""Data sets by name and as IDX files, and their downloads: layouts, hashes, broken ones, clear errors."""

from __future__ import annotations

import dataclasses
import gzip
import hashlib
import http.server
import socket
import struct
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from dance import data
from dance.data.sets.idx import read_idx
from dance.data.sets.sources import SOURCES, Source, available
from dance.errors import DanceError


def write_idx(path: Path, values: np.ndarray, *, zipped: bool = False) -> None:
    header = bytes((0, 0, 8, values.ndim)) + struct.pack(f">{values.ndim}I", *values.shape)
    body = header + values.astype(np.uint8).tobytes()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(body) if zipped else body)


def write_set(folder: Path, *, zipped: bool = False, count: int = 40) -> tuple[np.ndarray, np.ndarray]:
    random = np.random.default_rng(3)
    end = ".gz" if zipped else ""
    images = random.integers(0, 256, (count, 6, 5))
    labels = np.arange(count) % 10
    write_idx(folder / f"train-images-idx3-ubyte{end}", images, zipped=zipped)
    write_idx(folder / f"train-labels-idx1-ubyte{end}", labels, zipped=zipped)
    write_idx(folder / f"t10k-images-idx3-ubyte{end}", images[:10], zipped=zipped)
    write_idx(folder / f"t10k-labels-idx1-ubyte{end}", labels[:10], zipped=zipped)
    return images, labels


@pytest.fixture(autouse=True)
def own_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DANCE_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DANCE_DATA", str(tmp_path / "data"))
    for name, source in SOURCES.items():  # what this machine has installed is not part of the test
        monkeypatch.setitem(SOURCES, name, dataclasses.replace(source, system_folders=()))


def test_digits() -> None:
    digits = data.load("digits")
    assert digits.images.shape == (1797, 1, 8, 8)
    assert digits.shape == (1, 8, 8)
    assert digits.images.dtype == torch.float32
    assert digits.labels is not None
    assert digits.labels.dtype == torch.int64
    assert digits.images.min() == -1
    assert digits.images.max() == 1
    assert digits.num_classes == 10
    assert digits.test_images is digits.images


@pytest.mark.parametrize("zipped", [False, True])
@pytest.mark.parametrize("folder", ["mnist", "MNIST/raw"])
def test_named_set_is_found_in_its_layouts(tmp_path: Path, folder: str, zipped: bool) -> None:
    images, labels = write_set(tmp_path / "data" / folder, zipped=zipped)
    mnist = data.load("mnist")
    assert mnist.shape == (1, 6, 5)
    expected = images.astype(np.float32) / 127.5 - 1
    np.testing.assert_allclose(mnist.images[:, 0].numpy(), expected, atol=1e-6)
    assert mnist.images.min() >= -1
    assert mnist.images.max() <= 1
    assert mnist.labels is not None
    assert mnist.labels.tolist() == labels.tolist()
    assert len(mnist.test_images) == 10
    assert mnist.num_classes == 10
    here = [entry.name for entry in available() if entry.folder is not None]
    assert here == ["digits", "gaussians", "mnist"]


def test_path_of_a_folder_also_without_test_part_and_labels(tmp_path: Path) -> None:
    write_set(tmp_path / "mine" / "data")
    assert len(data.load(tmp_path / "mine").images) == 40
    for name in ("t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte", "train-labels-idx1-ubyte"):
        (tmp_path / "mine" / "data" / name).unlink()
    bare = data.load(str(tmp_path / "mine"))
    assert bare.labels is None
    assert bare.test_images is bare.images


def test_missing_set_says_where_it_looked_and_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(DanceError) as error:
        data.load("fashion-mnist")
    text = str(error.value)
    assert str(tmp_path / "data" / "fashion-mnist") in text
    assert str(tmp_path / "cache" / "data" / "fashion-mnist") in text
    assert "dance data fetch fashion-mnist" in text
    assert "apt install dataset-fashion-mnist" in text


def test_unknown_names() -> None:
    with pytest.raises(ValueError, match="digits, gaussians, mnist, fashion-mnist, cifar10"):
        data.load("mnits")
    with pytest.raises(ValueError, match="needs no download"):
        data.fetch("digits")
    with pytest.raises(ValueError, match="mnist"):
        data.fetch("mnits")


def test_folder_without_images(tmp_path: Path) -> None:
    with pytest.raises(DanceError, match=r"no images in this folder"):
        data.load(tmp_path)


BROWSERS = {
    "unpacked, still .gz": ("{}.gz", False),
    "packed, without .gz": ("{}", True),
    "downloaded twice": ("{} (1).gz", True),
    "folder in folder": ("{0}/{0}", False),
    "torchvision's root": ("MNIST/raw/{}", False),
}


@pytest.mark.parametrize("name", [*BROWSERS, "dots", "upper case"])
def test_files_under_the_names_that_they_are_given(tmp_path: Path, name: str) -> None:
    images, labels = write_set(tmp_path / "as they were")
    for file in (tmp_path / "as they were").iterdir():
        form, packed = BROWSERS.get(name, ("{}", False))
        new = file.name.upper() if name == "upper case" else file.name
        path = tmp_path / "set" / form.format(new.replace("-idx", ".idx") if name == "dots" else new)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(gzip.compress(file.read_bytes()) if packed else file.read_bytes())
    found = data.load(tmp_path / "set")
    np.testing.assert_allclose(found.images[:, 0].numpy(), images / 127.5 - 1, atol=1e-6)
    assert found.labels is not None
    assert (found.labels.tolist(), len(found.test_images), found.left_out) == (labels.tolist(), 10, ())


def test_pictures_may_be_called_like_idx_files(tmp_path: Path) -> None:
    for k in range(3):
        Image.new("L", (4, 4), 50 * k).save(tmp_path / f"train_image_idx{k}.png")
    assert len(data.load(tmp_path).images) == 3


def test_sets_that_share_a_folder(tmp_path: Path) -> None:
    """EMNIST has six in one, whose images are changed over and whose letters count from 1."""
    images, labels = write_set(tmp_path / "plain")
    for kind in ("letters", "digits"):
        for file in (tmp_path / "plain").iterdir():
            values = read_idx(file)
            name = f"emnist-{kind}-{file.name.replace('t10k', 'test')}.gz"
            write_idx(tmp_path / name, values + 1 if values.ndim == 1 else values.swapaxes(1, 2), zipped=True)
    for file in (tmp_path / "plain").iterdir():
        file.unlink()
    with pytest.raises(DanceError, match=r"holds 2 sets of IDX files; give the path.*emnist-digits-train"):
        data.load(tmp_path)
    found = data.load(tmp_path / "emnist-letters-train-images-idx3-ubyte.gz")
    np.testing.assert_allclose(found.images[:, 0].numpy(), images / 127.5 - 1, atol=1e-6)
    assert found.labels is not None
    assert found.labels.tolist() == labels.tolist()
    assert found.class_names == tuple(map(str, range(1, 11)))
    alone = data.load(tmp_path / "emnist-letters-test-images-idx3-ubyte.gz")
    assert (len(alone.images), alone.test_images is alone.images) == (10, True)


@pytest.mark.parametrize(("code", "dtype"), [(9, "i1"), (11, ">i2"), (12, ">i4"), (13, ">f4"), (14, ">f8")])
def test_idx_files_of_other_numbers(tmp_path: Path, code: int, dtype: str) -> None:
    values = np.arange(2 * 8 * 8).reshape(2, 8, 8).astype(dtype)
    header = bytes((0, 0, code, 3)) + struct.pack(">3I", *values.shape)
    (tmp_path / "mine.idx").write_bytes(header + values.tobytes())
    assert np.array_equal(read_idx(tmp_path / "mine.idx"), values)
    found = data.load(tmp_path / "mine.idx", data.Fit(value_range=(0, 255)))
    np.testing.assert_allclose(found.images[:, 0].numpy(), values / 127.5 - 1, atol=1e-6)


def damage_header(path: Path) -> None:
    path.write_bytes(b"not an idx file at all")


def damage_short(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def damage_long(path: Path) -> None:
    path.write_bytes(path.read_bytes() + b"x")


def damage_huge(path: Path) -> None:
    path.write_bytes(bytes((0, 0, 8, 3)) + b"\xff" * 12 + b"abc")


@pytest.mark.parametrize("damage", [damage_header, damage_short, damage_long, damage_huge])
def test_damaged_file_is_named(tmp_path: Path, damage: object) -> None:
    write_set(tmp_path / "set")
    path = tmp_path / "set" / "train-images-idx3-ubyte"
    damage(path)  # type: ignore[operator]
    with pytest.raises(DanceError, match=str(path)):
        data.load(tmp_path / "set")


def test_damaged_gzip_is_named(tmp_path: Path) -> None:
    write_set(tmp_path / "set", zipped=True)
    path = tmp_path / "set" / "train-images-idx3-ubyte.gz"
    whole = path.read_bytes()
    for bytes_kept in (whole[: len(whole) // 2], whole[:40] + bytes(20) + whole[60:]):
        path.write_bytes(bytes_kept)
        with pytest.raises(DanceError, match=str(path)):
            data.load(tmp_path / "set")


def test_files_that_do_not_belong_together(tmp_path: Path) -> None:
    write_set(tmp_path / "set")
    write_idx(tmp_path / "set" / "train-labels-idx1-ubyte", np.zeros(7))
    with pytest.raises(DanceError, match="do not belong together"):
        data.load(tmp_path / "set")


def closed_port() -> str:
    """An address of this machine that refuses at once, with or without a network."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{listener.getsockname()[1]}/"


def test_fetch_without_network_names_the_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = closed_port()
    source = SOURCES["mnist"]
    fields = {name: getattr(source, name) for name in source.__dataclass_fields__}
    monkeypatch.setitem(SOURCES, "mnist", Source(**(fields | {"homes": (home,)})))
    with pytest.raises(DanceError) as error:
        data.fetch("mnist", show_progress=False)
    assert home in str(error.value)
    assert str(tmp_path / "data" / "mnist") in str(error.value)
    assert "by hand" in str(error.value)


class Served:
    """The four files of a small set behind HTTP on this machine.

    cut: answers end after half a file; packs: they are gzipped; page: a login page replaces them.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        write_set(folder, zipped=True)
        self.folder = folder
        self.cut = False
        self.packs = False
        self.page = b""
        self.num_requests = 0
        served = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = served.page or (folder / self.path.rsplit("/", 1)[1]).read_bytes()
                served.num_requests += 1
                self.send_response(200)
                if served.packs:
                    body = gzip.compress(body)
                    self.send_header("Content-Encoding", "gzip")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body[: len(body) // 2] if served.cut else body)

            def log_message(self, *_: object) -> None:
                pass

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.home = f"http://127.0.0.1:{self.server.server_address[1]}/"
        self.source = dataclasses.replace(SOURCES["mnist"], homes=(self.home,))
        monkeypatch.setitem(SOURCES, "mnist", self.source)
        self._monkeypatch = monkeypatch

    def publish(self) -> None:
        """Pin the hashes of the files as they are."""
        sums = {
            name: hashlib.sha256((self.folder / name).read_bytes()).hexdigest() for name in self.source.sha256
        }
        self._monkeypatch.setitem(SOURCES, "mnist", dataclasses.replace(self.source, sha256=sums))


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    served = Served(tmp_path / "served", monkeypatch)
    yield served
    served.server.shutdown()
    served.server.server_close()


def test_fetch_checks_the_hash(tmp_path: Path, served: Served) -> None:
    with pytest.raises(DanceError, match="SHA-256 does not match"):
        data.fetch("mnist", show_progress=False)
    assert not list((tmp_path / "data" / "mnist").glob("*"))
    served.publish()
    assert data.fetch("mnist", show_progress=False) == tmp_path / "data" / "mnist"
    assert len(data.load("mnist").images) == 40


def test_fetch_leaves_no_half_file_and_repeats_no_whole_one(tmp_path: Path, served: Served) -> None:
    served.publish()
    served.cut = True
    with pytest.raises(DanceError, match="call it again"):
        data.fetch("mnist", show_progress=False)
    assert not list((tmp_path / "data" / "mnist").glob("*"))
    served.cut = False
    data.fetch("mnist", show_progress=False)
    assert len(data.load("mnist").images) == 40
    served.num_requests = 0
    data.fetch("mnist", show_progress=False)
    assert served.num_requests == 0


def test_fetch_takes_the_file_out_of_an_encoding(served: Served) -> None:
    served.publish()
    served.packs = True
    folder = data.fetch("mnist", show_progress=False)
    for name in served.source.sha256:
        assert (folder / name).read_bytes() == (served.folder / name).read_bytes()
        assert (folder / name).stat().st_mode == (served.folder / name).stat().st_mode


def test_fetch_takes_no_login_page_for_a_file(served: Served) -> None:
    served.publish()
    served.page = b"<!DOCTYPE html><html>Welcome to our network"
    with pytest.raises(DanceError, match=r"SHA-256 does not match.*login"):
        data.fetch("mnist", show_progress=False)


def test_fetch_replaces_what_a_killed_download_has_left(tmp_path: Path, served: Served) -> None:
    served.publish()
    folder = tmp_path / "data" / "mnist"
    folder.mkdir(parents=True)
    for name in served.source.sha256:
        (folder / f"{name}.part").write_bytes(bytes(1 << 20))
    data.fetch("mnist", show_progress=False)
    assert {path.name for path in folder.iterdir()} == set(served.source.sha256)


def test_several_that_fetch_at_once_download_once(served: Served) -> None:
    served.publish()
    with ThreadPoolExecutor(4) as pool:
        folders = list(pool.map(lambda _: data.fetch("mnist", show_progress=False), range(4)))
    assert len(set(folders)) == 1
    assert served.num_requests == 4  # the set has four files
    assert len(data.load("mnist").images) == 40


def test_fetch_goes_through_the_proxy(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    served.publish()
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HTTP_PROXY", "http_proxy"):
        monkeypatch.setenv(name, served.home)
    source = dataclasses.replace(SOURCES["mnist"], homes=(closed_port(),))
    monkeypatch.setitem(SOURCES, "mnist", source)
    data.fetch("mnist", show_progress=False)
    assert len(data.load("mnist").images) == 40
