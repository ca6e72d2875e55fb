"""Tells a script that resumes by itself which sectors its networks were trained with.

dance's own states record that. A script that saves only networks and optimizers gets a *sector mark*: an
entry in the first parameter group of each optimizer's ``state_dict``, which ``load_state_dict`` brings back.
Versions 0.5 and 0.6 wrote none, and differ in their sectors, so for their optimizers the script must tell.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal, cast
from weakref import WeakKeyDictionary

from torch.optim.optimizer import Optimizer, StateDict

from dance.gan.noise.sectors import Sectors

type SectorKind = Literal["directions", "halves"]

_KEY = "dance_sectors"
_SECTORS: WeakKeyDictionary[Optimizer, Sectors] = WeakKeyDictionary()  # of the latest run of each


def put_words(group: dict[str, Any], key: str, words: Iterable[str]) -> None:
    """Adds an entry to a group of an optimizer's state, as the keys of empty dictionaries.

    `torch.distributed.checkpoint.load` demands a stored value for every value in the present state, so a
    plain one would refuse each checkpoint that lacks it. Empty dictionaries have no values.
    """
    group[key] = {word: {} for word in words}


def take_words(group: dict[str, Any], key: str) -> list[str]:
    """Removes such an entry, and returns its words. Up to version 0.13 it was a string."""
    entry = group.pop(key, "")
    return entry.split() if isinstance(entry, str) else list(entry)


def take_mark(optimizers: Iterable[Optimizer]) -> SectorKind | None:
    """Returns the kind of sectors that ``optimizers`` were trained with, and removes their loaded marks."""
    kind: SectorKind | None = None
    for optimizer in optimizers:
        # In the group it would pass for a hyperparameter.
        loaded_kinds = take_words(optimizer.param_groups[0], _KEY)
        if optimizer in _SECTORS:
            kind = kind or _get_kind(optimizer)
        if loaded_kinds:
            kind = cast(SectorKind, loaded_kinds[0])
    return kind


def mark_optimizers(optimizers: Iterable[Optimizer], sectors: Sectors) -> None:
    """Marks all later states of ``optimizers``, also those that the script saves after the run."""
    for optimizer in optimizers:
        if optimizer not in _SECTORS:
            optimizer.register_state_dict_post_hook(_add_mark)
        _SECTORS[optimizer] = sectors


def drop_mark(state: StateDict) -> StateDict:
    """Returns the ``state`` of an optimizer without its mark, for dance's own states."""
    state["param_groups"][0].pop(_KEY, None)
    return state


def _get_kind(optimizer: Optimizer) -> SectorKind:
    return "halves" if _SECTORS[optimizer].is_halved else "directions"


def _add_mark(optimizer: Optimizer, state: StateDict) -> None:
    if optimizer in _SECTORS:  # a copy of the optimizer may have the hook too
        put_words(state["param_groups"][0], _KEY, [_get_kind(optimizer)])
