"""Helpers for the state of a node, which is a flat dict of tensors with dotted names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from dance.gan.builtin.models.painter import Fit

# The prefixes of the buffers and frozen parameters of a node's generator and discriminator.
G_STATE = "g_state."
D_STATE = "d_state."
# The prefixes of the Gaussians of a painter, and of those that are a generator by themselves.
SKETCHES = "sketch."
FITS = "fit."

State = tuple[dict[str, Tensor], dict[str, Any]]  # a node's tensors, and its values for JSON


def add_prefix(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the entries of `state` with `prefix` before their names; `strip_prefix` removes it."""
    return {prefix + name: tensor for name, tensor in state.items()}


def strip_prefix(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the entries of `state` whose names start with `prefix`, with that prefix removed."""
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}


def has_valid_values(name: str, tensor: Tensor) -> bool:
    """Returns whether an entry of a node's state is finite; a buffer, such as a mask, may hold infinity."""
    if G_STATE in name or D_STATE in name:
        return not tensor.isnan().any()
    return bool(tensor.isfinite().all())


def flatten_fits(prefix: str, fits: Mapping[int, Fit]) -> dict[str, Tensor]:
    """Flattens the Gaussians of several nodes into entries named PREFIX, then "NODE.NAME"."""
    state: dict[str, Tensor] = {}
    for node, fit in fits.items():
        state |= add_prefix(f"{prefix}{node}.", fit)
    return state


def unflatten_fits(prefix: str, state: Mapping[str, Tensor]) -> dict[int, Fit]:
    """Returns the Gaussians in the order of their nodes, from the entries that `flatten_fits` made."""
    nodes = {int(name.partition(".")[0]) for name in strip_prefix(prefix, state)}
    return {node: strip_prefix(f"{prefix}{node}.", state) for node in sorted(nodes)}
