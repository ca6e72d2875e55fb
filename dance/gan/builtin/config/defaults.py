"""The defaults that depend on a run's algorithm or model, and how `--help` states them. Needs no torch.

Explicit settings are never replaced.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import Field, fields, is_dataclass, replace
from functools import cache
from typing import Any

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import MODEL_SPECS, model_of
from dance.gan.builtin.config.named_settings import flatten_settings
from dance.gan.builtin.config.settings import AlgorithmSettings
from dance.gan.builtin.config.specs import SPECS, Algorithm

# The settings by which a user asks for networks that train over many rounds, rather than for Gaussians.
NETWORK_SETTINGS = frozenset(SPECS["gaussians"].ignores) | {
    "rounds",
    "evaluate_every",
    "evaluate_at",
    "checkpoint_every",
    "virtual_seconds",
    "compute",
}
# The settings by which a user chooses a layout of ac-gan.
_LAYOUT_SETTINGS = {"layout", "acgan.g_sync", "acgan.sync_period", "acgan.switch_above", "acgan.switch_after"}


def non_default_settings(config: RunConfig) -> dict[str, Any]:
    """Returns the settings that differ from their defaults, by name."""
    defaults = flatten_settings(RunConfig().to_json())
    settings = flatten_settings(config.to_json())
    return {name: value for name, value in settings.items() if value != defaults.get(name)}


def with_model_defaults(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the config of a new run with its model's defaults for all settings that are not explicit.

    `named` lists the settings that the user has named, perhaps with their default values.
    """
    model = model_of(config)
    explicit_names = {*named, *non_default_settings(config)}
    if model.gossip_period:
        config = _with_gossip_defaults(config, model.gossip_period, explicit_names)

    overrides = {name: value for name, value in model.defaults.items() if name not in explicit_names}
    if model.expert_batches and "experts.batches" not in explicit_names and config.spec.own_models:
        overrides["experts"] = replace(config.experts, batches=model.expert_batches)
    compresses_images = config.spec.codecs.get("image") == "int4"
    if compresses_images and "codec" not in explicit_names:
        overrides["codecs"] = {**model.codecs, **config.codecs}
    return replace(config, **overrides)


def _with_gossip_defaults(config: RunConfig, period: int, explicit_names: set[str]) -> RunConfig:
    """Makes ac-gan model parallel, with gossip every `period` rounds, unless the user or the hub chooses."""
    if "layout" in config.spec.settings and explicit_names.isdisjoint(_LAYOUT_SETTINGS):
        config = replace(config, layout="model-parallel")
    gossips = config.layout == "model-parallel" and config.aggregation == "parameters"
    if gossips and "acgan.period" not in explicit_names and not config.follows_recipes:
        config = replace(config, acgan=replace(config.acgan, period=period))
    return config


def with_learning_rates(config: RunConfig) -> RunConfig:
    """Returns the config of a new run with its algorithm's learning rates in place of unset ones."""
    rate = config.spec.learning_rates.get(config.model)
    if rate is None:
        return config
    return replace(
        config, d_learning_rate=config.d_learning_rate or rate, g_learning_rate=config.g_learning_rate or rate
    )


def default_text(field: Field[Any], value: str) -> str:
    """Returns how the help states the default of a setting, such as "default for ac-gan: adaptive".

    A flag that selects an algorithm has no default for all runs, so the text says for which runs it holds.

    Args:
        field: A field of any command's dataclass.
        value: Its default, as text.
    """
    name = _names_by_field().get(field)
    if name is None:  # it is not a setting of a run
        return f"default: {value}"

    algorithms = _algorithms_selected_by(name)
    if algorithms:
        clauses = [f"default for {' and '.join(algorithms)}: {value}"]
    elif name in NETWORK_SETTINGS:
        clauses = [f"default for networks: {value}"]
    else:
        clauses = [f"default: {value}"]

    if name != "model":
        algorithm: Algorithm = algorithms[0] if algorithms else "ac-gan"
        for model in MODEL_SPECS:
            config = with_model_defaults(RunConfig(model=model, algorithm=algorithm))
            model_default = non_default_settings(config).get(name)
            if model_default is not None:
                clauses.append(f"with --model {model}: {model_default}")
    return "; ".join(clauses)


def _algorithms_selected_by(name: str) -> list[Algorithm]:
    """Returns the algorithms, apart from private ones, that list this setting or its group as theirs."""
    field_name, _, _ = name.partition(".")
    return [
        algorithm for algorithm, spec in SPECS.items() if field_name in spec.settings and not spec.private
    ]


@cache
def _names_by_field() -> dict[Field[Any], str]:
    """Returns the dotted name of each field of `RunConfig` and of its groups."""
    names = {field: field.name for field in fields(RunConfig)}
    for group, settings in vars(RunConfig()).items():
        if isinstance(settings, AlgorithmSettings) and is_dataclass(settings):
            for field in fields(settings):
                names[field] = f"{group}.{field.name}"
    return names
