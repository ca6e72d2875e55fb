"""The defaults that depend on a new run's algorithm or model. They never replace explicit settings."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.named_settings import apply_settings, list_given
from dance.gan.builtin.config.settings import IGNORED

# The settings by which a user asks for networks that train over many rounds, rather than for Gaussians.
NETWORK_SETTINGS = frozenset(IGNORED["gaussians"]).union(
    ("rounds", "evaluate_every", "evaluate_at", "checkpoint_every", "virtual_seconds", "compute")
)
PAINTER_DEFAULTS: dict[str, Any] = {
    "batch_size": 8,
    "latent": 256,
    "loss": "hinge",
    "g_optimizer": "muon",
    "beta2": 0.99,
    "ema": 0.998,
    "d_learning_rate": 2e-3,
    "g_learning_rate": 2e-3,
    "evaluate_images": 1000,
}
# On CIFAR-10, after 300 rounds of 64 images, the FID was 40 with it, and 46 with half of it.
_DCGAN_EXPERTS_RATE = 1e-3


def with_model_defaults(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the config with its model's defaults; `named` settings are explicit even at their defaults."""
    if not config.paints:
        return config
    explicit = list_given(config, named)
    defaults = dict(PAINTER_DEFAULTS)
    if config.algorithm == "experts":
        defaults["experts.batches"] = 1
    if config.algorithm == "ac-gan" and "codec" not in explicit:
        defaults["codecs.feedback"] = "int8"  # coarse feedback makes it draw frames
    return apply_settings(config, {name: value for name, value in defaults.items() if name not in explicit})


def with_learning_rates(config: RunConfig) -> RunConfig:
    """Returns the config with its algorithm's learning rates in place of unset ones."""
    if (config.algorithm, config.model) != ("experts", "dcgan"):
        return config
    return replace(
        config,
        d_learning_rate=config.d_learning_rate or _DCGAN_EXPERTS_RATE,
        g_learning_rate=config.g_learning_rate or _DCGAN_EXPERTS_RATE,
    )
