"""Checks before training that the networks fit the images, and that custom ones can be trained.

The `_check_*` functions raise ValueError for a network that cannot work, and yield a warning for one that may
work badly. Nodes exchange only the trained parameters, not buffers or frozen ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import USE_ATTACH
from dance.gan.builtin.models import build
from dance.gan.builtin.models.adapting import Role, example_inputs, last_operation
from dance.gan.builtin.models.copies import WARM_UP_PASSES, batch_norm_buffer_ids, copy_module, for_inference
from dance.gan.builtin.models.custom import describe_model
from dance.gan.builtin.models.losses import r1_penalty
from dance.gan.builtin.models.weights import list_trained, read_untrained
from dance.gan.common.torch_defaults import seeded

_POWER_ITERATION_SUFFIXES = ("_u", "_v")  # of the names of spectral normalization's vectors
_ROUNDING_TOLERANCE = 1e-5  # relative to the largest output


def check_models(config: RunConfig, image_shape: Sequence[int]) -> list[str]:
    """Builds both networks, and tries custom ones. Returns warnings about them.

    Raises ValueError that names the mismatch and the remedy.
    """
    warnings: list[str] = []
    checks: dict[Role, Any] = {"generator": _check_generator, "discriminator": _check_discriminator}
    for role, builder in zip(checks, (build.build_generator, build.build_discriminator), strict=True):
        if build.is_custom(config, role):
            with seeded(0):
                warnings += checks[role](config, image_shape)
        else:  # the constructor checks the shape; the meta device saves much memory for large images
            with torch.device("meta"):
                builder(config, image_shape)
    return warnings


def couples_samples(module: nn.Module, role: Role, config: RunConfig, image_shape: Sequence[int]) -> bool:
    """Returns whether a network's output for one sample depends on the other samples of its batch."""
    module = copy_module(module).cpu()
    samples, *labels = example_inputs(role, build.net_shape(config, image_shape), config.batch_size)

    def compute_first_output(rest_of_batch: Tensor) -> Tensor:
        batch = torch.cat([samples[:1], rest_of_batch])
        with seeded(0):  # both calls get the same dropout masks and buffers
            outputs: Tensor = copy_module(module)(batch, *labels)
        return outputs[0]

    with torch.no_grad(), seeded(0):
        for parameter in module.parameters():
            # A parameter that is all zeros would hide the layers before it.
            if parameter.is_floating_point() and not parameter.any():
                parameter.normal_(0, 0.1)
        output = compute_first_output(samples[1:])
        output_among_ones = compute_first_output(torch.ones_like(samples[1:]))
    difference = (output - output_among_ones).abs().max()
    return bool(difference > _ROUNDING_TOLERANCE * output.abs().max())


def _check_generator(config: RunConfig, image_shape: Sequence[int]) -> Iterator[str]:
    """Checks a custom generator's gradients, output range, buffers, and behaviour in eval mode."""
    name = describe_model(config.generator, "generator")
    net = build.build_generator(config, image_shape)
    initial_state = {key: tensor.clone() for key, tensor in read_untrained(net).items()}
    inputs = example_inputs("generator", build.net_shape(config, image_shape), config.batch_size)
    images = net(*inputs)
    yield from _check_training(name, net, images)

    activation = last_operation(images)
    if activation in ("Sigmoid", "Relu") and config.resume is None:
        raise ValueError(
            f"{name} ends in a {activation}, and cannot draw dark pixels: images are in [-1, 1]; "
            "end it in Tanh"
        )
    buffer_name = _find_changed_buffer(net, initial_state)
    if buffer_name is not None:
        yield (
            f"{name}: {buffer_name!r} changes in training, and nodes do not exchange it; before sampling, "
            f"{WARM_UP_PASSES} more forward passes update it. If it needs more, {USE_ATTACH}"
        )
    inference_module = for_inference(net, config.latent, config.drawn_shares)
    if couples_samples(inference_module, "generator", config, image_shape):
        message = (
            f"{name}: in eval mode an image depends on the others of its batch, so samples of one class, or "
            "of one expert, would be wrong; normalize with nn.BatchNorm2d or nn.GroupNorm"
        )
        if config.conditional or (config.algorithm == "experts" and config.resume is None):
            raise ValueError(message)
        yield message


def _find_changed_buffer(net: nn.Module, initial_state: dict[str, Tensor]) -> str | None:
    """Returns the name of the first buffer that differs from `initial_state`, or None.

    Buffers of BatchNorm and spectral normalization do not count, because `for_inference` recomputes them.
    """
    norm_buffer_ids = batch_norm_buffer_ids(net)
    state_dict = net.state_dict(keep_vars=True)
    for key, tensor in read_untrained(net).items():
        if id(state_dict[key]) in norm_buffer_ids or key.endswith(_POWER_ITERATION_SUFFIXES):
            continue
        if not torch.equal(tensor, initial_state[key]):
            return key
    return None


def _check_discriminator(config: RunConfig, image_shape: Sequence[int]) -> Iterator[str]:
    """Checks that a custom discriminator has the first and second derivatives that the run needs."""
    name = describe_model(config.discriminator, "discriminator")
    net = build.build_discriminator(config, image_shape)
    images, *labels = example_inputs("discriminator", build.net_shape(config, image_shape), config.batch_size)
    try:
        logits = net(images.requires_grad_(True), *labels)
        torch.autograd.grad(logits.sum(), images, retain_graph=True)
    except RuntimeError as error:
        raise ValueError(
            f"{name}: the generator needs its gradient at the images ({error}); do not detach its input, or "
            "change it in place"
        ) from error
    yield from _check_training(name, net, logits)
    if last_operation(logits) == "Logit":  # added by the hook that undoes a final Sigmoid
        yield f"{name} ends in a Sigmoid, and is trained on the logits before it; drop it, for precision"
    is_wasserstein = config.loss == "wgan-gp"
    penalty_weight = config.gradient_penalty if is_wasserstein else config.r1
    if penalty_weight:
        try:
            _backward(r1_penalty(lambda points: net(points, *labels), images), net)
        except RuntimeError as error:
            remedy = "use --loss hinge --r1 0" if is_wasserstein else "use --r1 0"
            raise ValueError(
                f"{name}: the gradient penalty needs its second derivative ({error}); {remedy}"
            ) from error


def _check_training(name: str, net: nn.Module, output: Tensor) -> Iterator[str]:
    """Takes the gradient of a network's output, as training will."""
    if not output.isfinite().all():
        raise ValueError(f"{name}: its output is not finite before training; check how it is initialized")
    try:
        _backward(output.sum(), net)
    except RuntimeError as error:
        raise ValueError(f"{name}: its backward pass fails ({error}); do not detach its output") from error
    if not net.training:
        yield f"{name} is in eval mode, and is trained so; call .train() on it for dropout and BatchNorm"


def _backward(loss: Tensor, net: nn.Module) -> None:
    torch.autograd.grad(loss, list(list_trained(net).values()), allow_unused=True)
