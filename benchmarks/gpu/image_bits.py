"""Compares the image codec on a GPU with the CPU's, bit for bit; exits with 1 if they differ.

python -m benchmarks.gpu.image_bits [--device cuda]
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from itertools import product

import torch

from dance.gan.attached.coding.cosine import CosineCodec, Rounding
from dance.gan.attached.coding.headers import Arrival

_SHAPES = ((4, 3, 64, 64), (2, 1, 37, 45), (1, 2, 16, 24, 24))  # whole tiles, partial ones, and volumes
_DTYPES = (torch.float32, torch.float16, torch.bfloat16)


def compute_outputs(codec: CosineCodec, images: torch.Tensor) -> dict[str, bytes]:
    """Returns the result of each of the codec's three kernels."""
    encoding = codec.encode(images)
    assert encoding is not None
    arrival = Arrival(encoding.header, memoryview(encoding.data), torch.empty_like(images))
    codec.decode(arrival)
    return {
        "messages": bytes(encoding.data),
        "decoded images": arrival.tensor.cpu().float().numpy().tobytes(),
        "rounded images": codec.round(images).cpu().float().numpy().tobytes(),
    }


def find_difference(images: torch.Tensor, device: torch.device) -> str | None:
    """Tries both layouts of channels, and the roundings of samples and of feedback."""
    channels = images.shape[1]
    interleaved = images.movedim(1, -1).contiguous().movedim(-1, 1)
    for tensor, is_stochastic, is_tilted in product((images, interleaved), (False, True), (False, True)):
        rounding = Rounding(
            [0.1] * channels, [0.0] * channels, seed=7, is_stochastic=is_stochastic, is_tilted=is_tilted
        )
        expected = compute_outputs(CosineCodec(rounding), tensor)
        actual = compute_outputs(CosineCodec(rounding), tensor.to(device))
        for name, data in expected.items():
            if actual[name] != data:
                return f"the {name} differ, with the strides {tensor.stride()} and {rounding}"
    return None


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("benchmarks.gpu.image_bits", description=__doc__.splitlines()[0])
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    device = torch.device(parser.parse_args(arguments).device)
    has_failed = False
    for shape, dtype in product(_SHAPES, _DTYPES):
        images = torch.randn(shape, generator=torch.Generator().manual_seed(0)).tanh().to(dtype)
        difference = find_difference(images, device)
        case = f"{dtype} images of shape {shape}"
        print(f"failed: {case}: {difference}" if difference else f"passed: {case}", flush=True)
        has_failed |= difference is not None
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
