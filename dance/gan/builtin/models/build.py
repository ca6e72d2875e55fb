"""Builds the networks that a RunConfig describes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models import dcgan, growing, mlp, painter, sngan
from dance.gan.builtin.models.adapting import Role, build_adapted
from dance.gan.builtin.models.layers import NetShape
from dance.gan.common.settings import refusal
from dance.gan.common.torch_defaults import seeded

_CONVOLUTIONAL = {"dcgan": dcgan, "sngan": sngan}


def net_shape(config: RunConfig, image_shape: Sequence[int]) -> NetShape:
    """Returns the sizes that the run's networks are built for."""
    channels, height, width = image_shape
    classes = config.num_classes if config.conditional else 0
    return NetShape(
        latent=config.latent, image=(channels, height, width), classes=classes, generators=config.mixture
    )


def is_custom(config: RunConfig, role: Role) -> bool:
    """Returns whether that network is the user's own."""
    return config.network(role) not in ("mlp", "painter", *_CONVOLUTIONAL)


def build_generator(
    config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> nn.Module:
    """Returns the generator that all nodes start from. Raises ValueError if it cannot make such images."""
    with seeded(derive_seed(config.seed, 0, 0, "w", "init"), device):
        return _make_generator(config, net_shape(config, image_shape)).to(device)


def build_discriminator(
    config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> nn.Module:
    """Returns the discriminator that all nodes start from; both of D2GAN are one module."""
    shape = net_shape(config, image_shape)
    with seeded(derive_seed(config.seed, 0, 0, "theta", "init"), device):
        if config.loss == "d2gan":
            return _Beside([_make_discriminator(config, shape) for _ in range(2)]).to(device)
        return _make_discriminator(config, shape).to(device)


def build_student(
    config: RunConfig, image_shape: Sequence[int], num_experts: int, device: torch.device | None = None
) -> nn.Module:
    """Returns an untrained generator that takes an expert's number as its label.

    Its first layer has weights for each expert, and all others are shared. Custom networks get a class.
    """
    if not is_custom(config, "generator"):
        return build_generator(replace(config, mixture=num_experts), image_shape, device)
    try:
        return build_generator(
            replace(config, conditional=True, num_classes=num_experts), image_shape, device
        )
    except ValueError as error:
        text = f"the generator must take an expert's number as a label if shape.classes is {num_experts}"
        raise refusal("experts.distil", f"{text}; drop it") from error


def _make_generator(config: RunConfig, shape: NetShape) -> nn.Module:
    name = config.network("generator")
    if is_custom(config, "generator"):
        return build_adapted(name, "generator", shape, config.batch_size)
    if config.grow_rounds:
        return growing.Generator(shape, config.channels)
    if name == "mlp":
        return mlp.Generator(shape, config.g_widths)
    if name == "painter":
        return painter.Generator(shape)
    generator: nn.Module = _CONVOLUTIONAL[name].Generator(shape, config.channels, attention=config.attention)
    return generator


def _make_discriminator(config: RunConfig, shape: NetShape) -> nn.Module:
    name = config.network("discriminator")
    norm = config.d_norm or ("spectral" if name == "sngan" else "none")
    if is_custom(config, "discriminator"):
        return build_adapted(name, "discriminator", shape, config.batch_size)
    if config.grow_rounds:
        return growing.Discriminator(shape, config.channels, norm)
    if name == "mlp":
        return mlp.Discriminator(shape, config.d_widths, norm)
    if name == "painter":
        return painter.Discriminator(shape)
    discriminator: nn.Module = _CONVOLUTIONAL[name].Discriminator(
        shape, config.channels, norm=norm, attention=config.attention
    )
    return discriminator


class _Beside(nn.Module):
    """Several discriminators, whose logits are concatenated to (n, discriminators)."""

    def __init__(self, nets: Sequence[nn.Module]) -> None:
        super().__init__()
        self.nets = nn.ModuleList(nets)

    def forward(self, images: Tensor, *labels: Tensor) -> Tensor:
        return torch.cat([net(images, *labels) for net in self.nets], 1)
