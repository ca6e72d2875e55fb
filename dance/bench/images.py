"""`dance bench --images`: the codecs of a GAN's images, from tensors to the bytes of a message and back."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from dance.errors import needed_by

with needed_by(__name__):
    import torch

import dance
from dance.base.write_text import print_full_width
from dance.bench.config import BenchConfig, cases
from dance.bench.roofline import CpuMachine, CudaMachine, Machine, TimedCall
from dance.codecs import _native
from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.cosine import CosineCodec, Rounding
from dance.gan.attached.coding.headers import Arrival

SHAPE = (8, 3, 256, 256)
STEPS = (0.4, 0.06)  # for a discriminator and for a perceptual loss, on images from -1 to 1
COLUMNS = ("codec", "bits per value", "RMS error", "encode ms", "decode ms")
_CALLS = 3  # of one timing, after another that warms the cache


@dataclass(frozen=True)
class ImageCase:
    name: str
    nbytes: int
    encode: Callable[[], object]
    decode: Callable[[], torch.Tensor]


@dataclass(frozen=True)
class ImageResult:
    codec: str
    bits_per_value: float
    rms_error: float
    encode_ms: float
    decode_ms: float

    def format_cells(self) -> list[str]:
        times = [f"{self.encode_ms:.2f}", f"{self.decode_ms:.2f}"]
        return [self.codec, f"{self.bits_per_value:.2f}", f"{self.rms_error:.4f}", *times]


def draw_images() -> torch.Tensor:
    """Returns noise with about the spectrum and the colours of photographs."""
    noise = torch.randn(SHAPE, generator=torch.Generator().manual_seed(0))
    frequencies = torch.fft.fftfreq(SHAPE[-1])
    amplitudes = (torch.hypot(frequencies[:, None], frequencies) + 1 / SHAPE[-1]) ** -1.5
    images = torch.fft.ifft2(torch.fft.fft2(noise[:, :1] + 0.2 * noise) * amplitudes).real
    return torch.tanh(0.7 * images / images.std())


def prepare_case(name: str, codec: ColumnCodec | CosineCodec, images: torch.Tensor) -> ImageCase:
    encoding = codec.encode(images)
    assert encoding is not None
    arrival = Arrival(encoding.header, memoryview(encoding.data), torch.empty_like(images))

    def decode() -> torch.Tensor:
        codec.decode(arrival)
        return arrival.tensor

    return ImageCase(name, len(encoding.data), partial(codec.encode, images), decode)


def list_image_cases(images: torch.Tensor) -> list[ImageCase]:
    channels = images.shape[1]
    codecs: dict[str, ColumnCodec | CosineCodec] = {
        "int4 with scaling": ColumnCodec("image", dance.codec("int4"), seed=0)
    }
    for step in STEPS:
        rounding = Rounding([step] * channels, [0.0] * channels, is_stochastic=True)
        codecs[f"cosine, step {step}"] = CosineCodec(rounding)
    packet = dance.encode(images, "int4")
    decode = partial(dance.decode, packet, out=torch.empty_like(images))
    image_cases = [
        ImageCase("int4, kernel alone", packet.nbytes, partial(dance.encode, images, "int4"), decode)
    ]
    interleaved = images.contiguous(memory_format=torch.channels_last)
    for name, codec in codecs.items():
        image_cases.append(prepare_case(name, codec, images))
        image_cases.append(prepare_case(f"{name}, channels_last", codec, interleaved))
    return image_cases


def time_cases(
    machine: Machine, images: torch.Tensor, image_cases: Sequence[ImageCase], rounds: int
) -> list[ImageResult]:
    """Times all cases in turn, and returns the medians of the rounds."""
    times_ms: dict[Callable[[], object], list[float]] = {
        call: [] for case in image_cases for call in (case.encode, case.decode)
    }
    for _ in range(rounds):
        for call, call_times_ms in times_ms.items():
            call()
            call_times_ms.append(1e3 * machine.seconds(TimedCall(call=call), _CALLS))
    return [
        ImageResult(
            codec=case.name,
            bits_per_value=8 * case.nbytes / images.numel(),
            rms_error=float((case.decode().float() - images).square().mean().sqrt()),
            encode_ms=statistics.median(times_ms[case.encode]),
            decode_ms=statistics.median(times_ms[case.decode]),
        )
        for case in image_cases
    ]


def measure_images(config: BenchConfig) -> list[ImageResult]:
    cases(config)  # raises for invalid flags
    machine: Machine = CudaMachine() if config.device == "cuda" else CpuMachine(config.threads)
    images = draw_images().to(config.device, getattr(torch, config.dtype))
    try:
        with _native.num_threads(config.threads):
            return time_cases(machine, images, list_image_cases(images), config.repetitions)
    finally:
        machine.close()


def print_images(config: BenchConfig, results: Sequence[ImageResult]) -> None:
    from rich import box
    from rich.table import Column, Table

    place = "GPU, timed eagerly with the host's work" if config.device == "cuda" else "CPU"
    title = f"{' x '.join(map(str, SHAPE))} {config.dtype} images - {place}, {config.threads} thread(s)"
    numbers = [Column(name, justify="right") for name in COLUMNS[1:]]
    table = Table(COLUMNS[0], *numbers, title=title, title_justify="left", box=box.SIMPLE_HEAD, padding=0)
    for result in results:
        table.add_row(*result.format_cells())
    print_full_width(table)
