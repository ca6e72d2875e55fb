"""Finds the optimizer inside a wrapper, and saves the wrapper's own state, such as the count of a warm-up."""

from __future__ import annotations

from torch.optim.optimizer import Optimizer, StateDict

from dance.base.packing import pack

_KEY = "dance_wrapper"
_TYPE_KEY = "dance_wrapper_type"
_ERROR_KEY = "dance_wrapper_error"
_TORCH_KEYS = {"state", "param_groups"}


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Returns the optimizer inside a wrapper that passes its steps on.

    Those are the wrappers of Accelerate and Lightning, and any that takes no hooks, such as that of Opacus.
    """
    if type(optimizer).__module__.startswith(("accelerate.", "lightning", "pytorch_lightning.")):
        optimizer = getattr(optimizer, "optimizer", optimizer)
    if takes_hooks(optimizer):
        return optimizer
    inner = {value for value in getattr(optimizer, "__dict__", {}).values() if isinstance(value, Optimizer)}
    is_wrapper = len(inner) == 1 and hasattr(optimizer, "param_groups")  # a scheduler has an optimizer, too
    return unwrap_optimizer(inner.pop()) if is_wrapper else optimizer


def takes_hooks(optimizer: Optimizer) -> bool:
    """Many wrappers do not initialize their base class."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def check_wrapper(wrapper: Optimizer) -> None:
    """Raises ValueError if a checkpoint could not hold the state of ``wrapper``."""
    try:
        pack(_read_own_state(wrapper), "its state")
    except Exception as error:  # the wrapper is the script's
        raise ValueError(
            f"attach: the state of {type(wrapper).__name__} cannot be saved, because of {error!r}; let its "
            "state_dict return a dictionary of tensors and plain values, or pass the optimizer inside of it"
        ) from error


def _read_own_state(wrapper: Optimizer) -> StateDict:
    """Returns nothing if the state of the inner optimizer is all there is."""
    if not (_defines(wrapper, "state_dict") and _defines(wrapper, "load_state_dict")):
        return {}
    state = wrapper.state_dict()
    return {} if state.keys() <= _TORCH_KEYS else state


def save_wrapper(wrapper: Optimizer) -> StateDict:
    """Returns the entries to add to the state of the inner optimizer.

    A state that cannot be stored must not keep the networks from being saved or sent. `load_wrapper` refuses
    to resume without it.
    """
    try:
        check_wrapper(wrapper)
    except ValueError as error:
        return {_ERROR_KEY: str(error)}
    state = _read_own_state(wrapper)
    return {_KEY: state, _TYPE_KEY: type(wrapper).__name__} if state else {}


def load_wrapper(wrapper: Optimizer, state: StateDict) -> None:
    """Gives ``wrapper`` its part of a saved ``state``. Load the inner optimizer afterwards."""
    if _ERROR_KEY in state:
        raise ValueError(state[_ERROR_KEY])
    if state.get(_TYPE_KEY) == type(wrapper).__name__:
        _load(wrapper, state[_KEY])
    elif (own_keys := save_wrapper(wrapper).get(_KEY, {}).keys()) and own_keys <= state.keys():
        _load(wrapper, state)  # version 0.7 saved only the wrapper's state, and 0.8 only its optimizer's


def _load(wrapper: Optimizer, state: StateDict) -> None:
    try:
        wrapper.load_state_dict(dict(state))
    except Exception as error:  # the wrapper is the script's
        raise ValueError(
            f"attach: the state of {type(wrapper).__name__} cannot be loaded, because of {error!r}; let its "
            "load_state_dict accept the result of its state_dict, or pass the optimizer inside of it"
        ) from error


def drop_wrapper(state: StateDict) -> StateDict:
    """Returns a saved ``state`` without the entries of `save_wrapper`."""
    return {key: value for key, value in state.items() if key not in (_KEY, _TYPE_KEY, _ERROR_KEY)}


def _defines(wrapper: Optimizer, name: str) -> bool:
    """The methods that a wrapper inherits from `Optimizer` need the constructor that it has skipped."""
    return getattr(type(wrapper), name, None) not in (None, getattr(Optimizer, name))
