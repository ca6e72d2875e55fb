"""Images of a trained generator as files: a folder of PNG files, one picture of all, or an array.

A folder can be read by `dance train --data` again: labelled images get a subfolder per class.
"""

from __future__ import annotations

import io
import math
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from dance.base.files import writing
from dance.base.write_text import file_name
from dance.errors import DanceError
from dance.gan.output.pictures import are_points, column_names, columns_for, png_of, samples_png
from dance.gan.output.report import write_file
from dance.gan.output.trained import BLOCK, TrainedGenerator, export

_PROGRAM = ".pt2"
# Endings that ask for a file, not for a folder of that name.
_FILES = re.compile(r"\.(png|jpe?g|webp|gif|tiff?|np[yz]|zip|pt[2h]?|onnx|safetensors)", re.IGNORECASE)
_LARGEST = 65_535  # of 16 bits


@dataclass(frozen=True, kw_only=True)
class Written:
    """The result of `write_sample`; after Ctrl-C, `count` is less than requested."""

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
    """Samples images from `seed`, and writes them in the format that `out` names.

    out: a folder that is new or empty, FILE.npz (`images`, `labels`, `class_names`), FILE.png (all of them
    side by side), or FILE.pt2 (the generator, without any image). progress: called with the images so far.
    Ctrl-C ends it early: the images so far are written. Raises DanceError if `out` is in use,
    the disk is full, or points in the plane would become PNG files.
    """
    check_free(out)
    if out.suffix == _PROGRAM:
        export(generator, out.parent, out.name)
        return Written(count=0, stopped=False)
    one_file, names, span = out.suffix in (".npz", ".png"), generator.class_names, generator.value_range
    if not one_file and are_points(generator.image_shape):
        raise DanceError(f"{out}: the generator draws points in the plane, no pictures; use --out FILE.npz")
    folders, digits = _class_folders(out, names), max(4, len(str(num_images - 1)))
    blocks: list[Any] = []
    done: list[int] = []  # the label of each image so far
    stopped = False
    try:
        for images, labels in generator.blocks(num_images, seed=seed, classes=classes):
            numbers = [0] * len(images) if labels is None else labels.tolist()
            if one_file:
                blocks.append(images if out.suffix == ".png" else as_files_have_them(images, span))
                done += numbers
            else:
                for image, number in zip(as_files_have_them(images, span), numbers, strict=True):
                    _write_image(folders[number] / f"{len(done):0{digits}d}.png", png(image, span))
                    done.append(number)
            progress(len(done))
    except KeyboardInterrupt:
        stopped = True
    if blocks := blocks[: math.ceil(len(done) / BLOCK)]:
        write_file(
            out, _grid(torch.cat(blocks), done, names) if out.suffix == ".png" else _npz(blocks, done, names)
        )
    return Written(count=len(done), stopped=stopped)


def check_free(out: Path) -> None:
    """Raises DanceError if files would replace or mix with others at `out`, or for an unknown format."""
    if out.is_dir() and out.suffix not in (".npz", ".png", _PROGRAM):
        with writing(out):
            if next(out.iterdir(), None) is None:
                return
        raise DanceError(f"{out} has files in it; choose another --out, or empty it first")
    for file in (out, out.with_suffix(".safetensors")) if out.suffix == _PROGRAM else (out,):
        if file.exists():
            raise DanceError(f"{file} exists; choose another --out, or remove it first")
    if out.suffix not in (".npz", ".png", _PROGRAM) and _FILES.fullmatch(out.suffix):
        raise DanceError(f"{out}: cannot write {out.suffix}; give a folder, FILE.png, FILE.npz or FILE.pt2")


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

    Grey floats are scaled to 16 bits. Colour images of more than 8 bits are reduced to 8, the most that
    pillow writes.
    """
    from PIL import Image

    low, high = value_range or (0.0, 255.0)
    if image.ndim == 3 and image.dtype != np.uint8:
        image = np.rint((image.astype(np.float64) - low) / (high - low) * 255).astype(np.uint8)
    elif image.dtype == np.float32:
        image = np.rint((image.astype(np.float64) - low) / (high - low) * _LARGEST).astype(np.uint16)
    return png_of(Image.fromarray(image))


def _class_folders(out: Path, class_names: Sequence[str]) -> list[Path]:
    names = [file_name(name, fallback="class") for name in class_names]
    if len(set(names)) < len(names):
        names = [f"{number}-{name}" for number, name in enumerate(names)]
    return [out / name for name in names] or [out]


def _write_image(path: Path, data: bytes) -> None:
    """Writes a whole file or none. Unlike `write_atomic` it does not wait for the disk, as there are many."""
    temporary = path.with_suffix(".tmp")
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            temporary.write_bytes(data)
            os.replace(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)


def _npz(blocks: Sequence[Any], labels: Sequence[int], names: Sequence[str]) -> bytes:
    arrays: dict[str, Any] = {"labels": np.array(labels), "class_names": np.array(names)} if names else {}
    buffer = io.BytesIO()
    np.savez_compressed(buffer, images=np.concatenate(blocks), **arrays)
    return buffer.getvalue()


def _grid(images: torch.Tensor, labels: Sequence[int], names: Sequence[str]) -> bytes:
    shown = [names[number] for number in dict.fromkeys(labels)] if names else []
    columns = columns_for(len(shown), about=math.ceil(math.sqrt(len(images))))
    return samples_png(images, min(columns, len(images)), column_names(shown))
