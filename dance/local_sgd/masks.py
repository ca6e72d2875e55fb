"""Finds the parameters of which a script prunes or freezes a part.

A coarse codec would spread its errors over that part, and any codec would round the move of a weight to zero.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import torch

from dance.local_sgd.model import TrackedModel
from dance.lowrank.masks import has_script_hook, is_pruned


def find_suspects(
    model: TrackedModel, names: Iterable[str], known_names: Collection[str], *, checks_weights: bool
) -> set[str]:
    """Returns those of ``names`` that are known or have a hook; with ``checks_weights``, or many zeros."""
    weights = model.weights()
    suspects = set()
    for name in names:
        is_evident = name in known_names or has_script_hook(model.trained[name])
        if is_evident or (checks_weights and is_pruned(weights[name])):
            suspects.add(name)
    return suspects


def find_newly_pruned(
    model: TrackedModel, names: Iterable[str], starts: Mapping[str, torch.Tensor]
) -> set[str]:
    """Returns those of ``names`` with a weight that is zero, unlike its start."""
    weights = model.weights()
    return {name for name in names if ((weights[name] == 0) & (starts[name] != 0)).any()}
