"""Converts the hook's pickles from earlier releases on loading, and the residuals of version 0.1."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from dance.codecs.feedback import ErrorFeedback
from dance.ddp.buckets import is_permuted


class Stacks:
    """Up to version 0.13, held the factors in a pickle of `LowRank`, stacked by tuples of names."""

    _stacks: dict[tuple[str, ...], torch.Tensor]

    def unstack(self) -> dict[str, torch.Tensor]:
        return {
            name: row for names, stack in self._stacks.items() for name, row in zip(names, stack, strict=True)
        }


def convert_low_rank(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the factors in the attributes of a pickled `LowRank`."""
    factors = {name: attributes.get(name, {}) for name in ("_factors", "_before")}
    return {
        name: stored.unstack() if isinstance(stored, Stacks) else stored for name, stored in factors.items()
    }


def convert_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the arguments in a pickle, which had two more up to version 0.13."""
    return {name: value for name, value in options.items() if name not in ("start_step", "residual_dtype")}


def order_by_shape(residuals: ErrorFeedback, parameters: Mapping[str, torch.Tensor]) -> None:
    """Brings residuals from the order of memory into that of their shapes."""
    snapshot = residuals.state_dict()
    for name, residual in snapshot["residuals"].items():
        param = parameters[name]
        if is_permuted(param):
            flat_residual = residual.view(-1)
            flat_residual.copy_(flat_residual.as_strided(param.shape, param.stride()).reshape(-1))
    residuals.load_state_dict(snapshot)
