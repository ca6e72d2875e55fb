"""Settings that only one algorithm has, nested in RunConfig, and the types that state their ranges."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal, get_args

from msgspec import Meta

from dance.base.records import Count, NonNegative, PositiveInt
from dance.gan.builtin.config.specs import ALIASES, NETWORK_FIELDS

Weights = Literal["mean", "f2u", "f2a", "gman", "ua"]
Share = Annotated[float, Meta(gt=0, le=1)]
Decay = Annotated[float, Meta(ge=0, lt=1)]

# The remedy that errors suggest for networks and losses that `dance.gan.run` does not support.
USE_ATTACH = "train in your own loop with dance.gan.attach (docs/own_gan.md)"
# Ways to weigh feedback (dance.gan.builtin.models.losses).
SCHEMES = get_args(Weights)
NEED_ODDS = ("f2a", "ua")  # these read a logit as the log of the odds that an image is real
# Fields of RunConfig that say where a run writes, and when it ends, evaluates and saves, not how it trains.
OUTPUT_AND_BUDGET_FIELDS = (
    "out",
    "resume",
    "rounds",
    "megabytes",
    "virtual_seconds",
    "checkpoint_every",
    "evaluate_every",
    "evaluate_at",
    "evaluate_megabytes",
    "evaluate_images",
    "evaluate_accuracy",
)
# Fields of RunConfig that an offline plan sends to all nodes. None of them names a path, or a function of a
# module, which would be imported.
OFFLINE_PLAN_FIELDS = (
    "seed",
    "rounds",
    *NETWORK_FIELDS,
    "attention",
    "batch_size",
    "gradient_penalty",
    "mirror",
    "codecs",
    "experts",
)
# Maps the kind of a message in a run's files, as in bytes_sent_by_kind, to its name in --codecs.
MESSAGE_NAMES = {
    "delta": "model",
    "g-gossip": "model",
    "expert": "model",
    "d-gradient": "gradient",
    "g-gradient": "gradient",
    "d-factor-p": "factor",
    "d-factor-q": "factor",
    "step": "average",
}


class AlgorithmSettings:
    """Base of the settings of one algorithm."""


@dataclass(frozen=True, kw_only=True)
class AcganConfig(AlgorithmSettings):
    """Settings of ac-gan, as in ``RunConfig(layout="model-parallel", acgan=AcganConfig(period=4))``."""

    sectors: bool = False
    """In the model parallel layout, give each D-Node images from its own sector of the noise, and send no
    discriminators. Use it if the D-Nodes have different kinds of images."""
    aggregation: Literal["parameters", "gradient", "low-rank"] | None = None
    """Quantity that D-Nodes average: parameters (by gossip), gradient (at the hub, every step) or low-rank
    (the gradient, as PowerSGD factors). The adaptive layout defaults to low-rank, unless --codecs names a
    codec for gossip or --topology is not hub. Otherwise the default is parameters."""
    rank: PositiveInt = 2
    """Rank of the PowerSGD factors of --acgan.aggregation low-rank."""
    period: PositiveInt = 1
    """Rounds between two gossip exchanges (H). With the codec auto, a hub chooses it."""
    step_size: Share | None = None
    """Step size of the gossip, which is not a learning rate. The default depends on the codec: 0.5 for sign
    (0.95 through a hub), 0.9 for int8 and 1.0 for none."""
    feedback_weights: Weights = "mean"
    """How a G-Node weights the feedback of the D-Nodes (docs/train/algorithms.md). All schemes but mean
    send every D-Node the same images."""
    weight_sharpness: NonNegative = 1.0
    """Lambda of the weights f2a and gman: 0 weighs all discriminators equally; large values keep only the
    most extreme one."""
    g_sync: Literal["delta", "choco", "gradient", "exact"] = "delta"
    """How data parallel workers synchronize. delta (changes of G and D) and choco (gossip of G) exchange
    every --acgan.sync-period rounds. gradient (compressed) and exact (uncompressed) average every step."""
    sync_period: PositiveInt = 200
    """Rounds between two exchanges of models in the data parallel and adaptive layouts."""
    switch_above: Annotated[float, Meta(ge=-1e300)] = 0.24
    """Skew above which the adaptive layout switches to model parallel. Skew is the persistent disagreement
    between the workers' updates, relative to their common part."""
    switch_after: Count = 800
    """Rounds after which the adaptive layout decides whether to switch to model parallel. It decides at the
    next exchange, but not before the third."""


@dataclass(frozen=True, kw_only=True)
class MdganConfig(AlgorithmSettings):
    """Settings of md-gan (Hardy et al. 2019), as in ``RunConfig(mdgan=MdganConfig(swap_epochs=2))``."""

    batches: PositiveInt | None = None
    """Batches that the server generates per round (k). The default is max(2, floor(ln N)) for N D-Nodes."""
    swap_epochs: Count = 1
    """Epochs between two swaps of discriminators (E), which reset their optimizers; 0 means never."""


@dataclass(frozen=True, kw_only=True)
class FlganConfig(AlgorithmSettings):
    """Settings of fl-gan, FedAvg of whole GANs, as in ``RunConfig(flgan=FlganConfig(epochs=2))``."""

    epochs: PositiveInt = 1
    """Local epochs between two averages (E). The last average is evaluated."""
    deltas: bool = False
    """Send differences from the last average, with error feedback both ways, as codecs like int4 need."""
    weights: Literal["images", "fegan"] = "images"
    """Weight of a worker in the average: images (how many it has) or fegan (exp of its label skew, for which
    every worker tells the server how many images of each class it has)."""


@dataclass(frozen=True, kw_only=True)
class GossipganConfig(AlgorithmSettings):
    """Settings of gossip-gan (Hardy et al. 2018), as in ``RunConfig(gossipgan=GossipganConfig())``."""

    period: PositiveInt | None = None
    """Rounds between two exchanges (T). The default is one epoch of the average worker."""


@dataclass(frozen=True, kw_only=True)
class ExpertsConfig(AlgorithmSettings):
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


def format_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def refusal(name: str, text: str) -> ValueError:
    """Returns the error for a setting, which is named as its flag: `acgan.step_size` as --acgan.step-size."""
    return ValueError(f"{format_flag(name)}: {text}")


def check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    """Raises ValueError unless the value of the setting `name` is one of `choices`."""
    if value not in choices:
        raise refusal(name, f"unknown {value!r}; choose from {', '.join(choices)}")
