"""The defaults that depend on a new run's algorithm or model. They never replace explicit settings."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.named_settings import flatten_settings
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


def non_default_settings(config: RunConfig) -> dict[str, Any]:
    """Returns the settings that differ from their defaults, by dotted name."""
    defaults = flatten_settings(RunConfig().to_json())
    settings = flatten_settings(config.to_json())
    return {name: value for name, value in settings.items() if value != defaults.get(name)}


def with_model_defaults(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the config with its model's defaults; `named` settings are explicit even at their defaults."""
    if not config.paints:
        return config
    explicit = {*named, *non_default_settings(config)}
    changes = {name: value for name, value in PAINTER_DEFAULTS.items() if name not in explicit}
    if config.algorithm == "experts" and "experts.batches" not in explicit:
        changes["experts"] = replace(config.experts, batches=1)
    if config.algorithm == "ac-gan" and "codec" not in explicit:
        changes["codecs"] = {"feedback": "int8", **config.codecs}  # coarse feedback makes it draw frames
    return replace(config, **changes)


def with_learning_rates(config: RunConfig) -> RunConfig:
    """Returns the config with its algorithm's learning rates in place of unset ones."""
    if (config.algorithm, config.model) != ("experts", "dcgan"):
        return config
    return replace(
        config,
        d_learning_rate=config.d_learning_rate or _DCGAN_EXPERTS_RATE,
        g_learning_rate=config.g_learning_rate or _DCGAN_EXPERTS_RATE,
    )
