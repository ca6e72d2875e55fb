"""A follower's weights: which published tensor each one is, and how versions are written into them."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, TypeAlias

import numpy as np

from dance.patches.elements import View, digests
from dance.patches.index import Route
from dance.patches.layout import (
    Batch,
    Box,
    Layout,
    combined,
    describe,
    named,
    overlap,
    parse_description,
    shard,
    tied_names,
    views,
)
from dance.patches.patch import Patch, PatchError, WrongBaseError
from dance.patches.progress import LOG
from dance.patches.tensors import apply, differences, digest

OnChange: TypeAlias = Callable[[str, Any, Any], object]
_HALVES = ("bfloat16", "float16")


class Target:
    """The weights of a `Follower`, which has the meaning of the arguments. `adopt` comes first."""

    layout: Layout

    def __init__(self, weights: Any, mesh: Any, subset: bool, padded: Collection[str]) -> None:
        self._weights, self._mesh, self._subset = weights, mesh, subset
        self._padded = {padded} if isinstance(padded, str) else {*padded}
        if unknown := self._padded - named(weights).keys():
            raise ValueError(f"Follower: padded: the weights have no tensor {min(unknown)!r}")
        self._exact: dict[str, Any] = {}  # float32 copies of tensors that only the follower rounds
        self._was_interrupted = False
        # By published name: the tensor that is patched, further ones that get its values, and the own names.
        self._tensors: dict[str, Any] = {}
        self._copies: dict[str, list[Any]] = {}
        self._names: dict[str, list[str]] = {}

    def adopt(self, layout: Layout) -> tuple[str, str]:
        """Checks that the weights fit; returns their state, which has no digest for a subset."""
        with self._matched(layout):
            self.layout = layout
            return layout.name, self._digest()

    def write(self, route: Route, records: Iterable[bytes], on_change: OnChange | None) -> list[str]:
        """Applies the steps of ``route`` to one batch after the other; returns the names that changed."""
        steps, records, changed = sum(kind != "same" for _, kind in route), iter(records), dict[str, None]()
        with self._matched(self.layout) as written:
            if not steps and self._digest() not in ("", route[-1][0].digest):
                raise WrongBaseError
            resumes, self._was_interrupted = self._was_interrupted, True
            for whole in self._batches() if steps else ():
                patches = [Patch.from_bytes(record) for record in islice(records, steps)]
                if len(patches) < steps:
                    raise PatchError(f"version {route[-1][0].number} is truncated; call update again")
                keys = [key for key, (name, _) in enumerate(whole) if name in self._tensors]
                if len(keys) < len(whole):
                    patches = [_restricted(patch, keys) for patch in patches]
                if keys:
                    batch = [whole[key] for key in keys]
                    changed |= dict.fromkeys(self._patch(batch, patches, resumes, on_change))
            for _ in records:  # their end is checked, and shared between the ranks
                pass
        for name, tensor in named(self._weights).items():
            ours, theirs = (View(name, shard(each)[0]) for each in (written[name], tensor))
            if ours.place() != theirs.place() and digests([ours]) != digests([theirs]):
                raise ValueError(
                    f"Follower: the model or mapping returns a copy of {name!r}, so the update was lost; "
                    "follow with a dict of tensors, and load that into the model"
                )
        self._was_interrupted = False
        return [*changed]

    def _batches(self) -> list[Batch]:
        return [batch for part in self.layout.parts for batch in part]

    def _digest(self) -> str:
        batches = self._batches()
        if any(name not in self._tensors for batch in batches for name, _ in batch):
            return ""
        return combined(digest(self._pieces(batch)) for batch in batches)

    def _pieces(self, batch: Batch) -> dict[str, Any]:
        if self._mesh is None:
            return views(self._tensors, batch)
        from dance.patches.shards import gathered

        return gathered(self._tensors, batch, self._mesh)

    def _patch(
        self, batch: Batch, patches: list[Patch], resumes: bool, on_change: OnChange | None
    ) -> list[str]:
        """Applies patches to a batch; returns the changed names: all, if it ``resumes`` after an error."""
        pieces, first, last = self._pieces(batch), patches[0], patches[-1]
        now = [View(key, piece) for key, piece in pieces.items()]
        before = digests(now) if first.full else [old and old.digest for old, *_ in first.entries.values()]
        kept = [view.copied() if on_change and not resumes else None for view in now]
        if resumes and (own := digest(pieces)) in (results := [patch.result for patch in patches]):
            patches = patches[results.index(own) + 1 :]
        for patch in patches:
            apply(pieces, patch)
        changed = []
        for (name, box), view, old, was, entry in zip(
            batch, now, kept, before, last.entries.values(), strict=True
        ):
            for tensor in self._copies[name]:
                part, index = overlap(tensor, box)
                View(name, part).assign(View(name, view.tensor[index]))
            if resumes or (entry.new and entry.new.digest != was):
                changed += self._names[name]
                if on_change is not None:
                    shape = parse_description(self.layout.tensors[name])[1]
                    indices, values = differences(old, view.on_host(), partial(_placed, box, shape))
                    for each in self._names[name]:
                        on_change(each, indices, values)
        return changed

    @contextmanager
    def _matched(self, layout: Layout) -> Iterator[dict[str, Any]]:
        """Finds the tensors anew, since a module may have replaced them, and holds on to none afterwards."""
        own = named(self._weights)
        try:
            self._match(own, layout)
            yield own
        finally:
            self._tensors, self._copies, self._names = {}, {}, {}

    def _match(self, own: dict[str, Any], layout: Layout) -> None:
        tied, theirs = tied_names(own), _published_names(own, layout.tensors)
        owners: dict[str, str] = {}  # first local name of each group of tied tensors -> its published name
        for name, tensor in ((name, own[name]) for name in theirs):
            published, memory = layout.tied.get(theirs[name], theirs[name]), tied.get(name, name)
            patched = self._checked(name, tensor, layout, published)
            if owners.get(memory, published) != published:
                raise ValueError(
                    f"Follower: {name!r} is tied to {owners[memory]!r} here, but not at the publisher; untie "
                    "them, or publish the module instead of copies of its tensors"
                )
            self._names.setdefault(published, []).append(name)
            if memory not in owners:
                is_patched = self._tensors.setdefault(published, patched) is tensor and self._mesh is None
                self._copies.setdefault(published, []).extend([] if is_patched else [tensor])
                if patched is not tensor and self._mesh is not None:
                    self._copies[published].append(patched)
            owners[memory] = published
        missing = [name for name in layout.tensors if layout.tied.get(name, name) not in self._tensors]
        if extra := [name for name in own if tied.get(name, name) not in owners]:
            raise ValueError(
                f"Follower: {extra[0]!r} is not published"
                + (f", and {missing[0]!r} is missing here" if missing and not self._subset else "")
                + "; pass the same model (with PEFT, wrap both alike), or a mapping of the published "
                "tensors. `checkpoint_views` gives a transformers model the names of its checkpoint"
            )
        if missing and not self._subset:
            raise ValueError(
                f"Follower: {missing[0]!r} is published but missing here; pass the same model (with PEFT, "
                "wrap both alike), or subset=True to follow a part of it"
            )

    def _checked(self, name: str, tensor: Any, layout: Layout, published: str) -> Any:
        """Returns the tensor that patches apply to; raises ValueError unless it fits the published one."""
        local, box = shard(tensor)
        view, (dtype, shape) = View(name, local), parse_description(layout.tensors[published])
        here, there = describe(name, tensor), layout.tensors[published]
        problem = f"Follower: {name!r} is {here} here, but published as {there}"
        spare = [ours - theirs for ours, theirs in zip(tensor.shape, shape, strict=False)]
        if len(tensor.shape) != len(shape) or min(spare, default=0) < 0:
            raise ValueError(f"{problem}; build the same model, and pass shards as DTensors")
        if any(spare) and name not in self._padded:
            raise ValueError(f"{problem}; build the same model, or list it in padded= if its end is padding")
        if view.numel != math.prod(stop - start for start, stop in box):
            raise ValueError(
                f"Follower: the shard of {name!r} is {[*view.shape]}, which does not fit the shape of its "
                f"DTensor, {[*tensor.shape]}; give that the padded shape, and list it in padded="
            )
        if view.numel and not view.writable():
            raise ValueError(f"Follower: {name!r} is read-only or expanded; pass a writable array or tensor")
        if view.dtype == dtype:
            return tensor
        if view.dtype == "float32" and dtype in _HALVES:
            raise ValueError(
                f"{problem}; to keep it in float32, pass keep_dtype=[{published!r}] to the Publisher. If all "
                f"tensors are meant to be {dtype}, load the model in that dtype"
            )
        is_exception = any(text.startswith(f"{view.dtype}[") for text in layout.tensors.values())
        if not (dtype == "float32" and view.dtype in _HALVES and is_exception):
            raise ValueError(f"{problem}; build the same model, or pass its dtype= to the Publisher")
        if not self._exact:
            LOG.warning(
                "%s, so it is rounded; load the model with from_pretrained(dtype=...) to keep it", problem
            )
        if published not in self._exact or self._exact[published].shape != tensor.shape:
            self._exact[published] = tensor.detach().float() if view.is_torch else tensor.astype(np.float32)
        return self._exact[published]


def _published_names(own: Collection[str], published: Mapping[str, str]) -> dict[str, str]:
    """Maps own names to published ones, which may have or lack a prefix such as "transformer."."""
    same = {name: name for name in own if name in published}
    if len(same) == len(own):
        return same
    mine, others = ({name.partition(".")[0] + "." for name in names} for names in (own, published))
    found = [same, *({name: name.removeprefix(prefix) for name in own} for prefix in mine)]
    found += [{name: same.get(name, prefix + name) for name in own} for prefix in others]
    found = [{ours: theirs for ours, theirs in each.items() if theirs in published} for each in found]
    found = [each for each in found if len({*each.values()}) == len(each)]
    best = [each for each in found if len(each) == max(map(len, found))]
    return best[0] if all(each == best[0] for each in best) else same  # a student and a teacher may both fit


def _restricted(patch: Patch, keys: list[int]) -> Patch:
    return Patch({str(at): patch.entries[str(key)] for at, key in enumerate(keys)}, None, is_torch=False)


def _placed(box: Box, shape: list[int], indices: Any) -> Any:
    """Turns flat indices within a box into those within the whole tensor."""
    sizes = [stop - start for start, stop in box]
    if sizes[1:] == shape[1:]:
        return indices + (box[0][0] * math.prod(shape[1:]) if box else 0)
    within = np.unravel_index(indices, sizes)
    return np.ravel_multi_index([at + start for at, (start, _) in zip(within, box, strict=True)], shape)
