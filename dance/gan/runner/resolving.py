"""`resolve`: from the settings that were given to those of the run, with the reason for its algorithm."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from dance.errors import UnavailableError
from dance.gan.algorithms.moments.terms import check_private, settled
from dance.gan.config import AUTO, RunConfig
from dance.gan.config.defaults import OF_NETWORKS, changed, with_model_defaults, with_rates
from dance.gan.config.model_specs import (
    FOR_PHOTOGRAPHS,
    PAINTER,
    model_of,
    sizing,
)
from dance.gan.config.specs import SPECS, Algorithm, AlgorithmSpec
from dance.gan.models.pretrained import resnet18
from dance.gan.runner.resuming import begun, restarted, resumed

DEFAULT = next(iter(SPECS))
_SPECIFIC = {name for spec in SPECS.values() for name in spec.settings}
# Settings by which a user asks for other networks than the painter's.
_NOT_PAINTED = {"model", "g_widths", "d_widths", "channels", "r1", "r1_every"}
_BUDGETS = ("megabytes", "evaluate_megabytes")
_POINTS = "gaussians"  # the dataset of points in the plane
_QUICK, _SMALL = SPECS["gaussians"], 32  # and the most pixels a side of the images that it is the default for

# Settings that have an effect only together with another one: a test for that one, and its flag.
_NEEDS: Mapping[str, tuple[Callable[[RunConfig], object], str]] = {
    "num_classes": (lambda c: c.conditional, "--conditional"),
    "label_shares": (lambda c: c.conditional, "--conditional"),
    "mixture_weight": (lambda c: c.mixture > 1, "--mixture"),
    "gradient_penalty": (lambda c: c.loss == "wgan-gp", "--loss wgan-gp"),
    "round_ms": (lambda c: "auto" in (c.codec_of(kind) for kind in c.spec.kinds(c)), "--codec auto"),
    "channels": (lambda c: "channels" in sizing(c), "--model dcgan or sngan"),
    "g_widths": (lambda c: "g_widths" in sizing(c), "--model mlp"),
    "d_widths": (lambda c: "d_widths" in sizing(c), "--model mlp"),
    **dict.fromkeys(("r1", "r1_every"), (lambda c: not model_of(c).sketches, "--model mlp, dcgan or sngan")),
}


@dataclass(frozen=True)
class Images:
    """What the choice of model and algorithm depends on."""

    shape: Sequence[int]
    """(channels, height, width)."""
    fill_classes: bool = True
    """Whether the nodes have enough images of every class to fit Gaussians, which sketches are too."""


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


def resolve(
    config: RunConfig, named: Collection[str] = (), *, choose: bool = False, images: Images | None = None
) -> Resolution:
    """Returns the settings of the run that `config` starts or resumes.

    Args:
        config: The settings as they were given.
        named: The settings that were given explicitly, even at their defaults; those of groups dotted.
        choose: Choose the model and the algorithm of a new run, as the command line does.
        images: What is known of the run's images. Separate machines must agree before they read theirs.

    Raises:
        ValueError: A setting contradicts the resumed run, or a promise of privacy.
        DanceError: There is no checkpoint to resume.
    """
    auto, reason = config.resume == AUTO or restarted() is not None, ""
    if choose and "algorithm" in named:
        check_private(config)
    found = begun(config)
    if choose and found.resume is None:
        chosen, reason = _choice(config, named, images)
        found = begun(chosen)  # the default folder is named after the algorithm
    if found.resume is not None:
        return Resolution(config=settled(resumed(found, named)), auto=auto)
    warnings = tuple(without_effect(found := settled(found)))
    if found.spec is _QUICK and config.rounds not in (found.rounds, RunConfig.rounds):
        warnings += (f"--rounds has no effect in {found.algorithm}; drop it",)
    return Resolution(config=with_model_defaults(found, named), reason=reason, warnings=warnings, auto=auto)


def _choice(config: RunConfig, named: Collection[str], images: Images | None) -> tuple[RunConfig, str]:
    """Returns the config with its model and algorithm, and the lines that say why it has them.

    Small grey images get the Gaussians, photographs the painter, and networks the first algorithm that fits.
    """
    given, size, channels = {*named, *changed(config)}, config.image_size, config.image_channels
    if size and channels and not config.conditional:
        images = Images((channels, size, size))
    fits_gaussians = images is not None and images.fill_classes
    asks_for_more = given & {*OF_NETWORKS, "algorithm", "epsilon"} or _misfits(_QUICK, config, named)
    if images is not None and fits_gaussians and _are_small_and_grey(images.shape) and not asks_for_more:
        why = "algorithm: gaussians, the default for small grey images; --algorithm experts trains networks"
        return replace(config, algorithm="gaussians"), why
    by_size = _are_photographs((channels or 3, size or 0, size or 0))
    photographs = by_size or (images is not None and _are_photographs(images.shape))
    colour = (images.shape[0] if images else channels) == 3
    chosen, lines = _with_model(config, given, photographs=photographs, colour=colour)
    if "algorithm" not in named:
        algorithm, why = _first_that_fits(chosen if by_size or fits_gaussians else config, named)
        chosen, lines = replace(chosen, algorithm=algorithm), [why, *lines]
        # So that there are pictures and scores during training. A painter is sent once.
        if algorithm == DEFAULT and "experts.previews" not in named and not model_of(chosen).sketches:
            chosen = replace(chosen, experts=replace(chosen.experts, previews=True))
    return with_rates(chosen), "\n".join(lines)


def _are_small_and_grey(shape: Sequence[int]) -> bool:
    return shape[0] == 1 and 1 < min(shape[1:]) <= max(shape) <= _SMALL


def _are_photographs(shape: Sequence[int]) -> bool:
    return shape[0] != 1 and FOR_PHOTOGRAPHS.suits(shape)


def _with_model(
    config: RunConfig, given: set[str], *, photographs: bool, colour: bool
) -> tuple[RunConfig, list[str]]:
    """Selects the painter for photographs, and mirrors them if they are in colour."""
    lines: list[str] = []
    if "model" in config.spec.ignores or config.epsilon is not None:
        return config, lines
    if photographs and not given & _NOT_PAINTED and not FOR_PHOTOGRAPHS.refused(config):
        try:
            resnet18()
        except UnavailableError as error:
            text = f"model: dcgan, because painter, the default for photographs, lacks its network: {error}"
            return replace(config, model="dcgan"), [text]
        config = replace(config, model=PAINTER)
        lines.append("model: painter, the default for photographs")
    if model_of(config).sketches and colour and "mirror" not in given:
        config = replace(config, mirror=True)
        lines.append("photographs are also mirrored; for text, add --no-mirror")
    return config, lines


def _first_that_fits(config: RunConfig, named: Collection[str]) -> tuple[Algorithm, str]:
    """Returns the first algorithm of `SPECS` that all given settings fit, and a line that says why."""
    if config.epsilon is not None:
        return config.algorithm, f"algorithm: {settled(config).algorithm}, because of --epsilon"
    fallback = RunConfig().algorithm
    misfits = {name: _misfits(spec, config, named) for name, spec in SPECS.items() if not spec.private}
    chosen: Algorithm = next((name for name, found in misfits.items() if not found), fallback)
    if chosen == DEFAULT:
        return chosen, f"algorithm: {chosen}, the default for networks"
    flags = ", ".join(dict.fromkeys([*misfits[DEFAULT], *misfits[fallback]]))
    return chosen, f"algorithm: {chosen}, because {DEFAULT}, the default for networks, does not fit {flags}"


def _misfits(spec: AlgorithmSpec, config: RunConfig, named: Collection[str]) -> list[str]:
    """Returns the given flags that do not fit an algorithm."""
    others = changed(config)
    foreign = {name for each in SPECS.values() if not each.private for name in each.settings}
    foreign -= {*spec.settings}
    unsuited = {*spec.refused(config), *(() if spec.sends_while_training else _BUDGETS)}
    names = [name for name in sorted({*named, *others}) if name.partition(".")[0] in foreign]
    found = [_flag(name) for name in (*names, *(name for name in others if name in unsuited))]
    found += [f"--codecs {kind}" for kind in config.codecs if kind not in spec.codecs]
    # A plan needs several nodes and clusters of images; a setting of its own still selects it.
    if spec.own_models and not any(name.startswith(f"{spec.group}.") for name in (*named, *others)):
        found += ["--d-nodes 1"] * (config.d_nodes == 1 and not model_of(config).sketches)
        found += ["--data gaussians"] * (config.data == _POINTS)
    return found


def without_effect(config: RunConfig, among: Collection[str] | None = None) -> Iterator[str]:
    """Yields a sentence for each setting, of all or `among` some, that is changed and changes nothing."""
    spec = config.spec
    for name in (name for name in changed(config) if among is None or name in among):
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


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
