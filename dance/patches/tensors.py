"""Makes and applies patches for mappings of names to tensors."""

from __future__ import annotations

import math
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any, Literal

import numpy as np

from dance.codecs import _native
from dance.patches import cuda
from dance.patches.elements import PIECE, Job, View, digests, itemsize, job
from dance.patches.patch import (
    Entry,
    Patch,
    PatchError,
    Payload,
    TensorInfo,
    WrongBaseError,
    at,
    comparable,
    digest_of,
    encoded,
    valid,
    verify,
)

_BATCH_NBYTES = 1 << 28  # tensor bytes encoded per call of the core; this bounds copies from a GPU
_MASK = (1 << 64) - 1


def digest(tensors: Mapping[str, Any]) -> str:
    """Computes the digest that identifies a state in patches.

    Args:
        tensors: Names and tensors, as for `diff`.

    Returns:
        32 hex digits that depend on names, dtypes, shapes and bits, but not on order, library or device. It
        detects accidents, not forgeries.

    Raises:
        ValueError: A value is not a dense tensor of a known dtype.

    Example:
        >>> state = dance.patches.digest({"w": torch.ones(8)})
    """
    return digest_of(_infos(_views(tensors)))


def diff(
    old: Mapping[str, Any], new: Mapping[str, Any], *, metadata: Mapping[str, str] | None = None
) -> Patch:
    """Makes the patch that turns ``old`` into ``new``, bit for bit.

    Args:
        old: Names and tensors of PyTorch (any device) or NumPy. If it is empty, the patch is a full version.
        new: The same after the change. Names may be added or removed, and shapes and dtypes may differ.
            Tensors that are tied in both mappings are stored once.
        metadata: Strings to store in the patch.

    Returns:
        The patch.

    Raises:
        ValueError: A value is not a dense tensor of a known dtype.

    Example:
        >>> old = {"w": torch.randn(1024, dtype=torch.bfloat16)}
        >>> data = dance.patches.diff(old, {"w": old["w"] + 1e-4}).to_bytes()
    """
    olds, news = _views(old), _views(new)
    owners: dict[str, str] = {}  # each name, and the first one that is tied to it
    firsts: dict[Any, str] = {}
    entries: dict[str, Entry] = {}
    batch: dict[str, tuple[View | None, View]] = {}
    nbytes = 0
    for name, view in news.items():
        base = olds.get(name)
        key = view.place(), view.dtype, view.shape, base and (base.place(), base.dtype, base.shape)
        owners[name] = firsts.setdefault(key, name)
        if owners[name] == name:
            in_place = not view.address and cuda.on_one_gpu(view, base or view)
            batch[name] = (base, view) if in_place else (base and base.on_host(), view.on_host())
            nbytes += view.nbytes
        if nbytes >= _BATCH_NBYTES:
            entries |= _encode(batch)
            batch, nbytes = {}, 0
    entries |= _encode(batch)
    entries = {name: entries[owner] for name, owner in owners.items()}
    removed = _infos({name: view for name, view in olds.items() if name not in news})
    entries |= {name: Entry(info, None, 0, []) for name, info in removed.items()}
    return Patch(entries, metadata, any(view.is_torch for view in news.values()))


def _encode(pairs: Mapping[str, tuple[View | None, View]]) -> dict[str, Entry]:
    jobs, unused, on_gpu = [], {}, dict[str, Iterator[tuple[Payload, list[int]]]]()
    for name, (old, new) in pairs.items():
        if old is not None and not comparable((old.dtype, old.shape), (new.dtype, new.shape)):
            unused[name] = old
        some = _jobs(new, 0 if name in unused else _address(old), _address(new))
        if new.address or not some:
            jobs += some
        else:
            coded = [cuda.encode(each, new.tensor.device) for each in some]
            on_gpu[name] = (
                (Payload(data, 0, data.size, _native.crc32c(data)), found) for data, found in coded
            )
    results, infos, entries = iter(encoded(jobs)), _infos(unused), {}
    for name, (old, new) in pairs.items():
        base = result = changed = 0
        payloads = []
        for _ in range(0, new.numel, PIECE):
            payload, found = next(on_gpu.get(name, results))
            payloads.append(payload)
            base, result, changed = base + found[1], result + found[2], changed + found[3]
        before = infos.get(name) or (TensorInfo(old.dtype, old.shape, base & _MASK) if old else None)
        entries[name] = Entry(before, TensorInfo(new.dtype, new.shape, result & _MASK), changed, payloads)
    return entries


def apply(
    tensors: Mapping[str, Any],
    patch: Patch | Any,
    *,
    strict: bool = True,
    like: Literal["torch", "numpy"] | None = None,
) -> None:
    """Applies a patch in place, atomically: if it raises, nothing is changed.

    Nothing else may use the tensors meanwhile. A tensor that is added, changes its shape or dtype, or is no
    longer tied becomes a new one in the mapping, but not in the module that a ``state_dict()`` is from.

    Args:
        tensors: The base of the patch. A full version takes any mapping, overwrites the tensors that fit and
            leaves other names alone.
        patch: A `Patch`, or its bytes.
        strict: If False, names that are not in the patch are ignored even if it has a base.
        like: The library of new tensors. By default that of ``tensors`` or, if it is empty, the patch's.

    Raises:
        WrongBaseError: The tensors are not the base, for example because the patch has been applied.
        PatchError: The patch is damaged.
        ValueError: A tensor or the mapping is read-only and would have to change.

    Example:
        >>> old, new = {"w": torch.zeros(8)}, {"w": torch.ones(8)}
        >>> dance.patches.apply(old, dance.patches.diff(old, new).to_bytes())
    """
    patch = patch if isinstance(patch, Patch) else Patch.from_bytes(patch)
    views = _views(tensors, None if strict and not patch.full else patch.entries)
    for name in () if isinstance(tensors, dict) else views:
        if views[name].numel and View(name, tensors[name]).place() != views[name].place():
            raise ValueError(f"apply: {type(tensors).__name__} returns a copy of {name}; pass dict(tensors)")
    _native.sync_threads_with_torch()
    try:
        _check_names(patch, views, strict)
        _apply(tensors, views, patch, _wants_torch(like, views, patch))
    except WrongBaseError:
        _check_base(patch, views, strict)
        raise PatchError("the patch is damaged: it does not fit its own base; make it again") from None


def _apply(tensors: Any, views: Mapping[str, View], patch: Patch, is_torch: bool) -> None:
    """The core patches CPU tensors in place and rolls back on failure; others are verified by a dry run."""
    entries = patch.entries
    kept = {
        name: views[name]
        for name, entry in entries.items()
        if name in views and entry.new and entry.new[:2] == (views[name].dtype, views[name].shape)
    }
    twins, overlapping = _sharing(kept, entries)
    if (overlapping or len(kept) < len(entries)) and not isinstance(tensors, MutableMapping):
        raise ValueError("apply: the patch adds, removes or replaces tensors; pass a dict")
    unused = _infos({name: views[name] for name, e in entries.items() if e.old and name not in kept})
    if any(info != entries[name].old for name, info in unused.items()):
        raise WrongBaseError
    budget = sum(view.nbytes for view in kept.values()) // 16  # memory for payloads read from a file
    jobs: list[Job] = []
    held, tried, staged, made = [], [], {}, dict[int, View]()
    for name, entry in entries.items():
        old, new, changed, payloads = entry
        if new is None or name in twins:
            continue
        view = kept.get(name)
        unread = sum(each.nbytes for each in payloads if not isinstance(each.source, np.ndarray))
        if view is None:
            if id(payloads) not in made:
                library = views[name].is_torch if name in views else is_torch
                made[id(payloads)] = _decode(name, entry, views.get(name), View.like(*new[:2], library))
            staged[name] = made[id(payloads)]
        elif not view.writable() and (old != new or changed):
            raise ValueError(f"apply: {name} is read-only or expanded; pass a copy")
        elif name in overlapping:
            staged[name] = _decode(name, entry, view, View.like(*new[:2], view.is_torch))
        elif view.address and entry.relative and old and payloads and view.writable() and unread <= budget:
            budget -= unread
            held.append(data := [payload.read() for payload in payloads])
            ends = [at(data[0], old.digest, new.digest), *map(at, data[1:])]
            jobs += _jobs(view, view.address, view.address, ends)
        else:
            _decode(name, entry, view, None)
            if old != new:
                tried.append(name)
    with _uninterrupted():
        if not _native.lossless_apply(jobs):
            raise WrongBaseError
        for name in tried:
            view = kept[name]
            target = (
                view
                if view.address or cuda.on_one_gpu(view)
                else View.like(view.dtype, view.shape, view.is_torch)
            )
            _decode(name, entries[name], view, target)
            if target is not view:
                view.assign(target)
        for name in overlapping:
            if kept[name].writable():
                kept[name].assign(staged[name])
        moved: dict[int, Any] = {}
        for name, view in staged.items():
            if name not in kept or _infos({name: kept[name]})[name] != entries[name].new:
                if id(view) not in moved:
                    moved[id(view)] = view.beside(views.get(name) or next(iter(views.values()), None))
                tensors[name] = moved[id(view)]
        for name, entry in entries.items():
            if entry.new is None:
                del tensors[name]
        if written := [view.tensor for view in kept.values() if view.is_torch]:
            sys.modules["torch"].autograd.graph.increment_version(written)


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
    patch = patch if isinstance(patch, Patch) else Patch.from_bytes(patch)
    views = _views(old, patch.entries)
    _check_base(patch, views, strict=False)
    is_torch = _wants_torch(None, views, patch)
    listed = {name: entry for name, entry in patch.entries.items() if entry.new and entry.old != entry.new}
    for name, entry in listed.items():
        _decode(name, entry, views.get(name), None)
    for name, entry in listed.items():
        assert entry.new is not None
        new = _decode(name, entry, views.get(name), View.like(*entry.new[:2], is_torch))
        is_same = entry.old is not None and entry.old[:2] == entry.new[:2]
        yield name, *differences(views[name].on_host() if is_same else None, new)


def differences(old: View | None, new: View, placed: Callable[[Any], Any] = np.asarray) -> tuple[Any, Any]:
    """Returns the flat indices at which two host views differ, mapped by ``placed``, and the values."""
    size = itemsize(new.dtype)
    bits = new.bytes().view(f"u{size}" if size <= 8 else f"V{size}")
    indices = np.arange(new.numel) if old is None else np.flatnonzero(bits != old.bytes().view(bits.dtype))
    values = View.like(new.dtype, indices.shape, new.is_torch)
    values.bytes()[:] = bits[indices].view(np.uint8)
    indices = placed(indices)
    return sys.modules["torch"].from_numpy(indices) if new.is_torch else indices, values.tensor


def _decode(name: str, entry: Entry, old: View | None, out: Any) -> Any:
    """Decodes a tensor into the view ``out``, if there is one, verifies its digests and returns ``out``."""
    assert entry.new is not None
    dtype, numel = entry.new.dtype, math.prod(entry.new.shape)
    device, base = None, old if entry.relative else None
    if old is not None and (out is None or out is old) and cuda.on_one_gpu(old):
        device = old.tensor.device
    elif base is not None:
        base = base.on_host()
    before, after = _address(base), _address(out)
    found = []
    for start, payload in zip(range(0, numel, PIECE), entry.payloads, strict=True):
        data, offset = payload.read(), start * itemsize(dtype)
        one = job(dtype, numel, start, before and before + offset, after and after + offset, at(data))
        found += valid(
            name, entry, cuda.decode(one, data, device) if device else _native.lossless_decode([one])
        )
    verify(name, entry, found)
    return out


def _address(view: View | None) -> int:
    """Returns the address of a tensor that the kernels of the CPU or of a GPU can use; 0 for none."""
    return 0 if view is None or not view.numel else view.address or view.tensor.data_ptr()


def _jobs(view: View, old: int, new: int, ends: Sequence[Sequence[int]] = ()) -> list[Job]:
    """Returns a job for each piece of tensors like ``view`` at these addresses."""
    jobs: list[Job] = []
    for start in range(0, view.numel, PIECE):
        offset = start * view.nbytes // view.numel
        end = ends[len(jobs)] if ends else (0, 0, 0, 0)
        jobs.append(job(view.dtype, view.numel, start, old and old + offset, new + offset, end))
    return jobs


def _views(tensors: Mapping[str, Any], among: Mapping[str, Any] | None = None) -> dict[str, View]:
    if not isinstance(tensors, Mapping):
        raise ValueError(
            f"patches: expected a mapping such as model.state_dict(), got {type(tensors).__name__}"
        )
    return {name: View(name, x) for name, x in tensors.items() if among is None or name in among}


def _infos(views: Mapping[str, View]) -> dict[str, TensorInfo]:
    found = digests(list(views.values())) if views else []
    return {name: TensorInfo(v.dtype, v.shape, d) for (name, v), d in zip(views.items(), found, strict=True)}


def _wants_torch(like: str | None, views: Mapping[str, View], patch: Patch) -> bool:
    if like not in (None, "torch", "numpy"):
        raise ValueError(f"apply: expected like='torch' or 'numpy', got {like!r}")
    if like == "torch":
        import_module("torch")
    if like is None and views:
        return any(view.is_torch for view in views.values())
    return like == "torch" or (like is None and patch._is_torch and sys.modules.get("torch") is not None)


def _sharing(views: Mapping[str, View], entries: Mapping[str, Entry]) -> tuple[set[str], list[str]]:
    """Returns the names that are tied to another one, and those that share memory in other ways."""
    groups: list[list[tuple[Any, str]]] = []
    reach = ("", 0)
    for place, name in sorted((view.place(), name) for name, view in views.items() if view.numel):
        if place[:2] >= reach:
            groups.append([])
        groups[-1].append((place, name))
        reach = max(reach, (place[0], place[2]))
    twins, overlapping = set[str](), list[str]()
    for group in (group for group in groups if len(group) > 1):
        if len({(place, entries[name][:2]) for place, name in group}) == 1:
            twins.update(name for _, name in group[1:])
        else:
            overlapping += [name for _, name in group]
    return twins, overlapping


def _check_names(patch: Patch, views: Mapping[str, View], strict: bool) -> None:
    for name, entry in patch.entries.items():
        view = views.get(name)
        if entry.old is not None and (view is None or entry.old[:2] != (view.dtype, view.shape)):
            raise WrongBaseError
    if strict and not patch.full and len(views) != sum(e.old is not None for e in patch.entries.values()):
        raise WrongBaseError


def _check_base(patch: Patch, views: Mapping[str, View], strict: bool) -> None:
    """Raises WrongBaseError with the reason, unless the tensors are the base."""
    if patch.full:
        return
    found = _infos(views)
    expected = {name: entry.old for name, entry in patch.entries.items() if entry.old is not None}
    wrong = [
        name for name in {**expected, **(found if strict else {})} if expected.get(name) != found.get(name)
    ]
    if not wrong:
        return
    if digest_of(found) == patch.result:
        raise WrongBaseError(f"the patch has already been applied: the tensors are its result {patch.result}")
    if "files" in patch.metadata and wrong[0].isdecimal():
        raise WrongBaseError("the patch is from `dance diff`; apply it with `dance patch` or patch_files")
    name, ours, theirs = wrong[0], found.get(wrong[0]), expected.get(wrong[0])
    if ours is None or theirs is None:
        why = "is missing" if ours is None else "is not in it (strict=False ignores that)"
    else:
        why = "has other values" if ours[:2] == theirs[:2] else f"is {ours[:2]} instead of {theirs[:2]}"
    raise WrongBaseError(
        f"the tensors are not the patch's base {patch.base}: {name} {why}, and {len(wrong)} of "
        f"{len(found | expected)} differ; apply the patches before it, or a full version"
    )


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Delays Ctrl-C until the end of the block."""
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return
    arrived: list[Any] = []
    signal.signal(signal.SIGINT, lambda *what: arrived.append(what))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        if arrived:
            handler(*arrived[0])
