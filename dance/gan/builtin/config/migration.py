"""The migration of a run's saved settings, such as its config.json, to the fields of today's `RunConfig`."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from typing import Any

from dance.gan.builtin.config.settings import AlgorithmSettings
from dance.gan.builtin.config.specs import SPECS

# Settings until version 0.13 that named one codec each: the algorithm that read it, and its key in `codecs`.
_CODEC_SETTINGS = {
    "image_codec": ("ac-gan", "image"),
    "feedback_codec": ("ac-gan", "feedback"),
    "gossip_codec": ("ac-gan", "gossip"),
    "acgan.sync_codec": ("ac-gan", "model"),
    "acgan.gradient_codec": ("ac-gan", "gradient"),
    "acgan.factor_codec": ("ac-gan", "factor"),
    "mdgan.image_codec": ("md-gan", "image"),
    "mdgan.feedback_codec": ("md-gan", "feedback"),
    "mdgan.swap_codec": ("md-gan", "model"),
    "flgan.up_codec": ("fl-gan", "model"),
    "flgan.down_codec": ("fl-gan", "average"),
    "gossipgan.codec": ("gossip-gan", "model"),
}
# These were None unless the user had named a codec, and even naming the default one has an effect.
_OPTIONAL_CODEC_SETTINGS = ("image_codec", "gossip_codec")
_OPTIMIZER_SETTINGS = {
    "mdgan.d_optimizer": "md-gan",
    "flgan.d_optimizer": "fl-gan",
    "gossipgan.d_optimizer": "gossip-gan",
}
# Settings until version 0.13, with their defaults. No saved state depends on them.
_RETIRED_SETTINGS: Mapping[str, object] = {
    "lose": [],
    "tensorboard": False,
    "acgan.order": "fresh",
    "acgan.attachment": "all",
    "acgan.rotate_every": 100,
    "acgan.fake_batch_size": None,
    "flgan.participation": 1.0,
    "gossipgan.variant": "a",
}
# The fields that ExpertsConfig had before `spread`. Runs that saved just these resume with unscaled noise.
_EXPERTS_FIELDS_BEFORE_SPREAD = {"plan", "least_images", "batches", "distil", "previews"}


def migrate_settings(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Returns nested settings of any version with today's names and the same meaning."""
    settings = {name: dict(value) if isinstance(value, Mapping) else value for name, value in saved.items()}
    algorithm = settings.get("algorithm", "ac-gan")

    for name, reader in _OPTIMIZER_SETTINGS.items():
        optimizer = _pop_setting(settings, name)
        # Version 0.1, which had no `codecs`, read only the optimizer in the algorithm's group.
        if reader == algorithm and optimizer and ("codecs" not in saved or not saved.get("d_optimizer")):
            settings["d_optimizer"] = None if optimizer == "adam" else optimizer

    codecs = settings.setdefault("codecs", {})
    for name, (reader, kind) in _CODEC_SETTINGS.items():
        codec = _pop_setting(settings, name)
        if reader != algorithm or not codec or not isinstance(codecs, dict):
            continue
        if name in _OPTIONAL_CODEC_SETTINGS or codec != SPECS[algorithm].codecs[kind]:
            codecs.setdefault(kind, codec)

    for name, default in _RETIRED_SETTINGS.items():
        value = _pop_setting(settings, name)
        if value not in (None, (), default):
            warnings.warn(
                f"the saved setting {name} = {value} no longer exists, and is ignored", stacklevel=1
            )

    experts = settings.get("experts")
    if isinstance(experts, dict) and experts.keys() == _EXPERTS_FIELDS_BEFORE_SPREAD:
        experts["spread"] = 1.0
    return settings


def migrate_attributes(pickled: dict[str, Any], from_json: Callable[[Any], object]) -> dict[str, Any]:
    """Returns the attributes of a pickled `RunConfig` of any version as today's."""
    if "gossip_codec" not in pickled:  # it is of version 0.14 or later
        return pickled
    groups = {name: vars(value) for name, value in pickled.items() if isinstance(value, AlgorithmSettings)}
    return vars(from_json(pickled | groups))


def _pop_setting(settings: dict[str, Any], dotted_name: str) -> Any:
    """Removes a setting and returns its value, or None if it is missing."""
    group_name, _, name = dotted_name.rpartition(".")
    group = settings.get(group_name) if group_name else settings
    return group.pop(name, None) if isinstance(group, dict) else None
