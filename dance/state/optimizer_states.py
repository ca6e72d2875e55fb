"""Saves and loads objects of a script so that the state of an optimizer keeps its layout and dtype.

`Optimizer.load_state_dict` casts every tensor to the dtype of its parameter, which rounds the float32 state
of a bfloat16 weight. And it leaves the layout as it was saved, but fused optimizers need that of the
parameter: CUDA's raise otherwise, and the CPU's mix up the elements.

So a loaded tensor takes the dtype and the layout of its parameter, unless the saved state notes that it had
its own. The usual state needs no such note, and is just the result of ``state_dict``.

Up to version 0.7 all tensors were stored contiguous, and without notes. Only torch's own optimizers and fused
ones are known to follow the parameter's layout, so for others such a tensor stays contiguous.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer

_LOG = logging.getLogger("dance.distributed")
# The keys of the notes, which list paths. They are tuples, which no checkpoint library flattens.
_OWN_DTYPES = "dance_own_dtypes"
_OWN_LAYOUTS = "dance_own_layouts"


@runtime_checkable
class Stateful(Protocol):
    """An object of the script that can be saved, such as a scheduler. Its state may have any type."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


@dataclass(frozen=True)
class _Slot:
    """The place of a tensor in the state of a parameter. ``path`` begins with that parameter's position."""

    path: str
    container: Any
    key: object

    @property
    def tensor(self) -> Tensor:
        tensor: Tensor = self.container[self.key]
        return tensor

    def replace(self, tensor: Tensor) -> None:
        self.container[self.key] = tensor


def save_state(target: Any) -> Any:
    """Returns ``target.state_dict()``; for an optimizer with the notes that `load_state` needs."""
    state = target.state_dict()
    if not _is_optimizer(target):
        return state
    own_dtypes = []
    own_layouts = []
    for param, slot in _iterate_saved(target, state):
        if slot.tensor.dtype != param.dtype:
            own_dtypes.append(slot.path)
        if _has_other_strides(slot.tensor, param):
            own_layouts.append(slot.path)
    if own_dtypes:
        state = {**state, _OWN_DTYPES: tuple(own_dtypes)}
    if own_layouts or _has_unknown_layouts(target):
        state = {**state, _OWN_LAYOUTS: tuple(own_layouts)}
    return state


def load_state(target: Any, state: Any) -> None:
    """Loads a result of `save_state`, or of ``state_dict``, into ``target``."""
    if not _is_optimizer(target) or not isinstance(state, dict):
        target.load_state_dict(state)
        return
    own_dtypes = set(state.get(_OWN_DTYPES, ()))
    own_layouts = set(state.get(_OWN_LAYOUTS, ()))
    plain_state = {key: value for key, value in state.items() if key not in (_OWN_DTYPES, _OWN_LAYOUTS)}
    uncast = {slot.path: slot.tensor for _, slot in _iterate_saved(target, state) if slot.path in own_dtypes}
    if _OWN_LAYOUTS not in state and _has_unknown_layouts(target):
        own_layouts = _keep_contiguous(target, state)
    target.load_state_dict(plain_state)
    if _is_fused(target):
        own_layouts.clear()
    for position, param in enumerate(_list_params(target.param_groups)):
        for slot in _iterate_slots(target.state.get(param), str(position)):
            if slot.path in uncast and slot.tensor.dtype == param.dtype:
                slot.replace(uncast[slot.path].to(slot.tensor.device))
            if slot.path not in own_layouts and _has_other_strides(slot.tensor, param):
                like_param = torch.empty_like(param, dtype=slot.tensor.dtype, device=slot.tensor.device)
                slot.replace(like_param.copy_(slot.tensor))


def _is_fused(optimizer: Optimizer) -> bool:
    return any(group.get("fused") for group in optimizer.param_groups)


def _has_unknown_layouts(optimizer: Optimizer) -> bool:
    """Returns whether only a note can tell if the state is contiguous, or laid out as the parameters are."""
    if _is_fused(optimizer) or type(optimizer).step.__module__.startswith("torch."):
        return False
    params = _list_params(optimizer.param_groups)
    return any(param.layout == torch.strided and not param.is_contiguous() for param in params)


def _keep_contiguous(optimizer: Optimizer, state: Mapping[str, object]) -> set[str]:
    """Returns the paths of the tensors that are contiguous unlike their parameters, and tells the user."""
    paths = set()
    for param, slot in _iterate_saved(optimizer, state):
        if _has_other_strides(slot.tensor, param) and slot.tensor.is_contiguous():
            paths.add(slot.path)
    if paths:
        _LOG.warning(
            "dance: the state of %s stays contiguous, as it was stored, although its parameters are not. If "
            'its kernels need their layout, set optimizer.param_groups[0]["fused"] = True before the resume',
            type(optimizer).__name__,
        )
    return paths


def _is_optimizer(target: object) -> bool:
    """Wrappers may inherit from `Optimizer` without its constructor, and then lack its attributes."""
    return isinstance(target, Optimizer) and hasattr(target, "state") and hasattr(target, "param_groups")


def _list_params(groups: Any) -> list[Any]:
    return [param for group in groups for param in group["params"]]


def _iterate_saved(optimizer: Optimizer, state: Any) -> Iterator[tuple[Tensor, _Slot]]:
    """Yields the tensors of a saved state with their parameters; none if it has not the form of torch's."""
    if not isinstance(state, Mapping) or not state.keys() >= {"state", "param_groups"}:
        return
    pairs = zip(_list_params(optimizer.param_groups), _list_params(state["param_groups"]), strict=False)
    for position, (param, number) in enumerate(pairs):
        for slot in _iterate_slots(state["state"].get(number), str(position)):
            yield param, slot


def _iterate_slots(container: object, path: str) -> Iterator[_Slot]:
    """Yields the tensors in nested dictionaries and lists, except counts of steps, which torch keeps."""
    items: list[tuple[object, object]] = []
    if isinstance(container, dict):
        items = list(container.items())
    elif isinstance(container, list):
        items = list(enumerate(container))
    for key, value in items:
        if not isinstance(value, Tensor):
            yield from _iterate_slots(value, f"{path}/{key}")
        elif key != "step":
            yield _Slot(f"{path}/{key}", container, key)


def _has_other_strides(tensor: Tensor, param: Tensor) -> bool:
    """Returns whether a plain tensor has the shape of ``param``, but not its strides."""
    is_plain = type(tensor) is Tensor and tensor.layout == param.layout == torch.strided
    return is_plain and tensor.shape == param.shape and tensor.stride() != param.stride()
