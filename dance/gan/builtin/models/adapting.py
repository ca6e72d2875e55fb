"""Adapts a user's network to the shapes that a run uses, which it finds by trial forward passes.

A run calls generators with noise (n, latent) and expects images (n, c, h, w). It calls discriminators with
such images and expects logits (n, 1). Hooks reshape inputs and outputs and undo a final Sigmoid, so that the
module keeps its class and the names in its state_dict.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dance.gan.builtin.config.settings import USE_ATTACH
from dance.gan.builtin.models.copies import copy_module
from dance.gan.builtin.models.custom import describe_model, factory_named
from dance.gan.builtin.models.layers import NetShape
from dance.gan.common.torch_defaults import seeded

Role = Literal["generator", "discriminator"]

# Autograd's names of the operations that leave all values as they are.
_RESHAPES = ("View", "UnsafeView", "Reshape", "Squeeze", "Unsqueeze", "Clone", "Alias", "Permute")
# The square of the least probability, in a penalty's second derivative, is still a normal float32.
_MIN_PROBABILITY = 1e-12
_MAX_PROBABILITY = 1 - 2.0**-24


@dataclass(frozen=True)
class _Input:
    """A forward pre-hook that reshapes each sample of the first argument."""

    shape: tuple[int, ...]

    def __call__(self, module: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        return inputs[0].reshape(-1, *self.shape), *inputs[1:]


@dataclass(frozen=True)
class _Output:
    """A forward hook that reshapes each sample, and may turn probabilities back into logits."""

    shape: tuple[int, ...]
    probabilities: bool

    def __call__(self, module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        output = output.reshape(-1, *self.shape)
        return output.clamp(_MIN_PROBABILITY, _MAX_PROBABILITY).logit() if self.probabilities else output


def example_inputs(role: Role, shape: NetShape, batch: int) -> list[Tensor]:
    """Returns random arguments for a network: noise or images, and labels if it takes any."""
    rng = torch.Generator().manual_seed(0)
    batch_size = max(2, batch)  # BatchNorm needs two samples
    if role == "generator":
        samples = torch.randn(batch_size, shape.latent, generator=rng)
    else:
        samples = torch.randn(batch_size, *shape.image, generator=rng).tanh()
    if not shape.classes:
        return [samples]
    labels = torch.arange(batch_size) % shape.classes
    return [samples, labels]


def last_operation(output: Tensor) -> str:
    """Returns the name of the last operation that changed a tensor's values, such as "Sigmoid", or ""."""
    node = output.grad_fn
    while node is not None:
        operation, _, _ = node.name().partition("Backward")
        if operation not in _RESHAPES:
            return operation
        node, _ = node.next_functions[0]
    return ""


def build_adapted(factory_name: str, role: Role, shape: NetShape, batch: int) -> nn.Module:
    """Returns a new copy of a custom network, which takes and returns the shapes that a run uses.

    `factory_name` is a name such as "module:function". Raises ValueError, with the remedy, if no reshaping
    makes the network fit.
    """
    description = describe_model(factory_name, role)
    inputs = tuple(example_inputs(role, shape, batch))
    module = _build_copy(factory_name, description, shape)

    output_shape: tuple[int, ...]
    if role == "generator":
        fallback_hook = _Input((shape.latent, 1, 1))  # convolutions take noise as maps of one pixel
        output_shape = shape.image
    else:
        fallback_hook = _Input((math.prod(shape.image),))  # perceptrons take images as rows
        output_shape = (1,)

    errors = []
    for input_hook in (None, fallback_hook):
        trial_module = copy_module(module)
        trial_inputs = inputs if input_hook is None else input_hook(trial_module, inputs)
        try:
            output = _try_forward(trial_module, trial_inputs, role, output_shape)
        except ValueError as error:
            errors.append(error)
            continue
        if any(is_lazy(parameter) for parameter in module.parameters()):
            module = trial_module  # the trial has materialized the lazy parameters
        if input_hook is not None:
            module.register_forward_pre_hook(input_hook)
        ends_in_sigmoid = role == "discriminator" and last_operation(output) == "Sigmoid"
        if ends_in_sigmoid or output.shape[1:] != output_shape:
            module.register_forward_hook(_Output(output_shape, probabilities=ends_in_sigmoid))
        return module

    # Report the trial that got furthest. An error without a cause means that the forward pass succeeded.
    output_errors = [error for error in errors if error.__cause__ is None]
    best_error = output_errors[0] if output_errors else errors[0]
    raise ValueError(f"{description}: {best_error}") from best_error.__cause__


def _build_copy(factory_name: str, description: str, shape: NetShape) -> nn.Module:
    """Calls the factory, checks its module and returns a copy on the CPU.

    The copy is needed because a factory may return the same module in every call. Errors begin with
    `description`.
    """
    try:
        module: object = factory_named(factory_name)(shape)
    except TypeError as error:
        raise ValueError(
            f"{description}: cannot be built from a NetShape ({error}); give a built module, or a function "
            "such as lambda shape: MyNetwork(shape.latent)"
        ) from error
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        module = module.module
    if not isinstance(module, nn.Module):
        raise ValueError(f"{description}: the function returns {type(module).__name__}; return an nn.Module")
    for layer_name, layer in module.named_modules():
        if isinstance(layer, nn.SyncBatchNorm):
            raise ValueError(
                f"{description}: {layer_name!r} would wait for other nodes; use BatchNorm, not SyncBatchNorm"
            )
    for name, value in module.state_dict().items():
        if not isinstance(value, Tensor):
            raise ValueError(f"{description}: its state {name!r} is no tensor; keep it with register_buffer")
    if not any(parameter.requires_grad for parameter in module.parameters()):
        raise ValueError(f"{description} has no parameters to train; call .requires_grad_(True) on some")
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and parameter.dtype != torch.float32:
            raise ValueError(
                f"{description}: parameter {name!r} is {parameter.dtype}; call .float() on the module"
            )
    try:
        return copy_module(module).cpu()
    except (TypeError, RuntimeError) as error:
        raise ValueError(
            f"{description}: every node needs its own copy, and copy.deepcopy fails ({error}); keep that "
            "object outside of the module"
        ) from error


def _try_forward(
    module: nn.Module, inputs: tuple[Tensor, ...], role: Role, output_shape: tuple[int, ...]
) -> Tensor:
    """Returns the module's output. Raises ValueError if it fails, or a sample cannot fit `output_shape`."""
    batch_size = len(inputs[0])
    input_text = str(tuple(inputs[0].shape))
    if len(inputs) > 1:
        input_text += " and labels"
    if role == "generator":
        input_hint = "noise (--latent is the length of the noise)"
        output_remedy = "change its last layer, or the images by --image-size and --image-channels"
    else:
        input_hint = "images (--image-size resizes them)"
        output_remedy = f"return one logit for each image, such as .flatten(1).mean(1), or {USE_ATTACH}"

    try:
        # The graph shows a discriminator's last operation; a generator may be loaded only to sample.
        with seeded(torch.initial_seed()), torch.set_grad_enabled(role == "discriminator"):
            output: object = module(*inputs)
    except Exception as error:  # a user's forward may raise anything
        raise ValueError(
            f"cannot take {input_text}: {error}; it is called with a batch of {input_hint}, and with labels "
            f"only under --conditional; for other inputs {USE_ATTACH}"
        ) from error
    if not isinstance(output, Tensor):
        raise ValueError(f"returns a {type(output).__name__}; return one tensor, or for more {USE_ATTACH}")
    if output.shape[:1] != (batch_size,) or not _can_reshape(output.shape[1:], output_shape):
        batch_shape = (batch_size, *output_shape)
        raise ValueError(
            f"{input_text} gives {tuple(output.shape)}; it must give {batch_shape}: {output_remedy}"
        )
    return output


def _can_reshape(shape: tuple[int, ...], target_shape: tuple[int, ...]) -> bool:
    """Returns whether `shape` is the target or its flat form, apart from axes of length 1.

    Other shapes of the same size, such as channels last, order their elements differently.
    """
    sizes = [size for size in shape if size != 1]
    target_sizes = [size for size in target_shape if size != 1]
    return sizes == target_sizes or sizes == [math.prod(target_shape)]
