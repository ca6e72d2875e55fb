"""RunConfig: the settings of a training run as one frozen value; its fields are flags of `dance train`."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path
from typing import Any, Literal, get_args

from dance.gan.config.model_specs import MODEL_SPECS
from dance.gan.config.model_specs import PAINTER as PAINTER
from dance.gan.config.settings import (
    MESSAGE_NAMES,
    AcganConfig,
    AlgorithmSettings,
    ExpertsConfig,
    FlganConfig,
    GossipganConfig,
    MdganConfig,
    choices_of,
    one_of,
)
from dance.gan.config.specs import ALIASES, SPECS, Algorithm, AlgorithmSpec, Optimizer

Layout = Literal["model-parallel", "data-parallel", "adaptive"]
Loss = Literal["non-saturating", "minimax", "lsgan", "hinge", "wgan-gp", "d2gan"]
Norm = Literal["none", "spectral", "layer"]
Stack = Literal["off", "on", "auto"]
Change = Literal["colour", "shift", "cutout"]

ALGORITHMS = choices_of(Algorithm)
LOSSES = get_args(Loss)
# The models whose generators and discriminators can be combined.
MODELS = tuple(name for name, spec in MODEL_SPECS.items() if not spec.sketches)

# The headings of `dance train --help`, by the first field of RunConfig under each. The flags that
# most runs need come before them, and those for experiments after them.
HEADINGS = {
    "data": "data",
    "epsilon": "privacy",
    "model": "networks",
    "seed": "optimisation",
    "codec": "messages",
    "simulate": "simulation",
    "out": "output",
    "layout": "ac-gan",
    "mdgan": "md-gan",
    "flgan": "fl-gan",
    "gossipgan": "gossip-gan",
    "experts": "experts",
}
MOST_USED = (
    *("algorithm", "d_nodes", "rounds", "data", "partition", "image_size"),
    *("model", "codec", "simulate", "out"),
)
EXPERIMENTAL = (
    *("g_nodes", "acgan.attachment", "acgan.rotate_every", "acgan.order", "acgan.fake_batch_size"),
    *("acgan.feedback_weights", "acgan.weight_sharpness"),
)

AUTO = "auto"  # as `resume`: resume `out` if it has a checkpoint
_PATHS = ("data", "out", "resume", "table")
# Images of so few elements are points in the plane, for which the 16 steps of int4 are too few.
POINT = 2
# The bounds of the block size of an int8 or sign packet (docs/format.md).
MIN_BLOCK, MAX_BLOCK = 32, 4096
# All settings of experts in runs that began before generators' noise was scaled. They resume without it.
_BEFORE_SPREAD = {"plan", "least_images", "batches", "distil", "previews"}


@dataclass(frozen=True, kw_only=True)
class RunConfig:
    """Settings of one training run. In a round every node makes `local_steps` D steps and one G step.

    Each field is also a flag of `dance train`. Values are checked by `run`.

    Example::

        config = RunConfig(algorithm="experts", data="photos", image_size=32, model="dcgan", d_nodes=4)
    """

    algorithm: Algorithm = "ac-gan"
    """Training algorithm: gaussians (no networks; seconds), experts (a generator per node), moments or
    private (differentially private), ac-gan, the baselines md-gan, fl-gan and gossip-gan, or standalone (all
    data in one place). Without it `dance train` takes gaussians for small grey images, else experts; Python
    takes ac-gan. A flag whose default is "for networks", or for an algorithm, selects those."""
    d_nodes: int = 4
    """Discriminator nodes, each with a private part of the data; standalone multiplies its batch by them."""
    rounds: int = 2000
    """Rounds to train. Without --algorithm, it selects networks instead of gaussians."""

    data: str = "digits"
    """Name of a dataset (dance data list), a folder of images, or a file of arrays (docs/data.md)."""
    partition: str = "iid"
    """Split of the images over the D-Nodes: iid, classes:2 (two classes per node), dirichlet:0.2 (skewed),
    or folders (each D-Node reads DATA/node-1, DATA/node-2, ... itself; FID compares with DATA/test)."""
    image_size: int | None = None
    """Resize and centre-crop images to this many pixels per side; None: all must have the same size."""
    image_fit: Literal["crop", "pad"] = "crop"
    """With image_size: centre-crop images that are not square, or pad them with their border's colour."""
    image_channels: int | None = None
    """Convert images of a folder to 1 (grey) or 3 (colour) channels; None: grey if all are grey."""
    image_range: tuple[float, float] | None = None
    """Values of black and white in images of more than 8 bits, arrays and masks, for example 0 4095 for 12
    bits or -160 240 for a window of a CT scan; None: found from the values, or an error that names them."""
    augment: tuple[Change, ...] = ()
    """Differentiable augmentation of the discriminator's inputs, against overfitting on few images: colour,
    shift, cutout or several. It does not leak into samples."""
    mirror: bool = False
    """Flip half of the real images horizontally. Samples are then flipped too, so not for text. `dance train`
    does so for the painter's colour images, unless --no-mirror is given."""
    conditional: bool = False
    """Give labels to G and D. D-Nodes need labelled data."""
    num_classes: int = 0
    """Classes of a conditional run; 0: as many as the data has."""
    label_shares: tuple[float, ...] = ()
    """Shares of the classes among the generated images of a conditional run; none given: equal shares."""

    epsilon: float | None = None
    """Privacy per image: a node's messages are (epsilon, delta)-differentially private. 1 is strong, 10 weak
    (docs/privacy.md). It selects --algorithm moments; None: 1 there, no guarantee elsewhere."""
    delta: float = 1e-5
    """With epsilon: the additive term of the guarantee; well below 1 / images of a node."""
    secure_sums: bool = False
    """With epsilon: secure aggregation: the hub sees only the total, which needs less noise. All nodes
    must stay until the end, and a ledger is charged more than epsilon."""
    public_test: bool = False
    """With epsilon: declare the test images (DATA/test or val) public, to evaluate on them and show them."""

    model: str = "mlp"
    """Networks of G and D: mlp, dcgan (from 8 x 8 pixels), sngan (residual, made for 32 x 32) or painter (28
    to 128 pixels; it needs a pretrained ResNet-18). Unless given, photographs get the painter."""
    generator: str | None = None
    """Replace the model's generator: mlp, dcgan, sngan, or yours as module:name (docs/own_networks.md)."""
    discriminator: str | None = None
    """Replace the model's discriminator, likewise."""
    d_norm: Norm | None = None
    """Normalization in the discriminator: none, spectral or layer; None: the model's (sngan: spectral)."""
    latent: int = 64
    """Length of the generator's noise vector."""
    g_widths: tuple[int, ...] = (256, 256)
    """Hidden widths of an mlp generator."""
    d_widths: tuple[int, ...] = (256, 128)
    """Hidden widths of an mlp discriminator."""
    channels: int = 32
    """Channels of dcgan (at its largest feature map) and of sngan."""
    attention: bool = False
    """Add a self-attention block to dcgan and sngan, at half the image's size or 32 pixels."""
    grow_rounds: int = 0
    """Rounds of progressive growing of sngan, from 4 to 7 pixels a side to the full size; 0: none. It saves
    time with images of 64 pixels and more."""
    mixture: int = 1
    """Number of generators that share all layers but the first (MGAN). The discriminator also classifies
    which one made a sample, which drives them to different modes."""
    mixture_weight: float = 0.1
    """With mixture: weight of the classification term in the generators' loss."""

    seed: int = 0
    """Seed of the run: it determines weights, data order, noise and packets."""
    batch_size: int = 16
    """Images in one batch of one node."""
    local_steps: int = 1
    """D steps per round (L)."""
    d_optimizer: Optimizer | None = None
    """Optimizer of the discriminators. None: block-adam, which shares its second moment between nodes, for
    standalone and for ac-gan unless it averages gradients (acgan.aggregation); else adam."""
    g_optimizer: Literal["block-adam", "adam", "sgd", "muon"] = "adam"
    """Optimizer of the generators; muon orthogonalises the steps of large weights, and is the painter's."""
    d_learning_rate: float | None = None
    """Learning rate of the discriminators; None: 1e-3 for mlp and for new dcgan experts, else 2e-4."""
    g_learning_rate: float | None = None
    """Learning rate of the generators; None: 1e-3 for mlp and for new dcgan experts, else 2e-4."""
    d_decay_rounds: int = 0
    """Rounds over which the discriminators' learning rate falls linearly to 0; 0: it stays constant."""
    g_decay_rounds: int = 0
    """Rounds over which the generators' learning rate falls linearly to 0; 0: it stays constant."""
    beta1: float = 0.0
    """First-moment decay of adam and block-adam, momentum of sgd."""
    beta2: float = 0.999
    """Second-moment decay of adam and block-adam."""
    loss: Loss = "non-saturating"
    """Loss of G and D: non-saturating, minimax, lsgan, hinge, wgan-gp (whose penalty replaces R1) or d2gan
    (two discriminators, one of which rewards generated images)."""
    gradient_penalty: float = 10.0
    """Weight of wgan-gp's penalty (|gradient of D between real and generated| - 1)^2."""
    r1: float = 0.5
    """Weight of the R1 penalty r1 / 2 * |gradient of D at a real image|^2; 0: none."""
    r1_every: int = 4
    """Apply R1 every N rounds, scaled by N (lazy regularisation)."""
    ema: float = 0.995
    """Decay per round of the generator's moving average, which is evaluated; 0: evaluate the raw one."""
    timeout: float = 1800.0
    """Seconds that a node waits for a message from a live peer, and for node 0 to return."""
    threads: int = 1
    """Torch threads of one node."""
    device: str = "cpu"
    """Device of the nodes: cpu, cuda (several processes take the machine's GPUs in turn), cuda:1 (that GPU)
    or auto (cuda, if there is one)."""

    codec: str | None = None
    """Codec of all messages, such as none, int8 or auto (chosen by link speed); it overrides --codecs."""
    codecs: Mapping[str, str] = field(default_factory=dict)
    """Codecs by kind of message, for example image=int4 feedback=sign; auto is one, too. ac-gan sends image,
    feedback, gossip, model, gradient and factor (of low-rank); md-gan image, feedback and model; fl-gan
    model (to the server) and average (back); gossip-gan model; experts model and centre. A codec for gossip
    makes the adaptive layout gossip."""
    round_ms: float | None = None
    """With codec auto: milliseconds that the messages of a round may take. None: 100, but for ac-gan's
    gossip through the hub the codecs and the period that are expected to reach a target first."""
    table: str | None = None
    """With --layout model-parallel --codec auto, ac-gan through the hub: a file of `dance calibrate gan`, in
    which codecs and gossip period are looked up by the measured links; None: forecast from them."""
    megabytes: float | None = None
    """Stop earlier, once a D-Node has sent and received this many MB (1 MB = 1,000,000 bytes) on average.
    With --algorithm gaussians: the largest size of a node's message; None: 0.248."""

    outlier: float | None = None
    """Reject a D-Node's message if its norm exceeds the others' median by this factor, such as 1000; the node
    then copies a peer's model. It costs another decoding (not with --simulate)."""

    simulate: bool = False
    """Run all nodes in this process, with bit-identical results."""
    links: str | None = None
    """Simulated links: 10mbit,5ms (rate, delay), 10mbit/50mbit (up, down), a trace's file, or a synthetic
    trace such as steps:100,10@30s or markov:100,10@10s,seed={node} in Mbit/s. Groups of nodes may differ:
    "50mbit,5ms; 0: 1gbit; 3-5: slow.trace", or @FILE with such clauses (needs --simulate)."""
    compute: str | None = None
    """Virtual time that a node trains per round, such as 20ms or 20ms,spread=0.5,jitter=0.1 (lognormal over
    nodes, and over rounds), by groups like links; None: measured here (needs --simulate)."""
    stragglers: str | None = None
    """With compute: probability and factor of a slow round, such as 0.1x5, by groups like links."""
    lose: tuple[str, ...] = ()
    """D-Nodes that a simulated run loses, and after how many rounds: 3@200 (node 3, for good), 5@300-400
    (node 5 is back after 100 rounds), 2,6-9@50 (several)."""
    virtual_seconds: float | None = None
    """Stop earlier, after this many seconds of the virtual clock (needs --simulate)."""
    stack: Stack = "off"
    """Batch the discriminators of simulated nodes: off (bit-identical to real nodes), on (equal up to
    rounding) or auto (on for mlp without labels)."""

    out: str | None = None
    """Folder that the run writes to; None: runs/ALGORITHM-DATA."""
    resume: str | None = None
    """Resume the run in this folder from its last checkpoint; auto: resume --out, or start a new run."""
    evaluate_every: int = 500
    """Rounds between two evaluations; 0: only at the end."""
    evaluate_at: tuple[int, ...] = ()
    """Further rounds after which to evaluate."""
    evaluate_megabytes: tuple[float, ...] = ()
    """Evaluate also when a D-Node has sent and received this many MB (needs --simulate)."""
    evaluate_images: int = 10_000
    """Images to generate for an evaluation."""
    evaluate_accuracy: Literal["auto", "on", "off"] = "auto"
    """At the end, measure the test accuracy of a classifier trained on samples: on, off or auto (on from
    1,000 rounds). It takes some seconds, and needs labels."""
    checkpoint_every: int = 500
    """Rounds between two checkpoints; 0: only at the end."""
    tensorboard: bool = False
    """Also write metrics and pictures for TensorBoard, into the run's folder tensorboard."""

    layout: Layout = "adaptive"
    """Place of G and D: model-parallel (on different nodes), data-parallel (both at every worker)
    or adaptive (data parallel; after acgan.switch_after rounds model parallel if the data is skewed)."""
    topology: str = "hub"
    """Graph over which D-Nodes gossip: hub (relayed by G-Node 0), ring, complete or another name of
    dance.topology."""
    g_nodes: int = 1
    """Generator nodes; more than one only for ac-gan, model parallel. Only the first one is evaluated."""
    acgan: AcganConfig = field(default_factory=AcganConfig)
    """Settings of ac-gan."""
    mdgan: MdganConfig = field(default_factory=MdganConfig)
    """Settings of md-gan."""
    flgan: FlganConfig = field(default_factory=FlganConfig)
    """Settings of fl-gan."""
    gossipgan: GossipganConfig = field(default_factory=GossipganConfig)
    """Settings of gossip-gan."""
    experts: ExpertsConfig = field(default_factory=ExpertsConfig)
    """Settings of experts."""

    gossip_codec: str | None = None
    """Earlier name of --codecs gossip=CODEC."""
    image_codec: str | None = None
    """Earlier name of --codecs image=CODEC, for ac-gan."""
    feedback_codec: str = SPECS["ac-gan"].codecs["feedback"]
    """Earlier name of --codecs feedback=CODEC, for ac-gan."""

    def __post_init__(self) -> None:
        if self.algorithm == "private":
            object.__setattr__(self, "algorithm", ALIASES[self.algorithm])
        for name in _PATHS:  # paths from a file or from Python were not expanded by a shell
            if isinstance(path := getattr(self, name), (str, Path)):
                object.__setattr__(self, name, os.path.expanduser(path))

    @property
    def spec(self) -> AlgorithmSpec:
        """The `AlgorithmSpec` of the run's algorithm. Raises ValueError for an unknown one."""
        one_of("algorithm", self.algorithm, ALGORITHMS)
        return SPECS[self.algorithm]

    def codec_of(self, kind: str, image_numel: int = 64) -> str:
        """Returns the codec of one kind of message as text, or "auto"; `codec_text` fills in `block=image`.

        kind: as messages are named, for example "image" or "d-gradient". image_numel: elements of one image;
        images of two elements, which are points in the plane, default to int8.
        """
        if kind == "g-gradient" and self.acgan.g_sync == "exact":
            return "none"
        name = MESSAGE_NAMES.get(kind, kind)
        earlier = self.spec.earlier_codecs.get(name)
        default = "int8" if name == "image" and image_numel <= POINT else self.spec.codecs[name]
        return self.codec or self.codecs.get(name) or (earlier and attrgetter(earlier)(self)) or default

    def choose_d_optimizer(self, *, averages: bool = False) -> Optimizer:
        """Returns the optimizer of discriminators. averages: all of them step along one averaged gradient."""
        own = getattr(self, self.spec.group or "", None)
        default: Optimizer = getattr(own, "d_optimizer", "adam" if averages else self.spec.d_optimizer)
        return self.d_optimizer or default

    @property
    def aggregation(self) -> str:
        """Quantity that D-Nodes average where they exchange no models: `acgan.aggregation` or its default."""
        if self.acgan.aggregation is not None:
            return self.acgan.aggregation
        gossips = self.topology != "hub" or "gossip" in self.codecs or self.gossip_codec is not None
        return "low-rank" if self.layout == "adaptive" and not gossips else "parameters"

    @property
    def follows_recipes(self) -> bool:
        """True if the hub chooses codecs and gossip period together, for all nodes (algorithms.auto)."""
        return (
            "table" in self.spec.settings
            and self.topology == "hub"
            and self.layout != "data-parallel"
            and not self.acgan.sectors
            and self.aggregation == "parameters"
            and self.codec_of("gossip") == "auto"
            and (self.table is not None or (self.round_ms is None and self.d_nodes > 1))
        )

    @property
    def drawn_shares(self) -> tuple[float, ...]:
        """Shares of the generator's labels: classes, or indices in a mixture; empty without labels."""
        if self.mixture > 1:
            return (1.0,) * self.mixture
        return self.label_shares or (1.0,) * self.num_classes if self.conditional else ()

    @property
    def num_nodes(self) -> int:
        """Number of nodes, which are processes unless the run is simulated; standalone is one node."""
        if self.spec.pooled:
            return 1
        return self.d_nodes + (self.g_nodes if self.has_hub else 0)

    @property
    def has_hub(self) -> bool:
        """True if node 0 is no D-Node. Workers that send everything to each other need no hub."""
        return self.spec.has_hub(self)

    @property
    def folder(self) -> Path:
        """Folder that the run writes to."""
        resumed = None if self.resume == AUTO else self.resume
        return Path(self.out or resumed or f"runs/{self.algorithm}-{Path(self.data).name}")

    def to_json(self) -> dict[str, Any]:
        """Returns the settings as plain JSON values, nested groups as nested objects."""
        values = dataclasses.asdict(self).items()
        return {name: list(value) if isinstance(value, tuple) else value for name, value in values}

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> RunConfig:
        """Returns the config for the output of `to_json`, of this version or an earlier one.

        Raises ValueError for an unknown field or a value of the wrong type.
        """
        default, given = cls(), dict(values)
        if unknown := sorted(set(given) - {f.name for f in dataclasses.fields(cls)}):
            raise ValueError(f"config: unknown field {unknown[0]!r}; written by another version of dance?")
        spec = SPECS.get(given.get("algorithm", default.algorithm))
        if (
            "codecs" not in given
            and spec
            and hasattr(getattr(default, spec.group or "", None), "d_optimizer")
        ):
            given["d_optimizer"] = None  # until dance 0.2 these read only the setting in their own group
        own = given.get("experts")
        if isinstance(own, Mapping) and own.keys() == _BEFORE_SPREAD:
            given["experts"] = {**own, "spread": 1.0}
        for name, value in given.items():
            before: Any = getattr(default, name)
            if isinstance(before, AlgorithmSettings):
                try:
                    given[name] = type(before)(**value)
                except TypeError as error:
                    raise ValueError(f"config: bad group {name!r}: {error}") from None
            elif isinstance(before, tuple) or (name == "image_range" and value is not None):
                if not isinstance(value, (list, tuple)) or (name == "image_range" and len(value) != 2):
                    expected = "two numbers" if name == "image_range" else "a list of numbers"
                    raise ValueError(f"config: {name} is {value!r}; expected {expected}")
                given[name] = tuple(value)
            elif isinstance(before, Mapping) and not isinstance(value, Mapping):
                raise ValueError(f"config: {name} is {value!r}; expected an object")
        return cls(**given)


def image_block(image_numel: int) -> int:
    """Returns the block size that gives each image one scale, or nearly so outside of 32 to 4096 elements.

    Smaller images share scales: the block is the least allowed multiple of an image. Larger ones have several
    scales: it is the largest allowed divisor of an image, or 4096 if there is none.
    """
    if MIN_BLOCK <= image_numel <= MAX_BLOCK:
        return image_numel
    if image_numel < MIN_BLOCK:
        return image_numel * -(-MIN_BLOCK // image_numel)
    divisors = [block for block in range(MIN_BLOCK, MAX_BLOCK + 1) if image_numel % block == 0]
    return max(divisors, default=MAX_BLOCK)


def codec_text(text: str, image_numel: int) -> str:
    """Returns the codec's text with `block=image` replaced by the block size for images of this size."""
    return text.replace("block=image", f"block={image_block(image_numel)}")


def under_torchrun() -> bool:
    """Returns whether torchrun, or another launcher that sets its variables, started this process."""
    return "RANK" in os.environ and "WORLD_SIZE" in os.environ
