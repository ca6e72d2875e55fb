"""A module's parameters and gradients as two flat vectors, which nodes send, average and save."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn


class FlatModule:
    """A module whose trained parameters and their gradients are views into two flat float32 vectors.

    The vectors are `theta` and `gradient`, and hold the parameters in the order of their names. They may be
    changed in place, but not between a forward pass and its `backward`, which would not notice. Never rebind
    them. For example, ``FlatModule(nn.Linear(4, 2)).theta`` has 10 elements.

    Args:
        module: The module; its parameters move into `theta`, unless they are frozen.

    Raises:
        ValueError: It has no parameter to train, one that is not float32, or state that is no tensor.
    """

    def __init__(self, module: nn.Module) -> None:
        _check_flattenable(module)
        self.module = module
        parameters = _trained_parameters(module)
        self._names = tuple(sorted(parameters))
        self._parameters = tuple(parameters[name] for name in self._names)
        parameter_ids = {id(parameter) for parameter in self._parameters}
        state_dict = module.state_dict(keep_vars=True)
        # The names of buffers and frozen parameters.
        self._others = [name for name, tensor in state_dict.items() if id(tensor) not in parameter_ids]
        self.sizes = [parameter.numel() for parameter in self._parameters]
        self.gradient = torch.zeros(sum(self.sizes), device=self._parameters[0].device)
        self._gradients = list(self.parts(self.gradient).values())
        self.theta = torch.cat([parameter.detach().reshape(-1) for parameter in self._parameters])
        for parameter, part in zip(self._parameters, self.parts(self.theta).values(), strict=True):
            parameter.data = part

    def state(self) -> dict[str, Tensor]:
        """Returns the rest of the module's state_dict, not copied: buffers and frozen parameters."""
        if not self._others:
            return {}
        state_dict = self.module.state_dict()  # not cached, because a forward pass may rebind a buffer
        return {name: state_dict[name] for name in self._others}

    def load(self, theta: Tensor, state: Mapping[str, Tensor]) -> None:
        """Copies the `theta` and the `state` of another module in. Raises ValueError if they do not fit."""
        current_state = self.state()
        current_shapes = {name: tensor.shape for name, tensor in current_state.items()}
        new_shapes = {name: tensor.shape for name, tensor in state.items()}
        if theta.shape != self.theta.shape or new_shapes != current_shapes:
            raise ValueError(
                f"model {type(self.module).__name__} has {len(self.theta):,} trained parameters and "
                f"{len(current_state)} other tensors, which do not fit the saved {theta.numel():,} and "
                f"{len(state)}; give the networks that the run was trained with"
            )
        self.theta.copy_(theta)
        for name, tensor in current_state.items():
            tensor.copy_(state[name])

    def place_of(self, parameter: Tensor) -> Tensor:
        """Returns the part of `gradient` that belongs to a parameter, in its shape."""
        parameter_ids = [id(candidate) for candidate in self._parameters]
        return self._gradients[parameter_ids.index(id(parameter))]

    def parts(self, flat: Tensor) -> dict[str, Tensor]:
        """Returns the parts of a vector like `theta`, as views of it in their parameters' shapes, by name."""
        pieces = zip(self._names, self._parameters, torch.split(flat, self.sizes), strict=True)
        return {name: piece.view_as(parameter) for name, parameter, piece in pieces}

    def backward(self, loss: Tensor, weight: Tensor | None = None) -> None:
        """Overwrites `gradient` with that of `loss`. `weight` is autograd's `grad_outputs` for `loss`."""
        grads = torch.autograd.grad(loss, self._parameters, weight, allow_unused=True)
        for grad_view, grad in zip(self._gradients, grads, strict=True):
            if grad is None:
                grad_view.zero_()
            else:
                grad_view.copy_(grad)


def _trained_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    return {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}


def _check_flattenable(module: nn.Module) -> None:
    name = type(module).__name__
    for key, value in module.state_dict().items():
        if not isinstance(value, Tensor):
            raise ValueError(f"model {name}: its state {key!r} is no tensor; keep it with register_buffer")
    parameters = _trained_parameters(module)
    for key, parameter in parameters.items():
        if parameter.dtype != torch.float32:
            raise ValueError(f"model {name}: parameter {key!r} is {parameter.dtype}; call .float() on it")
    if not parameters:
        raise ValueError(f"model {name} has no parameters to train; call .requires_grad_(True) on some")
