"""Patches between safetensors files or folders of them, streamed piece by piece.

A file is a sequence of segments: the header and tensors of a safetensors file, or all bytes of another file.
Each segment is an entry of the patch, and the patch's metadata locates its base in the old files.
"""

from __future__ import annotations

import glob
import json
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from dance.base.write_text import visible
from dance.errors import DanceError
from dance.patches.bases import Segment, find_bases, why_large
from dance.patches.elements import PIECE, itemsize
from dance.patches.patch import Patch, PatchError, Writer, WrongBaseError
from dance.patches.progress import LOG

Progress = Callable[[int, int], None]
_LARGEST_HEADER = 100_000_000  # as in safetensors
_DTYPES = {  # others are compared as bytes
    "BF16": "bfloat16",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    **{f"F{bits}": f"float{bits}" for bits in (16, 32, 64)},
    **{f"I{bits}": f"int{bits}" for bits in (8, 16, 32, 64)},
    **{f"U{bits}": f"uint{bits}" for bits in (16, 32, 64)},
}


def diff_files(
    old: str | Path,
    new: str | Path,
    out: str | Path,
    *,
    force: bool = False,
    progress: Progress | None = None,
) -> int:
    """Writes the patch from one safetensors file or Hugging Face folder to another, in bounded memory.

    Tensors are matched by name, also across shards and prefixes, and renamed ones by their values. A folder's
    other files are included, except `.git`. If the patch saves little, the log `dance.patches` says why.

    Args:
        old: The file or folder that the receiver has.
        new: The file or folder that `patch_files` restores.
        out: The patch. It appears only when complete.
        force: Replace ``out`` if it is a file.
        progress: Called with the bytes of ``new`` that are done, and their total.

    Returns:
        The size of ``new`` in bytes.

    Raises:
        ValueError: An input is not safetensors, or ``out`` exists or is in a Hugging Face cache.
        OSError: Reading or writing has failed.

    Example:
        >>> diff_files("step-100", "step-101", "101.patch")  # doctest: +SKIP
    """
    old, new, out = (Path(each).expanduser() for each in (old, new, out))
    if out.resolve() in (old.resolve(), new.resolve()):
        raise ValueError(f"{out} is one of the two checkpoints; choose another output")
    olds, files, done = _survey(old), _survey(new), 0
    bases, spent = find_bases(old, olds, new, files), dict[Segment, int]()
    total = sum(each.nbytes for segments in files.values() for each in segments)
    manifest: dict[str, list[Any]] = {name: [] for name in files}
    with _output(out, force) as temporary, open(temporary, "wb") as file:
        writer = Writer(file)

        def counted(pieces: Iterator[Any]) -> Iterator[Any]:
            nonlocal done
            for piece in pieces:
                yield piece
                done += piece.nbytes
                if progress is not None:
                    progress(done, total)

        numbers = map(str, count())
        for whole in (each for segments in files.values() for each in segments):
            start = file.tell()
            for base, each in _paired(whole, bases.get(whole)):
                shape = (each.nbytes // itemsize(each.dtype),)
                before = None if base is None else (each.dtype, shape, _pieces(old, base))
                writer.add(next(numbers), old=before, new=(each.dtype, shape, counted(_pieces(new, each))))
                manifest[each.file].append(None if base is None else [base.file, base.start])
            spent[whole] = file.tell() - start
        writer.close(metadata={"files": json.dumps(manifest, separators=(",", ":"))})
    if cause := why_large(spent, bases):
        LOG.warning("%s", visible(cause))
    return total


def patch_files(
    old: str | Path,
    patch: str | Path,
    out: str | Path,
    *,
    force: bool = False,
    progress: Progress | None = None,
) -> int:
    """Restores the new file or folder, byte for byte, from the old one and a patch of `diff_files`.

    Args:
        old: The file or folder that the patch was made from; it is only read, unless it is ``out``, too.
        patch: The patch.
        out: The result. It appears only when complete and checked.
        force: Replace ``out`` if it is a file.
        progress: Called with the bytes that are written, and their total.

    Returns:
        The size of the result in bytes.

    Raises:
        WrongBaseError: The patch was made from other weights.
        PatchError: The patch is damaged, or names a file outside its folder.
        ValueError: ``out`` exists, or is in a Hugging Face cache.
        OSError: Reading or writing has failed.

    Example:
        >>> patch_files("step-100", "101.patch", "step-101")  # doctest: +SKIP
    """
    old, patch, out = (Path(each).expanduser() for each in (old, patch, out))
    done = 0
    old.stat()
    with open(patch, "rb") as source:
        opened = Patch.from_file(source)
        files, total = _manifest(opened, patch)
        with _output(out, force, folder="" not in files) as temporary:
            if total > (free := shutil.disk_usage(temporary.parent).free):
                raise DanceError(f"{out} needs {total:,} bytes, but its disk has {free:,}; free some space")
            for name in files:  # before any write: a folder that another process removes must stay missing
                (temporary / name).parent.mkdir(parents=True, exist_ok=True)
            try:
                for name, entries in files.items():
                    with open(temporary / name, "wb") as file:
                        for entry, base in entries:
                            for piece in opened.pieces(entry, _pieces(old, base) if base else None):
                                done += file.write(piece)
                                if progress is not None:
                                    progress(done, total)
            except WrongBaseError as error:
                raise WrongBaseError(
                    f"{patch} was not made from {old}: {old / (base.file if base else '')} is missing or "
                    "differs; pass the OLD that `dance diff` was given"
                ) from error
    return total


def _survey(root: Path) -> dict[str, list[Segment]]:
    """Returns the segments of a file, or of each file in a folder; links are followed."""
    if not root.is_dir():
        return {"": _segments(root, "")}
    found = {}

    def fail(error: OSError) -> None:
        raise error

    for folder, folders, names in os.walk(root, followlinks=True, onerror=fail):
        folders[:] = sorted(set(folders) - {".git"})
        for path in sorted(Path(folder, name) for name in names if name != ".git"):
            name = path.relative_to(root).as_posix()
            whole = [Segment(name, 0, path.stat().st_size)]
            # macOS leaves ._NAME beside files that it copies.
            holds_tensors = path.suffix == ".safetensors" and not path.name.startswith("._")
            found[name] = _segments(path, name) if holds_tensors else whole
    if not any(name.endswith(".safetensors") for name in found):
        raise ValueError(
            f"{root} has no .safetensors file; save the model with save_pretrained or safetensors"
        )
    return found


def _segments(path: Path, name: str) -> list[Segment]:
    with open(path, "rb") as file:
        size, head = os.fstat(file.fileno()).st_size, file.read(8)
        at = 8 + int.from_bytes(head, "little")
        try:
            header = json.loads(file.read(at - 8) if at <= min(size, _LARGEST_HEADER) else b"")
            spans = [
                (*entry["data_offsets"], entry["dtype"], key)
                for key, entry in header.items()
                if key != "__metadata__"
            ]
            found, data = [Segment(name, 0, at)], at
            for start, stop, kind, key in sorted(spans):
                dtype = _DTYPES.get(kind, "uint8")
                if data + start != at or stop < start or (stop - start) % itemsize(dtype):
                    raise ValueError
                found.append(Segment(name, at, stop - start, dtype, key))
                at = data + stop
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
            cause = {
                b"vers": "a Git LFS pointer; run `git lfs pull`",
                b"PK\3\4": "a zip archive, as from torch.save; convert it to safetensors",
            }.get(head[:4], "not a safetensors file, or damaged")
            raise ValueError(f"{path} is {cause}") from None
    if at > size:
        raise ValueError(f"{path} has {size:,} bytes, but its header describes {at:,}; copy or save it again")
    return [*found, Segment(name, at, size - at)] if at < size else found  # some tools append bytes


def _paired(new: Segment, base: Segment | None) -> Iterator[tuple[Segment | None, Segment]]:
    """Yields a segment with its base; one that has grown, such as an embedding, is cut in two."""
    shared = min(base.nbytes, new.nbytes) if base and base.dtype == new.dtype else 0
    if base and shared:
        yield replace(base, nbytes=shared), replace(new, nbytes=shared)
    if shared < new.nbytes:
        yield None, replace(new, start=new.start + shared, nbytes=new.nbytes - shared)


def _pieces(root: Path, segment: Segment) -> Iterator[Any]:
    path, step = root / segment.file, PIECE * itemsize(segment.dtype)
    if not path.is_file() or path.stat().st_size < segment.start + segment.nbytes:
        raise WrongBaseError(f"{path} is missing or too short")
    buffer = np.empty(min(step, segment.nbytes), np.uint8)
    with open(path, "rb") as file:
        file.seek(segment.start)
        for at in range(0, segment.nbytes, step):
            piece = buffer[: segment.nbytes - at]
            if file.readinto(piece.data) != piece.size:
                raise DanceError(f"{path} has changed while it was read; try again")
            yield piece


def _manifest(patch: Patch, path: Path) -> tuple[dict[str, list[tuple[str, Segment | None]]], int]:
    """Returns the entries of each file with their bases, and the size of all files."""
    files: dict[str, list[tuple[str, Segment | None]]] = {}
    entries, total = iter(patch.entries.items()), 0
    try:
        manifest = json.loads(patch.metadata["files"])
        for name, bases in manifest.items():
            files[_inside(name, path, alone=len(manifest) == 1)] = []
            for base in bases:
                key, entry = next(entries)
                info: Any = entry.new
                nbytes = info.shape[0] * itemsize(info.dtype)
                if (base is None) != (entry.old is None) or (base and int(base[1]) < 0):
                    raise TypeError
                segment = base and Segment(_inside(base[0], path), int(base[1]), nbytes, info.dtype)
                files[name].append((key, segment))
                total += nbytes
    except PatchError:
        raise
    except (ValueError, LookupError, TypeError, AttributeError, StopIteration):
        raise PatchError(f"{path} is not from `dance diff`; apply it with dance.patches.apply") from None
    return files, total


def _inside(name: str, patch: Path, alone: bool = True) -> str:
    if (name or not alone) and ("\0" in name or {"", ".", "..", ".git"} & set(name.split("/"))):
        raise PatchError(
            f"{patch} names the file {name!r}, which is outside the model's folder; do not use it"
        )
    return name


@contextmanager
def _output(out: Path, force: bool, folder: bool = False) -> Iterator[Path]:
    """Yields a temporary path, which becomes ``out`` if the block succeeds and is deleted otherwise."""
    place = out.resolve()
    if _is_cached(place) or _is_cached(out.parent.resolve() / out.name):
        raise ValueError(
            f"{out} is in a Hugging Face cache, which other programs share; choose another output"
        )
    if place.exists():
        if not place.is_file() or folder:
            raise ValueError(f"{out} exists; choose another output, or delete it")
        if not force:
            raise ValueError(f"{out} exists; choose another output, or replace it with --force")
    place.parent.mkdir(parents=True, exist_ok=True)
    temporary = place.with_name(f".{place.name}.{secrets.randbelow(10**9)}.partial")
    for left in place.parent.glob(f".{glob.escape(place.name)}.*.partial"):  # left by a killed process
        if left.name[len(place.name) + 2 : -len(".partial")].isdecimal():
            with suppress(FileNotFoundError):
                _delete(left.rename(temporary))  # if its process still runs, it cannot publish a part of it
    try:
        if folder:
            temporary.mkdir()
        yield temporary
        for path in temporary.rglob("*") if folder else [temporary]:
            handle = os.open(path, os.O_RDONLY)
            os.fsync(handle)
            os.close(handle)
        temporary.replace(place)
    except OSError as error:
        if isinstance(error, FileNotFoundError) and str(error.filename).startswith(str(temporary)):
            raise DanceError(f"another process also writes {out}; let only one write it") from error
        error.filename = error.filename or str(out)
        raise
    finally:
        _delete(temporary)


def _is_cached(path: Path) -> bool:
    return bool(re.search(r"/(models|datasets|spaces)--[^/]+/(blobs|snapshots)/", path.as_posix()))


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
