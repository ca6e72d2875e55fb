"""Checks the values of a RunConfig, and settings that contradict each other, before anything starts."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress

import dance
from dance.base import slurm
from dance.base.records import RecordError, convert
from dance.gan.builtin.config import MODELS, RunConfig, under_torchrun
from dance.gan.builtin.config.named_settings import describe_problem, list_settings, setting_types
from dance.gan.builtin.config.objects import FROM_PYTHON
from dance.gan.builtin.config.settings import CODECS, PAINTER, REFUSED, USE_ATTACH, Loss, check_choice
from dance.gan.common.devices import check_device
from dance.gan.common.settings import refusal
from dance.policy.base import Policy

PARTITIONS = ("iid", "classes:2", "dirichlet:0.2", "folders")
_USE_MODELS = "a name", "pass networks as run(config, models=Models(...))"
_USE_LOOP = "a name", f"for your own optimizers, schedulers and augmentation {USE_ATTACH}"
# What a setting takes, and the remedy if it is given another object.
_EXPECTED = {
    **dict.fromkeys(("model", "generator", "discriminator"), _USE_MODELS),
    **dict.fromkeys(("d_optimizer", "g_optimizer", "augment"), _USE_LOOP),
    **dict.fromkeys(("codec", "codecs"), ("text or a Codec", "a Policy works too")),
    "loss": ("a name or a Loss", "pass dance.gan.Loss(discriminator=..., generator=...)"),
    "topology": ("text or a Topology", "see dance.topology"),
    "links": ("text or a Trace", "see dance.bandwidth"),
    "data": ("a name or a path", "pass it as run(config, data=...)"),
}

_Rule = tuple[str, object, str]  # a setting, whether it is refused, and the reason with its remedy


def check_names(config: RunConfig) -> None:
    """Raises ValueError for an object, such as a module or an optimizer, that a setting does not take."""
    for name, (expected, remedy) in _EXPECTED.items():
        value = getattr(config, name)
        elements = [value]
        if name == "codecs" and isinstance(value, Mapping):
            elements = list(value.values())
        elif name == "augment" and isinstance(value, tuple | list):
            elements = list(value)
        own_type = {"loss": Loss, "codec": Policy, "codecs": Policy}.get(name, str)
        for element in elements:
            if not isinstance(element, (str, own_type)) and (element is not None or name == "data"):
                raise ValueError(f"{name}: expected {expected}, got a {type(element).__name__}; {remedy}")


def validate(config: RunConfig) -> None:
    """Raises ValueError, naming value and remedy, for errors that need no data or processes to find."""
    check_names(config)
    _check_types(config)
    check_device(config.device)
    check_partition(config.partition)
    check_choice("model", config.model, (*MODELS, PAINTER))
    for role, network in (("generator", config.generator), ("discriminator", config.discriminator)):
        if network is not None and not is_custom_network(network):
            check_choice(role, network, MODELS)
    for name, reason in list_refused_settings(config).items():
        if getattr(config, name) != getattr(RunConfig(), name):
            raise refusal(name, reason)
    if config.paints and (flag := find_unsupported_by_painter(config)):
        raise ValueError(f"{flag}: --model painter does not support it; drop it, or use --model dcgan")
    for list_rules in (_list_data_rules, _list_network_rules, _list_acgan_rules, _list_simulation_rules):
        for name, is_refused, reason in list_rules(config):
            if is_refused:
                raise refusal(name, reason)
    _check_codecs(config)
    _check_topology(config)
    try:
        config.node_links()
    except ValueError as error:
        raise refusal("links", str(error)) from None


def _check_types(config: RunConfig) -> None:
    """Refuses a setting that does not have the type or the range of its annotation."""
    if config.loss == FROM_PYTHON:
        raise refusal("loss", "the run's loss was given from Python; pass it again, as RunConfig(loss=...)")
    values = list_settings(config)
    if not isinstance(config.codecs, Mapping):
        raise refusal("codecs", f"expected an object, got {config.codecs!r}")
    for name, hint in setting_types().items():
        group, _, _ = name.rpartition(".")
        if group == "codecs" or (name == "loss" and config.own_loss()):
            continue
        if group and group in values:
            raise refusal(group, f"expected a {type(getattr(RunConfig(), group)).__name__}")
        try:
            convert(values.get(name), hint)
        except RecordError as error:
            raise refusal(name, describe_problem(name, error)) from None


def check_partition(text: str) -> None:
    """Raises ValueError unless `text` names a way to split the data (dance.data.sets.partitions)."""
    if text in ("iid", "folders"):
        return
    name, _, value = text.partition(":")
    with suppress(ValueError):
        if (name == "classes" and int(value) >= 1) or (name == "dirichlet" and float(value) > 0):
            return
    raise refusal("partition", f"unknown {text!r}; use one of {', '.join(PARTITIONS)} (or other numbers)")


def is_custom_network(network: str | None) -> bool:
    """Returns whether the name is that of a user's network, "module:function", and not of a built-in one."""
    return network is not None and ":" in network


def list_refused_settings(config: RunConfig) -> dict[str, str]:
    """Returns the settings that must keep their defaults in the config's algorithm, with the reasons."""
    reasons = dict(REFUSED.get(config.algorithm, {}))
    if config.paints:  # its sketches have classes
        reasons.pop("conditional", None)
    return reasons


def find_unsupported_by_painter(config: RunConfig) -> str | None:
    """Returns the first flag of the config that the painter does not support, or None."""
    flags = {
        "--generator": config.generator,
        "--discriminator": config.discriminator,
        "--attention": config.attention,
        "--d-norm": config.d_norm,
        "--grow-rounds": config.grow_rounds,
        "--mixture": config.mixture > 1,
        "--latent outside of 32 to 1024": not 32 <= config.latent <= 1024,
        f"--loss {config.loss}": config.loss in ("wgan-gp", "d2gan"),
        "--experts.distil": config.experts.distil,
        "--centring": config.centring,
        "--sectors": config.sectors,
        "--acgan.sectors": config.acgan.sectors,
        "--acgan.feedback-weights": config.acgan.feedback_weights != "mean",
    }
    return next((flag for flag, is_used in flags.items() if is_used), None)


def _list_data_rules(config: RunConfig) -> Iterator[_Rule]:
    shares = config.label_shares
    yield "label_shares", shares and not any(shares), f"{shares} must not all be 0"
    channels = config.image_channels
    yield "image_channels", channels not in (None, 1, 3), f"{channels} must be 1 (grey) or 3 (colour)"
    if config.image_fit == "pad":
        yield "image_fit", config.image_size is None, "pad needs the size to pad to; add --image-size 32"
    if config.image_range:
        black, white = config.image_range
        reason = f"{black:g} {white:g} must be two numbers, black before white, such as 0 4095"
        yield "image_range", black >= white, reason


def _list_network_rules(config: RunConfig) -> Iterator[_Rule]:
    networks = {config.network("generator"), config.network("discriminator")}
    if config.attention:
        has_maps = networks & {"dcgan", "sngan"}
        yield "attention", not has_maps, "it needs feature maps; add --model dcgan or sngan"
    if config.grow_rounds:
        reason = "only networks of sngan grow; use --model sngan, or drop --grow-rounds"
        yield "grow_rounds", networks != {"sngan"}, reason
        reason = "growing networks have no attention; drop --attention or --grow-rounds"
        yield "grow_rounds", config.attention, reason
    if config.mixture > 1:
        yield (
            "mixture",
            config.conditional,
            "generators get a class or their number, not both; drop --conditional",
        )
        for network in networks:
            reason = f"{network} has no classifier of generators; use --model mlp, dcgan or sngan for both"
            yield "mixture", is_custom_network(network), reason
        yield "mixture", config.loss == "d2gan", "d2gan has no classifier of generators; use another --loss"
        weights = config.acgan.feedback_weights
        yield (
            "mixture",
            weights != "mean",
            f"--acgan.feedback-weights {weights} omits their classifier; use mean",
        )
    if is_custom_network(config.discriminator):
        problem = f"{config.d_norm!r} has no effect on {config.discriminator}"
        yield "d_norm", config.d_norm, f"{problem}; build it into the module, and drop --d-norm"


def _list_acgan_rules(config: RunConfig) -> Iterator[_Rule]:
    if config.algorithm != "ac-gan":
        reason = f"{config.algorithm} has one generator, got {config.g_nodes}; use --g-nodes 1"
        yield "g_nodes", config.g_nodes > 1, reason
        return
    weights = config.acgan.feedback_weights
    if config.acgan.sectors:
        reason = f"the layout {config.layout} has none; use --layout model-parallel"
        yield "acgan.sectors", config.layout != "model-parallel", reason
        reason = "discriminators are not averaged; drop {} or --acgan.sectors"
        yield "acgan.sectors", config.acgan.period, reason.format("--acgan.period")
        yield "acgan.sectors", config.topology, reason.format("--topology")
        yield "acgan.sectors", "gossip" in config.codecs, reason.format("--codecs gossip")
        reason = "each D-Node alone trains its sector, with all labels; drop {} or --acgan.sectors"
        yield "acgan.sectors", weights != "mean", reason.format("--acgan.feedback-weights")
        yield "acgan.sectors", config.conditional, reason.format("--conditional")
    if config.layout != "model-parallel":
        remedy = "use --layout model-parallel, or drop it"
        yield (
            "g_nodes",
            config.g_nodes > 1,
            f"data parallel workers have one generator each, got {config.g_nodes}; {remedy}",
        )
        reason = f"{weights} is for images that travel, and data parallel workers send none; {remedy}"
        yield "acgan.feedback_weights", weights != "mean", reason
    if config.layout == "data-parallel":
        reason = "data parallel workers average through the hub; use --algorithm gossip-gan, or drop it"
        yield "topology", config.topology, reason
        reason = "data parallel workers order no samples; use --layout model-parallel, or drop it"
        yield "acgan.pipeline", config.acgan.pipeline, reason
    if weights != "mean":
        reason = (
            f"{weights} weighs one logit per D-Node, and d2gan has two; use another --loss or weights mean"
        )
        yield "acgan.feedback_weights", config.loss == "d2gan", reason
        yield "centring", config.centring, f"under {weights} the hub makes the feedback; use weights mean"
        reason = f"{weights} needs all verdicts on one batch; use weights mean, or drop it"
        yield "acgan.pipeline", config.acgan.pipeline, reason
    if weights in ("f2a", "ua"):
        problem = f"{weights} reads logits as odds, which those of {config.loss} are not"
        reason = f"{problem}; use --loss non-saturating, or weights f2u or gman"
        yield "acgan.feedback_weights", config.loss not in ("non-saturating", "minimax"), reason
    if weights == "ua":
        yield "acgan.feedback_weights", not config.r1, "ua without R1 collapses to one mode; use --r1 0.5"


def _list_simulation_rules(config: RunConfig) -> Iterator[_Rule]:
    if config.simulate:
        yield "outlier", config.outlier, f"{config.outlier} is for runs without --simulate; drop one"
        return
    names = []
    if config.num_nodes > 1:  # a single node is in one process anyway
        names += ["compute", "stragglers"]
    if config.is_one_shot:
        names += ["links", "virtual_seconds"]
    for name in names:
        value = getattr(config, name)
        yield name, value, f"{value} is for simulated runs; add --simulate or drop it"


def _check_codecs(config: RunConfig) -> None:
    """Refuses codecs that cannot be parsed, or that are for messages which the algorithm does not send."""
    kinds = CODECS[config.algorithm]
    for kind in config.codecs:
        if kind not in kinds:
            remedy = f"choose from {', '.join(kinds)}" if kinds else "drop --codecs"
            raise refusal("codecs", f"{config.algorithm} sends no messages of the kind {kind!r}; {remedy}")
    codecs = {"codec": config.codec, **{f"codecs {kind}": codec for kind, codec in config.codecs.items()}}
    for name, codec in codecs.items():
        if codec == FROM_PYTHON:
            raise refusal(name, "the run's policy was given from Python; pass it again to RunConfig")
        if isinstance(codec, Policy) and config.is_one_shot:
            raise refusal(name, f"{config.algorithm} sends once, and takes no policy; name a codec, or auto")
        if isinstance(codec, str) and codec != "auto":
            try:
                dance.codec(codec)
            except ValueError as error:
                raise refusal(name, str(error)) from None


def _check_topology(config: RunConfig) -> None:
    """Refuses an unknown graph, and one on which the nodes would never agree."""
    try:
        graph = config.graph()
    except ValueError as error:
        raise refusal("topology", str(error)) from None
    if graph is not None and (not graph.symmetric or (config.d_nodes > 1 and graph.spectral_gap() == 0)):
        raise refusal("topology", f"{graph} does not reach consensus; use ring")


def check_world_size(config: RunConfig) -> None:
    """Refuses a number of torchrun processes that differs from the number that the run needs."""
    if not under_torchrun():
        return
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
            f"--d-nodes {config.d_nodes} needs {config.num_nodes}; use {flag} {config.num_nodes} or change "
            "--d-nodes"
        )
