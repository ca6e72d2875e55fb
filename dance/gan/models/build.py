"""From a RunConfig to networks: which model, how wide, with which norm, and at which learning rates."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan.config import PAINTER, RunConfig
from dance.gan.models import dcgan, growing, mlp, painter, sngan
from dance.gan.models.custom import factory_named
from dance.gan.models.flat import FlatModule
from dance.gan.models.layers import NetShape
from dance.gan.models.losses import loss_named

# Default learning rates. For mlp see benchmarks/results/study_a.md. The other comes from the papers (Radford
# et al. 2016, Miyato et al. 2018); benchmarks/studies/models.py sweeps it.
_MLP_RATE, _RATE = 1e-3, 2e-4


_PHOTO = 24  # pixels a side; smaller colour images may be icons
_LARGE = 128  # pixels a side; above this a round on a CPU takes seconds
_MODELS: dict[str, Any] = {"mlp": mlp, "dcgan": dcgan, "sngan": sngan}


def net_shape(config: RunConfig, image_shape: Sequence[int]) -> NetShape:
    (channels, height, width), classes = image_shape, config.num_classes if config.conditional else 0
    image = channels, height, width
    return NetShape(latent=config.latent, image=image, classes=classes, generators=config.mixture)


def generator(config: RunConfig, image_shape: Sequence[int]) -> nn.Module:
    """Returns a generator with fresh weights. Raises ValueError where the model cannot make such images."""
    shape, text = net_shape(config, image_shape), config.generator or config.model
    if text == PAINTER:
        return painter.Generator(shape)
    if text not in _MODELS:
        return factory_named(text)(shape)
    if text == "mlp":
        return mlp.Generator(shape, config.g_widths)
    if config.grow_rounds:
        return growing.Generator(shape, config.channels)
    net: nn.Module = _MODELS[text].Generator(shape, config.channels, attention=config.attention)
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
    shape, text = net_shape(config, image_shape), config.discriminator or config.model
    if text == PAINTER:
        return painter.Discriminator(shape)
    if text not in _MODELS:
        return factory_named(text)(shape)
    norm = config.d_norm or ("spectral" if text == "sngan" else "none")
    if text == "mlp":
        return mlp.Discriminator(shape, config.d_widths, norm)
    if config.grow_rounds:
        return growing.Discriminator(shape, config.channels, norm)
    net: nn.Module = _MODELS[text].Discriminator(shape, config.channels, norm, attention=config.attention)
    return net


def g_learning_rate(config: RunConfig) -> float:
    return config.g_learning_rate or (_MLP_RATE if (config.generator or config.model) == "mlp" else _RATE)


def d_learning_rate(config: RunConfig) -> float:
    return config.d_learning_rate or (_MLP_RATE if (config.discriminator or config.model) == "mlp" else _RATE)


def _seeded(
    make: Callable[[RunConfig, Sequence[int]], nn.Module],
    seed: int,
    config: RunConfig,
    image_shape: Sequence[int],
    device: torch.device | None = None,
) -> FlatModule:
    """Returns a network initialized on the CPU from `seed`, preserving the CPU's random state."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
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
    better = "painter or dcgan" if painter.suits(image_shape) else "dcgan or sngan"
    return (
        f"colour images of {width} x {height} pixels, of which --model mlp draws little more than blurred "
        f"colours; --model {better} suits them"
    )


def check_models(config: RunConfig, image_shape: Sequence[int]) -> None:
    """Runs both networks once. Raises ValueError that names the mismatch and the remedy."""
    if config.model == PAINTER:
        count_parameters(generator, config, image_shape)
        return
    shape = net_shape(config, image_shape)
    logits = loss_named(config.loss).discriminators + (shape.generators > 1)
    for text, make, given, wanted in (
        (config.generator, generator, (2, shape.latent), (2, *shape.image)),
        (config.discriminator, discriminator, (2, *shape.image), (2, logits)),
    ):
        text = text or config.model
        # Built-in models run on the meta device, as they need much memory for large images.
        with torch.no_grad(), torch.device("meta" if text in _MODELS else "cpu"):
            net = (
                make(config, image_shape) if text in _MODELS else _seeded(make, 0, config, image_shape).module
            )
            labels = [torch.zeros(2, dtype=torch.int64)] if shape.classes or shape.generators > 1 else []
            try:
                made = tuple(net(torch.zeros(given), *labels).shape)
            except (RuntimeError, TypeError) as error:
                raise ValueError(f"model {text}: cannot take {given}: {error}") from error
            if made != wanted:
                raise ValueError(f"model {text}: {given} gives {made}; it must give {wanted}")
