"""A module's parameters and gradients as two flat vectors, which nodes send, average and save."""

from __future__ import annotations

import torch
from torch import Tensor, nn


class FlatModule:
    """A module whose parameters and gradients are views into two flat float32 vectors, in name order.

    `theta` and `gradient` may be changed in place, but not between a forward pass and its `backward`, which
    would not notice; never rebind them. For example, ``FlatModule(nn.Linear(4, 2)).theta`` has 10 elements.

    Args:
        module: The module; its parameters move into `theta`.

    Raises:
        ValueError: It has persistent buffers, no parameters, or one that is frozen or not float32.
    """

    def __init__(self, module: nn.Module) -> None:
        _check(module)
        self.module = module
        self._names, self._parameters = zip(*sorted(module.named_parameters()), strict=True)
        self.sizes = [parameter.numel() for parameter in self._parameters]
        self.gradient = torch.zeros(sum(self.sizes), device=self._parameters[0].device)
        parts = torch.split(self.gradient, self.sizes)
        self._gradients = [part.view_as(each) for each, part in zip(self._parameters, parts, strict=True)]
        self.move_to(torch.cat([parameter.detach().reshape(-1) for parameter in self._parameters]))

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
    parameters = set(dict(module.named_parameters(remove_duplicate=False)))
    hidden = sorted(set(module.state_dict()) - parameters)
    if hidden:
        # BatchNorm's statistics, or the vectors of torch's spectral_norm, which would not be averaged.
        raise ValueError(
            f"model {name}: {hidden[0]!r} is state but no parameter, so nodes would neither average nor save "
            "it; use LayerNorm or GroupNorm in place of BatchNorm (or track_running_stats=False), and "
            "dance.gan.models.SpectralLinear and SpectralConv2d in place of torch's spectral_norm"
        )
    for parameter_name, parameter in module.named_parameters():
        if parameter.dtype != torch.float32 or not parameter.requires_grad:
            raise ValueError(
                f"model {name}: parameter {parameter_name!r} is {parameter.dtype}, requires_grad "
                f"{parameter.requires_grad}; every parameter must be float32 and trained"
            )
    if not parameters:
        raise ValueError(f"model {name} has no parameters; there is nothing to train")
