"""Finds the old tensor that each tensor of a new checkpoint is coded against, and says why a patch is large.

A wrong base only makes the patch larger, so renamed tensors are recognised by their values.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from dance.patches.elements import ByteArray, itemsize
from dance.patches.segments import Segment

_SAMPLE_NUMEL = 64
_MIN_AGREEMENT = 0.6  # unrelated floats agree in sign and highest bits in a quarter of the cases
_LARGE_SHARE = 0.4  # of the new checkpoint; without any base, a patch is about 0.7 to 0.8

_Cause = Literal["files", "new", "cast", "resized", "changed"]


class _TensorKey(NamedTuple):
    """Identifies a tensor, whichever file of its folder it is in."""

    folder: str
    name: str


def find_bases(
    old_root: Path, old_segments: Sequence[Segment], new_root: Path, new_segments: Sequence[Segment]
) -> dict[Segment, Segment]:
    """Returns the base of each new segment that has one: by name, by name without a prefix, or by values."""
    # `hf download` writes the time into .cache, so the receiver's differs.
    old_segments = [segment for segment in old_segments if ".cache" not in segment.file.split("/")]
    bases = _match_by_name(old_segments, new_segments)

    old_tensors = _list_unmatched_tensors(old_segments, set(bases.values()))
    new_tensors = _list_unmatched_tensors(new_segments, set(bases))
    bases.update(_match_by_suffix(old_tensors, new_tensors))

    old_tensors = _list_unmatched_tensors(old_tensors, set(bases.values()))
    new_tensors = _list_unmatched_tensors(new_tensors, set(bases))
    bases.update(_match_by_values(old_root, old_tensors, new_root, new_tensors))
    return bases


def _list_unmatched_tensors(segments: Sequence[Segment], matches: set[Segment]) -> list[Segment]:
    return [segment for segment in segments if segment.tensor is not None and segment not in matches]


def _get_key(segment: Segment) -> _TensorKey:
    assert segment.tensor is not None
    return _TensorKey(os.path.dirname(segment.file), segment.tensor)


def _list_suffix_keys(segment: Segment) -> list[_TensorKey]:
    """Returns the keys with the names "a.b.c", "b.c" and "c" for a tensor "a.b.c"."""
    folder, name = _get_key(segment)
    words = name.split(".")
    return [_TensorKey(folder, ".".join(words[start:])) for start in range(len(words))]


def _match_by_name(
    old_segments: Sequence[Segment], new_segments: Sequence[Segment]
) -> dict[Segment, Segment]:
    """Matches equal names in the same file, or else in the first file of the same folder that has them."""
    old_by_file = {(old.file, old.tensor): old for old in old_segments}
    old_by_key = {_get_key(old): old for old in reversed(old_segments) if old.tensor is not None}
    bases = {}
    for new in new_segments:
        base = old_by_file.get((new.file, new.tensor))
        if base is None and new.tensor is not None:
            base = old_by_key.get(_get_key(new))
        if base is not None:
            bases[new] = base
    return bases


def _match_by_suffix(
    old_tensors: Sequence[Segment], new_tensors: Sequence[Segment]
) -> dict[Segment, Segment]:
    """Matches tensors whose names have lost or gained a prefix, where there is only one candidate."""
    old_by_key = {_get_key(old): old for old in old_tensors}
    new_by_key = {_get_key(new): new for new in new_tensors}
    candidates = defaultdict(list)
    for old in old_tensors:
        for key in _list_suffix_keys(old):
            if key in new_by_key:
                candidates[new_by_key[key]].append(old)
    for new in new_tensors:
        for key in _list_suffix_keys(new):
            if key in old_by_key:
                candidates[new].append(old_by_key[key])
    return {new: bases[0] for new, bases in candidates.items() if len(bases) == 1}


def _match_by_values(
    old_root: Path, old_tensors: Sequence[Segment], new_root: Path, new_tensors: Sequence[Segment]
) -> dict[Segment, Segment]:
    """Matches each new tensor with the most similar old one of its dtype and size, if that is close."""
    candidates = defaultdict(list)
    for old in old_tensors:
        candidates[old.dtype, old.nbytes].append(old)
    old_samples: dict[tuple[str, int], ByteArray] = {}  # a row per candidate
    bases = {}
    for new in new_tensors:
        key = (new.dtype, new.nbytes)
        if new.nbytes == 0 or key not in candidates:
            continue
        if key not in old_samples:
            old_samples[key] = np.stack([_read_sample(old_root, old) for old in candidates[key]])
        agreement = (old_samples[key] == _read_sample(new_root, new)).mean(axis=1)
        if agreement.max() > _MIN_AGREEMENT:
            bases[new] = candidates[key][int(agreement.argmax())]
    return bases


def _read_sample(root: Path, segment: Segment) -> ByteArray:
    """Returns the most significant bytes of some elements in the middle of a tensor."""
    element_nbytes = itemsize(segment.dtype)
    numel = segment.nbytes // element_nbytes
    count = min(_SAMPLE_NUMEL, numel)
    offset = segment.start + (numel - count) // 2 * element_nbytes
    data = np.fromfile(root / segment.file, np.uint8, count * element_nbytes, offset=offset)
    return data[element_nbytes - 1 :: element_nbytes]  # little endian


def explain_large_patch(patch_nbytes: Mapping[Segment, int], bases: Mapping[Segment, Segment]) -> str | None:
    """Returns the main cause if a patch saves little; ``patch_nbytes`` has its bytes per new segment."""
    checkpoint_nbytes = sum(segment.nbytes for segment in patch_nbytes)
    total_nbytes = sum(patch_nbytes.values())
    if total_nbytes <= _LARGE_SHARE * checkpoint_nbytes:
        return None
    segments_by_cause = defaultdict(list)
    nbytes_by_cause: dict[_Cause, int] = defaultdict(int)
    for segment, nbytes in patch_nbytes.items():
        cause = _classify_change(segment, bases.get(segment))
        segments_by_cause[cause].append(segment)
        nbytes_by_cause[cause] += nbytes
    main_cause = max(nbytes_by_cause, key=lambda cause: nbytes_by_cause[cause])
    segments = segments_by_cause[main_cause]
    example = max(segments, key=lambda segment: patch_nbytes[segment])
    reason = _describe_cause(main_cause, len(segments), example, bases.get(example))
    return f"the patch is {total_nbytes / checkpoint_nbytes:.0%} of the new checkpoint: {reason}"


def _classify_change(segment: Segment, base: Segment | None) -> _Cause:
    if segment.tensor is None:
        return "files"
    if base is None:
        return "new"
    if base.dtype != segment.dtype:
        return "cast"
    if base.nbytes != segment.nbytes:
        return "resized"
    return "changed"


def _describe_cause(cause: _Cause, count: int, example: Segment, base: Segment | None) -> str:
    """Describes the change of ``count`` segments, of which ``example`` is coded against ``base``."""
    noun = "tensors" if count > 1 else "tensor"
    tensors = f"{count} {noun}, such as {example.tensor!r}"
    if cause == "files":
        return f"headers and files other than safetensors, such as {example.file!r}, are new or changed"
    if cause == "new":
        return f"the old checkpoint has no match by name or values for {tensors}; is it the right base?"
    if cause == "cast":
        assert base is not None
        return (
            f"the dtype went from {base.dtype} to {example.dtype} in {tensors}; "
            f"save the new one as {base.dtype}"
        )
    if cause == "resized":
        return f"the size has changed in {tensors}"
    text = f"most values have changed in {tensors}"
    if example.dtype == "float32":
        text += "; float32 keeps every small step, so if receivers use bfloat16, save both as that"
    return text
