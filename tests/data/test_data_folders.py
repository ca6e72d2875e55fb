"""Folders of pictures as people have them: layouts, links, leftovers, formats, depths, bad files, limits."""

from __future__ import annotations

import os
import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps

from dance import data
from dance.data.common.images import describe_dataset
from dance.errors import DanceError

SIDE = 32


def ramp(shift: int = 0) -> np.ndarray:
    """Grey from black to white, uint8."""
    y, x = np.mgrid[0:SIDE, 0:SIDE]
    return ((x + y) * 255 // (2 * SIDE - 2) + shift).clip(0, 255).astype(np.uint8)


def fill(root: Path, *folders: str, count: int = 2) -> None:
    for folder in folders:
        (root / folder).mkdir(parents=True, exist_ok=True)
        for number in range(count):
            Image.fromarray(ramp(number)).save(root / folder / f"{number}.png")


def levels(images: torch.Tensor) -> np.ndarray:
    """Images (n, c, h, w) in [-1, 1] as numbers from 0 to 255."""
    return ((images + 1) * 127.5).numpy()


@pytest.mark.parametrize(
    ("folders", "classes", "train", "test"),
    [
        (("train/a", "train/b", "val/a"), ("a", "b"), 4, 2),
        (("Training/a", "Training/b", "TESTING/b"), ("a", "b"), 4, 2),
        (("train/a", "train/b"), ("a", "b"), 4, None),
        (("train/a", "train/b", "valid/a", "test/a", "test/b"), ("a", "b"), 4, 4),
        (("set/set/a", "set/set/b"), ("a", "b"), 4, None),
        (("archive/images/train/a", "archive/images/train/b"), ("a", "b"), 4, None),
        (("training_set/training_set/a", "test_set/test_set/a"), ("a",), 2, 2),
        (("train2017", "val2017"), (), 2, 2),
        (("photos",), (), 2, None),
        (("cat",), ("cat",), 2, None),
        (("bus", "train", "tram"), ("bus", "train", "tram"), 6, None),  # vehicles
        (
            ("10", "2", "B", "a", "[red]", "a\nb", "--out"),
            ("--out", "10", "2", "B", "[red]", "a", "a\nb"),
            14,
            None,
        ),
        (("/".join("abcdefghijklmnopqrst"),), ("t",), 2, None),
        (("images", "masks"), (), 2, None),
        (("VOC/JPEGImages", "VOC/SegmentationClass", "VOC/SegmentationObject"), (), 2, None),
        (("train/a/img", "train/a/gt", "train/b/img", "train_masks/a"), ("a", "b"), 4, None),
        (("with_mask", "without_mask"), ("with_mask", "without_mask"), 4, None),
        (("Pets/cat", "Pets/dog", "Pets (1)/Pets/cat", "Pets (1)/Pets/dog"), ("cat", "dog"), 4, None),
        (("cat", "dog", "Pets/cat", "Pets/dog"), ("cat", "dog"), 4, None),
        (("trainA", "trainB", "testA", "testB"), ("A", "B"), 4, 4),
    ],
)
def test_parts_and_classes(
    tmp_path: Path, folders: tuple[str, ...], classes: tuple[str, ...], train: int, test: int | None
) -> None:
    fill(tmp_path, *folders)
    found = data.load(tmp_path)
    assert found.class_names == classes
    assert len(found.images) == train
    assert (None if found.test_images is found.images else len(found.test_images)) == test
    assert (found.labels is None) == (not classes)


def test_a_mask_beside_its_picture_is_no_image(tmp_path: Path) -> None:
    fill(tmp_path, "scans", "masks")
    for number in range(2):
        (tmp_path / "masks" / f"{number}.png").rename(tmp_path / "scans" / f"{number}_mask_1.png")
    (tmp_path / "scans" / "1.png").rename(tmp_path / "scans" / "face_mask.png")
    found = data.load(tmp_path / "scans")
    assert (len(found.images), found.left_out) == (3, ("1 _mask_1.png",))


def test_leftovers_links_and_other_files(tmp_path: Path) -> None:
    fill(tmp_path / "disk", "cat")
    root = tmp_path / "set"
    fill(root, "dog", "dog/.thumbnails", "dog/@eaDir", "__MACOSX/dog", "$RECYCLE.BIN", "lost+found")
    (root / "cat").symlink_to(tmp_path / "disk" / "cat")
    (root / "dog" / "linked.png").symlink_to(tmp_path / "disk" / "cat" / "0.png")
    (root / "dog" / "round").symlink_to("..")
    (root / "dog" / "itself").symlink_to("itself")
    (root / "dog" / "gone.png").symlink_to("nowhere")
    os.mkfifo(root / "dog" / "pipe.png")
    for name in ("Thumbs.db", "desktop.ini", "dog/._0.png", "labels/0.txt"):
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_bytes(b"\0\5\x16\7")
    for number in range(3):
        (root / "dog" / f"IMG_{number}.HEIC").write_bytes(b"\0\0\0\x18ftypheic" + bytes(64))
    (root / "dog" / "IM0001").write_bytes(bytes(128) + b"DICM")
    found = data.load(root)
    assert found.labels is not None
    assert (found.labels.tolist(), found.class_names) == ([0, 0, 1, 1, 1], ("cat", "dog"))
    assert describe_dataset(found) == (
        "5 images, 32 x 32 grey, classes cat 2, dog 3; left out: 3 .heic (pip install pillow-heif), 1 .dcm "
        "(save them as PNG or TIFF), 5 hidden or system folders, 2 broken links, 1 .txt"
    )


def test_every_format_by_its_content(tmp_path: Path) -> None:
    colour = np.stack([ramp(), ramp()[::-1], ramp()[:, ::-1]], -1)
    names = {f"0.{ending}": ending for ending in ["png", "bmp", "tiff", "ppm", "tga", "pcx", "sgi", "qoi"]}
    names |= {"noending": "png", "photo.jpg?width=300": "png", "wrong.jpg": "png", "really.heic": "bmp"}
    for name, kind in names.items():
        Image.fromarray(colour).save(tmp_path / name, kind)
    Image.fromarray(colour).save(tmp_path / "0.jfif", "JPEG", quality=100, subsampling=0)
    Image.fromarray(colour).save(tmp_path / "0.avif", quality=100)
    found = data.load(tmp_path)
    assert len(found.images) == len(names) + 2
    errors = np.abs(levels(found.images).transpose(0, 2, 3, 1) - colour).mean((1, 2, 3))
    assert sorted(errors)[-3] < 1e-4
    assert max(errors) < 2


DEPTHS: dict[str, tuple[np.ndarray, tuple[float, float] | None]] = {
    "8 bits in 16": (ramp().astype(np.uint16), None),
    "16 bits": (ramp().astype(np.uint16) * 257, None),
    "12 bits in 16": (ramp().astype(np.uint16) * 16, (0, 4080)),
    "int32": (ramp().astype(np.int32), None),
    "CT": (ramp().astype(np.int32) * 8 - 1000, (-1000, 1040)),
    "0 to 1": ((ramp() / 255).astype(np.float32), None),
    "-1 to 1": ((ramp() / 127.5 - 1).astype(np.float32), None),
    "0 to 255": (ramp().astype(np.float32), None),
    "other floats": (ramp().astype(np.float32) * 3 - 100, (-100, 665)),
    "labels": (ramp() // 13, (0, 19)),
}


@pytest.mark.parametrize("name", DEPTHS)
@pytest.mark.parametrize("size", [None, SIDE // 2])
def test_deep_pictures_are_as_they_are_or_a_message(tmp_path: Path, name: str, size: int | None) -> None:
    values, span = DEPTHS[name]
    for number in range(2):
        Image.fromarray(values).save(tmp_path / f"{number}.tif")
    if span is not None:
        low, high = span
        with pytest.raises(DanceError, match=rf"from {low} to {high}, .*--image-range"):
            data.load(tmp_path, data.Fit(size=size))
    found = data.load(tmp_path, data.Fit(size=size, value_range=span))
    expected = Image.fromarray(ramp())
    if size is not None:
        expected = ImageOps.fit(expected, (size, size), Image.Resampling.LANCZOS)
    # Rounding to 8 bits, once there and once here; labels have 20 levels.
    bound = 255 / 19 if name == "labels" else 1.01
    assert np.abs(levels(found.images)[:, 0] - np.asarray(expected)).max() <= bound


@pytest.mark.parametrize("span", [None, (0, 4095)])
def test_a_tiff_whose_zero_is_white_is_shown_so(tmp_path: Path, span: tuple[float, float] | None) -> None:
    for name, photometric in {"white": 0, "black": 1}.items():
        values = ramp().astype(np.uint16) * (257 if span is None else 16)
        Image.fromarray(values).save(tmp_path / f"{name}.tif", tiffinfo={262: photometric})
    black, white = data.load(tmp_path, data.Fit(value_range=span)).images
    assert black.min() == -1
    assert torch.equal(white, -black)


def test_a_dark_picture_among_bright_ones_stays_dark(tmp_path: Path) -> None:
    Image.fromarray(ramp().astype(np.uint16) * 257).save(tmp_path / "a.png")
    Image.fromarray(ramp().astype(np.uint16)).save(tmp_path / "b.png")
    assert levels(data.load(tmp_path).images)[1].max() <= 1.01


def test_pages_of_a_tiff_and_frames_of_an_animation(tmp_path: Path) -> None:
    pages = [Image.fromarray(np.full((SIDE, SIDE), 60 * number, np.uint8)) for number in range(4)]
    thumbnail = Image.new("L", (8, 8))
    pages[0].save(tmp_path / "a.tif", save_all=True, append_images=[*pages[1:], thumbnail])
    pages[3].save(tmp_path / "b.gif", save_all=True, append_images=pages[:3])
    found = data.load(tmp_path)
    assert levels(found.images)[:, 0, 0, 0].round().tolist() == [0, 60, 120, 180, 180]
    assert found.left_out == ("the later frames of 1 animation",)


def test_large_jpegs_are_decoded_small_with_the_same_result(tmp_path: Path) -> None:
    y, x = np.mgrid[0:1200, 0:1600]
    hardest = {  # all frequencies at once, and one after the other
        "noise": np.random.default_rng(0).integers(0, 256, (1200, 1600), dtype=np.uint8),
        "waves": (127.5 + 127.5 * np.sin((x * x + y * y) / 3000)).astype(np.uint8),
    }
    exif = Image.Exif()
    exif[0x0112] = 6  # lies on its side
    whole = []
    for name, pixels in hardest.items():
        Image.fromarray(pixels).save(tmp_path / f"{name}.jpg", quality=90, exif=exif)
        with Image.open(tmp_path / f"{name}.jpg") as file:
            whole.append(ImageOps.fit(ImageOps.exif_transpose(file), (128, 128), Image.Resampling.LANCZOS))
    found = levels(data.load(tmp_path, data.Fit(size=128)).images)[:, 0]
    # One level of 255: as much as rounding twice. Decoded at the size asked for it would be three and nine.
    assert np.abs(found - np.stack([np.asarray(image, np.float32) for image in whole])).mean((1, 2)).max() < 1


def test_all_bad_files_are_named_at_once(tmp_path: Path) -> None:
    fill(tmp_path, ".")
    (tmp_path / "cut.png").write_bytes((tmp_path / "0.png").read_bytes()[:60])
    (tmp_path / "empty.jpg").touch()
    (tmp_path / "phone.jpg").write_bytes(b"\0\0\0\x18ftypheic" + bytes(64))
    with pytest.raises(DanceError) as caught:
        data.load(tmp_path)
    for text in (
        "3 images cannot be read",
        "cut.png",
        r"empty.jpg: not a readable image (an empty",
        "pillow-heif",
    ):
        assert text in str(caught.value)


def test_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bomb").mkdir()
    sizes = struct.pack(">II5B", 60_000, 60_000, 1, 0, 0, 0, 0)
    chunks = [(b"IHDR", sizes), (b"IDAT", zlib.compress(bytes(9))), (b"IEND", b"")]
    (tmp_path / "bomb" / "a.png").write_bytes(
        b"\x89PNG\r\n\x1a\n"
        + b"".join(
            struct.pack(">I", len(b)) + a + b + struct.pack(">I", zlib.crc32(a + b)) for a, b in chunks
        )
    )
    with pytest.raises(DanceError, match=r"a.png: more than the 250,000,000 pixels"):
        data.load(tmp_path / "bomb")
    assert Image.MAX_IMAGE_PIXELS is not None  # pillow's own guard is back
    monkeypatch.setattr("dance.data.common.reading.read_memory_limit", lambda: 5.0 * 2 * SIDE * SIDE - 1)
    fill(tmp_path / "few", ".")
    with pytest.raises(DanceError, match=r"2 images of 32 x 32 need .* --image-size"):
        data.load(tmp_path / "few")
    assert len(data.load(tmp_path / "few", data.Fit(size=SIDE - 1)).images) == 2
    fill(tmp_path / "deep", "/".join("a" * 101))
    with pytest.raises(DanceError, match="more than 100 folders deep"):
        data.load(tmp_path / "deep")
    fill(tmp_path / "many", ".", count=4)
    monkeypatch.setattr("dance.data.common.folder_tree.MAX_FILES", 3)
    with pytest.raises(DanceError, match="more than 3 files"):
        data.load(tmp_path / "many")
