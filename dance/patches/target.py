"""`Target`: writes published versions into a follower's weights.

The patch of a batch names the boxes "0", "1", ...
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING

import numpy as np

from dance.patches.decoding import Indices, apply, find_differences
from dance.patches.elements import Tensor, View
from dance.patches.encoding import digest
from dance.patches.index import Fingerprint, Route
from dance.patches.jobs import compute_digests
from dance.patches.layout import Layout, hash_texts
from dance.patches.matching import Match, match_tensors
from dance.patches.patch import Patch, WrongBaseError
from dance.patches.weights import (
    Batch,
    Box,
    collect_tensors,
    get_box_shape,
    parse_description,
    slice_batch,
    slice_shard,
    view_shard,
)

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

type OnChange = Callable[[str, Tensor, Tensor], object]  # takes a name, flat indices and new values
UNKNOWN_DIGEST = ""  # equals that of no version


class Target:
    """The weights of a `Follower`, which documents the arguments. `adopt_layout` precedes `write`.

    Each call looks the tensors up again and keeps none of them, since a module may replace its tensors.
    """

    layout: Layout

    def __init__(
        self, weights: object, mesh: DeviceMesh | None, subset: bool, padded: Collection[str]
    ) -> None:
        padded_names = {padded} if isinstance(padded, str) else set(padded)
        unknown_names = padded_names - collect_tensors(weights).keys()
        if unknown_names:
            raise ValueError(f"Follower: padded: the weights have no tensor {min(unknown_names)!r}")
        self._weights = weights
        self._mesh = mesh
        self._match = partial(match_tensors, allows_subset=subset, padded_names=padded_names)
        self._has_unfinished_write = False

    def adopt_layout(self, layout: Layout) -> Fingerprint:
        """Checks that the weights fit ``layout``. Returns its name with the digest of the weights."""
        matches = self._match(collect_tensors(self._weights), layout)
        self.layout = layout
        return Fingerprint(layout.name, self._compute_digest(matches))

    def write(self, route: Route, records: Iterable[bytes], on_change: OnChange | None) -> list[str]:
        """Applies all steps of ``route`` to one batch after the other. Returns the names that changed.

        ``records`` has the serialized patch of each step for the first batch, then for the second, and so on.
        """
        tensors = collect_tensors(self._weights)
        matches = self._match(tensors, self.layout)
        version = route[-1].version
        num_steps = len([step for step in route if step.kind != "same"])  # "same" has no records
        if num_steps == 0 and self._compute_digest(matches) not in (UNKNOWN_DIGEST, version.digest):
            raise WrongBaseError

        is_retry = self._has_unfinished_write
        self._has_unfinished_write = True
        records = iter(records)
        changed_names = []
        if num_steps > 0:
            for batch in self._iter_batches():
                patches = [Patch.from_bytes(record) for record in islice(records, num_steps)]
                local_batch, patches = _restrict_to_names(batch, patches, matches)
                if local_batch:
                    changed_names += self._patch_batch(local_batch, patches, matches, is_retry, on_change)
        for _ in records:  # their end is shared between the ranks
            pass
        self._check_update_is_visible(tensors)
        self._has_unfinished_write = False
        return list(dict.fromkeys(changed_names))

    def _check_update_is_visible(self, written_tensors: Mapping[str, Tensor]) -> None:
        """Raises ValueError if the tensors that were written are only copies of the weights."""
        for name, tensor in collect_tensors(self._weights).items():
            written_view = view_shard(name, written_tensors[name])
            model_view = view_shard(name, tensor)
            if written_view.locate() == model_view.locate():
                continue
            if compute_digests([written_view]) != compute_digests([model_view]):
                raise ValueError(
                    f"Follower: the model or mapping returns a copy of {name!r}, so the update was lost; "
                    "follow with a dict of tensors, and load that into the model"
                )

    def _iter_batches(self) -> Iterator[Batch]:
        """Yields the batches of all parts."""
        return chain.from_iterable(self.layout.parts)

    def _compute_digest(self, matches: Mapping[str, Match]) -> str:
        """Returns the digest of the weights; it is unknown if they are a subset of the published ones."""
        for batch in self._iter_batches():
            if any(name not in matches for name, _ in batch):
                return UNKNOWN_DIGEST
        return hash_texts(digest(self._read_batch(batch, matches)) for batch in self._iter_batches())

    def _read_batch(self, batch: Batch, matches: Mapping[str, Match]) -> dict[str, Tensor]:
        """Returns the values of each box: views of the weights, or gathered copies if those are sharded."""
        bases = {name: matches[name].tensors[0] for name, _ in batch}
        if self._mesh is None:
            return slice_batch(bases, batch)
        from dance.patches.shards import gather_batch  # it needs torch, which is optional

        return gather_batch(bases, batch, self._mesh)

    def _patch_batch(
        self,
        batch: Batch,
        patches: list[Patch],
        matches: Mapping[str, Match],
        is_retry: bool,
        on_change: OnChange | None,
    ) -> list[str]:
        """Applies consecutive patches to a batch, and returns the local names that have changed.

        On a retry after an error all of it counts as changed, since the user may not have been told.
        """
        values = self._read_batch(batch, matches)
        views = [View(key, tensor) for key, tensor in values.items()]
        is_changed = _predict_changes(views, patches)
        old_copies = None
        if on_change is not None and not is_retry:
            old_copies = [view.copy_to_host() for view in views]
        for patch in patches:
            apply(values, patch)

        changed_names = []
        for position, (name, box) in enumerate(batch):
            match = matches[name]
            mirrors = match.tensors[1:] if self._mesh is None else match.tensors  # not patched in place
            for mirror in mirrors:
                local_part, slices = slice_shard(mirror, box)
                View(name, local_part).assign(View(name, views[position].tensor[slices]))
            if not is_retry and not is_changed[position]:
                continue
            changed_names += match.local_names
            if on_change is not None:
                old_copy = None if old_copies is None else old_copies[position]
                _, shape = parse_description(self.layout.tensors[name])
                map_indices = partial(_to_tensor_indices, box, shape)
                indices, new_values = find_differences(old_copy, views[position].to_host(), map_indices)
                for local_name in match.local_names:
                    on_change(local_name, indices, new_values)
        return changed_names


def _predict_changes(views: list[View], patches: list[Patch]) -> list[bool]:
    """Returns for each tensor whether its digest after the last patch differs from that before the first."""
    old_digests: list[int | None]
    if patches[0].full:  # a full version does not describe the old values
        old_digests = list(compute_digests(views))
    else:
        old_infos = [entry.old for entry in patches[0].entries.values()]
        old_digests = [None if info is None else info.digest for info in old_infos]
    is_changed = []
    for old_digest, entry in zip(old_digests, patches[-1].entries.values(), strict=True):
        is_changed.append(entry.new is not None and entry.new.digest != old_digest)
    return is_changed


def _restrict_to_names(
    batch: Batch, patches: list[Patch], names: Collection[str]
) -> tuple[Batch, list[Patch]]:
    """Returns a batch and its patches with only the boxes of the tensors ``names``, numbered anew."""
    positions = [position for position, (name, _) in enumerate(batch) if name in names]
    if len(positions) == len(batch):
        return batch, patches
    restricted_patches = []
    for patch in patches:
        entries = {str(number): patch.entries[str(position)] for number, position in enumerate(positions)}
        restricted_patches.append(Patch(entries, metadata=None, is_torch=False))
    return [batch[position] for position in positions], restricted_patches


def _to_tensor_indices(box: Box, shape: list[int], indices: Indices) -> Indices:
    """Turns flat indices within a box into those within the whole tensor, which has ``shape``."""
    if not box:  # a scalar
        return indices
    box_shape = get_box_shape(box)
    starts = [start for start, _ in box]
    if box_shape[1:] == shape[1:]:  # the box consists of whole rows
        return indices + starts[0] * math.prod(shape[1:])
    box_coordinates = np.unravel_index(indices, box_shape)
    coordinates = [offsets + start for offsets, start in zip(box_coordinates, starts, strict=True)]
    return np.asarray(np.ravel_multi_index(coordinates, shape))
