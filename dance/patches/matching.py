"""Matches a follower's tensors with the published ones, and explains where they do not fit.

The publisher's `Layout` has the dtype and shape of each tensor as a text, such as "bfloat16[768, 3]".
``ties`` and ``layout.tied`` map the names of tied tensors to the first one.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np

from dance.patches.elements import Tensor, View
from dance.patches.layout import Layout
from dance.patches.patch import LOG
from dance.patches.weights import describe, find_ties, get_box_shape, get_shard, parse_description, view_shard

_HALF_DTYPES = ("bfloat16", "float16")


@dataclass
class Match:
    """The local counterparts of one published tensor."""

    base: Tensor  # holds the published bits, which the next patch is decoded against
    mirrors: list[Tensor] = field(default_factory=list)  # the patched values must be copied into these
    local_names: list[str] = field(default_factory=list)


class Matcher:
    """Matches the tensors of one follower.

    Args:
        is_sharded: Whether the model has DTensors. Patches are then applied to gathered copies.
        allows_subset: Whether published tensors may be missing here.
        padded_names: The tensors that may be larger here than published.
    """

    def __init__(self, *, is_sharded: bool, allows_subset: bool, padded_names: Collection[str]) -> None:
        self._is_sharded = is_sharded
        self._allows_subset = allows_subset
        self._padded_names = padded_names
        self._float32_copies: dict[str, Tensor] = {}  # of the tensors that only the follower rounds

    def match(self, tensors: Mapping[str, Tensor], layout: Layout) -> dict[str, Match]:
        """Returns the matches by published name. Raises ValueError if the tensors do not fit the layout."""
        ties = find_ties(tensors)
        matches: dict[str, Match] = {}
        sources: dict[str, str] = {}  # the published name for the first local name of each memory
        for name, published_name in _match_names(tensors, layout.tensors).items():
            source = layout.tied.get(published_name, published_name)
            first_name = ties.get(name, name)
            base = self._choose_base(name, tensors[name], layout, source)
            match = matches.setdefault(source, Match(base))
            match.local_names.append(name)
            if first_name not in sources:
                sources[first_name] = source
                self._add_mirrors(match, tensors[name], base)
            elif sources[first_name] != source:
                raise ValueError(
                    f"Follower: {name!r} is tied to {sources[first_name]!r} here, but not at the publisher; "
                    "untie them, or publish the module instead of copies of its tensors"
                )
        extra_names = [name for name in tensors if ties.get(name, name) not in sources]
        missing_names = []
        if not self._allows_subset:
            missing_names = [name for name in layout.tensors if layout.tied.get(name, name) not in matches]
        _check_all_matched(extra_names, missing_names)
        return matches

    def _add_mirrors(self, match: Match, tensor: Tensor, base: Tensor) -> None:
        """Makes a local tensor and its base receive copies, unless they are patched in place."""
        if self._is_sharded or tensor is not match.base:
            match.mirrors.append(tensor)
        if self._is_sharded and base is not tensor:
            match.mirrors.append(base)

    def _choose_base(self, name: str, tensor: Tensor, layout: Layout, source: str) -> Tensor:
        """Returns the tensor that patches of the published tensor ``source`` apply to.

        That is ``tensor``, or a float32 copy of it if the publisher keeps it in float32 as an exception.
        """
        view = view_shard(name, tensor)
        dtype, shape = parse_description(layout.tensors[source])
        mismatch = (
            f"Follower: {name!r} is {describe(name, tensor)} here, but published as {layout.tensors[source]}"
        )
        self._check_shape(name, list(tensor.shape), shape, mismatch)
        _check_shard(name, tensor, view)
        if view.dtype == dtype:
            return tensor

        if view.dtype == "float32" and dtype in _HALF_DTYPES:
            raise ValueError(
                f"{mismatch}; to keep it in float32, pass keep_dtype=[{source!r}] to the Publisher. If all "
                f"tensors are meant to be {dtype}, load the model in that dtype"
            )
        is_rounded = dtype == "float32" and view.dtype in _HALF_DTYPES
        publisher_uses_dtype = any(text.startswith(f"{view.dtype}[") for text in layout.tensors.values())
        if not is_rounded or not publisher_uses_dtype:
            raise ValueError(f"{mismatch}; build the same model, or pass its dtype= to the Publisher")
        if not self._float32_copies:
            LOG.warning(
                "%s, so it is rounded; load the model with from_pretrained(dtype=...) to keep it", mismatch
            )
        copy = self._float32_copies.get(source)
        if copy is None or copy.shape != tensor.shape:
            copy = tensor.detach().float() if view.is_torch else tensor.astype(np.float32)
            self._float32_copies[source] = copy
        return copy

    def _check_shape(self, name: str, shape: list[int], published_shape: list[int], mismatch: str) -> None:
        """Raises ValueError, beginning with ``mismatch``, if the shapes differ by more than known padding."""
        if shape == published_shape:
            return
        is_smaller = any(size < min_size for size, min_size in zip(shape, published_shape, strict=False))
        if is_smaller or len(shape) != len(published_shape):
            raise ValueError(f"{mismatch}; build the same model, and pass shards as DTensors")
        if name not in self._padded_names:
            raise ValueError(f"{mismatch}; build the same model, or list it in padded= if its end is padding")


def _check_shard(name: str, tensor: Tensor, shard_view: View) -> None:
    """Raises ValueError unless this rank's shard of ``tensor`` has the right size and can be written."""
    expected_shape = get_box_shape(get_shard(tensor).box)
    if shard_view.numel != math.prod(expected_shape):
        raise ValueError(
            f"Follower: the shard of {name!r} is {list(shard_view.shape)}, which does not fit the shape of "
            f"its DTensor, {list(tensor.shape)}; give that the padded shape, and list it in padded="
        )
    if shard_view.numel and not shard_view.is_writable():
        raise ValueError(f"Follower: {name!r} is read-only or expanded; pass a writable array or tensor")


def _check_all_matched(extra_names: list[str], missing_names: list[str]) -> None:
    if extra_names:
        problem = f"{extra_names[0]!r} is not published"
        if missing_names:
            problem += f", and {missing_names[0]!r} is missing here"
        raise ValueError(
            f"Follower: {problem}; pass the same model (with PEFT, wrap both alike), or a mapping of the "
            "published tensors. `checkpoint_views` gives a transformers model the names of its checkpoint"
        )
    if missing_names:
        raise ValueError(
            f"Follower: {missing_names[0]!r} is published but missing here; pass the same model (with PEFT, "
            "wrap both alike), or subset=True to follow a part of it"
        )


def _match_names(local_names: Collection[str], published_names: Collection[str]) -> dict[str, str]:
    """Maps local names to published ones, which may have or lack a prefix such as "transformer."."""
    exact_matches = {name: name for name in local_names if name in published_names}
    if len(exact_matches) == len(local_names):
        return exact_matches

    renamings = []
    for prefix in _collect_prefixes(local_names):
        renaming = {name: name.removeprefix(prefix) for name in local_names}
        renamings.append(renaming)
    for prefix in _collect_prefixes(published_names):
        renaming = {name: exact_matches.get(name, prefix + name) for name in local_names}
        renamings.append(renaming)

    candidates = [exact_matches]
    for renaming in renamings:
        candidate = {name: new_name for name, new_name in renaming.items() if new_name in published_names}
        is_one_to_one = len(set(candidate.values())) == len(candidate)
        if is_one_to_one:
            candidates.append(candidate)
    best_candidate = max(candidates, key=len)
    for candidate in candidates:
        if len(candidate) == len(best_candidate) and candidate != best_candidate:
            return exact_matches  # it is ambiguous: a student and a teacher may both fit
    return best_candidate


def _collect_prefixes(names: Collection[str]) -> set[str]:
    """Returns the first components of the names, each with its dot."""
    return {name.split(".")[0] + "." for name in names}
