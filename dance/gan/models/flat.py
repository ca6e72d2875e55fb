"""A module's parameters and gradients as two flat vectors, which nodes send, average and save."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn


class FlatModule:
    """A module whose trained parameters and gradients are views into two flat float32 vectors, by name.

    `theta` and `gradient` may be changed in place, but not between a forward pass and its `backward`, which
    would not notice; never rebind them. For example, ``FlatModule(nn.Linear(4, 2)).theta`` has 10 elements.

    Args:
        module: The module; its parameters move into `theta`, unless they are frozen.

    Raises:
        ValueError: It has no parameter to train, one that is not float32, or state that is no tensor.
    """

    def __init__(self, module: nn.Module) -> None:
        _check(module)
        self.module = module
        trained = [(name, each) for name, each in sorted(module.named_parameters()) if each.requires_grad]
        self._names, self._parameters = zip(*trained, strict=True)
        moved, entries = {*map(id, self._parameters)}, module.state_dict(keep_vars=True)
        self._others = [name for name, each in entries.items() if id(each) not in moved]
        self.sizes = [parameter.numel() for parameter in self._parameters]
        self.gradient = torch.zeros(sum(self.sizes), device=self._parameters[0].device)
        parts = torch.split(self.gradient, self.sizes)
        self._gradients = [part.view_as(each) for each, part in zip(self._parameters, parts, strict=True)]
        self.move_to(torch.cat([parameter.detach().reshape(-1) for parameter in self._parameters]))

    def state(self) -> dict[str, Tensor]:
        """Returns the rest of the module's state_dict, not copied: buffers and frozen parameters."""
        entries = self.module.state_dict() if self._others else {}  # a forward pass may rebind a buffer
        return {name: entries[name] for name in self._others}

    def load(self, theta: Tensor, state: Mapping[str, Tensor]) -> None:
        """Copies the `theta` and the `state` of another module in. Raises ValueError if they do not fit."""
        own = self.state()
        shapes = [{name: each.shape for name, each in tensors.items()} for tensors in (own, state)]
        if theta.shape != self.theta.shape or shapes[0] != shapes[1]:
            raise ValueError(
                f"model {type(self.module).__name__} has {len(self.theta):,} trained parameters and "
                f"{len(own)} other tensors, which do not fit the saved {theta.numel():,} and {len(state)}; "
                "give the networks that the run was trained with"
            )
        self.theta.copy_(theta)
        for name, tensor in own.items():
            tensor.copy_(state[name])

    def place_of(self, parameter: Tensor) -> Tensor:
        """Returns the part of `gradient` that belongs to a parameter, in its shape."""
        return self._gradients[[*map(id, self._parameters)].index(id(parameter))]

    def parts(self, flat: Tensor) -> dict[str, Tensor]:
        """Returns the parts of a vector like `theta`, as views of it in their parameters' shapes, by name."""
        pieces = zip(self._names, self._parameters, torch.split(flat, self.sizes), strict=True)
        return {name: piece.view_as(parameter) for name, parameter, piece in pieces}

    def move_to(self, place: Tensor) -> None:
        """Makes the parameters views of `place`, such as a matrix row, which must already hold theta."""
        self.theta = place
        for parameter, part in zip(self._parameters, torch.split(place, self.sizes), strict=True):
            parameter.data = part.view_as(parameter)

    def backward(self, loss: Tensor, weight: Tensor | None = None) -> None:
        """Replaces `gradient` by that of `loss`, times `weight` of its shape."""
        found = torch.autograd.grad(loss, self._parameters, weight, allow_unused=True)
        for place, gradient in zip(self._gradients, found, strict=True):
            if gradient is None:
                place.zero_()
            else:
                place.copy_(gradient)


def _check(module: nn.Module) -> None:
    name = type(module).__name__
    for key, value in module.state_dict().items():
        if not isinstance(value, Tensor):
            raise ValueError(f"model {name}: its state {key!r} is no tensor; keep it with register_buffer")
    trained = {key: each for key, each in module.named_parameters() if each.requires_grad}
    for key, parameter in trained.items():
        if parameter.dtype != torch.float32:
            raise ValueError(f"model {name}: parameter {key!r} is {parameter.dtype}; call .float() on it")
    if not trained:
        raise ValueError(f"model {name} has no parameters to train; call .requires_grad_(True) on some")
