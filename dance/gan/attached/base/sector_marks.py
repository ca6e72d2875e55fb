"""Keeps the halved sectors of a script that resumes by itself, since its networks depend on them.

dance's own states record the sectors. A script that saves only networks and optimizers gets a *sector mark*:
an entry in the first group of each optimizer's ``state_dict``, which ``load_state_dict`` brings back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim.optimizer import Optimizer, StateDict

from dance.gan.noise.sectors import Sectors

_KEY = "dance_sectors"
_HALVES = "halves"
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


def take_mark(optimizers: Sequence[Optimizer]) -> bool:
    """Returns whether ``optimizers`` were trained with halves, and removes their loaded marks."""
    # In the group a mark would pass for a hyperparameter.
    marks = [take_words(optimizer.param_groups[0], _KEY) for optimizer in optimizers]
    return [_HALVES] in marks or any(map(_has_halves, optimizers))


def mark_optimizers(optimizers: Iterable[Optimizer], sectors: Sectors) -> None:
    """Marks all later states of ``optimizers``, also those that the script saves after the run."""
    for optimizer in optimizers:
        if optimizer not in _SECTORS:
            optimizer.register_state_dict_post_hook(_add_mark)
        _SECTORS[optimizer] = sectors


def _has_halves(optimizer: Optimizer) -> bool:
    return optimizer in _SECTORS and _SECTORS[optimizer].is_halved  # a copy of it may have the hook too


def _add_mark(optimizer: Optimizer, state: StateDict) -> None:
    if _has_halves(optimizer):
        put_words(state["param_groups"][0], _KEY, [_HALVES])
