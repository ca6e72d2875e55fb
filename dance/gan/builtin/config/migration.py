"""The migration of a run's saved settings, such as its config.json, to the fields of today's `RunConfig`."""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from typing import Any

from dance.gan.builtin.config.settings import CODECS

# Settings that no longer exist, with their defaults.
RETIRED_SETTINGS: Mapping[str, object] = {
    "evaluate_megabytes": [],
    "extra_steps": 0,
    "lose": [],
    "table": None,
    "tensorboard": False,
    "acgan.aggregation": "parameters",
    "acgan.attachment": "all",
    "acgan.fake_batch_size": None,
    "acgan.g_sync": "delta",
    "acgan.order": "fresh",
    "acgan.rank": 2,
    "acgan.rotate_every": 100,
    "acgan.step_size": None,
    "acgan.gradient_codec": "int4",
    "acgan.factor_codec": "int8",
    "codecs.average": "lossless",
    "codecs.factor": "int8",
    "codecs.gradient": "int4",
    "flgan.deltas": False,
    "flgan.participation": 1.0,
    "gossipgan.variant": "a",
    "mdgan.batches": None,
}
# Settings that named one codec each: the algorithm that read it, its key in `codecs`, and its default.
_CODEC_SETTINGS = {
    "image_codec": ("ac-gan", "image", None),
    "feedback_codec": ("ac-gan", "feedback", "sign:block=image"),
    "gossip_codec": ("ac-gan", "gossip", None),
    "acgan.sync_codec": ("ac-gan", "model", "sign"),
    "mdgan.image_codec": ("md-gan", "image", "none"),
    "mdgan.feedback_codec": ("md-gan", "feedback", "none"),
    "mdgan.swap_codec": ("md-gan", "model", "lossless"),
    "flgan.up_codec": ("fl-gan", "model", "lossless"),
    "flgan.down_codec": ("fl-gan", "average", "none"),
    "gossipgan.codec": ("gossip-gan", "model", "lossless"),
}
_GROUPS = {"md-gan": "mdgan", "fl-gan": "flgan", "gossip-gan": "gossipgan"}
# The fields that ExpertsConfig had before `spread`. Runs that saved just these resume with unscaled noise.
_EXPERTS_FIELDS_BEFORE_SPREAD = {"plan", "least_images", "batches", "distil", "previews"}


def migrate_settings(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Returns nested settings of any version with today's names, and warns of those that are dropped."""
    settings = {name: dict(value) if isinstance(value, Mapping) else value for name, value in saved.items()}
    _migrate_optimizers(settings)
    _migrate_codecs(settings)
    if isinstance(settings.get("acgan"), dict) and "g_sync" in settings["acgan"]:
        _migrate_gossip(settings)
    for name, default in RETIRED_SETTINGS.items():
        value = _pop_setting(settings, name)
        if value not in (None, (), default):
            warnings.warn(
                f"the saved setting {name} = {value} no longer exists, and is ignored", stacklevel=1
            )
    experts = settings.get("experts")
    if isinstance(experts, dict) and experts.keys() == _EXPERTS_FIELDS_BEFORE_SPREAD:
        experts["spread"] = 1.0
    return settings


def _migrate_optimizers(settings: dict[str, Any]) -> None:
    """The baselines had their optimizer in their group; version 0.1, without `codecs`, read only that."""
    for algorithm, group in _GROUPS.items():
        optimizer = _pop_setting(settings, f"{group}.d_optimizer")
        is_read = "codecs" not in settings or not settings.get("d_optimizer")
        if optimizer and is_read and algorithm == settings.get("algorithm"):
            settings["d_optimizer"] = optimizer
    for name in ("g_optimizer", "d_optimizer"):
        if settings.get(name, "adam") in (None, "block-adam"):
            settings[name] = "adam"


def _migrate_codecs(settings: dict[str, Any]) -> None:
    """Moves all codecs into `codecs`, and drops ``block=image``, which gave each image its own scale."""
    codecs = settings.setdefault("codecs", {})
    if not isinstance(codecs, dict):
        return
    for name, (algorithm, kind, default) in _CODEC_SETTINGS.items():
        codec = _pop_setting(settings, name)
        if algorithm == settings.get("algorithm", "ac-gan") and codec not in (None, default):
            codecs.setdefault(kind, codec)
    for owner, name in [(settings, "codec"), *((codecs, kind) for kind in codecs)]:
        if isinstance(owner.get(name), str):
            owner[name] = re.sub(r"block=image,|[:,]block=image$", "", owner[name])


def _migrate_gossip(settings: dict[str, Any]) -> None:
    """Data parallel workers that gossiped without a hub continue as Gossip GAN, which is that method."""
    acgan = settings["acgan"]
    if acgan.get("period") == 1:  # the default
        acgan["period"] = None
    algorithm = settings.get("algorithm", "ac-gan")
    is_data_parallel = algorithm == "ac-gan" and settings.get("layout") == "data-parallel"
    if is_data_parallel and acgan["g_sync"] == "choco" and settings.get("topology", "hub") != "hub":
        settings["algorithm"] = "gossip-gan"
        settings["gossipgan"] = {"period": acgan.get("sync_period")}
        kinds = settings["codecs"].keys() & CODECS["gossip-gan"].keys()
        settings["codecs"] = {kind: settings["codecs"][kind] for kind in kinds}
    elif is_data_parallel or algorithm != "ac-gan":
        settings["topology"] = None
    elif settings.get("g_nodes", 1) != 1 or acgan.get("feedback_weights", "mean") != "mean":
        settings["layout"] = "model-parallel"  # the adaptive layout has used these only after its switch


def _pop_setting(settings: dict[str, Any], dotted_name: str) -> Any:
    """Removes a setting and returns its value, or None if it is missing."""
    group_name, _, name = dotted_name.rpartition(".")
    group = settings.get(group_name) if group_name else settings
    return group.pop(name, None) if isinstance(group, dict) else None
