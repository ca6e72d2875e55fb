"""Patches between safetensors files or folders of them, streamed piece by piece.

Each new segment becomes an entry of the patch, coded against a segment of the old files. The ``manifest`` in
the patch's metadata lists the entries of each file by their bases: [file, offset], or null.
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
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

import msgspec

from dance.base.write_text import escape_invisible
from dance.errors import DanceError
from dance.patches.bases import explain_large_patch, find_bases
from dance.patches.elements import ByteArray, itemsize
from dance.patches.patch import LOG, Count, Entry, Patch, PatchError, WrongBaseError
from dance.patches.segments import Segment, list_segments, read_pieces
from dance.patches.writer import Writer

Progress = Callable[[int, int], None]
_StoredBase = tuple[str, Count] | None


@dataclass(frozen=True)
class _ManifestEntry:
    """A new segment: its name in the patch, its size, and its base."""

    name: str
    nbytes: int
    base: Segment | None


@dataclass
class _ByteCounter:
    """Reports the processed bytes to the user's callback."""

    callback: Progress | None
    total_nbytes: int
    done_nbytes: int = 0

    def track(self, pieces: Iterator[ByteArray]) -> Iterator[ByteArray]:
        """Yields ``pieces``, and counts each once it has been used."""
        for piece in pieces:
            yield piece
            self.done_nbytes += piece.nbytes
            if self.callback is not None:
                self.callback(self.done_nbytes, self.total_nbytes)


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
    old = Path(old).expanduser()
    new = Path(new).expanduser()
    out = Path(out).expanduser()
    if out.resolve() in (old.resolve(), new.resolve()):
        raise ValueError(f"{out} is one of the two checkpoints; choose another output")
    old_segments = list_segments(old)
    new_segments = list_segments(new)
    bases = find_bases(old, old_segments, new, new_segments)
    counter = _ByteCounter(progress, total_nbytes=sum(segment.nbytes for segment in new_segments))

    manifest: dict[str, list[_StoredBase]] = {segment.file: [] for segment in new_segments}
    patch_nbytes = {}
    entry_numbers = count()
    with _create_atomically(out, force) as temp_path, open(temp_path, "wb") as file:
        writer = Writer(file)
        for segment in new_segments:
            start = file.tell()
            for base, part in _pair_with_base(segment, bases.get(segment)):
                shape = (part.nbytes // itemsize(part.dtype),)
                old_stream = None if base is None else (part.dtype, shape, read_pieces(old, base))
                new_stream = (part.dtype, shape, counter.track(read_pieces(new, part)))
                writer.add(str(next(entry_numbers)), old_stream, new_stream)
                manifest[part.file].append(None if base is None else (base.file, base.start))
            patch_nbytes[segment] = file.tell() - start
        writer.close(metadata={"files": json.dumps(manifest, separators=(",", ":"))})

    explanation = explain_large_patch(patch_nbytes, bases)
    if explanation is not None:
        LOG.warning("%s", escape_invisible(explanation))
    return counter.total_nbytes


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
    old = Path(old).expanduser()
    patch_path = Path(patch).expanduser()
    out = Path(out).expanduser()
    old.stat()  # raises if it is missing
    with open(patch_path, "rb") as patch_file:
        parsed_patch = Patch.from_file(patch_file)
        manifest = _parse_manifest(parsed_patch, patch_path)
        total_nbytes = 0
        for entries in manifest.values():
            total_nbytes += sum(entry.nbytes for entry in entries)
        counter = _ByteCounter(progress, total_nbytes)
        is_folder = "" not in manifest  # a single file has the empty name

        with _create_atomically(out, force, is_folder) as temp_path:
            free_nbytes = shutil.disk_usage(temp_path.parent).free
            if total_nbytes > free_nbytes:
                raise DanceError(
                    f"{out} needs {total_nbytes:,} bytes, but its disk has {free_nbytes:,}; free some space"
                )
            for name in manifest:  # before any write: a folder that another process removes must stay missing
                (temp_path / name).parent.mkdir(parents=True, exist_ok=True)
            for name, entries in manifest.items():
                with open(temp_path / name, "wb") as file:
                    for piece in counter.track(_decode_file(parsed_patch, patch_path, entries, old)):
                        file.write(piece.data)
    return total_nbytes


def _decode_file(
    patch: Patch, patch_path: Path, entries: list[_ManifestEntry], old_root: Path
) -> Iterator[ByteArray]:
    """Yields the contents of the new file that consists of ``entries``."""
    for entry in entries:
        old_pieces = None if entry.base is None else read_pieces(old_root, entry.base)
        try:
            yield from patch.pieces(entry.name, old_pieces)
        except WrongBaseError as error:
            base_path = old_root if entry.base is None else old_root / entry.base.file
            raise WrongBaseError(
                f"{patch_path} was not made from {old_root}: {base_path} is missing or differs; pass the OLD "
                "that `dance diff` was given or, if this is it, upgrade dance"
            ) from error


def _pair_with_base(segment: Segment, base: Segment | None) -> Iterator[tuple[Segment | None, Segment]]:
    """Yields (base, segment) pairs of equal size. The rest of a segment that has grown gets no base."""
    common_nbytes = 0
    if base is not None and base.dtype == segment.dtype:
        common_nbytes = min(base.nbytes, segment.nbytes)
        if common_nbytes:
            yield replace(base, nbytes=common_nbytes), replace(segment, nbytes=common_nbytes)
    if common_nbytes < segment.nbytes:
        yield (
            None,
            replace(segment, start=segment.start + common_nbytes, nbytes=segment.nbytes - common_nbytes),
        )


def _parse_manifest(patch: Patch, patch_path: Path) -> dict[str, list[_ManifestEntry]]:
    """Returns the entries of each new file. The patch has them in the order of the manifest."""
    manifest: dict[str, list[_ManifestEntry]] = {}
    entries = iter(patch.entries.items())
    try:
        bases_by_file = msgspec.convert(json.loads(patch.metadata["files"]), dict[str, list[_StoredBase]])
        for file_name, bases in bases_by_file.items():
            _check_file_name(file_name, patch_path, allow_empty=len(bases_by_file) == 1)
            manifest[file_name] = []
            for base in bases:
                name, entry = next(entries)
                manifest[file_name].append(_parse_manifest_entry(name, entry, base, patch_path))
    except PatchError:
        raise
    except (ValueError, LookupError, StopIteration):
        raise PatchError(
            f"{patch_path} is not from `dance diff`; apply it with dance.patches.apply"
        ) from None
    return manifest


def _parse_manifest_entry(name: str, entry: Entry, base: _StoredBase, patch_path: Path) -> _ManifestEntry:
    """Combines an entry of the patch with its ``base`` in the manifest."""
    if entry.new is None or (base is None) != (entry.old is None):
        raise ValueError("the manifest does not fit the entries")
    nbytes = entry.new.shape[0] * itemsize(entry.new.dtype)
    if base is None:
        return _ManifestEntry(name, nbytes, base=None)
    base_file, base_offset = base
    _check_file_name(base_file, patch_path, allow_empty=True)
    return _ManifestEntry(name, nbytes, Segment(base_file, base_offset, nbytes, entry.new.dtype))


def _check_file_name(name: str, patch_path: Path, *, allow_empty: bool) -> None:
    """Raises PatchError unless ``name`` is a relative path that stays inside its folder, and out of .git."""
    if name == "" and allow_empty:
        return
    if "\0" in name or any(part in ("", ".", "..", ".git") for part in name.split("/")):
        raise PatchError(
            f"{patch_path} names the file {name!r}, which is outside the model's folder; do not use it"
        )


@contextmanager
def _create_atomically(out: Path, force: bool, is_folder: bool = False) -> Iterator[Path]:
    """Yields a temporary path, which becomes ``out`` if the block succeeds and is deleted otherwise."""
    _check_output(out, force, is_folder)
    target = out.resolve()
    target.parent.mkdir(parents=True, exist_ok=True)
    temp_path = target.with_name(f".{target.name}.{secrets.randbelow(10**9)}.partial")
    _delete_leftovers(target, temp_path)
    try:
        if is_folder:
            temp_path.mkdir()
        yield temp_path
        paths = list(temp_path.rglob("*")) if is_folder else [temp_path]
        for path in paths:
            fd = os.open(path, os.O_RDONLY)
            os.fsync(fd)
            os.close(fd)
        temp_path.replace(target)
    except OSError as error:
        if isinstance(error, FileNotFoundError) and str(error.filename).startswith(str(temp_path)):
            raise DanceError(f"another process also writes {out}; let only one write it") from error
        if not error.filename:
            error.filename = str(out)
        raise
    finally:
        _delete(temp_path)


def _check_output(out: Path, force: bool, is_folder: bool) -> None:
    """Raises ValueError if ``out`` must not be written. It may be a link, into a cache or out of one."""
    target = out.resolve()
    if _is_in_hugging_face_cache(target) or _is_in_hugging_face_cache(out.parent.resolve() / out.name):
        raise ValueError(
            f"{out} is in a Hugging Face cache, which other programs share; choose another output"
        )
    if not target.exists():
        return
    if is_folder or not target.is_file():
        raise ValueError(f"{out} exists; choose another output, or delete it")
    if not force:
        raise ValueError(f"{out} exists; choose another output, or replace it with --force")


def _delete_leftovers(target: Path, temp_path: Path) -> None:
    """Deletes the temporary outputs for ``target`` that killed processes have left."""
    prefix = f".{target.name}."
    for leftover in target.parent.glob(f"{glob.escape(prefix)}*.partial"):
        if leftover.name.removeprefix(prefix).removesuffix(".partial").isdecimal():
            with suppress(FileNotFoundError):
                leftover.rename(temp_path)  # if its process still runs, it cannot publish a part of it
                _delete(temp_path)


def _is_in_hugging_face_cache(path: Path) -> bool:
    return bool(re.search(r"/(models|datasets|spaces)--[^/]+/(blobs|snapshots)/", path.as_posix()))


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
