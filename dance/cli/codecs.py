"""`dance codecs`: the size, error and speed of each codec, on random data or on the user's own tensors."""

from __future__ import annotations

import timeit
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.box import MARKDOWN

import dance
from dance.base.write_text import format_rows
from dance.bench.config import codec_of, default_codecs
from dance.bench.tensor_files import as_float32, read_floats
from dance.codecs import Codec, Rice, _native
from dance.codecs.arrays.bfloat16 import BITS
from dance.codecs.speed import measure_speed

_YOURS = "your data"
_NUMEL = 1 << 20
_SPEED_NUMEL = 1 << 22  # 16 MiB: beyond most caches
# Relative error from which training loses accuracy without error feedback, as a rule of thumb.
_COARSE = 0.05
_CURVE_ERRORS = (0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.4, 0.6, 0.8, 1.0)  # of `rice` in the plot


@dataclass(frozen=True, kw_only=True)
class CodecsConfig:
    """The flags of `dance codecs`."""

    data: tuple[Path, ...] = ()
    """Files with your own tensors, such as gradients (.npy, .npz, .pt, .ckpt, .safetensors): the floats of
    all are encoded as one vector, as in a DDP bucket."""
    codec: tuple[str, ...] = ()
    """Codecs, for example int8 eden:bits=2 topk:ratio=0.001; none given: every codec."""
    speed: bool = True
    """Measure speeds, which takes most of the time."""
    plot: Path | None = None
    """Also draw error by bits into this file (.png, .svg or .pdf), with rice as a curve; needs matplotlib."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """A codec: bits per element and ||decoded - x|| / ||x|| by data, whether it needs feedback, and speeds.

    Speeds are 1e9 bytes of float32 per second: encode, encode with feedback, decode and add.
    """

    codec: str
    bits: Mapping[str, float]
    errors: Mapping[str, float]
    needs_feedback: bool
    speeds: tuple[float, ...] = ()


def make_data(paths: Sequence[Path], say: Callable[[str], None] = lambda _: None) -> dict[str, NDArray[Any]]:
    """Returns random vectors and that of the files, by the titles of their columns; `say` gets notes."""
    data = {
        "normal": np.random.default_rng(1).standard_normal(_NUMEL, dtype=np.float32),
        # Student's t: 3 is the smallest integer number of degrees of freedom with a finite variance.
        "heavy-tailed": np.random.default_rng(2).standard_t(3, _NUMEL).astype(np.float32),
    }
    if paths:
        x = read_floats(paths, say)
        data[_YOURS] = x
        say(f"Your data has {x.size:,} elements, encoded from {'bfloat16' if x.dtype == BITS else x.dtype}.")
    return data


def compare(config: CodecsConfig, data: Mapping[str, NDArray[Any]]) -> list[Row]:
    """Returns a row for each codec, sorted by decreasing bits per element."""
    codecs = [codec_of(text, "codecs") for text in config.codec or _every_codec()]
    rows = [_measure_codec(codec, data, speed=config.speed) for codec in codecs]
    return sorted(rows, key=lambda row: -row.bits["normal"])


def trace_rice(data: Mapping[str, NDArray[Any]]) -> list[Row]:
    """Returns rows of `rice` from fine to coarse."""
    return [_measure_codec(Rice(error=error), data, speed=False) for error in _CURVE_ERRORS]


def _every_codec() -> list[str]:
    return [*default_codecs(), "lossless", "eden:bits=3", "eden:bits=2", "eden:bits=1", "topk:ratio=0.1"]


def _measure_codec(codec: Codec, data: Mapping[str, NDArray[Any]], *, speed: bool) -> Row:
    bits = {}
    errors = {}
    for name, x in data.items():
        bits[name], errors[name] = _measure_bits_and_error(codec, x)
    return Row(
        codec=str(codec),
        bits=bits,
        errors=errors,
        needs_feedback=errors["normal"] > _COARSE and not codec.unbiased,
        speeds=_measure_speeds(codec) if speed else (),
    )


def _measure_bits_and_error(codec: Codec, x: NDArray[Any]) -> tuple[float, float]:
    packet = dance.encode(x, codec, nonfinite="zero")
    original = as_float32(x)
    decoded = dance.decode(packet, out=np.empty_like(original))
    error_norm = float(np.linalg.norm((decoded - original).astype(np.float64)))
    norm = float(np.linalg.norm(original.astype(np.float64)))
    return 8 * packet.nbytes / x.size, error_norm / max(norm, 1e-300)


def _measure_speeds(codec: Codec) -> tuple[float, ...]:
    """Returns the speeds of a `Row`; 0 for a codec that does nothing."""
    with _native.num_threads(1):
        plain = measure_speed(codec, feedback=False, numel=_SPEED_NUMEL)
        with_feedback = measure_speed(codec, feedback=True, numel=_SPEED_NUMEL)
    times_s = (plain.encode_s, with_feedback.encode_s, plain.decode_s)
    return tuple(4e-9 / seconds if seconds else 0.0 for seconds in times_s)


def table(rows: Sequence[Row]) -> str:
    """Returns the rows as a Markdown table, aligned for a terminal."""
    cells_by_row = [_format_cells(row) for row in rows]
    return format_rows([*cells_by_row[0]], ([*cells.values()] for cells in cells_by_row), MARKDOWN)


def _format_cells(row: Row) -> dict[str, str]:
    """Returns the texts of a row by the titles of their columns."""
    cells = {"codec": f"`{row.codec}`", "bits": f"{row.bits['normal']:.2f}"}
    for name, error in row.errors.items():
        cells[name] = _format_error(error)
    if _YOURS in row.bits:
        cells["your bits"] = f"{row.bits[_YOURS]:.2f}"
    cells["feedback"] = "yes" if row.needs_feedback else ""
    for title, speed in zip(("encode", "+ feedback", "decode"), row.speeds, strict=False):
        cells[title] = f"{speed:.1f}" if speed else ""
    return cells


def copy_gb_s() -> float:
    """Returns the GB/s at which one thread copies float32, as a baseline for the speeds."""
    x = np.ones(_SPEED_NUMEL, np.float32)
    y = x.copy()
    best = min(timeit.repeat(lambda: np.copyto(y, x), number=1, repeat=7))
    return 1e-9 * x.nbytes / best


def _format_error(error: float) -> str:
    if error == 0.0:
        return "0"
    return f"{error:.3f}" if error >= 1e-3 else f"{error:.0e}"
