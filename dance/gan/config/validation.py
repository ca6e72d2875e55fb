"""Checks of a RunConfig, before data is read or a process started: values, and settings that contradict."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from operator import attrgetter

import dance
from dance import topology
from dance.bandwidth import parse_links
from dance.gan.config import CONVOLUTIONAL, MODELS, RunConfig, codec_text, under_torchrun
from dance.gan.config.computing import parse_computing
from dance.gan.config.losing import parse_losses
from dance.gan.config.process import check_device
from dance.gan.config.settings import (
    NEED_ODDS,
    AcganConfig,
    AlgorithmSettings,
    check_fields,
    one_of,
    refusal,
)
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


def validate(config: RunConfig, *, world_size: bool = True) -> None:
    """Raises ValueError, naming value and remedy, for faults that show without data and processes.

    world_size: also check that torchrun, if it started this process, started as many as the run needs.
    """
    check_fields(config, _LEAST)
    _check_numbers(config)
    for group in vars(config).values():
        if isinstance(group, AlgorithmSettings):
            group.validate()
    for name, text in config.spec.refuses.items():
        if getattr(config, name) != getattr(RunConfig(), name):
            raise refusal(name, text)
    check_device(config.device)
    _check_networks(config)
    check_partition(config.partition)
    if "layout" in config.spec.settings:
        _check_topology(config)
        _check_layout(config)
    elif config.g_nodes > 1:
        text = f"{config.algorithm} has one generator, got {config.g_nodes}; use --g-nodes 1"
        raise refusal("g_nodes", text)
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
    for name in ("beta1", "beta2", "ema"):
        if not 0 <= getattr(config, name) < 1:
            raise refusal(name, f"{getattr(config, name)} must be in [0, 1)")
    for name in ("r1", "gradient_penalty", "mixture_weight"):
        if not 0 <= getattr(config, name) < inf:
            raise refusal(name, f"{getattr(config, name)} must be 0 (no effect) or positive")
    for name in ("g_widths", "d_widths"):
        if not all(width >= 1 for width in getattr(config, name)):
            raise refusal(name, f"every width must be at least 1, got {getattr(config, name)}")
    shares = config.label_shares
    if shares and not (min(shares) >= 0 and 0 < sum(shares) < inf):
        raise refusal("label_shares", f"{shares} must be shares of at least 0, not all 0")
    if config.image_channels not in (None, 1, 3):
        raise refusal("image_channels", f"{config.image_channels} must be 1 (grey) or 3 (colour)")
    if config.image_fit == "pad" and config.image_size is None:
        raise refusal("image_fit", "pad needs the size to pad to; add --image-size 32")
    low, high = config.image_range or (0, 1)
    if not -inf < low < high < inf:
        text = f"{low:g} {high:g} must be two numbers, black before white, such as 0 4095"
        raise refusal("image_range", text)


def _check_networks(config: RunConfig) -> None:
    for name in ("model", "generator", "discriminator"):
        text = getattr(config, name)
        if text is not None and (name == "model" or ":" not in text):
            one_of(name, text, MODELS)
    default = RunConfig()
    for name, unfit, text in _misfits(config):
        if unfit and getattr(config, name) != getattr(default, name):
            raise refusal(name, text)
    if ":" in (config.discriminator or "") and config.d_norm is not None:
        raise refusal(
            "d_norm",
            f"{config.d_norm!r} has no effect on {config.discriminator}; build it in with "
            "dance.gan.models.SpectralLinear and SpectralConv2d, and drop --d-norm",
        )


def _misfits(config: RunConfig) -> Iterator[tuple[str, object, str]]:
    """Yields a setting of networks, whether others do not go with it, and what they are told."""
    both = [config.generator or config.model, config.discriminator or config.model]
    own = next((text for text in both if ":" in text), None)
    weights = config.acgan.feedback_weights
    unfit: object
    text = "only dcgan and sngan have maps for it; add --model dcgan or sngan, or drop --attention"
    yield "attention", not {*both} & {*CONVOLUTIONAL}, text
    for unfit, text in (
        (both != ["sngan"] * 2, "only networks of sngan grow; use --model sngan, or drop --grow-rounds"),
        (config.attention, "growing networks have no attention; drop --attention or --grow-rounds"),
        (config.stack == "on", "a stack keeps its size; use --stack off"),
    ):
        yield "grow_rounds", unfit, text
    for unfit, text in (
        (config.conditional, "generators are given a class or their number, not both; drop --conditional"),
        (own, f"{own} has no classifier of generators; use --model mlp, dcgan or sngan for both"),
        (config.loss == "d2gan", "d2gan has no discriminator that could tell them apart; use another --loss"),
        (weights != "mean", f"--acgan.feedback-weights {weights} leaves out who drew; use mean"),
        (config.stack == "on", "a stack knows no labels, which say who draws; use --stack off"),
    ):
        yield "mixture", unfit, text


def _check_topology(config: RunConfig) -> None:
    if config.topology == "hub":
        return
    try:
        graph = topology.named(config.topology, config.d_nodes, seed=config.seed)
    except ValueError as error:
        raise refusal("topology", f"{error}; or hub") from None
    if not graph.symmetric or (config.d_nodes > 1 and graph.spectral_gap() == 0):
        raise refusal("topology", f"{graph} does not bring its nodes to agreement; use hub or ring")


def _check_layout(config: RunConfig) -> None:
    """Refuses settings of ac-gan that contradict each other, or that no message of the run would use."""
    settings = config.acgan
    if config.layout == "data-parallel" and config.g_nodes > 1:
        raise refusal(
            "g_nodes",
            f"data parallel workers have generators of their own, got {config.g_nodes}; "
            "use --g-nodes 1 or --layout model-parallel",
        )
    if settings.attachment == "partition" and config.d_nodes < config.g_nodes:
        raise refusal(
            "acgan.attachment",
            f"partition leaves G-Nodes without a D-Node, with {config.g_nodes} G-Nodes and {config.d_nodes} "
            "D-Nodes; use more --d-nodes or --acgan.attachment all",
        )
    if config.layout == "adaptive" and settings.g_sync != "delta":
        raise refusal(
            "acgan.g_sync",
            f"the adaptive layout exchanges delta, got {settings.g_sync}; use --layout data-parallel",
        )
    if config.layout == "data-parallel" and settings.g_sync == "delta" and config.aggregation != "parameters":
        raise refusal(
            "acgan.aggregation",
            f"{config.aggregation} averages gradients of discriminators, but --acgan.g-sync delta exchanges "
            "the discriminators themselves; use --acgan.g-sync gradient or exact",
        )
    if settings.feedback_weights != "mean" and config.loss == "d2gan":
        raise refusal(
            "acgan.feedback_weights",
            f"{settings.feedback_weights} weighs one logit of each D-Node, and d2gan has two; use another "
            "--loss, or weights mean",
        )
    if settings.feedback_weights in NEED_ODDS and config.loss not in ("non-saturating", "minimax"):
        raise refusal(
            "acgan.feedback_weights",
            f"{settings.feedback_weights} reads logits as odds, which those of {config.loss} are not; "
            "use --loss non-saturating, or weights f2u or gman",
        )
    if settings.feedback_weights == "ua" and not config.r1:
        text = "ua without R1 collapses to one mode; use --r1 0.5 or other weights"
        raise refusal("acgan.feedback_weights", text)
    if config.aggregation != "parameters":
        for name, value in _gossip_settings(config):
            raise refusal(
                name,
                f"{value} is for discriminators that gossip, but here they average gradients at the hub "
                f"({config.aggregation}); add --acgan.aggregation parameters, or drop it",
            )
    if config.layout == "data-parallel":
        for name in ("order", "fake_batch_size", "feedback_weights"):
            if getattr(settings, name) != getattr(AcganConfig(), name):
                raise refusal(
                    f"acgan.{name}",
                    f"{getattr(settings, name)} is for images that travel, and data parallel workers send "
                    "none; use --layout model-parallel, or drop it",
                )


def _gossip_settings(config: RunConfig) -> Iterator[tuple[str, object]]:
    """Yields the settings, with their values, that have an effect only where discriminators gossip."""
    if config.topology != "hub":
        yield "topology", config.topology
    if "gossip" in config.codecs:
        yield "codecs gossip", config.codecs["gossip"]
    if config.gossip_codec is not None:
        yield "gossip_codec", config.gossip_codec
    names = ("period", "order") if config.acgan.g_sync == "choco" else ("period", "order", "step_size")
    for name in names:
        if getattr(config.acgan, name) != getattr(AcganConfig(), name):
            yield f"acgan.{name}", getattr(config.acgan, name)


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
        return
    if config.table is None:
        return
    through_hub = "table" in config.spec.settings and config.topology == "hub"
    if not through_hub or config.layout == "data-parallel" or config.aggregation != "parameters":
        raise refusal(
            "table",
            "recipes are for ac-gan's gossip through the hub, model parallel or adaptive; "
            "drop --table, or use --topology hub and --acgan.aggregation parameters",
        )
    raise refusal(
        "table",
        f"{config.table} chooses codecs, but that of gossip is {config.codec_of('gossip')}; "
        "use --codecs gossip=auto, or drop --table",
    )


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
        raise refusal("stack", "a stack changes no images; use --stack off, or drop --augment and --mirror")
    if config.outlier is not None and (config.simulate or not config.outlier > 1.0):
        raise refusal("outlier", f"expected more than 1, and nodes of their own, got {config.outlier:g}")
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
        raise refusal(
            "simulate",
            f"all nodes live in one process, but torchrun started {world}; "
            "run `dance train --simulate` without torchrun, or drop --simulate",
        )
    if not config.simulate and world != config.num_nodes:
        raise ValueError(
            f"world size: torchrun started {world} processes, but {config.algorithm} with "
            f"--g-nodes {config.g_nodes} and --d-nodes {config.d_nodes} needs {config.num_nodes}; "
            f"use --nproc-per-node {config.num_nodes} or change --d-nodes"
        )
