"""Images of a trained generator as files: a folder of PNG files, one picture of all, or an array.

A folder can be read by `dance train --data` again: images of a generator with classes lie in a folder each.
"""

from __future__ import annotations

import io
import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from dance.base.files import write_atomic, writing
from dance.base.write_text import file_name
from dance.errors import DanceError
from dance.gan.output.pictures import are_points, grid_png, scatter_png
from dance.gan.output.shown import column_names, columns_for
from dance.gan.output.trained import TrainedGenerator, export

_PROGRAM = ".pt2"
_LARGEST = 65_535  # of 16 bits


@dataclass(frozen=True, kw_only=True)
class Written:
    """What `write_sample` has done; `count` is less than what was asked for after Ctrl-C."""

    count: int
    stopped: bool


def write_sample(
    generator: TrainedGenerator,
    out: Path,
    num_images: int,
    *,
    seed: int = 0,
    classes: Sequence[int] = (),
    progress: Callable[[int], None] = lambda _: None,
) -> Written:
    """Draws images that follow from `seed`, and writes them where and as `out` says.

    out: a folder that is new or empty, FILE.npz (`images`, `labels`, `class_names`), FILE.png (all of them
    side by side), or FILE.pt2 (the generator, without any image). progress: called with the images so far.
    Ctrl-C ends it early: what was drawn until then is written. Raises DanceError where the place is taken,
    the disk is full, or points in the plane would become PNG files.
    """
    check_free(out)
    if out.suffix == _PROGRAM:
        export(generator, out.parent, out.name)
        return Written(count=0, stopped=False)
    kind = {".npz": _Arrays, ".png": _Sheet}.get(out.suffix, _Folder)
    if kind is _Folder and are_points(generator.image_shape):
        raise DanceError(f"{out}: the generator draws points in the plane, no pictures; use --out FILE.npz")
    target: Any = kind(generator, out, num_images)
    count, stopped = 0, False
    try:
        for images, labels in generator.blocks(num_images, seed=seed, classes=classes):
            target.put(images, labels)
            count += len(images)
            progress(count)
    except KeyboardInterrupt:
        stopped, count = True, target.count
    if count:
        target.close()
    return Written(count=count, stopped=stopped)


def check_free(out: Path) -> None:
    """Raises DanceError if there is something at `out` that files would mix with, or replace."""
    if out.is_dir() and out.suffix not in (".npz", ".png", _PROGRAM):
        with writing(out):
            if next(out.iterdir(), None) is None:
                return
        raise DanceError(f"{out} has files in it; choose another --out, or empty it first")
    if out.exists():
        raise DanceError(f"{out} exists; choose another --out, or remove it first")


def as_files_have_them(images: torch.Tensor, value_range: tuple[float, float] | None) -> NDArray[Any]:
    """Returns images (n, c, h, w) in [-1, 1] as (n, h, w) or (n, h, w, 3), with values as in the run's data.

    uint8 for data of 8 bits, uint16 for whole numbers of up to 16 bits, float32 for all others.
    """
    low, high = value_range or (0.0, 255.0)
    values = low + (images.double().clamp(-1, 1).numpy() + 1) * ((high - low) / 2)
    values = values[:, 0] if values.shape[1] == 1 else values.transpose(0, 2, 3, 1)
    if value_range is None:
        return np.rint(values).astype(np.uint8)
    if float(low).is_integer() and float(high).is_integer() and low >= 0 and 255 < high <= _LARGEST:
        return np.rint(values).astype(np.uint16)
    return values.astype(np.float32)


def png(image: NDArray[Any], value_range: tuple[float, float] | None) -> bytes:
    """Returns the PNG of one image of `as_files_have_them`.

    Fractions become 16 bits from black to white if grey, and colour of more than 8 bits becomes 8, which is
    all that pillow writes.
    """
    from PIL import Image

    low, high = value_range or (0.0, 255.0)
    if image.ndim == 3 and image.dtype != np.uint8:
        image = np.rint((image.astype(np.float64) - low) / (high - low) * 255).astype(np.uint8)
    elif image.dtype == np.float32:
        image = np.rint((image.astype(np.float64) - low) / (high - low) * _LARGEST).astype(np.uint16)
    buffer = io.BytesIO()
    Image.fromarray(image).save(buffer, format="PNG")
    return buffer.getvalue()


class _Folder:
    """PNG files, numbered; those of each class in a folder of its name."""

    def __init__(self, generator: TrainedGenerator, out: Path, num_images: int) -> None:
        self.out, self.range = out, generator.value_range
        self.digits = max(4, len(str(num_images - 1)))
        names = [file_name(name, fallback="class") for name in generator.class_names]
        if len(set(names)) < len(names):
            names = [f"{number}-{name}" for number, name in enumerate(names)]
        self.folders = [out / name for name in names] or [out]
        self.count = 0
        for folder in self.folders:
            with writing(folder):
                folder.mkdir(parents=True, exist_ok=True)

    def put(self, images: torch.Tensor, labels: torch.Tensor | None) -> None:
        numbers = [0] * len(images) if labels is None else labels.tolist()
        for image, number in zip(as_files_have_them(images, self.range), numbers, strict=True):
            path = self.folders[number] / f"{self.count:0{self.digits}d}.png"
            temporary = path.with_suffix(".tmp")
            try:
                with writing(path):
                    temporary.write_bytes(png(image, self.range))
                    os.replace(temporary, path)
            except BaseException:
                temporary.unlink(missing_ok=True)
                raise
            self.count += 1

    def close(self) -> None:
        for folder in self.folders:
            if next(folder.iterdir(), None) is None:  # of a class that was not asked for
                folder.rmdir()


class _Arrays:
    """One .npz file."""

    def __init__(self, generator: TrainedGenerator, out: Path, num_images: int) -> None:
        self.out, self.range, self.names = out, generator.value_range, generator.class_names
        self.images: list[NDArray[Any]] = []
        self.labels: list[NDArray[Any]] = []
        self.count = 0

    def put(self, images: torch.Tensor, labels: torch.Tensor | None) -> None:
        self.images.append(as_files_have_them(images, self.range))
        if labels is not None:
            self.labels.append(labels.numpy())
        self.count += len(images)

    def close(self) -> None:
        arrays = {"images": np.concatenate(self.images)}
        if self.labels:
            arrays |= {"labels": np.concatenate(self.labels), "class_names": np.array(self.names)}
        buffer = io.BytesIO()
        np.savez_compressed(buffer, **arrays)  # type: ignore[arg-type]  # NumPy's stub takes them for options
        _write(self.out, buffer.getvalue())


class _Sheet:
    """One picture of all images; points in the plane as dots."""

    def __init__(self, generator: TrainedGenerator, out: Path, num_images: int) -> None:
        self.out = out
        self.names = generator.class_names
        self.images: list[torch.Tensor] = []
        self.classes: dict[int, None] = {}  # those that are drawn in turn, in order
        self.count = 0

    def put(self, images: torch.Tensor, labels: torch.Tensor | None) -> None:
        self.images.append(images)
        self.classes |= dict.fromkeys([] if labels is None else labels.tolist())
        self.count += len(images)

    def close(self) -> None:
        images = torch.cat(self.images)
        if are_points(images.shape[1:]):
            _write(self.out, scatter_png(images))
            return
        columns = columns_for(len(self.classes), about=math.ceil(math.sqrt(len(images))))
        names = column_names([self.names[number] for number in self.classes])
        _write(self.out, grid_png(images, min(columns, len(images)), names))


def _write(path: Path, data: bytes) -> None:
    with writing(path.parent):
        path.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(path, data)
