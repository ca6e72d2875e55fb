"""Checks before training that the networks fit the images, and what a run assumes of custom ones."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from dance.gan.config import RunConfig
from dance.gan.config.model_specs import CUSTOM, discriminator_of, generator_of
from dance.gan.config.settings import USE_ATTACH
from dance.gan.models import build
from dance.gan.models.adapting import Role, examples, last_operation
from dance.gan.models.copies import WARM_UP, batch_norms, copied, for_inference
from dance.gan.models.custom import model_named
from dance.gan.models.flat import FlatModule
from dance.gan.models.losses import loss_named, r1_penalty
from dance.gan.models.torch_defaults import seeded

_POWER_ITERATION = ("_u", "_v")  # how the names of spectral normalization's vectors end


def check_models(config: RunConfig, image_shape: Sequence[int]) -> list[str]:
    """Builds both networks, and tries custom ones. Returns warnings about them.

    Raises ValueError that names the mismatch and the remedy.
    """
    warnings: list[str] = []
    for spec, make, check in (
        (generator_of(config), build.generator, _check_generator),
        (discriminator_of(config), build.discriminator, _check_discriminator),
    ):
        if spec is CUSTOM:
            with seeded(0):
                warnings += check(config, image_shape)
        else:  # on the meta device, as it needs much memory for large images
            build.count_parameters(make, config, image_shape)
    return warnings


def couples_samples(module: nn.Module, role: Role, config: RunConfig, image_shape: Sequence[int]) -> bool:
    """Returns whether a network's output for one sample depends on the other samples of its batch."""
    module, shape = copied(module).cpu(), build.net_shape(config, image_shape)
    first, *labels = examples(role, shape, config.batch_size)
    outputs = []
    with torch.no_grad(), seeded(0):
        for parameter in module.parameters():
            if parameter.is_floating_point() and not parameter.any():  # it would hide the layers before it
                parameter.normal_(0, 0.1)
        for others in (first[1:], torch.ones_like(first[1:])):
            with seeded(0):
                outputs.append(copied(module)(torch.cat([first[:1], others]), *labels)[0])
    return bool((outputs[0] - outputs[1]).abs().max() > 1e-5 * outputs[0].abs().max())


def _check_generator(config: RunConfig, image_shape: Sequence[int]) -> Iterator[str]:
    name, net = model_named(config.generator, "generator"), build.seeded_generator(0, config, image_shape)
    before = {key: tensor.clone() for key, tensor in net.state().items()}
    images = net.module(*examples("generator", build.net_shape(config, image_shape), config.batch_size))
    yield from _check_training(name, net, images)
    if (last := last_operation(images)) in ("Sigmoid", "Relu"):
        yield f"{name} ends in a {last}, and cannot draw dark pixels: images are in [-1, 1]; end it in Tanh"
    known = {id(buffer) for norm in batch_norms(net.module) for buffer in norm.buffers()}
    own = [key for key, each in net.module.state_dict(keep_vars=True).items() if id(each) not in known]
    moved = [key for key, each in net.state().items() if key in own and not torch.equal(each, before[key])]
    if moved := [key for key in moved if not key.endswith(_POWER_ITERATION)]:
        yield (
            f"{name}: {moved[0]!r} changes in training, and nodes do not exchange it; before sampling, "
            f"{WARM_UP} more forward passes update it. If it needs more, {USE_ATTACH}"
        )
    if couples_samples(
        for_inference(net.module, config.latent, config.drawn_shares), "generator", config, image_shape
    ):
        text = (
            f"{name}: in eval mode an image depends on the others of its batch, so samples of one class, or "
            "of one expert, would be wrong; normalize with nn.BatchNorm2d or nn.GroupNorm"
        )
        if config.conditional:
            raise ValueError(text)
        yield text


def _check_discriminator(config: RunConfig, image_shape: Sequence[int]) -> Iterator[str]:
    name = model_named(config.discriminator, "discriminator")
    net = build.seeded_discriminator(0, config, image_shape)
    images, *labels = examples("discriminator", build.net_shape(config, image_shape), config.batch_size)
    if config.stack == "on" and (
        net.state() or couples_samples(net.module, "discriminator", config, image_shape)
    ):
        raise ValueError(f"--stack: {name} has buffers, frozen layers or batch statistics; use --stack off")
    try:
        logits = net.module(images.requires_grad_(True), *labels)
        torch.autograd.grad(logits.sum(), images, retain_graph=True)
    except RuntimeError as error:
        raise ValueError(
            f"{name}: the generator needs its gradient at the images ({error}); do not detach its input, or "
            "change it in place"
        ) from error
    yield from _check_training(name, net, logits)
    if last_operation(logits) == "Logit":
        yield f"{name} ends in a Sigmoid, and is trained on the logits before it; drop it, for precision"
    wasserstein = loss_named(config.loss).penalised
    if config.gradient_penalty if wasserstein else config.r1:
        try:
            net.backward(r1_penalty(lambda points: net.module(points, *labels), images))
        except RuntimeError as error:
            remedy = "use --loss hinge --r1 0" if wasserstein else "use --r1 0"
            raise ValueError(
                f"{name}: the gradient penalty needs its second derivative ({error}); {remedy}"
            ) from error


def _check_training(name: str, net: FlatModule, output: Tensor) -> Iterator[str]:
    """Takes the gradient of a network's output, as training will."""
    if not output.isfinite().all():
        raise ValueError(f"{name}: its output is not finite before training; check how it is initialized")
    try:
        net.backward(output.sum())
    except RuntimeError as error:
        raise ValueError(f"{name}: its backward pass fails ({error}); do not detach its output") from error
    if not net.module.training:
        yield f"{name} is in eval mode, and is trained so; call .train() on it for dropout and BatchNorm"
