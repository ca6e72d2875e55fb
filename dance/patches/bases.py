"""Finds the old tensor that each tensor of a new checkpoint is coded against, and says why a patch is large.

A wrong choice only makes the patch larger, so renamed tensors are recognised by their values.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from dance.patches.elements import itemsize

_SAMPLED = 64  # elements in the middle of a tensor, whose highest bytes are compared
_LARGE = 0.4  # of the new checkpoint; without any base, a patch is about 0.7 to 0.8


@dataclass(frozen=True)
class Segment:
    """The header or a tensor of a safetensors file, or all bytes of another file."""

    file: str  # relative to the folder; empty for a single file
    start: int
    nbytes: int
    dtype: str = "uint8"
    tensor: str | None = None


Files = Mapping[str, Sequence[Segment]]


def find_bases(old_root: Path, old: Files, new_root: Path, new: Files) -> dict[Segment, Segment]:
    """Returns the base of each new segment that has one: by name, by name without a prefix, or by values."""
    # `hf download` writes the time into .cache, so the receiver's differs.
    olds = [each for name, segments in old.items() if ".cache" not in name.split("/") for each in segments]
    news = [each for segments in new.values() for each in segments]
    in_file = {(each.file, each.tensor): each for each in olds}
    found = {each: in_file[each.file, each.tensor] for each in news if (each.file, each.tensor) in in_file}
    olds, news = ([each for each in some if each.tensor is not None] for some in (olds, news))
    in_folder = {next(_endings(each)): each for each in reversed(olds)}  # it may be in another shard
    found |= {n: in_folder[key] for n in news if n not in found and (key := next(_endings(n))) in in_folder}
    for match in (_by_prefix, lambda olds, news: _by_values(old_root, olds, new_root, news)):
        used = {*found.values()}
        olds, news = [each for each in olds if each not in used], [each for each in news if each not in found]
        found |= match(olds, news) if olds and news else {}
    return found


def _endings(segment: Segment) -> Iterator[tuple[str, str]]:
    """Yields the folder with the tensor's name, and then with that name less each longer prefix."""
    parts = (segment.tensor or "").split(".")
    return ((os.path.dirname(segment.file), ".".join(parts[at:])) for at in range(len(parts)))


def _by_prefix(olds: Sequence[Segment], news: Sequence[Segment]) -> dict[Segment, Segment]:
    old_names, new_names = ({next(_endings(each)): each for each in some} for some in (olds, news))
    pairs = [(new_names[key], old) for old in olds for key in _endings(old) if key in new_names]
    pairs += [(new, old_names[key]) for new in news for key in _endings(new) if key in old_names]
    choices = defaultdict(list)
    for new, old in pairs:
        choices[new].append(old)
    return {new: some[0] for new, some in choices.items() if len(some) == 1}


def _by_values(
    old_root: Path, olds: Sequence[Segment], new_root: Path, news: Sequence[Segment]
) -> dict[Segment, Segment]:
    alike = defaultdict(list)
    for old in olds:
        alike[old.dtype, old.nbytes].append(old)
    found, samples = {}, dict[tuple[str, int], Any]()
    for new in (each for each in news if each.nbytes and (each.dtype, each.nbytes) in alike):
        if (kind := (new.dtype, new.nbytes)) not in samples:
            samples[kind] = np.stack([_sample(old_root, old) for old in alike[kind]])
        agreement = (samples[kind] == _sample(new_root, new)).mean(axis=1)
        if agreement.max() > 0.6:  # unrelated floats agree in sign and highest bits in a quarter of the cases
            found[new] = alike[kind][int(agreement.argmax())]
    return found


def _sample(root: Path, segment: Segment) -> Any:
    size = itemsize(segment.dtype)
    count = min(_SAMPLED, segment.nbytes // size)
    start = segment.start + (segment.nbytes // size - count) // 2 * size
    return np.fromfile(root / segment.file, np.uint8, count * size, offset=start)[size - 1 :: size]


def why_large(nbytes: Mapping[Segment, int], bases: Mapping[Segment, Segment]) -> str | None:
    """Returns the main cause if a patch saves little; ``nbytes`` has its bytes for each new segment."""
    total, spent = sum(each.nbytes for each in nbytes), sum(nbytes.values())
    if spent <= _LARGE * total:
        return None
    causes = defaultdict(list)
    for each in nbytes:
        base = bases.get(each)
        if each.tensor is None:
            causes["files"].append(each)
        elif base is None or base.dtype != each.dtype or base.nbytes != each.nbytes:
            causes["new" if base is None else "cast" if base.dtype != each.dtype else "resized"].append(each)
        else:
            causes["changed"].append(each)
    cause = max(causes, key=lambda name: sum(nbytes[each] for each in causes[name]))
    largest = max(causes[cause], key=nbytes.__getitem__)
    some = f"{len(causes[cause])} tensor{'s' * (len(causes[cause]) > 1)}, such as {largest.tensor!r}"
    match cause:
        case "files":
            text = f"headers and files other than safetensors, such as {largest.file!r}, are new or changed"
        case "new":
            text = f"the old checkpoint has no match by name or values for {some}; is it the right base?"
        case "cast":
            before = bases[largest].dtype
            text = f"the dtype went from {before} to {largest.dtype} in {some}; save the new one as {before}"
        case "resized":
            text = f"the size has changed in {some}"
        case _:
            text = f"most values have changed in {some}"
            if largest.dtype == "float32":
                text += "; float32 keeps every small step, so if receivers use bfloat16, save both as that"
    return f"the patch is {spent / total:.0%} of the new checkpoint: {text}"
