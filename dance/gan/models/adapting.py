"""Fits a user's module to the calls of a run, by trying it: its shapes, and a final Sigmoid.

Hooks make the changes, so that the module keeps its class and the names in its state_dict.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dance.gan.config.settings import USE_ATTACH
from dance.gan.models.copies import copied
from dance.gan.models.custom import factory_named, model_named
from dance.gan.models.layers import NetShape
from dance.gan.models.torch_defaults import seeded

Role = Literal["generator", "discriminator"]

_RESHAPES = ("View", "UnsafeView", "Reshape", "Squeeze", "Unsqueeze", "Clone", "Alias", "Permute")
# The square of the least probability, in a penalty's second derivative, is still a normal float32.
_LEAST, _MOST = 1e-12, 1 - 2.0**-24


@dataclass(frozen=True)
class _Input:
    """A forward pre-hook that reshapes each sample of the first argument."""

    shape: tuple[int, ...]

    def __call__(self, module: nn.Module, given: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        return given[0].reshape(-1, *self.shape), *given[1:]


@dataclass(frozen=True)
class _Output:
    """A forward hook that reshapes each sample, and may turn probabilities back into logits."""

    shape: tuple[int, ...]
    probabilities: bool

    def __call__(self, module: nn.Module, given: tuple[Tensor, ...], output: Tensor) -> Tensor:
        output = output.reshape(-1, *self.shape)
        return output.clamp(_LEAST, _MOST).logit() if self.probabilities else output


def examples(role: Role, shape: NetShape, batch: int, seed: int = 0) -> list[Tensor]:
    """Returns random arguments for a network: noise or images, and labels if it takes any."""
    random, count = torch.Generator().manual_seed(seed), max(2, batch)
    sample = (shape.latent,) if role == "generator" else shape.image
    first = torch.randn(count, *sample, generator=random)
    labels = [torch.arange(count) % shape.classes] if shape.classes else []
    return [first if role == "generator" else first.tanh(), *labels]


def last_operation(output: Tensor) -> str:
    """Returns the name of the last operation that changed the values of a tensor, such as "Sigmoid"."""
    node: Any = output.grad_fn
    while node is not None and node.name().partition("Backward")[0] in _RESHAPES:
        node = node.next_functions[0][0]
    return "" if node is None else str(node.name().partition("Backward")[0])


def adapted(text: str, role: Role, shape: NetShape, batch: int) -> nn.Module:
    """Returns a new copy of the custom network `text`, which takes and returns the shapes that a run uses.

    Raises ValueError, with the remedy, if no change of shapes can achieve that.
    """
    if torch.empty(0).is_meta:  # only its parameters are counted
        return factory_named(text)(shape)
    name, given = model_named(text, role), examples(role, shape, batch)
    module = _built(text, name, shape)
    # Convolutions take noise as maps of one pixel, and perceptrons take images as rows.
    other = _Input((shape.latent, 1, 1) if role == "generator" else (math.prod(shape.image),))
    wanted = shape.image if role == "generator" else (1,)
    failures = []
    for reshape in (None, other):
        trial = copied(module)
        try:
            output = _tried(trial, given if reshape is None else [*reshape(trial, (*given,))], role, wanted)
        except ValueError as error:
            failures.append(error)
            continue
        if any(map(is_lazy, module.parameters())):  # the trial has created them
            module = trial
        if reshape is not None:
            module.register_forward_pre_hook(reshape)
        probabilities = role == "discriminator" and last_operation(output) == "Sigmoid"
        if probabilities or output.shape[1:] != wanted:
            module.register_forward_hook(_Output(wanted, probabilities))
        return module
    furthest = next((each for each in failures if each.__cause__ is None), failures[0])
    raise ValueError(f"{name}: {furthest}") from furthest.__cause__


def _built(text: str, name: str, shape: NetShape) -> nn.Module:
    """Returns a copy of the factory's module, which may be the same one in every call."""
    try:
        module: object = factory_named(text)(shape)
    except TypeError as error:
        raise ValueError(
            f"{name}: cannot be built from a NetShape ({error}); give a built module, or a function such as "
            "lambda shape: MyNetwork(shape.latent)"
        ) from error
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        module = module.module
    if not isinstance(module, nn.Module):
        raise ValueError(f"{name}: the function returns {type(module).__name__}; return an nn.Module")
    for layer, each in module.named_modules():
        if isinstance(each, nn.SyncBatchNorm):
            raise ValueError(
                f"{name}: {layer!r} would wait for other nodes; use BatchNorm, not SyncBatchNorm"
            )
    for parameter, each in module.named_parameters():
        if each.requires_grad and each.dtype != torch.float32:
            raise ValueError(f"{name}: parameter {parameter!r} is {each.dtype}; call .float() on the module")
    try:
        return copied(module).cpu()
    except (TypeError, RuntimeError) as error:
        raise ValueError(
            f"{name}: every node needs its own copy, and copy.deepcopy fails ({error}); keep that object "
            "outside of the module"
        ) from error


def _tried(module: nn.Module, given: list[Tensor], role: Role, wanted: tuple[int, ...]) -> Tensor:
    """Returns the module's output. Raises ValueError if it fails, or if no reshape makes the output fit."""
    count, what = len(given[0]), "noise" if role == "generator" else "images"
    takes = f"{tuple(given[0].shape)}{' and labels' * (len(given) > 1)}"
    try:
        # The graph shows a discriminator's last operation; a generator may be loaded only to sample.
        with seeded(torch.initial_seed()), torch.set_grad_enabled(role == "discriminator"):
            output: object = module(*given)
    except Exception as error:  # whatever a user's forward raises
        sizes = "--latent is the length of the noise" if role == "generator" else "--image-size resizes them"
        raise ValueError(
            f"cannot take {takes}: {error}; it is called with a batch of {what} ({sizes}), and with labels "
            f"only under --conditional; for other inputs {USE_ATTACH}"
        ) from error
    if not isinstance(output, Tensor):
        raise ValueError(f"returns a {type(output).__name__}; return one tensor, or for more {USE_ATTACH}")
    # Only axes of length 1 may differ, or all are flattened: other shapes of that size have another order.
    sides = [[side for side in each if side != 1] for each in (output.shape[1:], wanted)]
    if output.shape[:1] != (count,) or sides[0] not in (sides[1], [math.prod(wanted)]):
        remedy = "change its last layer, or the images by --image-size and --image-channels"
        if role == "discriminator":
            remedy = f"return one logit for each image, such as .flatten(1).mean(1), or {USE_ATTACH}"
        raise ValueError(f"{takes} gives {tuple(output.shape)}; it must give {(count, *wanted)}: {remedy}")
    return output
