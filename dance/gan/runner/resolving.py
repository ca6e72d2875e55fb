"""`resolve`: from the settings that were given to those of the run, with the reason for its algorithm."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from dance.errors import UnavailableError
from dance.gan.algorithms.moments.terms import check_private, settled
from dance.gan.config import AUTO, CONVOLUTIONAL, PAINTER, RunConfig
from dance.gan.config.named_settings import flat
from dance.gan.config.specs import SPECS, Algorithm, AlgorithmSpec
from dance.gan.config.validation import against_painter
from dance.gan.models import painter
from dance.gan.models.pretrained import resnet18
from dance.gan.runner.resuming import begun, restarted, resumed

DEFAULT = next(iter(SPECS))
_SPECIFIC = {name for spec in SPECS.values() for name in spec.settings}
# Settings by which a user asks for other networks than the painter's.
_NOT_PAINTED = {"model", "g_widths", "d_widths", "channels", "r1", "r1_every"}
_GOSSIP_EVERY = 10  # rounds; the heads have ten times the bytes of a round's images and feedback
_BUDGETS = ("megabytes", "evaluate_megabytes")
_POINTS = "gaussians"  # the dataset of points in the plane
_QUICK, _SMALL = SPECS["gaussians"], 32  # and the most pixels a side of the images that it is the default for
# Settings by which a user asks for training over many rounds.
_OVER_ROUNDS = ("rounds", "evaluate_every", "evaluate_at", "checkpoint_every", "virtual_seconds", "compute")


def _networks(config: RunConfig) -> set[str]:
    return {config.generator or config.model, config.discriminator or config.model}


# Settings that have an effect only together with another one: a test for that one, and its flag.
_NEEDS: Mapping[str, tuple[Callable[[RunConfig], object], str]] = {
    "num_classes": (lambda c: c.conditional, "--conditional"),
    "label_shares": (lambda c: c.conditional, "--conditional"),
    "mixture_weight": (lambda c: c.mixture > 1, "--mixture"),
    "gradient_penalty": (lambda c: c.loss == "wgan-gp", "--loss wgan-gp"),
    "round_ms": (lambda c: "auto" in (c.codec_of(kind) for kind in c.spec.kinds(c)), "--codec auto"),
    "channels": (lambda c: _networks(c) - {"mlp", PAINTER}, "--model dcgan or sngan"),
    "g_widths": (lambda c: (c.generator or c.model) not in (*CONVOLUTIONAL, PAINTER), "--model mlp"),
    "d_widths": (lambda c: (c.discriminator or c.model) not in (*CONVOLUTIONAL, PAINTER), "--model mlp"),
    **dict.fromkeys(("r1", "r1_every"), (lambda c: c.model != PAINTER, "--model mlp, dcgan or sngan")),
}


@dataclass(frozen=True, kw_only=True)
class Resolution:
    """The settings of a run, and the messages about them for the user."""

    config: RunConfig
    reason: str = ""
    """Why it has its algorithm and model; empty if these were named, or are those of a resumed run."""
    warnings: tuple[str, ...] = ()
    """A sentence for each setting that has no effect."""
    auto: bool = False
    """Whether the run resumes if it finds a checkpoint, and otherwise starts from scratch."""
    named: Collection[str] | None = None
    """The explicit settings, where `for_images` is still to choose the networks; else None."""
    undecided: RunConfig | None = None
    """The given settings, where `decided` may still choose another algorithm by the images."""
    quick: bool = False
    """Whether these settings fit the Gaussians."""


def resolve(
    config: RunConfig, named: Collection[str] = (), *, choose: bool = False, shape: Sequence[int] = ()
) -> Resolution:
    """Returns the settings of the run that `config` starts or resumes.

    Args:
        config: The settings as they were given.
        named: The settings that were given explicitly, even at their defaults; those of groups dotted.
        choose: Apply the defaults of the command line to a new run. Unless "algorithm" is named, that is
            the first algorithm of `SPECS` that all given settings fit, or see `decided`.
        shape: The image shape (c, h, w), if they have been read.

    Raises:
        ValueError: A setting contradicts the resumed run, or a promise of privacy.
        DanceError: There is no checkpoint to resume.
    """
    auto, reason = config.resume == AUTO or restarted() is not None, ""
    if choose and "algorithm" in named:
        check_private(config)
    found, given = begun(config), config
    if choose and found.resume is None:
        size = config.image_size or 0  # separate machines must agree before they read their images
        config, why = _with_model(config, named, shape or (config.image_channels, size, size))
        if "algorithm" not in named:
            config, reason = _chosen(config, named)
        reason = "\n".join(filter(None, (reason, why)))
        found = begun(with_rates(config))  # the default folder is named after the algorithm
    if found.resume is not None:
        return Resolution(config=settled(resumed(found, named)), auto=auto)
    warnings = tuple(without_effect(found := settled(found)))
    if found.spec is _QUICK and config.rounds not in (found.rounds, RunConfig.rounds):
        warnings += (f"--rounds has no effect in {found.algorithm}; drop it",)
    found, explicit = with_painter(found, named), named if choose else None
    result = Resolution(config=found, reason=reason, warnings=warnings, auto=auto, named=explicit)
    if not choose or shape:
        return result
    unused = {*_QUICK.ignores, "algorithm", "epsilon", *_OVER_ROUNDS} & {*named, *_changed(given)}
    quick = not unused and not _misfits(_QUICK, given, named)
    painted = "algorithm" not in named and _chosen(replace(given, model=PAINTER), named)[0].algorithm
    if not quick and painted in (False, found.algorithm):
        return result
    result = replace(result, undecided=given, quick=quick)
    if given.image_size is None or given.image_channels is None or given.conditional:
        return result
    return decided(result, (given.image_channels, given.image_size, given.image_size))


def decided(resolution: Resolution, shape: Sequence[int] | None) -> Resolution:
    """Returns the resolution of an undecided run for its images. shape: None if unknown, or if too few.

    Small grey images get the Gaussians, and photographs the first algorithm that fits with a painter.
    """
    given, named = resolution.undecided, {*(resolution.named or ())}
    if given is None or shape is None:
        return replace(resolution, undecided=None)
    if resolution.quick and shape[0] == 1 and 1 < min(shape[1:]) <= max(shape) <= _SMALL:
        found = resolve(replace(given, algorithm="gaussians"), {*named, "algorithm"}, choose=True)
        reason = (
            "algorithm: gaussians, the default for small grey images; --algorithm experts trains networks"
        )
        return replace(found, reason="" if found.config.resume else reason)
    if resolution.config.model != PAINTER and resolution.config.algorithm != DEFAULT:
        found = resolve(given, named, choose=True, shape=shape)
        if found.config.algorithm != resolution.config.algorithm:
            return found
    return replace(resolution, undecided=None)


def for_images(config: RunConfig, named: Collection[str], shape: Sequence[int]) -> tuple[RunConfig, str]:
    """Returns the config of a new run of the command line for images (c, h, w), and a line if it changes."""
    chosen, why = _with_model(config, named, shape)
    return with_painter(with_rates(chosen), named), why


def _with_model(config: RunConfig, named: Collection[str], shape: Sequence[Any]) -> tuple[RunConfig, str]:
    """Selects the painter for photographs, and mirrors them if they are in colour; channels may be None."""
    given, lines = {*named, *_changed(config)}, []
    if "model" in config.spec.ignores or config.epsilon is not None:
        return config, ""
    if painter.suits((shape[0] or 3, *shape[1:])) and shape[0] != 1 and not given & _NOT_PAINTED:
        if against_painter(config):
            return config, ""
        try:
            resnet18()
        except UnavailableError as error:
            text = f"model: dcgan, because painter, the default for photographs, lacks its network: {error}"
            return replace(config, model="dcgan"), text
        experts = replace(config.experts, previews=config.experts.previews and "experts.previews" in named)
        config = replace(config, model=PAINTER, experts=experts)
        lines.append("model: painter, the default for photographs")
    if config.model == PAINTER and shape[0] == 3 and "mirror" not in given:
        config = replace(config, mirror=True)
        lines.append("photographs are also mirrored; for text, add --no-mirror")
    return config, "\n".join(lines)


def with_painter(config: RunConfig, named: Collection[str] = ()) -> RunConfig:
    """Returns the config of a new run with the painter's defaults for all settings that were not given."""
    if config.model != PAINTER:
        return config
    given = {*named, *_changed(config)}
    own: dict[str, Any] = {name: value for name, value in painter.SETTINGS.items() if name not in given}
    if "experts.batches" not in given and config.spec.own_models:
        own["experts"] = replace(config.experts, batches=1)
    apart = {"layout", "acgan.g_sync", "acgan.sync_period", "acgan.switch_above", "acgan.switch_after"}
    if "layout" in config.spec.settings and not given & apart:
        config = replace(config, layout="model-parallel")
    gossips = config.layout == "model-parallel" and config.aggregation == "parameters"
    if gossips and "acgan.period" not in given and not config.follows_recipes:
        own["acgan"] = replace(config.acgan, period=_GOSSIP_EVERY)
    if config.spec.codecs.get("image") == "int4" and not given & {"codec", "image_codec", "feedback_codec"}:
        # The discriminator would detect int4's quantization; sign feedback makes the painter draw frames.
        own["codecs"] = {"image": "int8", "feedback": "int8", **config.codecs}
    return replace(config, **own)


def with_rates(config: RunConfig) -> RunConfig:
    """Returns the config of a new run with its algorithm's learning rates, where it names none."""
    rate = config.spec.dcgan_rate
    if rate is None or config.model != "dcgan":
        return config
    return replace(
        config, d_learning_rate=config.d_learning_rate or rate, g_learning_rate=config.g_learning_rate or rate
    )


def _chosen(config: RunConfig, named: Collection[str]) -> tuple[RunConfig, str]:
    """Returns the config with the algorithm that its settings fit, and a line that says why."""
    if config.epsilon is not None:
        return config, f"algorithm: {settled(config).algorithm}, because of --epsilon"
    fallback = RunConfig().algorithm
    misfits = {name: _misfits(spec, config, named) for name, spec in SPECS.items() if not spec.private}
    chosen: Algorithm = next((name for name, found in misfits.items() if not found), fallback)
    config = replace(config, algorithm=chosen)
    if chosen != DEFAULT:
        flags = ", ".join(dict.fromkeys([*misfits[DEFAULT], *misfits[fallback]]))
        return config, f"algorithm: {chosen}, because {DEFAULT}, the default, does not fit {flags}"
    # So that there are pictures and scores during training. A painter is sent once.
    if "experts.previews" not in named and config.model != PAINTER:
        config = replace(config, experts=replace(config.experts, previews=True))
    return config, f"algorithm: {chosen}, the default"


def _misfits(spec: AlgorithmSpec, config: RunConfig, named: Collection[str]) -> list[str]:
    """Returns the given flags that do not fit an algorithm."""
    changed = _changed(config)
    foreign = {name for each in SPECS.values() if not each.private for name in each.settings}
    foreign -= {*spec.settings}
    unsuited = {*spec.refused(config), *(() if spec.sends_while_training else _BUDGETS)}
    names = [name for name in sorted({*named, *changed}) if name.partition(".")[0] in foreign]
    found = [_flag(name) for name in (*names, *(name for name in changed if name in unsuited))]
    found += [f"--codecs {kind}" for kind in config.codecs if kind not in spec.codecs]
    # A plan needs several nodes and clusters of images; a setting of its own still selects it.
    if spec.own_models and not any(name.startswith(f"{spec.group}.") for name in (*named, *changed)):
        found += ["--d-nodes 1"] * (config.d_nodes == 1 and config.model != PAINTER)
        found += ["--data gaussians"] * (config.data == _POINTS)
    return found


def without_effect(config: RunConfig, among: Collection[str] | None = None) -> Iterator[str]:
    """Yields a sentence for each setting, of all or `among` some, that is changed and changes nothing."""
    spec = config.spec
    for name in (name for name in _changed(config) if among is None or name in among):
        top = name.partition(".")[0]
        if top in _SPECIFIC and top not in spec.settings:
            owners = " or ".join(each for each, other in SPECS.items() if top in other.settings)
            yield f"{_flag(name)} has no effect in {config.algorithm}; drop it, or use --algorithm {owners}"
        elif name in spec.ignores:
            yield f"{_flag(name)} has no effect in {config.algorithm}; drop it"
        elif name in _NEEDS and not _NEEDS[name][0](config):
            yield f"{_flag(name)} has no effect without {_NEEDS[name][1]}; add that, or drop it"
        elif top == "codecs" and config.codec is not None:
            yield f"--codecs {name.partition('.')[2]} has no effect beside --codec {config.codec}; drop one"


def _changed(config: RunConfig) -> dict[str, Any]:
    """Returns the settings that differ from their defaults, by name."""
    default = flat(RunConfig().to_json())
    return {name: value for name, value in flat(config.to_json()).items() if value != default.get(name)}


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
