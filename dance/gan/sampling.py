"""Images of a trained generator as files: a folder of PNG files, one picture of all, or an array.

A folder can be read by `dance train --data` again: labelled images get a subfolder per class.
"""

from __future__ import annotations

import io
import math
import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from dance.base.changes import Change
from dance.base.files import write_file
from dance.base.memory import read_memory_limit
from dance.base.write_text import make_file_name
from dance.errors import DanceError
from dance.gan.common.pictures import are_points, column_names, columns_for, png_of, samples_png
from dance.gan.common.trained import TrainedGenerator, export, fits_16_bits

_PROGRAM = ".pt2"
FILE_FORMATS = (".npz", ".png", _PROGRAM)
# Endings that ask for a file, not for a folder of that name.
_FILE_SUFFIXES = re.compile(
    r"\.(png|jpe?g|webp|gif|tiff?|np[yz]|zip|pt[2h]?|onnx|safetensors)", re.IGNORECASE
)
_FOLDER_NAME = re.compile(rb"[^./\\\x00-\x1f][^/\\\x00-\x1f]{0,200}")  # not hidden, and no path
# Names that Windows refuses, and that of the card.
_RESERVED_NAME = re.compile(
    r'.*[<>:"|?*].*|.*[. ]|(con|prn|aux|nul|com\d|lpt\d)(\..*)?|readme\.txt', re.IGNORECASE
)
_MIN_COPIES = 2  # of all images in memory, while one file is made of them
_UINT16_MAX = 65_535
_Blocks = Iterable[tuple[torch.Tensor, torch.Tensor | None]]  # batches of images, with labels


def add_output(change: Change, out: Path) -> Path:
    """Returns where to write ``out``. Raises DanceError if that is taken, or names an unknown format."""
    if out.suffix == _PROGRAM:
        change.add(out.with_suffix(".safetensors"))
    if out.suffix in FILE_FORMATS:
        return change.add(out)
    if _FILE_SUFFIXES.fullmatch(out.suffix) and not out.is_dir():
        raise DanceError(f"{out}: cannot write {out.suffix}; give a folder, FILE.png, FILE.npz or FILE.pt2")
    return change.add_folder(out)


def write_sample(
    generator: TrainedGenerator,
    out: Path,
    num_images: int,
    *,
    seed: int = 0,
    classes: Sequence[int] = (),
    progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Samples images from `seed`, and writes them in the format that `out` names.

    out: from `add_output`; a folder, FILE.npz (`images`, `labels`, `class_names`), FILE.png (all of them side
    by side), or FILE.pt2 (the generator, without any image). progress: called with the images so far.
    Raises DanceError if points in the plane would become PNG files.
    """
    if out.suffix == _PROGRAM:
        export(generator, out.parent, out.name)
        return
    check_fits_memory(generator, out, num_images)
    blocks = generator.blocks(num_images, seed=seed, classes=classes)
    if out.suffix in FILE_FORMATS:
        _write_one_file(generator, blocks, out, progress)
    elif are_points(generator.image_shape):
        raise DanceError(f"{out}: the generator draws points in the plane, no pictures; use --out FILE.npz")
    else:
        _write_folder(generator, blocks, out, max(4, len(str(num_images - 1))), progress)


def _write_folder(
    generator: TrainedGenerator, blocks: _Blocks, out: Path, digits: int, progress: Callable[[int], None]
) -> None:
    """Writes a file per image, named by its index with `digits` digits."""
    folders = _class_folders(out, generator)
    count = 0
    for images, labels in blocks:
        arrays = to_pixel_values(images, generator.value_range)
        for array, label in zip(arrays, _list_labels(images, labels), strict=True):
            suffix, data = encode_image(array, generator)
            write_image(folders[label] / f"{count:0{digits}d}{suffix}", data)
            count += 1
        progress(count)


def _write_one_file(
    generator: TrainedGenerator, blocks: _Blocks, out: Path, progress: Callable[[int], None]
) -> None:
    """Collects the images, and writes them as one picture or one .npz."""
    parts = []
    all_labels: list[int] = []
    for images, labels in blocks:
        if out.suffix == ".png":
            parts.append(images.cpu().float().numpy())
        else:
            parts.append(to_pixel_values(images, generator.value_range))
        all_labels += _list_labels(images, labels)
        progress(len(all_labels))
    pixels = np.concatenate(parts)
    if out.suffix == ".png":
        write_file(out, _encode_grid(torch.from_numpy(pixels), all_labels, generator.class_names))
    else:
        write_arrays(out, {"images": pixels}, all_labels, generator.class_names)


def _list_labels(images: torch.Tensor, labels: torch.Tensor | None) -> list[int]:
    """Returns a label per image; without classes all are 0."""
    return [0] * len(images) if labels is None else labels.tolist()


def to_pixel_values(images: torch.Tensor, value_range: tuple[float, float] | None) -> NDArray[Any]:
    """Returns images (n, c, h, w) in [-1, 1] as (n, h, w) or (n, h, w, 3), with values as in the run's data.

    uint8 for data of 8 bits, uint16 for whole numbers of up to 16 bits, float32 for all others.
    """
    low, high = value_range or (0.0, 255.0)
    values: np.ndarray = low + (images.cpu().double().clamp(-1, 1).numpy() + 1) * ((high - low) / 2)
    values = values[:, 0] if values.shape[1] == 1 else values.transpose(0, 2, 3, 1)
    if value_range is None:
        return values.round().astype(np.uint8)
    if fits_16_bits(value_range):
        return values.round().astype(np.uint16)
    return values.astype(np.float32)


def png(image: NDArray[Any], value_range: tuple[float, float] | None) -> bytes:
    """Returns the PNG of one image of `to_pixel_values`.

    Grey floats are scaled to 16 bits. Colour images of more than 8 bits are reduced to 8, the most that
    pillow writes.
    """
    from PIL import Image

    low, high = value_range or (0.0, 255.0)
    if image.ndim == 3 and image.dtype != np.uint8:
        image = np.rint((image.astype(np.float64) - low) / (high - low) * 255).astype(np.uint8)
    elif image.dtype == np.float32:
        image = np.rint((image.astype(np.float64) - low) / (high - low) * _UINT16_MAX).astype(np.uint16)
    return png_of(Image.fromarray(image))


def encode_image(image: NDArray[Any], generator: TrainedGenerator) -> tuple[str, bytes]:
    """Returns the suffix and the content of a file. Hounsfield units need a TIFF, as a PNG has no sign."""
    if not generator.unit or image.ndim == 3:
        return ".png", png(image, generator.value_range)
    from PIL import Image

    buffer = io.BytesIO()
    Image.fromarray(np.rint(image).astype(np.int32)).save(
        buffer, "TIFF", description=f"unit={generator.unit}"
    )
    return ".tif", buffer.getvalue()


def _class_folders(out: Path, generator: TrainedGenerator) -> list[Path]:
    """Returns the folder of each label, named like its class if a folder can be."""
    class_names = generator.class_names
    if not class_names:
        return [out]
    names = list(map(_name_folder, class_names))
    if len(set(names)) < len(names):
        names = [f"{number}-{name}" for number, name in enumerate(names)]
    return [
        out / os.fsdecode(name.encode(errors="surrogateescape")) for name in names
    ]  # also in an ASCII locale


def _name_folder(name: str) -> str:
    if not _FOLDER_NAME.fullmatch(name.encode(errors="replace")):
        return make_file_name(name, fallback="class")
    if _RESERVED_NAME.fullmatch(name):
        return make_file_name(name.replace("<", " under ").replace(">", " over "), fallback="class")
    return name


def check_fits_memory(generator: TrainedGenerator, out: Path, num_images: int) -> None:
    """Raises DanceError for a single file that memory cannot hold, since that is written at the end."""
    nbytes = num_images * math.prod(generator.image_shape)
    if out.suffix in (".npz", ".png") and _MIN_COPIES * nbytes > read_memory_limit():
        raise DanceError(
            f"{out}: {num_images:,} images take at least {nbytes / 1e9:,.0f} GB, which this machine's memory "
            "cannot hold twice; draw fewer, or give a folder"
        )


def write_image(path: Path, data: bytes) -> None:
    """Writes a file of a `Change`. Unlike `write_file` it does not wait for the disk, as there are many."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


def write_arrays(
    out: Path, arrays: dict[str, Any], labels: Sequence[int | None], names: Sequence[str]
) -> None:
    """Writes an .npz file, with the labels if there are ``names`` of classes."""
    if names:
        arrays = {**arrays, "labels": labels, "class_names": names}
    buffer = io.BytesIO()
    np.savez_compressed(buffer, **arrays)
    write_file(out, buffer.getvalue())


def _encode_grid(images: torch.Tensor, labels: Sequence[int], names: Sequence[str]) -> bytes:
    """Returns the PNG of a nearly square grid, with the sampled classes as column headings."""
    headings = [names[number] for number in dict.fromkeys(labels)] if names else []
    columns = columns_for(len(headings), about=math.ceil(math.sqrt(len(images))))
    return samples_png(images, min(columns, len(images)), column_names(headings))
