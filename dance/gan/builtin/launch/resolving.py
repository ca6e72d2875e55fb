"""`resolve` turns the settings that were given into those of the run, with the reason for its algorithm.

`named` holds the names of the settings that the user gave. Algorithms are tried in the order of
`OWN_SETTINGS`, and `apply_implied_settings` fills in what follows from the algorithm or from `--epsilon`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch

from dance.errors import UnavailableError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.defaults import NETWORK_SETTINGS, with_learning_rates, with_model_defaults
from dance.gan.builtin.config.named_settings import apply_settings, list_given
from dance.gan.builtin.config.settings import CODECS, IGNORED, OWN_SETTINGS, PAINTER, PAINTER_SIDES, Algorithm
from dance.gan.builtin.config.validation import find_unsupported_by_painter, list_refused_settings
from dance.gan.builtin.data.node_data import RunData
from dance.gan.builtin.launch.resuming import load_resumed_config, resolve_auto_resume
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.common.pretrained import resnet18
from dance.gan.common.settings import format_flag
from dance.gan.one_shot.private.terms import apply_implied_settings, check_private

_DEFAULT_ALGORITHM = next(iter(OWN_SETTINGS))
_MAX_GAUSSIANS_SIDE = 32  # in pixels, of the images for which that algorithm is the default
_MAX_GAUSSIANS_CLASSES = 50  # up to this many, their default size has a multi-direction cluster per class
_POINTS_DATASET = "gaussians"  # the dataset of points in the plane
# Settings by which a user asks for other networks than the painter's.
_NON_PAINTER_SETTINGS = {"model", "g_widths", "d_widths", "channels", "r1", "r1_every"}


class _Prerequisite(NamedTuple):
    """A flag without which a setting has no effect."""

    flag: str
    is_met: Callable[[RunConfig], bool]


def _uses_auto_codec(config: RunConfig) -> bool:
    return any(config.codec_of(kind) == "auto" for kind in CODECS[config.algorithm])


def _has_network(config: RunConfig, *names: str) -> bool:
    return config.network("generator") in names or config.network("discriminator") in names


_PREREQUISITES: Mapping[str, _Prerequisite] = {
    "num_classes": _Prerequisite("--conditional", lambda config: config.conditional),
    "label_shares": _Prerequisite("--conditional", lambda config: config.conditional),
    "mixture_weight": _Prerequisite("--mixture", lambda config: config.mixture > 1),
    "gradient_penalty": _Prerequisite("--loss wgan-gp", lambda config: config.loss == "wgan-gp"),
    "round_ms": _Prerequisite("--codec auto", _uses_auto_codec),
    "channels": _Prerequisite(
        "--model dcgan or sngan", lambda config: _has_network(config, "dcgan", "sngan")
    ),
    "g_widths": _Prerequisite("--model mlp", lambda config: config.network("generator") == "mlp"),
    "d_widths": _Prerequisite("--model mlp", lambda config: config.network("discriminator") == "mlp"),
    "r1": _Prerequisite("--model mlp, dcgan or sngan", lambda config: not config.paints),
    "r1_every": _Prerequisite("--model mlp, dcgan or sngan", lambda config: not config.paints),
}


@dataclass(frozen=True)
class Images:
    """The properties of the images on which the choice of model and algorithm depends."""

    shape: Sequence[int]
    """(channels, height, width)."""
    fill_classes: bool = True
    """Whether the nodes have enough images of every class to fit Gaussians, which sketches are too."""


def describe_for_choice(config: RunConfig, data: RunData) -> Images | None:
    """Returns None if a node has too few images to fit Gaussians."""
    if min(map(len, data.parts)) < MIN_CLUSTER_IMAGES:
        return None
    if not config.conditional:
        return Images(data.parts[0].shape[1:])
    node_labels = [part.labels for part in data.parts if part.labels is not None]
    counts = torch.stack([labels.bincount(minlength=data.num_classes) for labels in node_labels])
    # A cluster needs enough images of one class at one node, and each class and each node needs a cluster.
    has_clusters = min(int(counts.amax(0).min()), int(counts.amax(1).min())) >= MIN_CLUSTER_IMAGES
    return Images(data.parts[0].shape[1:], has_clusters and data.num_classes <= _MAX_GAUSSIANS_CLASSES)


@dataclass(frozen=True, kw_only=True)
class Resolution:
    """The settings of a run, and the messages about them for the user."""

    config: RunConfig
    reason: str = ""
    """Why it has its algorithm and model; empty if these were named, or are those of a resumed run."""
    warnings: tuple[str, ...] = ()
    """A sentence for each setting that has no effect."""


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
    if choose and "algorithm" in named:
        check_private(config)
    reason = ""
    run_config = resolve_auto_resume(config)
    if choose and run_config.resume is None:
        run_config, reason = _choose_model_and_algorithm(config, named, images)
        # Look for a checkpoint again: the default folder is named after the algorithm.
        run_config = resolve_auto_resume(run_config)
    if run_config.resume is not None:
        run_config = load_resumed_config(run_config, named)
        return Resolution(config=apply_implied_settings(run_config))

    run_config = apply_implied_settings(run_config)
    warnings = list(list_ineffective_settings(run_config))
    if run_config.algorithm == "gaussians" and config.rounds not in (run_config.rounds, RunConfig.rounds):
        warnings.append(f"--rounds has no effect in {run_config.algorithm}; drop it")
    run_config = with_model_defaults(run_config, named)
    return Resolution(config=run_config, reason=reason, warnings=tuple(warnings))


def _choose_model_and_algorithm(
    config: RunConfig, named: Collection[str], images: Images | None
) -> tuple[RunConfig, str]:
    """Returns the config with its model and algorithm, and the lines that say why it has them.

    Small grey images get the Gaussians, photographs the painter, and networks the first algorithm that fits.
    """
    if config.image_size and config.image_channels and not config.conditional:
        images = Images((config.image_channels, config.image_size, config.image_size))
    if images is not None and _should_use_gaussians(config, named, images):
        reason = (
            "algorithm: gaussians, the default for small grey images; --algorithm experts trains networks"
        )
        return replace(config, algorithm="gaussians"), reason

    new_config, lines = _choose_model(config, named, images)
    if "algorithm" not in named:
        # The chosen model counts only if the flags imply it, or if the images suffice for its sketches.
        can_fit_sketches = images is not None and images.fill_classes
        if _flags_imply_photographs(config) or can_fit_sketches:
            algorithm, reason = _choose_algorithm(new_config, named)
        else:
            algorithm, reason = _choose_algorithm(config, named)
        new_config = replace(new_config, algorithm=algorithm)
        lines.insert(0, reason)
        # Previews give pictures and scores during training. A painter is sent only once, so it has none.
        if algorithm == _DEFAULT_ALGORITHM and "experts.previews" not in named and not new_config.paints:
            new_config = apply_settings(new_config, {"experts.previews": True})
    return with_learning_rates(new_config), "\n".join(lines)


def _should_use_gaussians(config: RunConfig, named: Collection[str], images: Images) -> bool:
    """Returns whether the images are small, grey and enough, and no setting asks for anything else."""
    user_settings = list_given(config, named).keys()
    if user_settings & {*NETWORK_SETTINGS, "algorithm", "epsilon"}:
        return False
    if _find_conflicts("gaussians", config, named):
        return False
    channels, *sides = images.shape
    return images.fill_classes and channels == 1 and all(1 < side <= _MAX_GAUSSIANS_SIDE for side in sides)


def _are_photographs(shape: Sequence[int]) -> bool:
    """Returns whether images of this shape are not grey, and have a size that suits the painter."""
    channels, *sides = shape
    return channels != 1 and all(side in PAINTER_SIDES for side in sides)


def _flags_imply_photographs(config: RunConfig) -> bool:
    """Judges by `--image-size` and `--image-channels` alone. Images are in colour unless that says no."""
    if not config.image_size:
        return False
    channels = config.image_channels or 3
    return _are_photographs((channels, config.image_size, config.image_size))


def _choose_model(
    config: RunConfig, named: Collection[str], images: Images | None
) -> tuple[RunConfig, list[str]]:
    """Selects the painter for photographs, and mirrors those in colour. Also returns lines that say so."""
    if "model" in IGNORED.get(config.algorithm, ()) or config.epsilon is not None:
        return config, []
    user_settings = list_given(config, named).keys()
    are_photographs = _flags_imply_photographs(config)
    channels: int | None = config.image_channels
    if images is not None:
        are_photographs = are_photographs or _are_photographs(images.shape)
        channels = images.shape[0]
    allows_painter = user_settings.isdisjoint(_NON_PAINTER_SETTINGS) and not find_unsupported_by_painter(
        config
    )
    lines = []
    if are_photographs and allows_painter:
        try:
            resnet18()
        except UnavailableError as error:
            line = f"model: dcgan, because painter, the default for photographs, lacks its network: {error}"
            return replace(config, model="dcgan"), [line]
        config = replace(config, model=PAINTER)
        lines.append("model: painter, the default for photographs")
    if config.paints and channels == 3 and "mirror" not in user_settings:
        config = replace(config, mirror=True)
        lines.append("photographs are also mirrored; for text, add --no-mirror")
    return config, lines


def _choose_algorithm(config: RunConfig, named: Collection[str]) -> tuple[Algorithm, str]:
    """Returns the first algorithm that all given settings fit, and a line that says why."""
    if config.epsilon is not None:
        return (
            config.algorithm,
            f"algorithm: {apply_implied_settings(config).algorithm}, because of --epsilon",
        )
    fallback = RunConfig().algorithm
    algorithm = fallback
    for name in OWN_SETTINGS:
        if name != "moments" and not _find_conflicts(name, config, named):
            algorithm = name
            break
    if algorithm == _DEFAULT_ALGORITHM:
        return algorithm, f"algorithm: {algorithm}, the default for networks"
    conflicts = _find_conflicts(_DEFAULT_ALGORITHM, config, named)
    conflicts += _find_conflicts(fallback, config, named)
    unique_flags = ", ".join(dict.fromkeys(conflicts))
    reason = f"{_DEFAULT_ALGORITHM}, the default for networks, does not fit {unique_flags}"
    return algorithm, f"algorithm: {algorithm}, because {reason}"


def _find_conflicts(algorithm: Algorithm, config: RunConfig, named: Collection[str]) -> list[str]:
    """Returns the user's flags that do not fit an algorithm."""
    changed_settings = list_given(config)
    user_settings = sorted({*named, *changed_settings})
    flags = [format_flag(name) for name in user_settings if _belongs_to_other_algorithm(name, algorithm)]

    refused_settings = set(list_refused_settings(replace(config, algorithm=algorithm)))
    if algorithm in ("experts", "gaussians", "standalone"):  # These send nothing while they train.
        refused_settings.add("megabytes")
    flags += [format_flag(name) for name in changed_settings if name in refused_settings]
    flags += [f"--codecs {kind}" for kind in config.codecs if kind not in CODECS[algorithm]]

    # An algorithm with a model per node divides clusters of images among several nodes, so it needs both.
    # A setting of its own group still selects it.
    has_group_setting = any(name.partition(".")[0] in OWN_SETTINGS[algorithm] for name in user_settings)
    if algorithm in ("experts", "gaussians") and not has_group_setting:
        if config.d_nodes == 1 and not config.paints:
            flags.append("--d-nodes 1")
        if config.data == _POINTS_DATASET:
            flags.append("--data gaussians")
    return flags


def _belongs_to_other_algorithm(name: str, algorithm: Algorithm) -> bool:
    """Returns whether the algorithm lacks a setting that is specific to another algorithm without privacy."""
    group, _, _ = name.partition(".")
    if group in OWN_SETTINGS[algorithm]:
        return False
    return any(group in settings for other, settings in OWN_SETTINGS.items() if other != "moments")


def list_ineffective_settings(config: RunConfig, among: Collection[str] | None = None) -> Iterator[str]:
    """Yields a warning for each changed setting that has no effect. `among` limits the settings to check."""
    for name in list_given(config):
        if among is not None and name not in among:
            continue
        flag = format_flag(name)
        group, _, member = name.partition(".")
        owners = [algorithm for algorithm, settings in OWN_SETTINGS.items() if group in settings]
        prerequisite = _PREREQUISITES.get(name)
        if name == "stack":
            yield f"{flag} has no effect: simulated nodes compute one by one; drop it"
        elif owners and group not in OWN_SETTINGS[config.algorithm]:
            alternatives = " or ".join(owners)
            yield f"{flag} has no effect in {config.algorithm}; drop it, or use --algorithm {alternatives}"
        elif name == "acgan.pipeline" and config.simulate:
            yield f"{flag} has no effect: a simulation has no lag; drop it, or --simulate"
        elif name in IGNORED.get(config.algorithm, ()):
            yield f"{flag} has no effect in {config.algorithm}; drop it"
        elif prerequisite is not None and not prerequisite.is_met(config):
            yield f"{flag} has no effect without {prerequisite.flag}; add that, or drop it"
        elif group == "codecs" and config.codec is not None:
            yield f"--codecs {member} has no effect beside --codec {config.codec}; drop one"
