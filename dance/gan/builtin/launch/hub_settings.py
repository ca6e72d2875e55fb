"""How a node takes the hub's settings, under torchrun and with an invitation alike. It needs no torch.

The settings that the node's owner has given are conditions. The hub's travel as data, without its own paths.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from dance.data.sets.sources import list_dataset_names
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.named_settings import (
    Settings,
    apply_settings,
    list_settings,
    parse_setting,
    setting_types,
)
from dance.gan.builtin.config.validation import is_custom_network
from dance.gan.common.settings import check_accepted, refusal

FILES = "files"  # in place of the path of the images
_LOCAL_SETTINGS = ("out", "resume", "threads", "device", "timeout", "public_test")  # stay at their machine
# Those that an invited site takes from the hub. None of them is a path.
INVITED_SETTINGS = setting_types().keys() - {
    *(*_LOCAL_SETTINGS, "data", "partition"),
    *("simulate", "links", "compute", "stragglers", "stack"),
}
# Those in which a node may differ from the hub. The shapes of the images are compared instead.
_FREE_SETTINGS = ("image_size", "image_channels", "num_classes", "links", "stack")
_PRIVACY_LIMITS = ("epsilon", "delta")  # for which a node accepts a lower value than its own
_DEFAULT_EPSILON = 1.0


def list_shared_settings(config: RunConfig) -> dict[str, Any]:
    """Returns the settings that the hub tells its nodes."""
    settings = list_settings(config)
    if config.data not in list_dataset_names() or config.partition == "folders":
        settings["data"] = FILES
    return {name: value for name, value in settings.items() if name not in _LOCAL_SETTINGS}


def follow_hub(config: RunConfig, explicit: Collection[str], hub_settings: Settings) -> RunConfig:
    """Returns a node's config with the hub's settings.

    Raises ValueError if they contradict an ``explicit`` one, would import code, or have weaker privacy.
    """
    changes = {}
    for name, value in hub_settings.items():
        if name in _LOCAL_SETTINGS or (name == "data" and value not in (FILES, *list_dataset_names())):
            raise ValueError(f"the hub has sent {name!r}, which nodes refuse; compare the versions")
        if (name not in explicit or name in _PRIVACY_LIMITS) and (name, value) != ("data", FILES):
            changes[name] = parse_setting(name, value, "the hub's settings")
    for name in changes.keys() & {"model", "generator", "discriminator"}:
        if is_custom_network(changes[name]) and changes[name] != getattr(config, name):
            problem = f"the hub's run uses the code {changes[name]}"
            raise refusal(name, f"{problem}; if you have it and trust it, add this flag")
    run_config = apply_settings(config, changes)
    _check_privacy(config, explicit, run_config)
    for name, value in list_shared_settings(run_config).items():
        is_compared = name in hub_settings or name.startswith("codecs.")
        if name in explicit and is_compared and name not in _FREE_SETTINGS:
            check_accepted(name, hub_settings.get(name, "the default"), value)
    return run_config


def _check_privacy(config: RunConfig, explicit: Collection[str], run: RunConfig) -> None:
    names_only_delta = "delta" in explicit and "epsilon" not in explicit
    if not (config.epsilon is not None or config.is_private or config.secure_sums or names_only_delta):
        return
    if not run.is_private or run.epsilon is None:
        raise refusal("epsilon", f"the hub's run, {run.algorithm}, adds no noise; nothing was sent")
    limits = {
        "epsilon": _DEFAULT_EPSILON if config.epsilon is None else config.epsilon,
        "delta": config.delta,
    }
    for name, limit in limits.items():
        value = getattr(run, name)
        if value > limit:
            raise refusal(name, f"the hub's run has {value:g}, above {limit:g}; nothing was sent")
    if run.secure_sums and not config.secure_sums:
        problem = "the hub's run relies on the noise of the other sites"
        raise refusal("secure_sums", f"{problem}; add this flag to accept that")
