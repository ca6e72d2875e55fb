"""The defaults that depend on a run's algorithm or model, and how `--help` states them. Needs no torch."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import Field, fields, is_dataclass, replace
from functools import cache
from typing import Any

from dance.gan.config import RunConfig
from dance.gan.config.model_specs import MODEL_SPECS, model_of
from dance.gan.config.named_settings import flat
from dance.gan.config.settings import AlgorithmSettings
from dance.gan.config.specs import SPECS

# The settings by which a user asks for networks that train over many rounds, rather than for Gaussians.
OF_NETWORKS = frozenset(SPECS["gaussians"].ignores) | {
    *("rounds", "evaluate_every", "evaluate_at", "checkpoint_every", "virtual_seconds", "compute")
}
_OF_LAYOUTS = {"layout", "acgan.g_sync", "acgan.sync_period", "acgan.switch_above", "acgan.switch_after"}


def changed(config: RunConfig) -> dict[str, Any]:
    """Returns the settings that differ from their defaults, by name."""
    default = flat(RunConfig().to_json())
    return {name: value for name, value in flat(config.to_json()).items() if value != default.get(name)}


def with_model_defaults(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the config of a new run with its model's defaults for all settings that were not given."""
    model, given = model_of(config), {*named, *changed(config)}
    own: dict[str, Any] = {name: value for name, value in model.defaults.items() if name not in given}
    if model.expert_batches and "experts.batches" not in given and config.spec.own_models:
        own["experts"] = replace(config.experts, batches=model.expert_batches)
    if model.gossip_period:
        if "layout" in config.spec.settings and not given & _OF_LAYOUTS:
            config = replace(config, layout="model-parallel")
        gossips = config.layout == "model-parallel" and config.aggregation == "parameters"
        if gossips and "acgan.period" not in given and not config.follows_recipes:
            own["acgan"] = replace(config.acgan, period=model.gossip_period)
    if config.spec.codecs.get("image") == "int4" and not given & {"codec", "image_codec", "feedback_codec"}:
        own["codecs"] = {**model.codecs, **config.codecs}
    return replace(config, **own)


def with_rates(config: RunConfig) -> RunConfig:
    """Returns the config of a new run with its algorithm's learning rates, where it names none."""
    if (rate := config.spec.learning_rates.get(config.model)) is None:
        return config
    return replace(
        config, d_learning_rate=config.d_learning_rate or rate, g_learning_rate=config.g_learning_rate or rate
    )


def default_text(field: Field[Any], value: str) -> str:
    """Returns how the help states the default of a setting, such as "default for ac-gan: adaptive".

    A flag that selects an algorithm has no default for all runs, so the text says for which it holds.
    field: of any command's dataclass. value: its default, as text.
    """
    if (name := _names().get(field)) is None:
        return f"default: {value}"
    top = name.partition(".")[0]
    owners = [each for each, spec in SPECS.items() if top in spec.settings and not spec.private]
    scope = f" for {' and '.join(owners)}" if owners else " for networks" * (name in OF_NETWORKS)
    texts = [f"default{scope}: {value}"]
    for model in MODEL_SPECS:
        config = RunConfig(model=model, algorithm=owners[0] if owners else "ac-gan")
        if name != "model" and (own := changed(with_model_defaults(config)).get(name)) is not None:
            texts.append(f"with --model {model}: {own}")
    return "; ".join(texts)


@cache
def _names() -> dict[Field[Any], str]:
    """Returns the dotted name of each field of `RunConfig` and of its groups."""
    names = {field: field.name for field in fields(RunConfig)}
    for group, settings in vars(RunConfig()).items():
        if isinstance(settings, AlgorithmSettings) and is_dataclass(settings):
            names |= {field: f"{group}.{field.name}" for field in fields(settings)}
    return names
