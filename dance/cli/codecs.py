"""`dance codecs`: the size, error and speed of each codec, on random data or on the user's own tensors."""

from __future__ import annotations

import argparse
import pickle
import timeit
import zipfile
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.box import MARKDOWN

import dance
from dance.base.write_text import format_rows
from dance.cli.bench import codec_of, default_codecs
from dance.codecs import Codec, _native
from dance.codecs.arrays.bfloat16 import BITS, bits_of, to_float32
from dance.codecs.speed import measure_speed
from dance.errors import needed_by

Vector = NDArray[np.float32]

_YOURS = "your data"
_SAVE_TENSORS = "save only tensors, as torch.save(model.state_dict(), path) does"
_NUMEL = 1 << 20
_SPEED_NUMEL = 1 << 22  # 16 MiB: beyond most caches
# Relative error from which training loses accuracy without error feedback, as a rule of thumb.
_COARSE = 0.05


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
        x = read_floats(config.data, say)
        data[_YOURS] = x
        say(f"Your data has {x.size:,} elements, encoded from {'bfloat16' if x.dtype == BITS else x.dtype}.")
    rows = [_measure_codec(codec, data, speed=config.speed) for codec in codecs]
    return sorted(rows, key=lambda row: -row.bits)


def _every_codec() -> list[str]:
    return [*default_codecs(), "lossless", "eden:bits=3", "eden:bits=2", "eden:bits=1", "topk:ratio=0.1"]


def _measure_codec(codec: Codec, data: Mapping[str, NDArray[Any]], *, speed: bool) -> Row:
    bits = {}
    errors = {}
    for name, x in data.items():
        bits[name], errors[name] = _measure_bits_and_error(codec, x)
    return Row(
        codec=str(codec),
        bits=bits["normal"],
        errors=errors,
        needs_feedback=errors["normal"] > _COARSE and not codec.unbiased,
        speeds=_measure_speeds(codec) if speed else (),
        your_bits=bits.get(_YOURS),
    )


def _measure_bits_and_error(codec: Codec, x: NDArray[Any]) -> tuple[float, float]:
    packet = dance.encode(x, codec, nonfinite="zero")
    original = _as_float32(x)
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
    cells = {"codec": f"`{row.codec}`", "bits": f"{row.bits:.2f}"}
    for name, error in row.errors.items():
        cells[name] = _format_error(error)
    if row.your_bits is not None:
        cells["your bits"] = f"{row.your_bits:.2f}"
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


# ------------------------------------------------------------------------------------- a user's tensors


def read_floats(paths: Sequence[Path], say: Callable[[str], None] = lambda _: None) -> NDArray[Any]:
    """Returns the floats of all tensors in the files as one vector; ValueError if there are none.

    It is float32, unless all have the same dtype of 16 bits. Scalars, such as Adam's steps, are left out.
    """
    vectors = []
    for path in paths:
        for array in _load_arrays(path, say):
            is_float = array.dtype.kind == "f" or array.dtype == BITS
            if is_float and array.ndim > 0 and array.size > 0:
                vectors.append(np.ravel(array))
    if not vectors:
        names = ", ".join(map(str, paths))
        raise ValueError(f"codecs: --data: no floating-point numbers in {names}; {_SAVE_TENSORS}")
    dtypes = {vector.dtype for vector in vectors}
    if len(dtypes) > 1 or vectors[0].itemsize != 2:
        vectors = [_as_float32(vector) for vector in vectors]
    joined = np.concatenate(vectors)
    if not np.isfinite(_as_float32(joined)).all():
        raise ValueError("codecs: --data: the tensors hold NaN or infinity; leave those steps out")
    return joined


def _as_float32(x: NDArray[Any]) -> Vector:
    return np.asarray(to_float32(x) if x.dtype == BITS else x, np.float32)


def _load_arrays(path: Path, say: Callable[[str], None]) -> list[NDArray[Any]]:
    suffix = path.suffix.lower()
    try:
        if suffix in (".npy", ".npz"):
            loaded = np.load(path, allow_pickle=False)
            return [loaded] if isinstance(loaded, np.ndarray) else [loaded[name] for name in loaded.files]
        if suffix in (".pt", ".pth", ".bin", ".ckpt", ".tar"):
            return list(_find_tensors(_load_checkpoint(path, say)))
        if suffix == ".safetensors":
            with needed_by("dance codecs"):
                from safetensors.torch import load
            return list(_find_tensors(load(path.read_bytes())))
    except (OSError, ImportError):
        raise
    except Exception as error:  # each library raises its own errors for a file in another format
        reason = str(error).partition("\n")[0]
        raise ValueError(f"codecs: --data: {path} cannot be read as {suffix}: {reason}") from None
    raise ValueError(f"codecs: --data: expected .npy, .npz, .pt, .ckpt or .safetensors, got {path}")


class _SkippedObject:
    """Stands in for a class or function that a checkpoint names, and ignores its data."""

    def __init__(self, *args: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        pass


class _PlainDict:
    """Stands in for subclasses of dict, because torch's safe loader fills only its own few."""

    def __new__(cls, *args: object) -> Any:
        return OrderedDict()


def _load_checkpoint(path: Path, say: Callable[[str], None]) -> object:
    """Loads a file of `torch.save` with ``weights_only``. Code that it names is neither imported nor run."""
    with needed_by("dance codecs"):
        import torch

    stand_ins: list[Any] = [argparse.Namespace]
    try:
        if zipfile.is_zipfile(path):  # torch cannot list the names in its old format
            skipped_names = []
            for name in sorted(torch.serialization.get_unsafe_globals_in_checkpoint(path)):
                if name.endswith((".defaultdict", ".AttributeDict")):  # the latter is Lightning's
                    stand_ins.append((_PlainDict, name))
                else:
                    stand_ins.append((_SkippedObject, name))
                    skipped_names.append(name)
            if skipped_names:
                say(f"Left out of {path}: objects of {', '.join(map(repr, skipped_names))}.")
        with torch.serialization.safe_globals(stand_ins):
            return torch.load(path, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError:  # torch's message advises to turn weights_only off
        raise ValueError(f"it is no checkpoint that loads without running code; {_SAVE_TENSORS}") from None


def _find_tensors(loaded: Any) -> Iterable[NDArray[Any]]:
    """Yields the floating-point tensors in a tensor, a dict or a list of them, at any depth."""
    if isinstance(loaded, Mapping):
        loaded = list(loaded.values())
    if isinstance(loaded, (list, tuple)):
        for item in loaded:
            yield from _find_tensors(item)
    elif hasattr(loaded, "is_floating_point") and loaded.is_floating_point():
        x = loaded.detach() if loaded.itemsize == 2 else loaded.detach().float()
        yield bits_of(x) if str(x.dtype) == "torch.bfloat16" else x.numpy()
