"""Finds the parameters of which a script prunes or freezes a part.

A coarse codec would spread its errors over that part, and any codec would round the move of a weight to zero.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import torch

from dance.local_sgd.model import TrackedModel
from dance.lowrank.masks import has_script_hook, is_pruned, take_sample


def find_suspects(
    model: TrackedModel,
    names: Iterable[str],
    starts: Mapping[str, torch.Tensor],
    known_names: Collection[str],
    *,
    checks_weights: bool,
) -> set[str]:
    """Returns those of ``names`` that are known or have a hook; with ``checks_weights``, or many zeros."""
    weights = model.weights()
    suspects = set()
    for name in names:
        is_evident = name in known_names or has_script_hook(model.trained[name])
        if is_evident or (checks_weights and _has_kept_zeros(weights[name], starts[name])):
            suspects.add(name)
    return suspects


def _has_kept_zeros(weights: torch.Tensor, start: torch.Tensor) -> bool:
    """A sparse codec leaves zeros in a layer that began with them, but only until its next step."""
    if not is_pruned(weights):
        return False
    return not torch.equal(take_sample(weights), take_sample(start).to(weights.dtype))


def find_newly_pruned(
    model: TrackedModel, names: Iterable[str], starts: Mapping[str, torch.Tensor]
) -> set[str]:
    """Returns those of ``names`` with a weight that is zero, unlike its start."""
    weights = model.weights()
    return {name for name in names if ((weights[name] == 0) & (starts[name] != 0)).any()}
