"""A network's weights as files and messages have them: the trained ones as one vector, the others by name.

The vector holds the parameters in the order of their names. Files have flat dicts with dotted names.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from dance.gan.builtin.models.painter import Fit

# The prefix of the buffers and frozen parameters of a generator.
G_STATE = "g_state."
# The prefixes of the Gaussians of a painter, and of those that are a generator by themselves.
SKETCHES = "sketch."
FITS = "fit."


def list_trained(module: nn.Module) -> dict[str, nn.Parameter]:
    """Returns the parameters that are not frozen, in the order of the vector."""
    return {name: tensor for name, tensor in sorted(module.named_parameters()) if tensor.requires_grad}


def flatten(tensors: Iterable[Tensor]) -> Tensor:
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def read_weights(module: nn.Module) -> Tensor:
    """Returns a copy of the trained parameters."""
    return flatten(list_trained(module).values())


def split_weights(module: nn.Module, vector: Tensor) -> dict[str, Tensor]:
    """Returns views of ``vector`` in the shapes of the trained parameters, by name."""
    parameters = list_trained(module)
    parts = torch.split(vector, [parameter.numel() for parameter in parameters.values()])
    return {name: part.view(parameters[name].shape) for name, part in zip(parameters, parts, strict=True)}


def read_untrained(module: nn.Module) -> dict[str, Tensor]:
    """Returns the buffers and the frozen parameters, without copying them."""
    state = module.state_dict(keep_vars=True)
    is_trained = {name: isinstance(t, nn.Parameter) and t.requires_grad for name, t in state.items()}
    return {name: tensor.detach() for name, tensor in state.items() if not is_trained[name]}


@torch.no_grad()
def load_weights(module: nn.Module, vector: Tensor, untrained: Mapping[str, Tensor] | None = None) -> None:
    """Loads the results of `read_weights` and `read_untrained`. Raises ValueError if they do not fit."""
    parameters = list_trained(module)
    numel = sum(parameter.numel() for parameter in parameters.values())
    own = read_untrained(module)
    untrained = own if untrained is None else untrained
    shapes = {name: tensor.shape for name, tensor in own.items()}
    if vector.shape != (numel,) or shapes != {name: tensor.shape for name, tensor in untrained.items()}:
        raise ValueError(
            f"model {type(module).__name__} has {numel:,} trained parameters and {len(own)} other tensors, "
            f"which do not fit the saved {vector.numel():,} and {len(untrained)}; give the networks that the "
            "run was trained with"
        )
    for name, part in split_weights(module, vector).items():
        parameters[name].copy_(part)
    for name, tensor in own.items():
        tensor.copy_(untrained[name])


def add_prefix(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the entries of `state` with `prefix` before their names; `strip_prefix` removes it."""
    return {prefix + name: tensor for name, tensor in state.items()}


def strip_prefix(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the entries of `state` whose names start with `prefix`, with that prefix removed."""
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}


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
