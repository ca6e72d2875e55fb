"""Divides a checkpoint, which is a safetensors file or a folder with some, into ranges of bytes.

It reads the headers itself, because the library gives no offsets, and refuses a file with appended bytes.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from dance.errors import DanceError
from dance.patches.elements import PIECE, ByteArray, itemsize
from dance.patches.patch import WrongBaseError

_LENGTH_NBYTES = 8  # a safetensors file begins with the length of its JSON header
_MAX_HEADER_NBYTES = 100_000_000  # as in safetensors
_DTYPES = {  # others are compared as bytes
    "BF16": "bfloat16",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    **{f"F{bits}": f"float{bits}" for bits in (16, 32, 64)},
    **{f"I{bits}": f"int{bits}" for bits in (8, 16, 32, 64)},
    **{f"U{bits}": f"uint{bits}" for bits in (16, 32, 64)},
}


@dataclass(frozen=True)
class Segment:
    """The header or a tensor of a safetensors file, or all bytes of another file."""

    file: str  # relative to the folder; empty for a single file
    start: int
    nbytes: int
    dtype: str = "uint8"
    tensor: str | None = None  # the name of the tensor

    @property
    def stop(self) -> int:
        return self.start + self.nbytes


def list_segments(root: Path) -> list[Segment]:
    """Returns the segments of a file, or of all files in a folder, at least one each. Links are followed."""
    if not root.is_dir():
        return _split_safetensors(root, "")

    def raise_error(error: OSError) -> None:
        raise error

    segments = []
    for folder, subfolders, names in os.walk(root, followlinks=True, onerror=raise_error):
        subfolders[:] = sorted(set(subfolders) - {".git"})
        for path in sorted(Path(folder, name) for name in names if name != ".git"):
            file_name = path.relative_to(root).as_posix()
            # macOS leaves ._NAME beside files that it copies.
            if path.suffix == ".safetensors" and not path.name.startswith("._"):
                segments += _split_safetensors(path, file_name)
            else:
                segments.append(Segment(file_name, 0, path.stat().st_size))
    if not any(segment.file.endswith(".safetensors") for segment in segments):
        raise ValueError(
            f"{root} has no .safetensors file; save the model with save_pretrained or safetensors"
        )
    return segments


def _split_safetensors(path: Path, file_name: str) -> list[Segment]:
    """Returns segments that cover a safetensors file. Raises ValueError if it is damaged or none."""
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        head = file.read(_LENGTH_NBYTES)
        header_nbytes = int.from_bytes(head, "little")
        if _LENGTH_NBYTES + header_nbytes > min(size, _MAX_HEADER_NBYTES):
            raise _make_format_error(path, head)
        header = file.read(header_nbytes)
    try:
        segments = _parse_header(header, file_name)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise _make_format_error(path, head) from None
    end = segments[-1].stop
    if end > size:
        raise ValueError(
            f"{path} has {size:,} bytes, but its header describes {end:,}; copy or save it again"
        )
    if end < size:  # some tools append bytes
        segments.append(Segment(file_name, end, size - end))
    return segments


def _parse_header(header: bytes, file_name: str) -> list[Segment]:
    """Returns the segment of a safetensors header, and then those of its tensors by offset."""
    spans = []
    for name, entry in json.loads(header).items():
        if name != "__metadata__":
            start, stop = entry["data_offsets"]
            spans.append((start, stop, entry["dtype"], name))
    data_start = _LENGTH_NBYTES + len(header)
    segments = [Segment(file_name, 0, data_start)]
    for start, stop, dtype_code, name in sorted(spans):
        dtype = _DTYPES.get(dtype_code, "uint8")
        offset = segments[-1].stop
        nbytes = stop - start
        if data_start + start != offset or nbytes < 0 or nbytes % itemsize(dtype):
            raise ValueError(f"{name} has invalid offsets")
        segments.append(Segment(file_name, offset, nbytes, dtype, name))
    return segments


def _make_format_error(path: Path, head: bytes) -> ValueError:
    """Returns the error for a file that is not safetensors, given its first bytes."""
    if head.startswith(b"vers"):
        return ValueError(f"{path} is a Git LFS pointer; run `git lfs pull`")
    if head.startswith(b"PK\3\4"):
        return ValueError(f"{path} is a zip archive, as from torch.save; convert it to safetensors")
    return ValueError(f"{path} is not a safetensors file, or damaged")


def find_bases(old_segments: Sequence[Segment], new_segments: Sequence[Segment]) -> dict[Segment, Segment]:
    """Returns the old segment of the same name, dtype and size for each new one that has such a base.

    A tensor is looked for in the same file, and then in the other files of its folder.
    """
    # `hf download` writes the time into .cache, so the receiver's differs.
    old_segments = [old for old in old_segments if ".cache" not in old.file.split("/")]
    old_by_file = {(old.file, old.tensor): old for old in old_segments}
    old_by_folder = {(os.path.dirname(old.file), old.tensor): old for old in reversed(old_segments)}
    bases = {}
    for new in new_segments:
        base = old_by_file.get((new.file, new.tensor))
        if base is None and new.tensor is not None:
            base = old_by_folder.get((os.path.dirname(new.file), new.tensor))
        if base is not None and (base.dtype, base.nbytes) == (new.dtype, new.nbytes):
            bases[new] = base
    return bases


def read_pieces(root: Path, segment: Segment) -> Iterator[ByteArray]:
    """Yields a segment in pieces of `PIECE` elements. Each piece overwrites the one before."""
    path = root / segment.file
    if not path.is_file() or path.stat().st_size < segment.stop:
        raise WrongBaseError(f"{path} is missing or too short")
    piece_nbytes = PIECE * itemsize(segment.dtype)
    buffer = np.empty(min(piece_nbytes, segment.nbytes), np.uint8)
    with open(path, "rb") as file:
        file.seek(segment.start)
        for offset in range(0, segment.nbytes, piece_nbytes):
            piece = buffer[: segment.nbytes - offset]
            if file.readinto(piece.data) != piece.size:
                raise DanceError(f"{path} has changed while it was read; try again")
            yield piece
