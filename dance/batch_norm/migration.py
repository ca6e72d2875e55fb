"""Converts the states of earlier releases.

The offsets of version 0.7.0 are named by hashes of source text, so only the calls of the resumed run can take
them over. A layer has stored them in the order of their first calls, so each new call inherits the next one.
An offset then has two names until the sites exchange it under the new one; so no round is lost.
"""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Mapping
from typing import Any

from dance.batch_norm.names import MAX_REPEATS, CallName, is_moments, name_sums
from dance.batch_norm.offset import Offset
from dance.batch_norm.order import CallOrder

_MAX_IDLE_STEPS = 3  # of a regular call; under DDP a GAN's cycle has so many
_STAGES = [
    f"{kind} {number}{part}"
    for kind, number, part in itertools.product(("backward", "graph"), range(8), ("", " moments", " sums"))
]


def convert_layer(state: Mapping[str, Any], index: int, offsets: Mapping[int, Offset]) -> Any:
    """Returns the `LayerState` at ``index`` of a `NormState`. Version 0.7.0 has saved only ``offsets``."""
    if "layers" in state:
        layer = state["layers"][index]
    else:
        layer = {
            "order": CallOrder().state_dict(),
            "old_calls": _list_old_calls(offsets),
            "has_had_batch": False,
        }
    return {"matches_lines": False, "is_of_translator": False, **layer}


def _list_old_calls(offsets: Mapping[int, Offset]) -> list[int]:
    """Returns the names of the regular calls among a layer's stored ``offsets``."""
    regular = [name for name, offset in offsets.items() if offset.idle_steps <= _MAX_IDLE_STEPS]
    return [name for name in regular if is_moments(name)]


def inherit(call: CallName, old_calls: list[int], offsets: dict[int, Offset]) -> None:
    """Takes the next of ``old_calls`` that suits ``call``, and adds its ``offsets`` under the new names."""
    old_calls[:] = [name for name in old_calls if offsets[name].idle_steps <= 2 * _MAX_IDLE_STEPS]
    alike = [name for name in old_calls if _is_passive(name, offsets) == call.is_passive]
    if not alike:
        return
    old_name = alike[0]
    if call.repeat > 0 and not _is_repeat(old_name, offsets):  # steps of a critic had one name
        return
    old_calls.remove(old_name)
    new_name = call.encode()
    offsets[new_name] = offsets[old_name]
    for stage in _STAGES:
        if name_sums(old_name, stage) in offsets:
            offsets[name_sums(new_name, stage)] = offsets[name_sums(old_name, stage)]


def drop_old_name(name: int, offsets: dict[int, Offset]) -> None:
    """Leaves the offset of ``name`` none of the names that it had before that one."""
    first_name = next(other for other, offset in offsets.items() if offset is offsets[name])
    if first_name != name:
        del offsets[first_name]


def _is_passive(name: int, offsets: Mapping[int, Offset]) -> bool:
    return all(name_sums(name, stage) not in offsets for stage in _STAGES)


def _is_repeat(name: int, offsets: Mapping[int, Offset]) -> bool:
    """A name was the CRC of the repeat's number, seeded by the line. So the seed cancels in a difference."""
    differences = (zlib.crc32(bytes([repeat])) ^ zlib.crc32(bytes(1)) for repeat in range(1, MAX_REPEATS))
    return any((name ^ difference) | 1 in offsets for difference in differences)
