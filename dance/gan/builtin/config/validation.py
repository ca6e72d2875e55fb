"""Checks the values of a RunConfig, and settings that contradict each other, before anything starts.

`acgan_validation.py` has the checks that only ac-gan needs.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

import dance
from dance.base import slurm
from dance.gan.builtin.config import MODELS, RunConfig, under_torchrun
from dance.gan.builtin.config.acgan_validation import check_acgan, check_recipes
from dance.gan.builtin.config.image_blocks import codec_text
from dance.gan.builtin.config.model_specs import MODEL_SPECS, model_of, network_argument_settings
from dance.gan.builtin.config.named_settings import check_types
from dance.gan.builtin.config.objects import parse_run_links
from dance.gan.builtin.config.settings import USE_ATTACH, check_choice, refusal
from dance.gan.builtin.config.simulation import parse_computing
from dance.gan.common.devices import check_device

PARTITIONS = ("iid", "classes:2", "dirichlet:0.2", "folders")
_NETWORK_FIELDS = ("model", "generator", "discriminator")


def check_names(config: RunConfig) -> None:
    """Raises ValueError for an object, such as a module or an optimizer, where a setting takes a name."""
    for name in (*_NETWORK_FIELDS, "loss", "d_optimizer", "g_optimizer", "augment"):
        value = getattr(config, name)
        elements = value if isinstance(value, tuple | list) else [value]
        for element in elements:
            if element is None or isinstance(element, str):
                continue
            if name in _NETWORK_FIELDS:
                remedy = "pass networks as run(config, models=Models(...))"
            else:
                remedy = f"for your own losses, optimizers, schedulers and augmentation {USE_ATTACH}"
            raise ValueError(f"{name}: expected a name, got a {type(element).__name__}; {remedy}")
    codecs = config.codecs.values() if isinstance(config.codecs, Mapping) else [config.codecs]
    for name, values, noun in (
        ("codec", [config.codec], "Codec"),
        ("codecs", codecs, "Codec"),
        ("topology", [config.topology], "Topology"),
        ("links", [config.links], "Trace"),
    ):
        for value in values:
            if not isinstance(value, str | None):
                raise ValueError(f"{name}: expected text or a {noun}, got a {type(value).__name__}")
    if not isinstance(config.data, str):
        raise ValueError(
            f"data: expected a name or a path, got a {type(config.data).__name__}; "
            "pass it as run(config, data=...)"
        )


def validate(config: RunConfig, *, world_size: bool = True) -> None:
    """Raises ValueError, naming value and remedy, for errors that need no data or processes to find.

    With `world_size`, and under torchrun, it also checks that the run has as many processes as it needs.
    """
    check_types(config)
    _check_numbers(config)
    _check_image_settings(config)
    for name, reason in config.spec.refusal_reasons(config).items():
        if getattr(config, name) != getattr(RunConfig(), name):
            raise refusal(name, reason)
    check_device(config.device)
    _check_networks(config)
    check_partition(config.partition)
    if "layout" in config.spec.settings:
        check_acgan(config)
    elif config.g_nodes > 1:
        raise refusal(
            "g_nodes", f"{config.algorithm} has one generator, got {config.g_nodes}; use --g-nodes 1"
        )
    _check_codecs(config)
    check_recipes(config)
    if world_size and under_torchrun():
        _check_world_size(config)
    _check_simulation(config)


def check_partition(text: str) -> None:
    """Raises ValueError unless `text` names a way to split the data (dance.data.sets.partitions)."""
    if text in ("iid", "folders"):
        return
    name, _, value = text.partition(":")
    with suppress(ValueError):
        if name == "classes" and int(value) >= 1:
            return
        if name == "dirichlet" and float(value) > 0:
            return
    raise refusal("partition", f"unknown {text!r}; use one of {', '.join(PARTITIONS)} (or other numbers)")


def _check_numbers(config: RunConfig) -> None:
    if config.label_shares and not any(config.label_shares):
        raise refusal("label_shares", f"{config.label_shares} must not all be 0")


def _check_image_settings(config: RunConfig) -> None:
    if config.image_channels not in (None, 1, 3):
        raise refusal("image_channels", f"{config.image_channels} must be 1 (grey) or 3 (colour)")
    if config.image_fit == "pad" and config.image_size is None:
        raise refusal("image_fit", "pad needs the size to pad to; add --image-size 32")
    if config.image_range:
        black, white = config.image_range
        if black >= white:
            raise refusal(
                "image_range", f"{black:g} {white:g} must be two numbers, black before white, such as 0 4095"
            )


def is_custom_network(network: str | None) -> bool:
    """Returns whether the name is that of a user's network, "module:function", and not of a built-in one."""
    return network is not None and ":" in network


def _check_networks(config: RunConfig) -> None:
    """Refuses unknown networks, and settings that the chosen ones do not support."""
    check_choice("model", config.model, tuple(MODEL_SPECS))
    for role in ("generator", "discriminator"):
        network = getattr(config, role)
        if network is not None and not is_custom_network(network):
            check_choice(role, network, MODELS)
    flag = model_of(config).find_unsupported_flag(config)
    if flag is not None:
        raise ValueError(f"{flag}: --model {config.model} does not support it; drop it, or use --model dcgan")

    generator = config.generator or config.model
    discriminator = config.discriminator or config.model
    if config.attention and "attention" not in network_argument_settings(config):
        raise refusal("attention", "it needs feature maps; add --model dcgan or sngan")
    if config.grow_rounds:
        _check_growing(config, generator, discriminator)
    if config.mixture > 1:
        _check_mixture(config, generator, discriminator)
    if is_custom_network(discriminator) and config.d_norm is not None:
        remedy = "build it into the module, and drop --d-norm"
        raise refusal("d_norm", f"{config.d_norm!r} has no effect on {config.discriminator}; {remedy}")


def _check_growing(config: RunConfig, generator: str, discriminator: str) -> None:
    """Refuses settings that conflict with progressive growing."""
    if generator != "sngan" or discriminator != "sngan":
        raise refusal("grow_rounds", "only networks of sngan grow; use --model sngan, or drop --grow-rounds")
    if config.attention:
        raise refusal("grow_rounds", "growing networks have no attention; drop --attention or --grow-rounds")


def _check_mixture(config: RunConfig, generator: str, discriminator: str) -> None:
    """Refuses settings that conflict with several generators, which the discriminator must classify."""
    if config.conditional:
        raise refusal("mixture", "generators get a class or their number, not both; drop --conditional")
    for network in (generator, discriminator):
        if is_custom_network(network):
            raise refusal(
                "mixture",
                f"{network} has no classifier of generators; use --model mlp, dcgan or sngan for both",
            )
    if config.loss == "d2gan":
        raise refusal("mixture", "d2gan has no classifier of generators; use another --loss")
    weights = config.acgan.feedback_weights
    if weights != "mean":
        raise refusal("mixture", f"--acgan.feedback-weights {weights} omits their classifier; use mean")


def _check_codecs(config: RunConfig) -> None:
    """Refuses codecs that cannot be parsed, or that are for messages which the algorithm does not send."""
    kinds = config.spec.codecs
    for kind in config.codecs:
        if kind not in kinds:
            remedy = f"choose from {', '.join(kinds)}" if kinds else "drop --codecs"
            raise refusal("codecs", f"{config.algorithm} sends no messages of the kind {kind!r}; {remedy}")
    _check_codec("codec", config.codec)
    for kind, text in config.codecs.items():
        _check_codec(f"codecs {kind}", text)


def _check_codec(setting: str, text: str | None) -> None:
    if text is None or text == "auto":
        return
    try:
        dance.codec(codec_text(text, image_numel=64))  # any size will do to fill in "block=image"
    except ValueError as error:
        raise refusal(setting, str(error)) from None


def _check_simulation(config: RunConfig) -> None:
    """Refuses invalid settings of a simulation, and valid ones in a run that is not simulated."""
    try:
        parse_run_links(config.links, config.num_nodes)
    except ValueError as error:
        raise refusal("links", str(error)) from None
    parse_computing(config.compute, config.stragglers, config.num_nodes, config.seed)
    if config.outlier is not None and config.simulate:
        raise refusal("outlier", f"{config.outlier:g} is for runs without --simulate; drop one")
    simulation_settings = ["virtual_seconds", "evaluate_megabytes"]
    if not config.spec.pooled:  # a run of a single node is in one process anyway
        simulation_settings += ["links", "compute"]
    for name in simulation_settings:
        value = getattr(config, name)
        if value and not config.simulate:
            raise refusal(name, f"{value} is for simulated runs; add --simulate or drop it")


def _check_world_size(config: RunConfig) -> None:
    """Refuses a number of torchrun processes that differs from the number that the run needs."""
    world_size = int(os.environ["WORLD_SIZE"])
    if config.simulate and world_size > 1:
        problem = f"all nodes live in one process, but torchrun started {world_size}"
        raise refusal(
            "simulate", f"{problem}; run `dance train --simulate` without torchrun, or drop --simulate"
        )
    if not config.simulate and world_size != config.num_nodes:
        launcher, flag = (
            ("srun", "--ntasks") if slurm.find_task(world_size) else ("torchrun", "--nproc-per-node")
        )
        raise ValueError(
            f"world size: {launcher} started {world_size} processes, but {config.algorithm} with "
            f"--g-nodes {config.g_nodes} and --d-nodes {config.d_nodes} needs {config.num_nodes}; "
            f"use {flag} {config.num_nodes} or change --d-nodes"
        )
