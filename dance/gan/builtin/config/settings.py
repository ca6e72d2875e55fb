"""The nested configs of `RunConfig`, and the tables of which settings belong to which algorithm."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

from msgspec import Meta

from dance.base.records import Count, NonNegative, PositiveInt
from dance.gan.common.settings import refusal

if TYPE_CHECKING:
    from torch import Tensor

Algorithm = Literal[
    "ac-gan", "md-gan", "fl-gan", "gossip-gan", "experts", "moments", "standalone", "gaussians", "private"
]
Weights = Literal["mean", "f2u", "f2a", "gman", "ua"]
Decay = Annotated[float, Meta(ge=0, lt=1)]

# Other names of an algorithm and of a plan. They are replaced on input; files and messages use the values.
ALIASES = {"private": "moments", "thumbnails": "kinds"}
PAINTER = "painter"
PAINTER_SIDES = range(28, 129)
# The remedy that errors suggest for networks that `dance.gan.run` does not support.
USE_ATTACH = "train in your own loop with dance.gan.attach (docs/ac_gan.md)"

# The settings that say where a run writes, and when it ends, evaluates and saves, but not how it trains.
OUTPUT_AND_BUDGET_FIELDS = (
    *("out", "resume", "rounds", "megabytes", "virtual_seconds", "checkpoint_every"),
    *("evaluate_every", "evaluate_at", "evaluate_images", "evaluate_accuracy"),
)
# The settings that describe networks and how they train.
NETWORK_FIELDS = (
    *("model", "generator", "discriminator", "d_norm", "latent", "g_widths", "d_widths", "channels"),
    *("d_optimizer", "g_optimizer", "d_learning_rate", "g_learning_rate", "d_decay_rounds", "g_decay_rounds"),
    *("local_steps", "beta1", "beta2", "loss", "r1", "r1_every", "ema", "augment"),
)
# The settings that an offline plan sends to all nodes.
OFFLINE_PLAN_FIELDS = (
    *("seed", "rounds", *NETWORK_FIELDS),
    *("attention", "batch_size", "gradient_penalty", "mirror", "codecs", "experts"),
)

# The settings and groups that have no effect in other algorithms. Where no algorithm is named, `dance train`
# tries them in this order.
OWN_SETTINGS: Mapping[Algorithm, tuple[str, ...]] = {
    "experts": ("experts",),
    "ac-gan": ("acgan", "layout", "topology", "g_nodes", "sectors", "stack"),
    "md-gan": ("mdgan", "sectors", "stack"),
    "fl-gan": ("flgan", "sectors"),
    "gossip-gan": ("gossipgan", "topology"),
    "moments": ("epsilon", "delta", "secure_sums", "public_test"),
    "standalone": (),
    "gaussians": (),
}
# The common settings that have no effect in an algorithm.
IGNORED: Mapping[Algorithm, tuple[str, ...]] = {
    "experts": ("round_ms",),
    "moments": NETWORK_FIELDS,
    "standalone": ("codec", "round_ms", "outlier"),
    "gaussians": (*NETWORK_FIELDS, "batch_size", "label_shares", "codec", "round_ms", "outlier"),
}
# The common settings that must keep their defaults, with reason and remedy.
REFUSED: Mapping[Algorithm, Mapping[str, str]] = {
    "experts": {
        "conditional": "experts train without labels, as a node may lack some classes; drop it, or use "
        "--algorithm ac-gan; --model painter takes labels too",
        "grow_rounds": "experts do not send how far they have grown; use --algorithm standalone",
        "mixture": "experts are several generators already; drop it",
        "centring": "the plan of experts has no such setting; drop it, or use --algorithm ac-gan",
    },
    "standalone": {"megabytes": "standalone sends nothing; drop it, and limit the run by --rounds"},
    **{
        name: dict.fromkeys(
            ("attention", "grow_rounds", "mixture", "centring"), f"{name} trains no networks; drop it"
        )
        for name in ("moments", "gaussians")
    },
}
# The default codec of each kind of message that `RunConfig.codecs` may name.
CODECS: Mapping[Algorithm, Mapping[str, str]] = {
    "experts": {"model": "int4", "centre": "int8"},
    "ac-gan": {"image": "int8", "feedback": "eden:bits=4", "gossip": "eden:bits=3", "model": "eden:bits=3"},
    "md-gan": {"image": "none", "feedback": "none", "model": "lossless"},
    "fl-gan": {"model": "lossless"},
    "gossip-gan": {"model": "lossless"},
    "moments": {},
    "standalone": {},
    "gaussians": {},
}
CODEC_KINDS = tuple(dict.fromkeys(kind for codecs in CODECS.values() for kind in codecs))


class Loss(NamedTuple):
    """A loss of your own, for ``RunConfig(loss=...)``. Both functions take logits, and return a scalar.

    Example::

        hinge = Loss(
            discriminator=lambda real, fake: (1 - real).relu().mean() + (1 + fake).relu().mean(),
            generator=lambda fake: -fake.mean(),
        )
    """

    discriminator: Callable[[Tensor, Tensor], Tensor]
    generator: Callable[[Tensor], Tensor]


@dataclass(frozen=True, kw_only=True)
class AcganConfig:
    """Settings of ac-gan, as in ``RunConfig(layout="model-parallel", acgan=AcganConfig(period=4))``."""

    sectors: bool = False
    """In the model parallel layout, use --sectors, and send no discriminators."""
    pipeline: bool = False
    """Let the D-Nodes order their samples some rounds ahead, as the links require. Rounds then take less
    time, but teach less, and the seed does not determine the result."""
    period: PositiveInt | None = None
    """Rounds between two averages or gossips of the discriminators (H). By default the hub averages in every
    round, and the gossip of --topology suits the links under --acgan.pipeline."""
    feedback_weights: Weights = "mean"
    """How the hub weights the feedback of the D-Nodes (docs/train.md). All schemes but mean
    send every D-Node the same images."""
    weight_sharpness: NonNegative = 1.0
    """Lambda of the weights f2a and gman: 0 weighs all discriminators equally; large values keep only the
    most extreme one."""
    sync_period: PositiveInt = 200
    """Rounds between two exchanges of models in the data parallel and adaptive layouts."""
    switch_above: Annotated[float, Meta(ge=-1e300)] = 0.24
    """Skew above which the adaptive layout switches to model parallel. Skew is the persistent disagreement
    between the workers' updates, relative to their common part."""
    switch_after: Count = 800
    """Rounds after which the adaptive layout decides whether to switch to model parallel. It decides at the
    next exchange, but not before the third."""


@dataclass(frozen=True, kw_only=True)
class MdganConfig:
    """Settings of md-gan (Hardy et al. 2019), as in ``RunConfig(mdgan=MdganConfig(swap_epochs=2))``."""

    swap_epochs: Count = 1
    """Epochs between two swaps of discriminators (E); 0 means never."""
    period: Count | None = None
    """Rounds between two swaps, in place of --mdgan.swap-epochs; 0 means never."""


@dataclass(frozen=True, kw_only=True)
class FlganConfig:
    """Settings of fl-gan, FedAvg of whole GANs, as in ``RunConfig(flgan=FlganConfig(epochs=2))``."""

    epochs: PositiveInt = 1
    """Local epochs between two averages (E). The last average is evaluated."""
    period: PositiveInt | None = None
    """Rounds between two averages, in place of --flgan.epochs."""
    weights: Literal["images", "fegan"] = "images"
    """Weight of a worker in the average: images (how many it has) or fegan (exp of its label skew, for which
    every worker tells the server how many images of each class it has)."""


@dataclass(frozen=True, kw_only=True)
class GossipganConfig:
    """Settings of gossip-gan (Hardy et al. 2018), as in ``RunConfig(gossipgan=GossipganConfig())``."""

    period: PositiveInt | None = None
    """Rounds between two exchanges (T). The default is one epoch of the average worker."""


@dataclass(frozen=True, kw_only=True)
class ExpertsConfig:
    """Settings of experts, as in ``RunConfig(algorithm="experts", experts=ExpertsConfig(distil=6000))``."""

    plan: Literal["features", "kinds", "thumbnails", "none"] = "features"
    """How the hub assigns clusters of images to nodes: by a small network's features and the classes
    (features), or by thumbnails (kinds or thumbnails). With none, every node trains on all its images."""
    least_images: Annotated[int, Meta(ge=100)] = 300
    """Minimum number of images that --experts.plan leaves to a node, if it has that many."""
    batches: PositiveInt = 4
    """Multiple of the batch size that a node trains on per round; it costs time, but no traffic."""
    distil: Count = 0
    """Rounds in which the hub distills the experts into one generator; 0 keeps the mixture."""
    previews: bool = False
    """Also send generators at every evaluation, for pictures and scores. A simulated run does not need it."""
    spread: Annotated[float, Meta(ge=1)] = 2.0
    """Largest factor by which a trained generator's noise is scaled to match the variance of the node's
    images; 1 turns the scaling off."""

    def __post_init__(self) -> None:
        if self.plan == "thumbnails":
            object.__setattr__(self, "plan", ALIASES[self.plan])


def check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    """Raises ValueError unless the value of the setting `name` is one of `choices`."""
    if value not in choices:
        raise refusal(name, f"unknown {value!r}; choose from {', '.join(choices)}")
