"""Patches between safetensors files or folders of them, streamed piece by piece.

Each new segment becomes an entry of the patch, coded against a segment of the old files. The ``manifest`` in
the patch's metadata lists the entries of each file by their bases: [file, offset], or null.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import msgspec

from dance.errors import DanceError
from dance.patches.elements import ByteArray, itemsize
from dance.patches.patch import HEAD, LOG, Count, Entry, Patch, PatchError, WrongBaseError, serialize_index
from dance.patches.segments import Segment, find_bases, list_segments, read_pieces
from dance.patches.streams import decode_pieces, encode_pieces

Progress = Callable[[int, int], None]
_Base = tuple[str, Count] | None  # the old file and the offset in it
_MAX_SILENT_SHARE = 0.1  # of the new checkpoint: if more has no base, the log says so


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

    Tensors are matched by name, dtype and size, also across shards; the log `dance.patches` warns if many
    have no match. A folder's other files are included, except `.git`.

    Renamed and resized tensors are sent in full. If the process is killed, delete the folder ``*.partial``
    beside ``out``.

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
    bases = find_bases(old_segments, new_segments)
    counter = _ByteCounter(progress, total_nbytes=sum(segment.nbytes for segment in new_segments))
    unmatched = [segment for segment in new_segments if segment not in bases]
    if sum(segment.nbytes for segment in unmatched) > _MAX_SILENT_SHARE * counter.total_nbytes:
        largest = max(unmatched, key=lambda segment: segment.nbytes)
        LOG.warning(
            "the patch will be large: tensors or files such as %r have no match by name, dtype and size in "
            "the old checkpoint; is it the right base?",
            largest.tensor or largest.file,
        )

    manifest: dict[str, list[_Base]] = {segment.file: [] for segment in new_segments}
    entries: dict[str, Entry] = {}
    with _create_atomically(out, force) as temp_path, open(temp_path, "wb") as file:
        file.write(HEAD)
        for segment in new_segments:
            base = bases.get(segment)
            numel = segment.nbytes // itemsize(segment.dtype)
            old_pieces = None if base is None else read_pieces(old, base)
            new_pieces = counter.track(read_pieces(new, segment))
            entries[str(len(entries))] = encode_pieces(file, segment.dtype, numel, old_pieces, new_pieces)
            manifest[segment.file].append(None if base is None else (base.file, base.start))
        metadata = {"files": json.dumps(manifest, separators=(",", ":"))}
        file.write(serialize_index(Patch(entries, metadata, is_torch=False)))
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
        infos = [entry.new for entry in parsed_patch.entries.values() if entry.new is not None]
        total_nbytes = sum(info.shape[0] * itemsize(info.dtype) for info in infos)
        entries = iter(parsed_patch.entries.items())  # in the order of the manifest
        counter = _ByteCounter(progress, total_nbytes)
        is_folder = "" not in manifest  # a single file has the empty name

        with _create_atomically(out, force, is_folder) as temp_path:
            free_nbytes = shutil.disk_usage(temp_path.parent).free
            if total_nbytes > free_nbytes:
                raise DanceError(
                    f"{out} needs {total_nbytes:,} bytes, but its disk has {free_nbytes:,}; free some space"
                )
            for file_name, bases in manifest.items():
                (temp_path / file_name).parent.mkdir(parents=True, exist_ok=True)
                with open(temp_path / file_name, "wb") as file:
                    for base, (name, entry) in zip(bases, entries, strict=False):
                        for piece in counter.track(_decode_segment(name, entry, base, old)):
                            file.write(piece.data)
    return total_nbytes


def _decode_segment(name: str, entry: Entry, base: _Base, old_root: Path) -> Iterator[ByteArray]:
    if base is None or entry.new is None:
        yield from decode_pieces(name, entry, old=())
        return
    dtype, (numel,), _ = entry.new
    segment = Segment(*base, numel * itemsize(dtype), dtype)
    try:
        yield from decode_pieces(name, entry, read_pieces(old_root, segment))
    except WrongBaseError as error:
        raise WrongBaseError(
            f"the patch was not made from {old_root}: {old_root / segment.file} is missing or differs; pass "
            "the OLD that `dance diff` was given or, if this is it, upgrade dance"
        ) from error


def _parse_manifest(patch: Patch, patch_path: Path) -> dict[str, list[_Base]]:
    """Returns the bases of each new file's entries, after checking that they fit the patch."""
    try:
        manifest = msgspec.convert(json.loads(patch.metadata["files"]), dict[str, list[_Base]])
        bases = list(chain.from_iterable(manifest.values()))
        for base, entry in zip(bases, patch.entries.values(), strict=True):
            if entry.new is None or len(entry.new.shape) != 1 or (base is not None) != entry.relative:
                raise ValueError("the manifest does not fit the entries")
    except (ValueError, KeyError):
        raise PatchError(
            f"{patch_path} is not from `dance diff`; apply it with dance.patches.apply"
        ) from None
    for file_name in manifest:
        _check_file_name(file_name, patch_path, allow_empty=len(manifest) == 1)
    for file_name, _ in filter(None, bases):
        _check_file_name(file_name, patch_path, allow_empty=True)
    return manifest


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
    with tempfile.TemporaryDirectory(".partial", f"{target.name}.", target.parent) as folder:
        temp_path = Path(folder, "output")
        try:
            if is_folder:
                temp_path.mkdir()
            yield temp_path
            for path in Path(folder).rglob("*"):
                fd = os.open(path, os.O_RDONLY)
                os.fsync(fd)
                os.close(fd)
        except OSError as error:
            error.filename = error.filename or str(out)
            raise
        temp_path.replace(target)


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


def _is_in_hugging_face_cache(path: Path) -> bool:
    return bool(re.search(r"/(models|datasets|spaces)--[^/]+/(blobs|snapshots)/", path.as_posix()))
