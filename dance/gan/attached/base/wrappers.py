"""Saves the state that a wrapper keeps beside its optimizer's, such as the count of a warm-up.

Version 0.7 saved only the wrapper's ``state_dict``, and version 0.8 only that of the optimizer inside.
"""

from __future__ import annotations

import warnings

from torch.optim.optimizer import Optimizer, StateDict

from dance.base.packing import pack

_KEY = "dance_wrapper"
_TYPE_KEY = "dance_wrapper_type"
_TORCH_KEYS = {"state", "param_groups"}


def save_wrapper(wrapper: Optimizer) -> StateDict:
    """Returns the entries to add to the state of the inner optimizer; none if that is all there is."""
    if not (_defines(wrapper, "state_dict") and _defines(wrapper, "load_state_dict")):
        return {}
    try:
        state = wrapper.state_dict()
        if state.keys() <= _TORCH_KEYS:
            return {}
        pack(state, "its state")
    except Exception as error:  # the wrapper is the script's
        warnings.warn(
            f"attach: only the optimizer inside of {type(wrapper).__name__} is saved, because of {error!r}; "
            "let its state_dict return a dictionary of tensors and plain values",
            stacklevel=1,
        )
        return {}
    return {_KEY: state, _TYPE_KEY: type(wrapper).__name__}


def load_wrapper(wrapper: Optimizer, state: StateDict) -> None:
    """Gives ``wrapper`` its part of a saved ``state``. Load the inner optimizer afterwards."""
    if state.get(_TYPE_KEY) == type(wrapper).__name__:
        _load_or_warn(wrapper, state[_KEY])
        return
    own_keys = save_wrapper(wrapper).get(_KEY, {}).keys()
    if own_keys and own_keys <= state.keys():  # version 0.7
        _load_or_warn(wrapper, state)


def _load_or_warn(wrapper: Optimizer, state: StateDict) -> None:
    try:
        wrapper.load_state_dict(dict(state))
    except Exception as error:  # the wrapper is the script's
        warnings.warn(
            f"attach: only the optimizer inside of {type(wrapper).__name__} resumes, because of {error!r}; "
            "let its load_state_dict accept the result of its state_dict",
            stacklevel=1,
        )


def drop_wrapper(state: StateDict) -> StateDict:
    """Returns a saved ``state`` without the entries of `save_wrapper`."""
    return {key: value for key, value in state.items() if key not in (_KEY, _TYPE_KEY)}


def _defines(wrapper: Optimizer, name: str) -> bool:
    """The methods that a wrapper inherits from `Optimizer` need the constructor that it has skipped."""
    return getattr(type(wrapper), name, None) not in (None, getattr(Optimizer, name))
