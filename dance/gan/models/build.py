"""From a RunConfig to networks: which model, how wide, with which norm, and at which learning rates."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan.config import RunConfig
from dance.gan.config.model_specs import FOR_PHOTOGRAPHS, discriminator_of, generator_of
from dance.gan.models import growing
from dance.gan.models.adapting import adapted
from dance.gan.models.flat import FlatModule
from dance.gan.models.layers import NetShape
from dance.gan.models.losses import loss_named
from dance.gan.models.torch_defaults import seeded

_PHOTO = 24  # pixels a side; smaller colour images may be icons
_LARGE = 128  # pixels a side; above this a round on a CPU takes seconds


def net_shape(config: RunConfig, image_shape: Sequence[int]) -> NetShape:
    (channels, height, width), classes = image_shape, config.num_classes if config.conditional else 0
    image = channels, height, width
    return NetShape(latent=config.latent, image=image, classes=classes, generators=config.mixture)


def generator(config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    """Returns a generator with fresh weights. Raises ValueError where the model cannot make such images."""
    shape, spec = net_shape(config, image_shape), generator_of(config)
    if spec.module is None:
        return adapted(config.generator or config.model, "generator", shape, config.batch_size)
    if config.grow_rounds:
        return growing.Generator(shape, config.channels)
    return _built_in(f"{spec.module}:Generator", shape, config, spec.g_arguments)


def _built_in(
    name: str, shape: NetShape, config: RunConfig, settings: Mapping[str, str], **others: Any
) -> nn.Module:
    arguments = {argument: getattr(config, setting) for argument, setting in settings.items()}
    net: nn.Module = pkgutil.resolve_name(f"{__package__}.{name}")(shape, **arguments, **others)
    return net


class _Beside(nn.Module):
    """Several discriminators, whose logits are concatenated to (n, discriminators)."""

    def __init__(self, nets: Sequence[nn.Module]) -> None:
        super().__init__()
        self.nets = nn.ModuleList(nets)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        given = (images,) if labels is None else (images, labels)
        return torch.cat([net(*given) for net in self.nets], 1)


def discriminator(config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    """Returns a discriminator with fresh weights, or as many as the loss needs, as one module.

    Raises ValueError if the model does not support such images.
    """
    nets = [_discriminator(config, image_shape) for _ in range(loss_named(config.loss).discriminators)]
    return nets[0] if len(nets) == 1 else _Beside(nets)


def _discriminator(config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    shape, spec = net_shape(config, image_shape), discriminator_of(config)
    if spec.module is None:
        return adapted(config.discriminator or config.model, "discriminator", shape, config.batch_size)
    norm = {} if spec.d_norm is None else {"norm": config.d_norm or spec.d_norm}
    if config.grow_rounds:
        return growing.Discriminator(shape, config.channels, **norm)
    return _built_in(f"{spec.module}:Discriminator", shape, config, spec.d_arguments, **norm)


def g_learning_rate(config: RunConfig) -> float:
    return config.g_learning_rate or generator_of(config).learning_rate


def d_learning_rate(config: RunConfig) -> float:
    return config.d_learning_rate or discriminator_of(config).learning_rate


def _seeded(
    make: Callable[[RunConfig, Sequence[int]], nn.Module],
    seed: int,
    config: RunConfig,
    image_shape: Sequence[int],
    device: torch.device | None = None,
) -> FlatModule:
    """Returns a network initialized on the CPU from `seed`, preserving the caller's random state."""
    with seeded(seed, device):
        return FlatModule(make(config, image_shape).to(device))


seeded_generator, seeded_discriminator = partial(_seeded, generator), partial(_seeded, discriminator)


def count_parameters(
    make: Callable[[RunConfig, Sequence[int]], nn.Module], config: RunConfig, shape: Sequence[int]
) -> int:
    """Returns the number of a network's parameters, without allocating them."""
    with torch.device("meta"):
        return sum(parameter.numel() for parameter in make(config, shape).parameters())


def doubt(config: RunConfig, image_shape: Sequence[int]) -> str | None:
    """Returns a warning if the generator is too weak or too slow for such images, else None."""
    channels, height, width = image_shape
    if max(height, width) > _LARGE:
        return f"images of {width} x {height} pixels train slowly; --image-size 32 or 64 makes them smaller"
    is_mlp = (config.generator or config.model) == "mlp" and "model" not in config.spec.ignores
    if not is_mlp or channels == 1 or min(height, width) < _PHOTO:
        return None
    better = "painter or dcgan" if FOR_PHOTOGRAPHS.suits(image_shape) else "dcgan or sngan"
    return (
        f"colour images of {width} x {height} pixels, of which --model mlp draws little more than blurred "
        f"colours; --model {better} suits them"
    )
