"""Writes samples with their masks: as a data set of nnU-Net, or as arrays."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from dance.base.files import write_file
from dance.gan.common.trained import TrainedGenerator
from dance.gan.sampling import encode_image, to_pixel_values, write_image
from dance.gan.styled.pairs import PairBlock, Pairs


@dataclass(frozen=True)
class _Case:
    name: str
    site: str
    label: int | None
    is_from_site: bool


@dataclass(frozen=True)
class PairResult:
    count: int
    num_from_sites: int  # of the masks
    stopped: bool


def write_pairs(
    pairs: Pairs,
    generator: TrainedGenerator,
    blocks: Iterable[PairBlock],
    out: Path,
    progress: Callable[[int], None],
) -> PairResult:
    """``generator`` gives the range of the values. Ctrl-C ends it early, with a whole data set."""
    writer = (
        _ArrayWriter(out, generator, pairs) if out.suffix == ".npz" else _FolderWriter(out, generator, pairs)
    )
    cases: list[_Case] = []
    stopped = False
    try:
        for block in blocks:
            site = pairs.info.sites[block.site].name
            labels = None if block.labels is None else block.labels.tolist()
            for row, image in enumerate(to_pixel_values(block.images, generator.value_range)):
                name = f"site{block.site + 1}_{len(cases):05d}"
                label = None if labels is None else labels[row]
                writer.add(name, image, block.masks[row].numpy())
                cases.append(_Case(name, site, label, block.is_from_site))
            progress(len(cases))
    except KeyboardInterrupt:
        stopped = True
    if cases:
        writer.finish(cases)
    return PairResult(len(cases), sum(case.is_from_site for case in cases), stopped)


class _ArrayWriter:
    def __init__(self, out: Path, generator: TrainedGenerator, pairs: Pairs) -> None:
        self._out = out
        self._mask_names = pairs.class_names
        self._class_names = generator.class_names
        self._pairs: list[tuple[Any, Any]] = []

    def add(self, name: str, image: Any, mask: Any) -> None:
        self._pairs.append((image, mask))

    def finish(self, cases: list[_Case]) -> None:
        images, masks = zip(*self._pairs[: len(cases)], strict=True)
        arrays: dict[str, Any] = {"images": images, "masks": masks, "sites": [case.site for case in cases]}
        arrays["mask_names"] = self._mask_names
        if self._class_names:
            arrays |= {"labels": [case.label for case in cases], "class_names": self._class_names}
        buffer = io.BytesIO()
        np.savez_compressed(buffer, **arrays)
        write_file(self._out, buffer.getvalue())


class _FolderWriter:
    def __init__(self, out: Path, generator: TrainedGenerator, pairs: Pairs) -> None:
        self._out = out
        self._generator = generator
        self._mask_names = pairs.class_names
        self._suffix = ""
        self._last_name = ""

    def add(self, name: str, image: Any, mask: Any) -> None:
        self._last_name = name
        self._suffix, data = encode_image(image, self._generator)
        image_path, mask_path = self._locate(name)
        write_image(image_path, data)
        buffer = io.BytesIO()
        Image.fromarray(mask).save(buffer, Image.registered_extensions()[self._suffix])
        write_image(mask_path, buffer.getvalue())

    def finish(self, cases: list[_Case]) -> None:
        if self._last_name != cases[-1].name:  # Ctrl-C has cut it short
            for path in self._locate(self._last_name):
                path.unlink(missing_ok=True)
        is_colour = self._generator.image_shape[0] == 3
        channels = ["R", "G", "B"] if is_colour else ["CT" if self._generator.unit else "grey"]
        about = {
            "description": "Generated images; see README.txt.",
            "channel_names": dict(enumerate(channels)),
            "labels": {name: number for number, name in enumerate(self._mask_names)},
            "numTraining": len(cases),
            "file_ending": self._suffix,
            "overwrite_image_reader_writer": "NaturalImage2DIO",
        }
        write_file(self._out / "dataset.json", json.dumps(about, indent=2).encode())
        names = self._generator.class_names
        rows = {x.name: {"site": x.site, "class": None if x.label is None else names[x.label]} for x in cases}
        write_file(self._out / "cases.json", json.dumps(rows, indent=1).encode())

    def _locate(self, name: str) -> tuple[Path, Path]:
        return self._out / f"imagesTr/{name}_0000{self._suffix}", self._out / f"labelsTr/{name}{self._suffix}"
