"""Converts the states of optimizers' wrappers that earlier releases have saved."""

from __future__ import annotations

from collections.abc import Set

from torch.optim.optimizer import StateDict


def find_wrapper_state(state: StateDict, own_keys: Set[str]) -> StateDict | None:
    """Version 0.7 saved only the state of a wrapper with ``own_keys``, and 0.8 only that of its optimizer."""
    return state if own_keys and own_keys <= state.keys() else None
