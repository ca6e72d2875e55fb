"""Checks of a RunConfig, before data is read or a process started: values, and settings that contradict."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from math import inf
from operator import attrgetter
from typing import Any

import dance
from dance import topology
from dance.bandwidth import parse_links
from dance.gan.config import MODELS, RunConfig, codec_text, under_torchrun
from dance.gan.config.model_specs import MODEL_SPECS, model_of, sizing
from dance.gan.config.process import check_device
from dance.gan.config.settings import (
    NEED_ODDS,
    USE_ATTACH,
    AcganConfig,
    AlgorithmSettings,
    check_fields,
    one_of,
    refusal,
)
from dance.gan.config.simulation import parse_computing, parse_losses
from dance.gan.config.specs import SPECS

PARTITIONS = ("iid", "classes:2", "dirichlet:0.2", "folders")
_LEAST = {
    **dict.fromkeys(("d_nodes", "g_nodes", "rounds", "batch_size", "local_steps", "r1_every", "latent"), 1),
    **dict.fromkeys(("channels", "mixture", "threads"), 1),
    **dict.fromkeys(("evaluate_every", "checkpoint_every", "seed", "num_classes"), 0),
    **dict.fromkeys(("d_decay_rounds", "g_decay_rounds", "grow_rounds"), 0),
    "evaluate_images": 2,  # one has no covariance
    "image_size": 4,
}
_POSITIVE = {"megabytes": 30.0, "virtual_seconds": 600.0, "round_ms": 100.0, "timeout": 60.0}  # with examples
_POSITIVE |= {"d_learning_rate": 0.001, "g_learning_rate": 0.001}
_RANGES: dict[str, tuple[Callable[[Any], bool], str]] = {
    **dict.fromkeys(("beta1", "beta2", "ema"), (lambda x: 0 <= x < 1, "in [0, 1)")),
    **dict.fromkeys(("r1", "gradient_penalty", "mixture_weight"), (lambda x: 0 <= x < inf, "0 or positive")),
    **dict.fromkeys(("g_widths", "d_widths"), (lambda x: min(x, default=1) >= 1, "widths of at least 1")),
    "label_shares": (
        lambda x: not x or (min(x) >= 0 and 0 < sum(x) < inf),
        "shares of at least 0, not all 0",
    ),
    "image_channels": (lambda x: x in (None, 1, 3), "1 (grey) or 3 (colour)"),
}


def check_names(config: RunConfig) -> None:
    """Raises ValueError for an object, such as a module or an optimizer, where a setting takes a name."""
    for name in ("model", "generator", "discriminator", "loss", "d_optimizer", "g_optimizer", "augment"):
        value = getattr(config, name)
        for each in value if isinstance(value, tuple | list) else [value]:
            if not isinstance(each, str | None):
                remedy = "pass networks as run(config, models=Models(...))"
                if name not in ("model", "generator", "discriminator"):
                    remedy = f"for your own losses, optimizers, schedulers and augmentation {USE_ATTACH}"
                raise ValueError(f"{name}: expected a name, got a {type(each).__name__}; {remedy}")
    if not isinstance(config.data, str):
        raise ValueError(
            f"data: expected a name or a path, got a {type(config.data).__name__}; "
            "pass it as run(config, data=...)"
        )


def validate(config: RunConfig, *, world_size: bool = True) -> None:
    """Raises ValueError, naming value and remedy, for errors that need no data or processes to find.

    world_size: also check that torchrun, if it started this process, started as many as the run needs.
    """
    check_fields(config, _LEAST)
    _check_numbers(config)
    for group in vars(config).values():
        if isinstance(group, AlgorithmSettings):
            group.validate()
    for name, text in config.spec.refused(config).items():
        if getattr(config, name) != getattr(RunConfig(), name):
            raise refusal(name, text)
    check_device(config.device)
    _check_networks(config)
    check_partition(config.partition)
    if "layout" in config.spec.settings:
        _check_topology(config)
        _check_sectors(config)
        _check_layout(config)
    elif config.g_nodes > 1:
        raise refusal(
            "g_nodes", f"{config.algorithm} has one generator, got {config.g_nodes}; use --g-nodes 1"
        )
    _check_codecs(config)
    _check_recipes(config)
    if world_size and under_torchrun():
        _check_world_size(config)
    _check_simulation(config)


def check_partition(text: str) -> None:
    """Raises ValueError unless `text` names a way to split the data (dance.data.partitions)."""
    name, _, value = text.partition(":")
    good = text in ("iid", "folders")
    with suppress(ValueError):
        good = good or (name == "classes" and int(value) >= 1) or (name == "dirichlet" and float(value) > 0)
    if not good:
        raise refusal("partition", f"unknown {text!r}; use one of {', '.join(PARTITIONS)} (or other numbers)")


def _check_numbers(config: RunConfig) -> None:
    for name, example in _POSITIVE.items():
        value = getattr(config, name)
        if value is not None and not 0 < value < inf:
            raise refusal(name, f"expected a positive number, for example {example:g}, got {value}")
    for name, (fits, expected) in _RANGES.items():
        if not fits(value := getattr(config, name)):
            raise refusal(name, f"{value} must be {expected}")
    if config.image_fit == "pad" and config.image_size is None:
        raise refusal("image_fit", "pad needs the size to pad to; add --image-size 32")
    low, high = config.image_range or (0, 1)
    if not -inf < low < high < inf:
        raise refusal(
            "image_range", f"{low:g} {high:g} must be two numbers, black before white, such as 0 4095"
        )


def _check_networks(config: RunConfig) -> None:
    for name in ("model", "generator", "discriminator"):
        text = getattr(config, name)
        if text is not None and (name == "model" or ":" not in text):
            one_of(name, text, tuple(MODEL_SPECS) if name == "model" else MODELS)
    if flag := model_of(config).refused(config):
        raise ValueError(f"{flag}: --model {config.model} does not support it; drop it, or use --model dcgan")
    both = [config.generator or config.model, config.discriminator or config.model]
    own = next((text for text in both if ":" in text), None)
    weights, stack = config.acgan.feedback_weights, config.stack == "on"
    # For each setting: its conflicts, each with a remedy.
    conflicts: dict[str, list[tuple[object, str]]] = {
        "attention": [
            ("attention" not in sizing(config), "it needs feature maps; add --model dcgan or sngan")
        ],
        "grow_rounds": [
            (both != ["sngan"] * 2, "only networks of sngan grow; use --model sngan, or drop --grow-rounds"),
            (config.attention, "growing networks have no attention; drop --attention or --grow-rounds"),
            (stack, "a stack keeps its size; use --stack off"),
        ],
        "mixture": [
            (config.conditional, "generators get a class or their number, not both; drop --conditional"),
            (own, f"{own} has no classifier of generators; use --model mlp, dcgan or sngan for both"),
            (config.loss == "d2gan", "d2gan has no classifier of generators; use another --loss"),
            (weights != "mean", f"--acgan.feedback-weights {weights} omits their classifier; use mean"),
            (stack, "a stack takes no labels, which select the generator; use --stack off"),
        ],
    }
    for name, cases in conflicts.items():
        for conflict, text in cases:
            if conflict and getattr(config, name) != getattr(RunConfig, name):
                raise refusal(name, text)
    if ":" in both[1] and config.d_norm is not None:
        remedy = "build it into the module, and drop --d-norm"
        raise refusal("d_norm", f"{config.d_norm!r} has no effect on {config.discriminator}; {remedy}")


def _check_topology(config: RunConfig) -> None:
    if config.topology == "hub":
        return
    try:
        graph = topology.named(config.topology, config.d_nodes, seed=config.seed)
    except ValueError as error:
        raise refusal("topology", f"{error}; or hub") from None
    if not graph.symmetric or (config.d_nodes > 1 and graph.spectral_gap() == 0):
        raise refusal("topology", f"{graph} does not reach consensus; use hub or ring")


def _check_sectors(config: RunConfig) -> None:
    settings = config.acgan
    if not settings.sectors:
        return
    if config.layout != "model-parallel":
        raise refusal("acgan.sectors", f"the layout {config.layout} has none; use --layout model-parallel")
    flags_by_reason = {
        "discriminators are not averaged": {
            "--acgan.aggregation": settings.aggregation is not None,
            "--acgan.period": settings.period != AcganConfig.period,
            "--acgan.step-size": settings.step_size is not None,
            "--acgan.order": settings.order != AcganConfig.order,
            "--topology": config.topology != "hub",
            "--codecs gossip": "gossip" in config.codecs,
            "--gossip-codec": config.gossip_codec is not None,
            "--table": config.table is not None,
        },
        "each D-Node alone trains its sector, with all labels and in all generators": {
            "--acgan.feedback-weights": settings.feedback_weights != "mean",
            "--acgan.attachment": settings.attachment != "all",
            "--conditional": config.conditional,
        },
    }
    for reason, flags in flags_by_reason.items():
        for flag, is_given in flags.items():
            if is_given:
                raise refusal("acgan.sectors", f"{reason}; drop {flag} or --acgan.sectors")


def _check_layout(config: RunConfig) -> None:
    """Refuses settings of ac-gan that contradict each other, or that no message of the run would use."""
    settings, data_parallel = config.acgan, config.layout == "data-parallel"
    weights = settings.feedback_weights
    changed = {name: value for name, value in vars(settings).items() if value != getattr(AcganConfig, name)}
    if data_parallel and config.g_nodes > 1:
        text = f"data parallel workers have their own generators, got {config.g_nodes}"
        raise refusal("g_nodes", f"{text}; use --g-nodes 1 or --layout model-parallel")
    if settings.attachment == "partition" and config.d_nodes < config.g_nodes:
        text = f"partition needs a D-Node for each of {config.g_nodes} G-Nodes, got {config.d_nodes}"
        raise refusal("acgan.attachment", f"{text}; use --acgan.attachment all, or more --d-nodes")
    if config.layout == "adaptive" and settings.g_sync != "delta":
        text = f"the adaptive layout exchanges delta, got {settings.g_sync}; use --layout data-parallel"
        raise refusal("acgan.g_sync", text)
    if data_parallel and settings.g_sync == "delta" and config.aggregation != "parameters":
        text = f"{config.aggregation} averages gradients, but --acgan.g-sync delta exchanges whole models"
        raise refusal("acgan.aggregation", f"{text}; use --acgan.g-sync gradient or exact")
    if weights != "mean" and config.loss == "d2gan":
        text = f"{weights} weighs one logit per D-Node, and d2gan has two; use another --loss or weights mean"
        raise refusal("acgan.feedback_weights", text)
    if weights in NEED_ODDS and config.loss not in ("non-saturating", "minimax"):
        text = f"{weights} reads logits as odds, which those of {config.loss} are not"
        raise refusal("acgan.feedback_weights", f"{text}; use --loss non-saturating, or weights f2u or gman")
    if weights == "ua" and not config.r1:
        raise refusal("acgan.feedback_weights", "ua without R1 collapses to one mode; use --r1 0.5")
    gossip = {"codecs gossip": config.codecs.get("gossip"), "gossip_codec": config.gossip_codec}
    gossip = {"topology": None if config.topology == "hub" else config.topology, **gossip}
    names = ("period", "order") if settings.g_sync == "choco" else ("period", "order", "step_size")
    for name, value in (gossip | {f"acgan.{name}": changed.get(name) for name in names}).items():
        if value is not None and config.aggregation != "parameters":
            text = f"{value} is for discriminators that gossip, but here they average gradients at the hub"
            raise refusal(
                name, f"{text} ({config.aggregation}); add --acgan.aggregation parameters, or drop it"
            )
    for name in ("order", "fake_batch_size", "feedback_weights"):
        if data_parallel and name in changed:
            text = f"{changed[name]} is for images that travel, and data parallel workers send none"
            raise refusal(f"acgan.{name}", f"{text}; use --layout model-parallel, or drop it")


def _check_codecs(config: RunConfig) -> None:
    kinds = config.spec.codecs
    for kind in config.codecs:
        if kind not in kinds:
            sent = f"choose from {', '.join(kinds)}" if kinds else "drop --codecs"
            raise refusal("codecs", f"{config.algorithm} sends no messages of the kind {kind!r}; {sent}")
    texts = {"codec": config.codec, **{f"codecs {kind}": text for kind, text in config.codecs.items()}}
    for spec in SPECS.values():
        texts |= {name: attrgetter(name)(config) for name in spec.earlier_codecs.values()}
    for name, text in texts.items():
        if text not in (None, "auto"):
            try:
                dance.codec(codec_text(text, 64))
            except ValueError as error:
                raise refusal(name, str(error)) from None


def _check_recipes(config: RunConfig) -> None:
    """Refuses settings that have no effect where the hub chooses recipes, and a table that is not used."""
    if config.follows_recipes:
        if config.acgan.period != 1:
            remedy = "" if config.table else ", or give --round-ms, the time that a round's messages may take"
            text = f"{config.acgan.period}, but with codec auto the period is chosen too; drop it{remedy}"
            raise refusal("acgan.period", text)
        if config.table is not None and config.round_ms is not None and config.layout == "model-parallel":
            text = f"{config.round_ms} has no effect beside --table, which has the codecs; drop one"
            raise refusal("round_ms", text)
    elif config.table is not None:
        through_hub = "table" in config.spec.settings and config.topology == "hub"
        if not through_hub or config.layout == "data-parallel" or config.aggregation != "parameters":
            text = "recipes are for ac-gan's gossip through the hub, model parallel or adaptive; drop --table"
            raise refusal("table", f"{text}, or use --topology hub and --acgan.aggregation parameters")
        text = f"{config.table} chooses codecs, but that of gossip is {config.codec_of('gossip')}"
        raise refusal("table", f"{text}; use --codecs gossip=auto, or drop --table")


def _check_simulation(config: RunConfig) -> None:
    try:
        parse_links(config.links, config.num_nodes)
    except ValueError as error:
        raise refusal("links", str(error)) from None
    parse_computing(config.compute, config.stragglers, config.num_nodes, config.seed)
    parse_losses(config)
    if config.stack == "on" and config.conditional:
        raise refusal("stack", "labels are not supported in a stack; use --stack off or drop --conditional")
    if config.stack == "on" and (config.augment or config.mirror):
        given = " and ".join(f"--{name}" for name in ("augment", "mirror") if getattr(config, name))
        raise refusal("stack", f"a stack changes no images; use --stack off, or drop {given}")
    if config.outlier is not None and (config.simulate or not config.outlier > 1.0):
        raise refusal(
            "outlier", f"expected more than 1, and a run without --simulate, got {config.outlier:g}"
        )
    needed = ["virtual_seconds", "evaluate_megabytes", "lose"]
    if not config.spec.pooled:
        needed += ["links", "compute", "stack"]
    for name in needed:
        value = getattr(config, name)
        if value and value != "off" and not config.simulate:
            raise refusal(name, f"{value} is for simulated runs; add --simulate or drop it")


def _check_world_size(config: RunConfig) -> None:
    world = int(os.environ["WORLD_SIZE"])
    if config.simulate and world > 1:
        text = f"all nodes live in one process, but torchrun started {world}"
        raise refusal(
            "simulate", f"{text}; run `dance train --simulate` without torchrun, or drop --simulate"
        )
    if not config.simulate and world != config.num_nodes:
        raise ValueError(
            f"world size: torchrun started {world} processes, but {config.algorithm} with "
            f"--g-nodes {config.g_nodes} and --d-nodes {config.d_nodes} needs {config.num_nodes}; "
            f"use --nproc-per-node {config.num_nodes} or change --d-nodes"
        )
