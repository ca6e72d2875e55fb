"""The codec of images beside libjpeg-turbo and zfp at equal bytes, on photographs and one thread.

pip install 'scikit-image<0.27' simplejpeg zfpy
python -m benchmarks.images.speed --out benchmarks/results/image_speed.json
"""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from functools import partial
from importlib import import_module
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.findings import describe_machine
from benchmarks.images.tasks import crop_photographs
from benchmarks.markdown import table, write_page
from dance.bench.images import COLUMNS, SHAPE, ImageCase, list_image_cases, prepare_case, time_cases
from dance.bench.roofline import CpuMachine
from dance.gan.attached.coding.cosine import CosineCodec, Rounding

_ROUNDS = 25


def prepare_jpeg(images: Tensor, quality: int) -> ImageCase:
    """JPEG gets its own memory order, one tall picture, and buffers for the conversions."""
    jpeg = import_module("simplejpeg")
    pixels = images.permute(0, 2, 3, 1).contiguous()
    floats = torch.empty_like(pixels)
    levels = torch.empty_like(pixels, dtype=torch.uint8)
    picture = levels.flatten(0, 1).numpy()

    def encode() -> bytes:
        torch.add(torch.tensor(128.0), pixels, alpha=127.5, out=floats)
        levels.copy_(floats.clamp_(0, 255))
        return bytes(jpeg.encode_jpeg(picture, quality, colorsubsampling="444"))

    def decode() -> Tensor:
        jpeg.decode_jpeg(data, buffer=picture)
        torch.add(torch.tensor(-1.0), floats.copy_(levels), alpha=1 / 127.5, out=floats)
        return floats.permute(0, 3, 1, 2)

    data = encode()
    return ImageCase(f"libjpeg-turbo, quality {quality}", len(data), encode, decode)


def prepare_zfp(images: Tensor, tolerance: float) -> ImageCase:
    """zfp gets the colours as its third dimension."""
    zfp = import_module("zfpy")
    planes = images.transpose(0, 1).contiguous()
    encode = partial(zfp.compress_numpy, planes.flatten(1, 2).numpy(), tolerance=tolerance)
    data = encode()

    def decode() -> Tensor:
        return torch.from_numpy(zfp.decompress_numpy(data)).view(planes.shape).transpose(0, 1)

    return ImageCase(f"zfp, tolerance {tolerance:g}", len(data), encode, decode)


def prepare_nearest(images: Tensor, step: float) -> ImageCase:
    codec = CosineCodec(Rounding([step] * 3, [0.0] * 3))
    return prepare_case(f"cosine, to the nearest, step {step:.2g}", codec, images)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path, default=Path("image_speed.json"))
    options = parser.parse_args()
    torch.set_num_threads(1)
    images = crop_photographs(SHAPE[0], SHAPE[-1])
    families = [
        [prepare_nearest(images, 0.03 * 1.1**power) for power in range(24)],
        [prepare_jpeg(images, quality) for quality in range(60, 100)],
        [prepare_zfp(images, 2.0**power) for power in range(-3, 4)],
    ]
    cases = []
    for case in list_image_cases(images):
        cases.append(case)
        if case.name.startswith("cosine") and case.name.endswith("channels_last"):
            cases += [min(family, key=lambda peer: abs(peer.nbytes - case.nbytes)) for family in families]
    results = time_cases(CpuMachine(1), images, cases, _ROUNDS)
    options.out.write_text(json.dumps([asdict(result) for result in results]) + "\n")
    write_page(
        options.out,
        "The codec of images beside JPEG and zfp",
        f"`python -m benchmarks.images.speed` on {describe_machine()}.",
        "Eight photographs of 256 pixels in [-1, 1], from and to float32 on one thread; medians of "
        f"{_ROUNDS} interleaved rounds. Each peer has the setting with the most similar size. Samples are "
        "rounded stochastically, which costs error and keeps the mean.",
        table(COLUMNS, [result.format_cells() for result in results], left=1),
    )


if __name__ == "__main__":
    main()
