"""`dance codecs`: the size, error and speed of each codec, on random data or on the user's own tensors."""

from __future__ import annotations

import timeit
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

import dance
from dance.cli.bench import codec_of, default_codecs
from dance.codecs import Codec, _native
from dance.codecs.arrays.bfloat16 import BITS, bits_of, to_float32
from dance.codecs.speed import measure_speed
from dance.errors import needed_by

Vector = NDArray[np.float32]

_YOURS = "your data"
_NUMEL = 1 << 20
_SPEED_NUMEL = 1 << 22  # 16 MiB: beyond most caches
# Relative error from which training loses accuracy without error feedback, as a rule of thumb.
_COARSE = 0.05


@dataclass(frozen=True, kw_only=True)
class CodecsConfig:
    """The flags of `dance codecs`."""

    data: tuple[Path, ...] = ()
    """Files with your own tensors, such as gradients (.npy, .npz, .pt, .safetensors): the floats of all are
    encoded as one vector, as in a DDP bucket."""
    codec: tuple[str, ...] = ()
    """Codecs, for example int8 eden:bits=2 topk:ratio=0.001; none given: every codec."""
    speed: bool = True
    """Measure speeds, which takes most of the time."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """A codec: bits per element, ||decoded - x|| / ||x|| by data, whether it needs feedback, and speeds.

    Speeds are 1e9 bytes of float32 per second: encode, encode with feedback, decode and add.
    """

    codec: str
    bits: float
    errors: Mapping[str, float]
    needs_feedback: bool
    speeds: tuple[float, ...] = ()
    your_bits: float | None = None


def compare(config: CodecsConfig, say: Callable[[str], None] = lambda _: None) -> list[Row]:
    """Returns a row for each codec, sorted by decreasing bits per element; `say` is told what was read."""
    codecs = [codec_of(text, "codecs") for text in config.codec or _every_codec()]
    data = {
        "normal": np.random.default_rng(1).standard_normal(_NUMEL, dtype=np.float32),
        # Student's t: 3 is the smallest integer number of degrees of freedom with a finite variance.
        "heavy-tailed": np.random.default_rng(2).standard_t(3, _NUMEL).astype(np.float32),
    }
    if config.data:
        data[_YOURS] = x = read_floats(config.data)
        say(f"Your data has {x.size:,} elements, encoded from {'bfloat16' if x.dtype == BITS else x.dtype}.")
    rows = [_row(codec, data, speed=config.speed) for codec in codecs]
    return sorted(rows, key=lambda row: -row.bits)


def _every_codec() -> list[str]:
    return [*default_codecs(), "lossless", "eden:bits=3", "eden:bits=2", "eden:bits=1", "topk:ratio=0.1"]


def _row(codec: Codec, data: Mapping[str, NDArray[Any]], *, speed: bool) -> Row:
    found = {name: _bits_and_error(codec, x) for name, x in data.items()}
    bits, error = found["normal"]
    speeds: tuple[float, ...] = ()
    if speed:
        with _native.num_threads(1):
            plain, fed = (measure_speed(codec, feedback=each, numel=_SPEED_NUMEL) for each in (False, True))
        speeds = tuple(4e-9 / s if s else 0.0 for s in (plain.encode_s, fed.encode_s, plain.decode_s))
    return Row(
        codec=str(codec),
        bits=bits,
        errors={name: each for name, (_, each) in found.items()},
        needs_feedback=error > _COARSE and not codec.unbiased,
        speeds=speeds,
        your_bits=found[_YOURS][0] if _YOURS in found else None,
    )


def _bits_and_error(codec: Codec, given: NDArray[Any]) -> tuple[float, float]:
    packet, x = dance.encode(given, codec, nonfinite="zero"), _widened(given)
    lost = np.linalg.norm((dance.decode(packet, out=np.empty_like(x)) - x).astype(np.float64))
    return 8 * packet.nbytes / x.size, float(lost / max(float(np.linalg.norm(x.astype(np.float64))), 1e-300))


def table(rows: Sequence[Row]) -> str:
    """Returns the rows as a Markdown table, aligned for a terminal."""
    head = ["codec", "bits", *rows[0].errors, *["your bits"] * (rows[0].your_bits is not None), "feedback"]
    if rows[0].speeds:
        head += ["encode", "+ feedback", "decode"]
    lines = []
    for row in rows:
        cells = [f"`{row.codec}`", f"{row.bits:.2f}", *(_error_text(error) for error in row.errors.values())]
        cells += [] if row.your_bits is None else [f"{row.your_bits:.2f}"]
        cells += ["yes" if row.needs_feedback else "", *(f"{s:.1f}" if s else "" for s in row.speeds)]
        lines.append(cells)
    widths = [max(len(line[i]) for line in [head, *lines]) for i in range(len(head))]
    words = (0, head.index("feedback"))  # columns that hold no numbers
    rule = ["-" * width if i in words else "-" * (width - 1) + ":" for i, width in enumerate(widths)]
    pad = [str.rjust if mark.endswith(":") else str.ljust for mark in rule]
    return "\n".join(
        "| " + " | ".join(f(cell, width) for f, cell, width in zip(pad, line, widths, strict=True)) + " |"
        for line in (head, rule, *lines)
    )


def copy_gb_s() -> float:
    """Returns the GB/s at which one thread copies float32, as a baseline for the speeds."""
    x = np.ones(_SPEED_NUMEL, np.float32)
    y = x.copy()
    best = min(timeit.repeat(lambda: np.copyto(y, x), number=1, repeat=7))
    return 1e-9 * x.nbytes / best


def _error_text(error: float) -> str:
    return "0" if error == 0.0 else f"{error:.3f}" if error >= 1e-3 else f"{error:.0e}"


# ------------------------------------------------------------------------------------- a user's tensors


def read_floats(paths: Iterable[Path]) -> NDArray[Any]:
    """Returns the floats of all tensors in the files as one vector; ValueError if there are none.

    It is float32, unless all have the same dtype of 16 bits. Scalars, such as Adam's steps, are left out.
    """
    arrays = (x for path in paths for x in _arrays(path))
    found = [np.ravel(x) for x in arrays if x.ndim and (x.dtype.kind == "f" or x.dtype == BITS)]
    is_narrow = len({x.dtype for x in found}) == 1 and found[0].itemsize == 2
    joined = np.concatenate(found if is_narrow else [np.empty(0, np.float32), *map(_widened, found)])
    if not joined.size:
        raise ValueError(f"codecs: --data: no floating-point numbers in {', '.join(map(str, paths))}")
    if not np.isfinite(_widened(joined)).all():
        raise ValueError("codecs: --data: the tensors hold NaN or infinity; leave those steps out")
    return joined


def _widened(x: NDArray[Any]) -> Vector:
    return np.asarray(to_float32(x) if x.dtype == BITS else x, np.float32)


def _arrays(path: Path) -> list[NDArray[Any]]:
    kind = path.suffix.lower()
    try:
        if kind in (".npy", ".npz"):
            loaded = np.load(path, allow_pickle=False)
            return [loaded] if isinstance(loaded, np.ndarray) else [loaded[name] for name in loaded.files]
        if kind in (".pt", ".pth", ".bin"):
            with needed_by("dance codecs"):
                import torch
            return list(_tensors(torch.load(path, map_location="cpu", weights_only=True)))
        if kind == ".safetensors":
            with needed_by("dance codecs"):
                from safetensors.torch import load
            return list(_tensors(load(path.read_bytes())))
    except (OSError, ImportError):
        raise
    except Exception as error:  # each library raises its own errors for a file in another format
        why = str(error).partition("\n")[0]
        raise ValueError(f"codecs: --data: {path} cannot be read as {kind}: {why}") from None
    raise ValueError(f"codecs: --data: expected .npy, .npz, .pt or .safetensors, got {path}")


def _tensors(loaded: Any) -> Iterable[NDArray[Any]]:
    """Yields the floating-point tensors in a tensor, a dict or a list of them, at any depth."""
    if isinstance(loaded, Mapping):
        loaded = list(loaded.values())
    if isinstance(loaded, (list, tuple)):
        for each in loaded:
            yield from _tensors(each)
    elif hasattr(loaded, "is_floating_point") and loaded.is_floating_point():
        x = loaded.detach() if loaded.itemsize == 2 else loaded.detach().float()
        yield bits_of(x) if str(x.dtype) == "torch.bfloat16" else x.numpy()
