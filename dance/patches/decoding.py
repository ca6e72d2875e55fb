"""`apply` and `changes`: decode a patch against its base.

An entry of a patch is *relative* if decoding needs the old values.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.interrupts import defer_interrupt
from dance.codecs import _native
from dance.patches import cuda
from dance.patches.elements import PIECE, ByteArray, Tensor, View, itemsize, make_views
from dance.patches.encoding import compute_infos
from dance.patches.jobs import Job, decode_on_cpu, get_address, make_job
from dance.patches.patch import (
    Entry,
    Patch,
    WrongBaseError,
    digest_infos,
    have_same_type,
    make_decode_error,
    make_encoding_error,
    verify_digests,
)

type Indices = NDArray[np.intp]


def apply(tensors: Mapping[str, Any], patch: Patch | Any) -> None:
    """Applies a patch in place, atomically: if it raises, nothing is changed.

    Nothing else may use the tensors meanwhile. A tensor that is added, changes its shape or dtype, or is no
    longer tied becomes a new one in the mapping, but not in the module that a ``state_dict()`` is from.

    Args:
        tensors: The base of the patch. A full version takes any mapping, overwrites the tensors that fit and
            leaves other names alone.
        patch: A `Patch`, or its bytes.

    Raises:
        WrongBaseError: The tensors are not the base, for example because the patch has been applied.
        PatchError: The patch is damaged, or needs a later version of dance.
        ValueError: A tensor or the mapping is read-only and would have to change.

    Example:
        >>> old, new = {"w": torch.zeros(8)}, {"w": torch.ones(8)}
        >>> dance.patches.apply(old, dance.patches.diff(old, new).to_bytes())
    """
    if not isinstance(patch, Patch):
        patch = Patch.from_bytes(patch)
    views = make_views(tensors, names=patch.entries if patch.full else None)
    if not isinstance(tensors, dict):
        _check_no_copies(tensors, views)
    _native.sync_threads_with_torch()
    try:
        _check_names_and_types(patch, views)
        if any(entry.old is not None and not entry.relative for entry in patch.entries.values()):
            _check_base(patch, views)  # decoding does not read the tensors that are removed or replaced
        transaction = _Transaction(tensors, views, patch)
        transaction.prepare()
        with defer_interrupt():
            transaction.commit()
    except WrongBaseError:
        _check_base(patch, views)  # this reads all tensors, to say what is wrong
        raise make_encoding_error("an encoding in it") from None


class _Transaction:
    """Applies a patch so that a failure changes nothing: `prepare` only reads, and `commit` writes.

    A tensor takes one of three ways:

    - In place: the core patches contiguous CPU tensors in one call, and rolls all back if a digest is wrong.
    - Dry run: `prepare` decodes without writing, to verify the digests, and `commit` decodes again.
    - Staged: `prepare` decodes into new memory, if the tensor is new, changes its type or overlaps another.
    """

    def __init__(self, tensors: Mapping[str, Tensor], views: Mapping[str, View], patch: Patch) -> None:
        self._tensors = tensors
        self._views = views
        self._entries = patch.entries
        self._is_torch = _wants_torch(views, patch)
        self._targets: dict[str, View] = {}  # the tensors that have the new dtype and shape already
        for name, entry in patch.entries.items():
            if name in views and entry.new is not None and have_same_type(views[name], entry.new):
                self._targets[name] = views[name]
        self._aliases, self._overlapping_names = _find_shared_memory(self._targets, patch.entries)
        self._in_place_jobs: list[Job] = []
        self._job_payloads: list[ByteArray] = []  # keeps alive the memory that the jobs point to
        self._dry_run_names: list[str] = []
        self._staged_views: dict[str, View] = {}
        self._new_views: dict[int, View] = {}  # by the id of a list of payloads, which tied tensors share

    def prepare(self) -> None:
        """Chooses the way of each tensor, and verifies all that the core could not roll back."""
        may_change_mapping = bool(self._overlapping_names) or len(self._targets) < len(self._entries)
        if may_change_mapping and not isinstance(self._tensors, MutableMapping):
            raise ValueError("apply: the patch adds, removes or replaces tensors; pass a dict")
        for name, entry in self._entries.items():
            if entry.new is None or name in self._aliases:
                continue
            if name in self._targets:
                self._prepare_overwrite(name, entry)
            else:
                self._stage_new_tensor(name, entry)

    def _stage_new_tensor(self, name: str, entry: Entry) -> None:
        key = id(entry.payloads)
        if key not in self._new_views:
            old = self._views.get(name)
            is_torch = self._is_torch if old is None else old.is_torch
            self._new_views[key] = _decode_to_new_tensor(name, entry, old, is_torch)
        self._staged_views[name] = self._new_views[key]

    def _prepare_overwrite(self, name: str, entry: Entry) -> None:
        """Chooses the way of a tensor that keeps its dtype and shape."""
        view = self._targets[name]
        is_writable = view.is_writable()
        if not is_writable and (entry.old != entry.new or entry.changed):
            raise ValueError(f"apply: {name} is read-only or expanded; pass a copy")
        if name in self._overlapping_names:
            self._staged_views[name] = _decode_to_new_tensor(name, entry, view, view.is_torch)
            return
        if view.address and is_writable and entry.relative and entry.payloads:
            self._add_in_place_jobs(view, entry)
            return
        _decode(name, entry, view, out=None)
        if entry.old != entry.new:
            self._dry_run_names.append(name)

    def _add_in_place_jobs(self, view: View, entry: Entry) -> None:
        """Adds a job for each piece. The first one carries the digests of the whole tensor."""
        assert entry.old is not None
        assert entry.new is not None
        for number, payload in enumerate(entry.payloads):
            data = payload.read()
            start = number * PIECE
            address = get_address(view, start)
            job = make_job(view.dtype, view.numel, start, address, address, data)
            if number == 0:
                job = job._replace(old_digest=entry.old.digest, new_digest=entry.new.digest)
            self._in_place_jobs.append(job)
            self._job_payloads.append(data)

    def commit(self) -> None:
        """Writes all tensors. Only the first step can still find a wrong base, and it rolls itself back."""
        if not _native.lossless_apply(self._in_place_jobs):
            raise WrongBaseError
        for name in self._dry_run_names:
            view = self._targets[name]
            if view.address or cuda.are_on_one_gpu(view):
                _decode(name, self._entries[name], view, out=view)
            else:
                view.assign(_decode_to_new_tensor(name, self._entries[name], view, view.is_torch))
        for name in self._overlapping_names:
            if self._targets[name].is_writable():
                self._targets[name].assign(self._staged_views[name])
        if isinstance(self._tensors, MutableMapping):
            self._update_mapping(self._tensors)
        torch_tensors = [view.tensor for view in self._targets.values() if view.is_torch]
        if torch_tensors:  # autograd has not seen the writes of the core
            sys.modules["torch"].autograd.graph.increment_version(torch_tensors)

    def _update_mapping(self, tensors: MutableMapping[str, Tensor]) -> None:
        """Inserts the staged tensors, on the device of those that they replace, and deletes removed ones."""
        first_view = next(iter(self._views.values()), None)
        device_tensors: dict[int, Tensor] = {}  # by the id of the view, so that tied tensors stay tied
        for name, view in self._staged_views.items():
            if name in self._targets:
                info = compute_infos({name: self._targets[name]})[name]
                if info == self._entries[name].new:
                    continue  # it overlaps other tensors, but their new values agree
            if id(view) not in device_tensors:
                device_tensors[id(view)] = view.to_device_of(self._views.get(name, first_view))
            tensors[name] = device_tensors[id(view)]
        for name, entry in self._entries.items():
            if entry.new is None:
                del tensors[name]


def changes(old: Mapping[str, Any], patch: Patch | Any) -> Iterator[tuple[str, Any, Any]]:
    """Reads a patch as ``(name, indices, values)``, for engines that take sparse updates.

    Args:
        old: The base, which is not changed.
        patch: A `Patch`, or its bytes.

    Yields:
        For each changed or added tensor, the increasing int64 indices into the flattened tensor and the new
        values, on the CPU and in the library of ``old``. A tensor of a new shape or dtype is listed in full.

    Raises:
        PatchError: The patch is damaged or the base is wrong; nothing has been yielded.

    Example:
        >>> old, new = {"w": torch.zeros(3)}, {"w": torch.tensor([0.0, 5.0, 0.0])}
        >>> list(dance.patches.changes(old, dance.patches.diff(old, new)))
        [('w', tensor([1]), tensor([5.]))]
    """
    if not isinstance(patch, Patch):
        patch = Patch.from_bytes(patch)
    views = make_views(old, names=patch.entries)
    _check_base(patch, views)
    is_torch = _wants_torch(views, patch)
    changed_entries = {}
    for name, entry in patch.entries.items():
        if entry.new is not None and entry.old != entry.new:
            _decode(name, entry, views.get(name), out=None)  # verifies all before anything is yielded
            changed_entries[name] = entry
    for name, entry in changed_entries.items():
        new_view = _decode_to_new_tensor(name, entry, views.get(name), is_torch)
        old_view = None
        if entry.old is not None and have_same_type(entry.old, new_view):
            old_view = views[name].to_host()
        indices, values = find_differences(old_view, new_view)
        yield name, indices, values


def find_differences(
    old: View | None, new: View, map_indices: Callable[[Indices], Indices] | None = None
) -> tuple[Tensor, Tensor]:
    """Returns the flat indices at which the bits of two CPU tensors differ, and the new values there.

    Without ``old``, all elements are listed. ``map_indices`` converts the indices that are returned.
    """
    size = itemsize(new.dtype)
    bits_dtype = f"u{size}" if size <= 8 else f"V{size}"  # NumPy has no wider integers
    new_bits = new.as_bytes().view(bits_dtype)
    indices: Indices
    if old is None:
        indices = np.arange(new.numel)
    else:
        old_bits = old.as_bytes().view(bits_dtype)
        indices = np.flatnonzero(new_bits != old_bits)
    values = View.allocate(new.dtype, indices.shape, new.is_torch)
    values.as_bytes()[:] = new_bits[indices].view(np.uint8)
    if map_indices is not None:
        indices = map_indices(indices)
    if new.is_torch:
        return sys.modules["torch"].from_numpy(indices), values.tensor
    return indices, values.tensor


def _decode_to_new_tensor(name: str, entry: Entry, old: View | None, is_torch: bool) -> View:
    assert entry.new is not None
    out = View.allocate(entry.new.dtype, entry.new.shape, is_torch)
    _decode(name, entry, old, out)
    return out


def _decode(name: str, entry: Entry, old: View | None, out: View | None) -> None:
    """Decodes a tensor into ``out`` and verifies its digests. Without ``out`` this is a dry run."""
    assert entry.new is not None
    base = old if entry.relative else None
    gpu = None
    if old is not None and (out is None or out is old) and cuda.are_on_one_gpu(old):
        gpu = old.tensor.device
    elif base is not None:
        base = base.to_host()

    numel = math.prod(entry.new.shape)
    reports = []
    for start, payload in zip(range(0, numel, PIECE), entry.payloads, strict=True):
        data = payload.read()
        job = make_job(entry.new.dtype, numel, start, get_address(base, start), get_address(out, start), data)
        report = decode_on_cpu(job) if gpu is None else cuda.decode(job, data, gpu)
        if report is None:
            raise make_decode_error(name, entry)
        reports.append(report)
    verify_digests(name, entry, reports)


def _wants_torch(views: Mapping[str, View], patch: Patch) -> bool:
    """Returns whether added tensors should be torch tensors: like the others, or else like the patch's."""
    if views:
        return any(view.is_torch for view in views.values())
    return patch.is_torch and sys.modules.get("torch") is not None


def _find_shared_memory(
    views: Mapping[str, View], entries: Mapping[str, Entry]
) -> tuple[set[str], list[str]]:
    """Returns the aliases, and the names of the tensors that overlap in any other way.

    An alias has the same memory and the same change as another tensor, so patching that one is enough.
    """
    aliases: set[str] = set()
    overlapping_names = []
    for names in _group_by_overlap(views):
        if len(names) == 1:
            continue
        distinct_changes = {(views[name].locate(), entries[name].old, entries[name].new) for name in names}
        if len(distinct_changes) == 1:
            aliases.update(names[1:])
        else:
            overlapping_names += names
    return aliases, overlapping_names


def _group_by_overlap(views: Mapping[str, View]) -> list[list[str]]:
    """Groups the names of tensors whose ranges of addresses overlap, directly or through others."""
    ranges = [(view.locate(), name) for name, view in views.items() if view.numel]
    groups: list[list[str]] = []
    group_device = ""
    group_stop = 0
    for memory, name in sorted(ranges):
        if memory.device == group_device and memory.start < group_stop:
            groups[-1].append(name)
            group_stop = max(group_stop, memory.stop)
        else:
            groups.append([name])
            group_device = memory.device
            group_stop = memory.stop
    return groups


def _check_no_copies(tensors: Mapping[str, Tensor], views: Mapping[str, View]) -> None:
    """Raises ValueError if the mapping makes a new tensor at each lookup, so that writes would be lost."""
    for name, view in views.items():
        if view.numel and View(name, tensors[name]).locate() != view.locate():
            raise ValueError(f"apply: {type(tensors).__name__} returns a copy of {name}; pass dict(tensors)")


def _check_names_and_types(patch: Patch, views: Mapping[str, View]) -> None:
    """Raises WrongBaseError unless names, dtypes and shapes are those of the base. It reads no values."""
    base_types = {name: entry.old[:2] for name, entry in patch.entries.items() if entry.old is not None}
    if base_types and base_types != {name: (view.dtype, view.shape) for name, view in views.items()}:
        raise WrongBaseError


def _check_base(patch: Patch, views: Mapping[str, View]) -> None:
    """Raises WrongBaseError with the reason, unless the tensors are the base."""
    if patch.full:
        return
    infos = compute_infos(views)
    base_infos = {name: entry.old for name, entry in patch.entries.items() if entry.old is not None}
    wrong_names = [name for name in base_infos | infos if infos.get(name) != base_infos.get(name)]
    if not wrong_names:
        return
    if digest_infos(infos) == patch.result:
        raise WrongBaseError(f"the patch has already been applied: the tensors are its result {patch.result}")
    name = wrong_names[0]
    if "files" in patch.metadata and name.isdecimal():
        raise WrongBaseError("the patch is from `dance diff`; apply it with `dance patch` or patch_files")
    raise WrongBaseError(
        f"the tensors are not the patch's base {patch.base}: {len(wrong_names)} of {len(infos | base_infos)} "
        f"are missing, extra or different, such as {name}; apply the patches before it, or a full version"
    )
