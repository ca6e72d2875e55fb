"""Saves and restores the global random number generators of Python, NumPy and torch."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

# The keys are "python", "numpy", "cpu" and the type of the accelerator, if any. That last key is not known in
# advance, which a TypedDict cannot express.
type RandomState = dict[str, Any]


def get_random_state(device: torch.device) -> RandomState:
    """Returns the states of all generators as tensors and plain values, which need no pickle to be stored."""
    version, python_words, cached_gaussian = random.getstate()
    algorithm, numpy_words, *numpy_scalars = np.random.get_state()  # noqa: NPY002 - scripts use it
    python_tensor = torch.tensor(python_words, device="cpu")
    numpy_tensor = torch.tensor(np.asarray(numpy_words, np.int64), device="cpu")
    state = {
        "python": [version, python_tensor, cached_gaussian],
        "numpy": [algorithm, numpy_tensor, *numpy_scalars],
        "cpu": torch.get_rng_state(),
    }
    if device.type != "cpu":
        state[device.type] = torch.get_device_module(device).get_rng_state(device)
    return state


def set_random_state(state: RandomState, device: torch.device) -> None:
    """Restores the generators that ``state`` has. The state of another type of accelerator is ignored."""
    if "python" in state:
        version, python_tensor, cached_gaussian = state["python"]
        random.setstate((version, tuple(python_tensor.tolist()), cached_gaussian))
    if "numpy" in state:
        algorithm, numpy_tensor, *numpy_scalars = state["numpy"]
        np.random.set_state((algorithm, numpy_tensor.tolist(), *numpy_scalars))  # noqa: NPY002
    if "cpu" in state:
        torch.set_rng_state(state["cpu"].cpu())
    if device.type != "cpu" and device.type in state:
        torch.get_device_module(device).set_rng_state(state[device.type].cpu(), device)


def find_advanced_generators(before: RandomState, after: RandomState) -> set[str]:
    """Returns the keys of ``before`` whose generators have been drawn from."""
    return {name for name, state in before.items() if not _is_equal(state, after.get(name, state))}


def _is_equal(first: object, second: object) -> bool:
    if isinstance(first, torch.Tensor) and isinstance(second, torch.Tensor):
        return torch.equal(first.cpu(), second.cpu())
    if isinstance(first, list) and isinstance(second, list):
        return all(map(_is_equal, first, second))
    return first == second
