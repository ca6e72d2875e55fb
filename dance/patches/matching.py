"""Matches a follower's tensors with the published ones, and explains where they do not fit.

The publisher's `Layout` has the dtype and shape of each tensor as a text, such as "bfloat16[768, 3]".
``ties`` and ``layout.tied`` map the names of tied tensors to the first one.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Collection, Mapping
from typing import NamedTuple

from dance.patches.elements import Tensor, View
from dance.patches.layout import Layout
from dance.patches.weights import describe, find_ties, get_box_shape, get_shard, parse_description, view_shard


class Match(NamedTuple):
    """The local counterparts of one published tensor."""

    tensors: list[Tensor]  # one for each memory; patches are decoded against the first
    local_names: list[str]


def match_tensors(
    tensors: Mapping[str, Tensor], layout: Layout, allows_subset: bool, padded_names: Collection[str]
) -> dict[str, Match]:
    """Returns the matches by published name. Raises ValueError if the tensors do not fit the layout."""
    ties = find_ties(tensors)
    matches: dict[str, Match] = {}
    sources: dict[str, str] = {}  # the published name for the first local name of each memory
    for name, tensor in tensors.items():
        if name not in layout.tensors:
            continue
        _check_type(name, tensor, layout.tensors[name], is_padded=name in padded_names)
        source = layout.tied.get(name, name)
        first_name = ties.get(name, name)
        match = matches.setdefault(source, Match([], []))
        match.local_names.append(name)
        if first_name not in sources:
            sources[first_name] = source
            match.tensors.append(tensor)
        elif sources[first_name] != source:
            raise ValueError(
                f"Follower: {name!r} is tied to {sources[first_name]!r} here, but not at the publisher; "
                "untie them, or publish the module instead of copies of its tensors"
            )
    extra_names = [name for name in tensors if ties.get(name, name) not in sources]
    missing_names = []
    if not allows_subset:
        missing_names = [name for name in layout.tensors if layout.tied.get(name, name) not in matches]
    _check_all_matched(extra_names, missing_names)
    return matches


def _check_type(name: str, tensor: Tensor, description: str, is_padded: bool) -> None:
    """Raises ValueError unless ``tensor`` can take the values of a published one."""
    view = view_shard(name, tensor)
    dtype, shape = parse_description(description)
    mismatch = f"Follower: {name!r} is {describe(name, tensor)} here, but published as {description}"
    if len(tensor.shape) != len(shape) or any(map(operator.lt, tensor.shape, shape)):
        raise ValueError(f"{mismatch}; build the same model, and pass shards as DTensors")
    if list(tensor.shape) != shape and not is_padded:
        raise ValueError(f"{mismatch}; build the same model, or list it in padded= if its end is padding")
    if view.dtype != dtype:
        raise ValueError(
            f"{mismatch}; load the model in the published dtypes, or pass the Publisher this model's dtype= "
            f"and its exceptions, such as keep_dtype=[{name!r}] or a part of that name between dots"
        )
    _check_shard(name, tensor, view)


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
            f"Follower: {problem}; pass the same model (with PEFT, wrap both alike), or a mapping with the "
            "published names. `checkpoint_views` gives a transformers model the names of its checkpoint"
        )
    if missing_names:
        raise ValueError(
            f"Follower: {missing_names[0]!r} is published but missing here; pass the same model (with PEFT, "
            "wrap both alike), or subset=True to follow a part of it"
        )
