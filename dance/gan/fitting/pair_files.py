"""Writes samples with their masks: as a data set of nnU-Net, or as arrays."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from PIL import Image

from dance.base.files import write_file
from dance.gan.common.trained import TrainedGenerator
from dance.gan.sampling import encode_image, to_pixel_values, write_arrays, write_image
from dance.gan.styled.pairs import PairBlock, Pairs


@dataclass(frozen=True)
class Case:
    name: str
    site: str
    label: int | None
    is_from_site: bool  # its mask


def write_pairs(
    pairs: Pairs,
    generator: TrainedGenerator,
    blocks: Iterable[PairBlock],
    out: Path,
    progress: Callable[[int], None],
) -> list[Case]:
    """``generator`` gives the range of the values."""
    cases: list[Case] = []
    images = []
    masks = []
    suffix = ""
    for block in blocks:
        site = pairs.info.sites[block.site].name
        labels = None if block.labels is None else block.labels.tolist()
        for row, image in enumerate(to_pixel_values(block.images, generator.value_range)):
            name = f"site{block.site + 1}_{len(cases):05d}"
            cases.append(Case(name, site, None if labels is None else labels[row], block.is_from_site))
            if out.suffix == ".npz":
                images.append(image)
                masks.append(block.masks[row].numpy())
            else:
                suffix, data = encode_image(image, generator)
                write_image(out / f"imagesTr/{name}_0000{suffix}", data)
                write_image(out / f"labelsTr/{name}{suffix}", _encode_mask(block.masks[row].numpy(), suffix))
        progress(len(cases))
    if out.suffix == ".npz":
        arrays = {"images": images, "masks": masks, "mask_names": pairs.class_names}
        arrays["sites"] = [case.site for case in cases]
        write_arrays(out, arrays, [case.label for case in cases], generator.class_names)
    else:
        _write_tables(out, generator, pairs.class_names, cases, suffix)
    return cases


def _encode_mask(mask: Any, suffix: str) -> bytes:
    buffer = io.BytesIO()
    Image.fromarray(mask).save(buffer, Image.registered_extensions()[suffix])
    return buffer.getvalue()


def _write_tables(
    out: Path, generator: TrainedGenerator, mask_names: Sequence[str], cases: list[Case], suffix: str
) -> None:
    channels = ["R", "G", "B"] if generator.image_shape[0] == 3 else ["CT" if generator.unit else "grey"]
    about = {
        "description": "Generated images; see README.txt.",
        "channel_names": dict(enumerate(channels)),
        "labels": {name: number for number, name in enumerate(mask_names)},
        "numTraining": len(cases),
        "file_ending": suffix,
        "overwrite_image_reader_writer": "NaturalImage2DIO",
    }
    write_file(out / "dataset.json", json.dumps(about, indent=2).encode())
    names = generator.class_names
    rows = {x.name: {"site": x.site, "class": None if x.label is None else names[x.label]} for x in cases}
    write_file(out / "cases.json", json.dumps(rows, indent=1).encode())
