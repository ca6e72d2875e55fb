"""Builds the networks that a RunConfig describes, and chooses their learning rates.

The spec of a custom network has no module.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import CUSTOM, discriminator_of, generator_of
from dance.gan.builtin.config.settings import refusal
from dance.gan.builtin.models import growing
from dance.gan.builtin.models.adapting import build_adapted
from dance.gan.builtin.models.flat import FlatModule
from dance.gan.builtin.models.layers import NetShape
from dance.gan.builtin.models.losses import loss_named
from dance.gan.common.torch_defaults import seeded

# Either `generator` or `discriminator`.
Builder = Callable[[RunConfig, Sequence[int]], nn.Module]


def net_shape(config: RunConfig, image_shape: Sequence[int]) -> NetShape:
    """Returns the sizes that the run's networks are built for."""
    channels, height, width = image_shape
    classes = config.num_classes if config.conditional else 0
    return NetShape(
        latent=config.latent, image=(channels, height, width), classes=classes, generators=config.mixture
    )


def generator(config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    """Returns a generator with fresh weights. Raises ValueError where the model cannot make such images."""
    shape = net_shape(config, image_shape)
    spec = generator_of(config)
    if spec.module is None:
        return build_adapted(config.generator or config.model, "generator", shape, config.batch_size)
    if config.grow_rounds:
        return growing.Generator(shape, config.channels)
    return _instantiate(f"{spec.module}:Generator", shape, config, spec.g_arguments)


def _instantiate(
    class_name: str, shape: NetShape, config: RunConfig, settings: Mapping[str, str], **extra_kwargs: str
) -> nn.Module:
    """Builds a network of this package by its name, such as "mlp:Generator".

    `settings` maps each keyword of the constructor to the field of `config` that holds its value.
    """
    net_class = pkgutil.resolve_name(f"{__package__}.{class_name}")
    kwargs = {keyword: getattr(config, setting) for keyword, setting in settings.items()}
    net: nn.Module = net_class(shape, **kwargs, **extra_kwargs)
    return net


class _Beside(nn.Module):
    """Several discriminators, whose logits are concatenated to (n, discriminators)."""

    def __init__(self, nets: Sequence[nn.Module]) -> None:
        super().__init__()
        self.nets = nn.ModuleList(nets)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        inputs = (images,) if labels is None else (images, labels)
        return torch.cat([net(*inputs) for net in self.nets], 1)


def discriminator(config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    """Returns a discriminator with fresh weights, or as many as the loss needs, as one module.

    Raises ValueError if the model does not support such images.
    """
    count = loss_named(config.loss).discriminators
    nets = [_build_one_discriminator(config, image_shape) for _ in range(count)]
    return nets[0] if len(nets) == 1 else _Beside(nets)


def _build_one_discriminator(config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    shape = net_shape(config, image_shape)
    spec = discriminator_of(config)
    if spec.module is None:
        return build_adapted(config.discriminator or config.model, "discriminator", shape, config.batch_size)
    norm_kwargs = {}
    if spec.d_norm is not None:  # the model offers a choice of normalization
        norm_kwargs["norm"] = config.d_norm or spec.d_norm
    if config.grow_rounds:
        return growing.Discriminator(shape, config.channels, **norm_kwargs)
    return _instantiate(f"{spec.module}:Discriminator", shape, config, spec.d_arguments, **norm_kwargs)


def g_learning_rate(config: RunConfig) -> float:
    """Returns the generator's learning rate: that of the config, or else the model's default."""
    return config.g_learning_rate or generator_of(config).learning_rate


def d_learning_rate(config: RunConfig) -> float:
    """Returns the discriminator's learning rate: that of the config, or else the model's default."""
    return config.d_learning_rate or discriminator_of(config).learning_rate


def seeded_generator(
    seed: int, config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> FlatModule:
    """Returns a generator initialized on the CPU from `seed`, preserving the caller's random state."""
    with seeded(seed, device):
        return FlatModule(generator(config, image_shape).to(device))


def seeded_discriminator(
    seed: int, config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> FlatModule:
    """Returns a discriminator initialized on the CPU from `seed`, preserving the caller's random state."""
    with seeded(seed, device):
        return FlatModule(discriminator(config, image_shape).to(device))


def count_parameters(build: Builder, config: RunConfig, shape: Sequence[int]) -> int:
    """Returns the number of a network's parameters for images of `shape`, without allocating them."""
    with torch.device("meta"):
        net = build(config, shape)
    return sum(parameter.numel() for parameter in net.parameters())


def build_generator_net(
    config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> FlatModule:
    """Returns the generator that all G-Nodes of a run start from, by default on the CPU."""
    return seeded_generator(derive_seed(config.seed, 0, 0, "w", "init"), config, image_shape, device)


def build_discriminator_net(
    config: RunConfig, image_shape: Sequence[int], device: torch.device | None = None
) -> FlatModule:
    """Returns the discriminator that all D-Nodes of a run start from, by default on the CPU."""
    return seeded_discriminator(derive_seed(config.seed, 0, 0, "theta", "init"), config, image_shape, device)


def build_student(
    config: RunConfig, image_shape: Sequence[int], num_experts: int, device: torch.device | None = None
) -> FlatModule:
    """Returns an untrained generator that takes an expert's number as its label.

    Its first layer has weights for each expert, and all others are shared. Custom networks get a class.
    """
    seed = derive_seed(config.seed, 0, 0, "w", "init")
    if generator_of(config) is not CUSTOM:
        return seeded_generator(seed, replace(config, mixture=num_experts), image_shape, device)
    config = replace(config, conditional=True, num_classes=num_experts)
    try:
        return seeded_generator(seed, config, image_shape, device)
    except ValueError as error:
        text = f"the generator must take an expert's number as a label if shape.classes is {num_experts}"
        raise refusal("experts.distil", f"{text}; drop it") from error
