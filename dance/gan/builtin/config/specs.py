"""One record for each algorithm: everything that other packages know about it. Needs no torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from dance.gan.builtin.config.model_specs import Config, model_of

Algorithm = Literal[
    "ac-gan", "md-gan", "fl-gan", "gossip-gan", "experts", "moments", "standalone", "gaussians", "private"
]
# Other names of an algorithm and of a plan. They are replaced on input; files and messages use the values.
ALIASES = {"private": "moments", "thumbnails": "kinds"}
Optimizer = Literal["block-adam", "adam", "sgd"]


@dataclass(frozen=True, kw_only=True)
class AlgorithmSpec:
    """The properties of one algorithm. Callables take a `RunConfig`; settings are named as its fields."""

    builder: str
    """The callable that builds its nodes, as module:name below `dance.gan`."""
    settings: tuple[str, ...] = ()
    """Settings, and groups of them, that have no effect in algorithms that do not list them."""
    ignores: tuple[str, ...] = ()
    """Common settings that have no effect in it."""
    refuses: Mapping[str, str] = field(default_factory=dict)
    """Common settings that must keep their defaults, with reason and remedy."""
    codecs: Mapping[str, str] = field(default_factory=dict)
    """The default codec of each kind of message that `RunConfig.codecs` may name."""
    kinds: Callable[[Config], Sequence[str]] = lambda _: ()
    """The kinds of messages that it may compress. They feed seeds and summary.json: never rename them."""
    phases: Callable[[Config], int] = lambda _: 1
    """The number of sequential communication phases in a round."""
    has_hub: Callable[[Config], bool] = lambda _: True
    """Whether node 0 is not a D-Node."""
    check_data: Callable[[Config, str, bool], None] = lambda *_: None
    """Raises ValueError for unsuitable data, given the config, the data's name and whether it has labels."""
    start_equal: Callable[[Config], Sequence[str]] = lambda _: ("generator", "discriminator")
    """The networks that must have the same initial weights at all nodes."""
    d_optimizer: Optimizer = "block-adam"
    """The default optimizer of its discriminators."""
    learning_rates: Mapping[str, float] = field(default_factory=dict)
    """By model, the learning rate in new runs of the command line; other models keep their own."""
    sends_while_training: bool = True
    """Whether a budget of bytes limits its rounds."""
    pooled: bool = False
    """Whether one node has all images."""
    shares_batches: bool = False
    """Whether one batch of generated images goes to several D-Nodes."""
    own_models: bool = False
    """Whether every node has a model that no peer can replace."""
    resizable: Callable[[Config], bool] = lambda _: False
    """Whether a run can be resumed with another number of D-Nodes."""
    one_round: bool = False
    """Whether it ends after one round, whatever `rounds` says."""
    sized_by: tuple[str, ...] = ()
    """Limits that determine its messages, so that a run cannot continue with other ones."""
    private: bool = False
    """Whether its messages spend a privacy budget, so that none may be sent twice."""

    def refusal_reasons(self, config: Config) -> Mapping[str, str]:
        """Returns the entries of `refuses` that apply to the config's model."""
        reasons = dict(self.refuses)
        if model_of(config).sketches:  # the painter's sketches have classes, so it can always be conditional
            reasons.pop("conditional", None)
        return reasons

    @property
    def is_one_shot(self) -> bool:
        """Whether it sends a few messages once, and so is a method of `dance.gan.one_shot`."""
        return self.own_models or self.private


def _acgan_phases(config: Config) -> int:
    """Returns a round's phases: images, feedback, and two (up and down) per average of discriminators."""
    num_averages: int
    if config.acgan.sectors:
        num_averages = 0
    elif config.aggregation == "gradient":
        num_averages = config.local_steps
    elif config.aggregation == "low-rank":
        num_averages = 2 * config.local_steps  # the two factors travel one after the other
    else:
        num_averages = 1
    return 2 + 2 * num_averages


def _acgan_has_hub(config: Config) -> bool:
    """Returns True unless data parallel workers gossip directly with their neighbours."""
    gossips_directly = config.acgan.g_sync == "choco" and config.topology != "hub"
    return not (config.layout == "data-parallel" and gossips_directly)


def _acgan_start_equal(config: Config) -> Sequence[str]:
    """Returns the networks that nodes average, and that must therefore start with equal weights."""
    if config.layout == "model-parallel":
        return ("discriminator",)
    return ("generator", "discriminator")


def _flgan_check_data(config: Config, data_name: str, has_labels: bool) -> None:
    """Raises ValueError if the weights fegan, which compare the nodes' class counts, cannot be computed."""
    if config.flgan.weights != "fegan":
        return
    remedy = "use --flgan.weights images"
    if not has_labels:
        raise ValueError(f"flgan.weights: fegan needs labelled data, {data_name} has none; {remedy}")
    if config.partition == "folders":
        raise ValueError(
            "flgan.weights: fegan needs classes that all nodes number alike, unlike --partition folders; "
            f"{remedy}"
        )


# The settings that describe networks and how they train.
NETWORK_FIELDS = (
    "model",
    "generator",
    "discriminator",
    "d_norm",
    "latent",
    "g_widths",
    "d_widths",
    "channels",
    "local_steps",
    "d_optimizer",
    "g_optimizer",
    "d_learning_rate",
    "g_learning_rate",
    "d_decay_rounds",
    "g_decay_rounds",
    "beta1",
    "beta2",
    "loss",
    "r1",
    "r1_every",
    "ema",
    "augment",
)

# In the order in which `dance train` tries them where no algorithm is named.
SPECS: Mapping[Algorithm, AlgorithmSpec] = {
    "experts": AlgorithmSpec(
        builder="one_shot.experts.method:Experts",
        settings=("experts",),
        refuses={
            "conditional": "experts train without labels, as a node may lack some classes; drop it, or use "
            "--algorithm ac-gan; --model painter takes labels too",
            "grow_rounds": "experts do not send how far they have grown; use --algorithm standalone",
            "mixture": "experts are several generators already; drop it",
        },
        codecs={"model": "int4", "centre": "int8"},
        kinds=lambda _: ("centre", "expert"),
        start_equal=lambda _: ("generator",),
        d_optimizer="adam",  # no second moment is shared
        # On CIFAR-10, after 300 rounds of 64 images, the FID was 40 with it, and 46 with half of it. Other
        # algorithms have the paper's rate, 2e-4, which is made for hundreds of thousands of rounds.
        learning_rates={"dcgan": 1e-3},
        sends_while_training=False,
        own_models=True,
        resizable=lambda config: config.partition == "folders",  # else all nodes would get other images
    ),
    "ac-gan": AlgorithmSpec(
        builder="builtin.algorithms.acgan:acgan",
        settings=("acgan", "layout", "topology", "g_nodes", "table", "stack"),
        codecs={
            "image": "int4",  # int8 for points in the plane
            "feedback": "sign:block=image",
            "gossip": "sign",
            "model": "sign",
            "gradient": "int4",
            "factor": "int8",
        },
        kinds=lambda _: (
            "image",
            "feedback",
            "gossip",
            "delta",
            "g-gossip",
            "d-gradient",
            "g-gradient",
            "d-factor-p",
            "d-factor-q",
        ),
        phases=_acgan_phases,
        has_hub=_acgan_has_hub,
        start_equal=_acgan_start_equal,
        resizable=lambda _: True,
    ),
    "md-gan": AlgorithmSpec(
        builder="builtin.algorithms.mdgan:Mdgan",
        settings=("mdgan", "stack"),
        codecs={"image": "none", "feedback": "none", "model": "lossless"},
        kinds=lambda _: ("image", "feedback", "model"),
        phases=lambda _: 3,
        start_equal=lambda _: (),
        d_optimizer="adam",
        shares_batches=True,
        resizable=lambda _: True,
    ),
    "fl-gan": AlgorithmSpec(
        builder="builtin.algorithms.flgan:Flgan",
        settings=("flgan",),
        codecs={"model": "lossless", "average": "lossless"},
        kinds=lambda config: ("delta", "step") if config.flgan.deltas else ("model", "average"),
        phases=lambda _: 2,
        check_data=_flgan_check_data,
        d_optimizer="adam",
    ),
    "gossip-gan": AlgorithmSpec(
        builder="builtin.algorithms.gossipgan:Gossipgan",
        settings=("gossipgan",),
        codecs={"model": "lossless"},
        kinds=lambda _: ("model",),
        has_hub=lambda _: False,
        d_optimizer="adam",
        resizable=lambda _: True,
    ),
    "moments": AlgorithmSpec(
        builder="one_shot.private.method:Moments",
        settings=("epsilon", "delta", "secure_sums", "public_test"),
        ignores=NETWORK_FIELDS,
        refuses=dict.fromkeys(("attention", "grow_rounds", "mixture"), "moments trains no networks; drop it"),
        one_round=True,
        private=True,
    ),
    "standalone": AlgorithmSpec(
        builder="builtin.algorithms.whole_gans:Standalone",
        ignores=("codec", "round_ms", "outlier"),
        refuses={"megabytes": "standalone sends nothing; drop it, and limit the run by --rounds"},
        sends_while_training=False,
        pooled=True,
    ),
    "gaussians": AlgorithmSpec(
        builder="one_shot.gaussians:SentOnce",
        ignores=(*NETWORK_FIELDS, "batch_size", "label_shares", "codec", "round_ms", "outlier"),
        refuses=dict.fromkeys(
            ("attention", "grow_rounds", "mixture"), "gaussians trains no networks; drop it"
        ),
        sends_while_training=False,
        own_models=True,
        resizable=lambda config: config.partition == "folders",
        one_round=True,
        sized_by=("megabytes",),
    ),
}


# The kinds of messages that `RunConfig.codecs` may name in any algorithm.
CODEC_KINDS = tuple(dict.fromkeys(kind for spec in SPECS.values() for kind in spec.codecs))
