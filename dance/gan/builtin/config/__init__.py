"""RunConfig: the settings of a training run as one frozen value. Its fields are the flags of `dance train`.

The docstring of each field is the help text of its flag. Nested configs such as `acgan` form groups of flags.

    settings         the nested configs, and tables of which settings belong to which algorithm
    defaults         values that depend on the algorithm or the model
    named_settings   settings by dotted name, their layers, and their files
    objects          codecs, topologies, traces, policies and losses as text
    simulation       the speed of simulated nodes
    validation       the checks before a run starts
    data_paths       how a run stores the path of its data
    migration        the settings that earlier releases have saved
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, is_dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

from msgspec import Meta

from dance.bandwidth import Links, Trace
from dance.base.moved import allow_former_names
from dance.base.records import Count, Finite, NonNegative, Positive, PositiveInt
from dance.codecs import Codec
from dance.gan.builtin.config.migration import migrate_settings
from dance.gan.builtin.config.objects import parse_run_links, parse_topology, to_json, to_text
from dance.gan.builtin.config.settings import (
    ALIASES,
    CODECS,
    PAINTER,
    AcganConfig,
    Algorithm,
    Decay,
    ExpertsConfig,
    FlganConfig,
    GossipganConfig,
    Loss,
    MdganConfig,
)
from dance.policy.base import Policy
from dance.topology import Topology

LossName = Literal["non-saturating", "minimax", "lsgan", "hinge", "wgan-gp", "d2gan"]
Network = Literal["generator", "discriminator"]

ALGORITHMS = tuple(name for name in get_args(Algorithm) if name not in ALIASES)
MODELS = ("mlp", "dcgan", "sngan")  # their generators and discriminators can be combined
HUB = 0  # the node that writes the run's folder
AUTO = "auto"  # the value of `resume` that resumes `out` if it has a checkpoint
ROUND_MS = 100.0  # for the weights that travel in a round with the codec auto, unless `round_ms` is set
# The kinds of tensors of `dance.gan.attach` that each key of `codecs` stands for.
_ENGINE_KINDS = {
    "image": ("image", "sample"),
    "feedback": ("feedback",),
    "gossip": ("discriminator",),
    "model": ("model", "swap"),
}


@dataclass(frozen=True, kw_only=True)
class RunConfig:
    """Settings of one training run. In a round every node makes `local_steps` D steps and one G step.

    Each field is also a flag of `dance train`. Values are checked by `run`. In place of text, `codec` and
    `codecs` also take a `Codec` or a `Policy`, `topology` a `Topology` of the D-Nodes, `links` a `Trace` for
    all nodes, and `loss` a `Loss`. A policy or a loss is not saved, so pass it again to resume.

    Example::

        config = RunConfig(algorithm="experts", data="photos", image_size=32, model="dcgan", d_nodes=4)
    """

    algorithm: Algorithm = "ac-gan"
    """Training algorithm: gaussians (no networks; takes seconds), experts (a generator per node), moments or
    private (differentially private), ac-gan, the baselines md-gan, fl-gan and gossip-gan, or standalone (all
    data in one place). By default `dance train` uses gaussians for small grey images and otherwise experts;
    Python uses ac-gan. Passing a flag whose default is "for networks" or for an algorithm selects that."""
    d_nodes: PositiveInt = 4
    """Number of discriminator nodes (D-Nodes), each with private data. For standalone it multiplies the batch
    size."""
    rounds: PositiveInt = 2000
    """Rounds to train. Without --algorithm, it selects networks instead of gaussians."""

    data: str = "digits"
    """Name of a dataset (dance data list), a folder of images, or a file of arrays (docs/train.md)."""
    partition: str = "iid"
    """Split of the images over the D-Nodes: iid, classes:2 (two classes per node), dirichlet:0.2 (skewed),
    or folders (each D-Node reads DATA/node-1, DATA/node-2, ... itself; FID compares with DATA/test)."""
    image_size: Annotated[int, Meta(ge=4)] | None = None
    """Resize and centre-crop images to this many pixels per side. Without it, all must have one size."""
    image_fit: Literal["crop", "pad"] = "crop"
    """How --image-size makes images square: crop their centre, or pad them with their border's colour."""
    image_channels: int | None = None
    """Convert the images of a folder to 1 (grey) or 3 (colour) channels. By default they stay grey if all of
    them are grey."""
    image_range: tuple[Finite, Finite] | None = None
    """Values of black and white in arrays, masks and images of more than 8 bits, for example 0 4095 for 12
    bits or -160 240 for a window of a CT scan. By default they are inferred; if that fails, the error shows
    the range of the data."""
    augment: tuple[Literal["colour", "shift", "cutout"], ...] = ()
    """Differentiable augmentation of the discriminator's inputs, against overfitting on few images: colour,
    shift, cutout or several. It does not leak into samples."""
    mirror: bool = False
    """Flip half of the real images horizontally. Samples are then flipped too, so do not use it for text.
    `dance train` turns it on for the painter with colour images, unless --no-mirror is given."""
    conditional: bool = False
    """Give class labels to the generator and the discriminator. The data must be labelled."""
    num_classes: Count = 0
    """Number of classes in a conditional run; 0 takes it from the data."""
    label_shares: tuple[NonNegative, ...] = ()
    """Shares of the classes among the generated images of a conditional run. By default they are equal."""

    epsilon: Finite | None = None
    """Privacy budget per image: a node's messages are (epsilon, delta)-differentially private. 1 is strong
    and 10 is weak (docs/privacy.md). It selects --algorithm moments, where it defaults to 1. Other
    algorithms give no guarantee."""
    delta: Finite = 1e-5
    """Additive term of the guarantee of --epsilon. Keep it well below 1 / (images per node)."""
    secure_sums: bool = False
    """With --epsilon, use secure aggregation: the hub sees only the total, which needs less noise. All nodes
    must stay until the end, and a privacy ledger is charged more than epsilon."""
    public_test: bool = False
    """With --epsilon, declare the test images (DATA/test or val) public, for evaluation and pictures."""

    model: str = "mlp"
    """Network architecture: mlp, dcgan (from 8 x 8 pixels), sngan (residual, made for 32 x 32) or painter (28
    to 128 pixels; it needs a pretrained ResNet-18). By default, photographs get the painter."""
    generator: str | None = None
    """Replace the model's generator: mlp, dcgan, sngan, or yours as module:name (docs/train.md)."""
    discriminator: str | None = None
    """Replace the model's discriminator: mlp, dcgan, sngan, or yours as module:name."""
    d_norm: Literal["none", "spectral", "layer"] | None = None
    """Normalization in the discriminator: none, spectral or layer. By default sngan uses spectral, and mlp
    and dcgan use none."""
    latent: PositiveInt = 64
    """Length of the generator's noise vector."""
    g_widths: tuple[PositiveInt, ...] = (256, 256)
    """Hidden widths of an mlp generator."""
    d_widths: tuple[PositiveInt, ...] = (256, 128)
    """Hidden widths of an mlp discriminator."""
    channels: PositiveInt = 32
    """Channels of dcgan (at its largest feature map) and of sngan."""
    attention: bool = False
    """Add a self-attention block to dcgan and sngan, at half the image's size or 32 pixels."""
    grow_rounds: Count = 0
    """Rounds of progressive growing of sngan, from 4 to 7 pixels per side to the full size; 0 turns it off.
    It saves time with images of 64 pixels and more."""
    mixture: PositiveInt = 1
    """Number of generators that share all layers but the first (MGAN). The discriminator also classifies
    which one made a sample, which drives them to different modes."""
    mixture_weight: NonNegative = 0.1
    """Weight of the classification term in the generators' loss under --mixture."""

    seed: Count = 0
    """Seed of the run: it determines weights, data order, noise and packets."""
    batch_size: PositiveInt = 16
    """Images per batch at each node."""
    local_steps: PositiveInt = 1
    """Discriminator steps per round (L)."""
    d_optimizer: Literal["adam", "sgd"] = "adam"
    """Optimizer of the discriminators."""
    g_optimizer: Literal["adam", "sgd", "muon"] = "adam"
    """Optimizer of the generators. muon orthogonalises the steps of large weights; the painter uses it."""
    d_learning_rate: Positive | None = None
    """Learning rate of the discriminators. The default is 1e-3 for mlp and for new runs of experts with
    dcgan, 2e-3 for the painter, and otherwise 2e-4."""
    g_learning_rate: Positive | None = None
    """Learning rate of the generators. It has the same default as --d-learning-rate."""
    d_decay_rounds: Count = 0
    """Rounds over which the discriminators' learning rate falls linearly to zero; 0 keeps it constant."""
    g_decay_rounds: Count = 0
    """Rounds over which the generators' learning rate falls linearly to zero; 0 keeps it constant."""
    beta1: Decay = 0.0
    """First-moment decay of adam, or the momentum of sgd."""
    beta2: Decay = 0.999
    """Second-moment decay of adam."""
    loss: LossName | Loss = "non-saturating"
    """Loss of G and D: non-saturating, minimax, lsgan, hinge, wgan-gp (whose penalty replaces R1) or d2gan
    (two discriminators, one of which rewards generated images)."""
    gradient_penalty: NonNegative = 10.0
    """Weight of wgan-gp's penalty (|gradient of D between real and generated| - 1)^2."""
    r1: NonNegative = 0.5
    """Weight of the R1 penalty r1 / 2 * |gradient of D at a real image|^2; 0 turns it off."""
    r1_every: PositiveInt = 4
    """Apply R1 every N rounds, scaled by N (lazy regularisation)."""
    centring: Decay = 0.0
    """Share of the mean over a batch that is taken out of the feedback. With 0.8, small networks begin to
    learn much faster, above all under --acgan.pipeline."""
    ema: Decay = 0.995
    """Decay per round of the generator's moving average, which is evaluated; 0 evaluates the raw weights."""
    timeout: Positive = 1800.0
    """Seconds that a node waits for a message from a live peer, and for node 0 to return."""
    threads: PositiveInt = 1
    """Number of PyTorch threads per node."""
    device: str = "cpu"
    """Device of the nodes: cpu, cuda (several processes take the machine's GPUs in turn), cuda:1 (that GPU)
    or auto (cuda, if there is one)."""

    codec: str | Codec | Policy | None = None
    """Codec of all messages, such as none, int8 or auto (chosen by link speed); it overrides --codecs. A kind
    of message that does not tolerate it gets the coarsest codec that is safe."""
    codecs: Mapping[str, str | Codec | Policy] = field(default_factory=dict)
    """Codec for each kind of message, for example image=int4 feedback=auto. ac-gan sends image, feedback,
    gossip and model. md-gan sends image, feedback and model. fl-gan and gossip-gan send model, and experts
    send model and centre."""
    round_ms: Positive | None = None
    """Milliseconds that the messages of a round may take with the codec auto."""
    megabytes: Positive | None = None
    """Stop early, once the average D-Node has sent and received this many MB (1 MB = 1,000,000 bytes). With
    --algorithm gaussians it limits the size of each node's message instead, and defaults to 0.248."""

    outlier: Annotated[float, Meta(gt=1)] | None = None
    """Reject a D-Node's message if its norm exceeds the others' median by this factor, such as 1000; the node
    then copies a peer's model. It does not work with --simulate."""

    simulate: bool = False
    """Run all nodes in this process, with simulated links and clocks."""
    links: str | Trace | None = None
    """Simulated or emulated links: 10mbit,5ms (rate, delay), 10mbit/50mbit (up, down), a trace's file, or a
    synthetic trace such as steps:100,10@30s or markov:100,10@10s,seed={node} in Mbit/s. Groups of nodes may
    differ: "50mbit,5ms; 0: 1gbit; 3-5: slow.trace", or @FILE with such clauses."""
    compute: str | None = None
    """Virtual time that a node trains per round, such as 20ms or 20ms,spread=0.5,jitter=0.1 (lognormal
    variation between nodes and between rounds). Groups of nodes may differ, as in --links. By default the
    time is measured on this machine (needs --simulate)."""
    stragglers: str | None = None
    """Probability of a slow round and its factor on --compute, such as 0.1x5. Groups of nodes may differ, as
    in --links."""
    virtual_seconds: Positive | None = None
    """Stop early, after this many seconds of training; with --simulate, on the virtual clock."""
    stack: Literal["off", "on", "auto"] = "off"
    """Has no effect; earlier versions computed the discriminators of simulated nodes in one batch."""

    out: str | None = None
    """Output folder; by default runs/ALGORITHM-DATA."""
    resume: str | None = None
    """Resume the run in this folder from its last checkpoint; with another --out, a copy of it. auto resumes
    --out if it has a checkpoint, and otherwise starts a new run."""
    evaluate_every: Count = 500
    """Rounds between two evaluations; 0 evaluates only at the end."""
    evaluate_at: tuple[int, ...] = ()
    """Further rounds after which to evaluate."""
    evaluate_images: Annotated[int, Meta(ge=2)] = 10_000
    """Images to generate for an evaluation."""
    evaluate_accuracy: Literal["auto", "on", "off"] = "auto"
    """At the end, measure the test accuracy of a classifier trained on samples: on, off or auto (on from
    1,000 rounds). It takes some seconds, and needs labels."""
    checkpoint_every: Count = 500
    """Rounds between two checkpoints; 0 saves only at the end."""

    layout: Literal["model-parallel", "data-parallel", "adaptive"] = "model-parallel"
    """Where G and D train: model-parallel (on different nodes), data-parallel (both at every worker) or
    adaptive (data parallel, then model parallel after --acgan.switch-after rounds if the data is skewed)."""
    topology: str | Topology | None = None
    """Graph over which the D-Nodes of ac-gan or gossip-gan gossip: ring, complete or another name of
    dance.topology. By default the algorithm chooses."""
    g_nodes: PositiveInt = 1
    """Number of generators, which all train at node 0 (Stackelberg GAN). Only the first one is evaluated."""
    sectors: bool = False
    """Give each D-Node images from its own sector of the noise. Use it if the D-Nodes have different kinds of
    images. A sector shows what one node's images look like, to anyone who has the generator."""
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

    def __post_init__(self) -> None:
        store = partial(object.__setattr__, self)
        if self.algorithm == "private":
            store("algorithm", ALIASES[self.algorithm])
        for name in ("data", "out", "resume"):  # paths from a file or from Python were not expanded
            path = getattr(self, name)
            if isinstance(path, (str, Path)):
                store(name, os.path.expanduser(path))
        as_text = partial(to_text, num_nodes=self.d_nodes, seed=self.seed)
        for name in ("codec", "topology", "links"):
            store(name, as_text(getattr(self, name)))
        if self.topology == "hub":
            store("topology", None)
        if isinstance(self.codecs, Mapping):
            store("codecs", {kind: as_text(codec) for kind, codec in self.codecs.items()})

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "g_sync" in vars(state["acgan"]):  # pickled up to version 0.13
            state = vars(self.from_json({name: to_json(value) for name, value in state.items()}))
        vars(self).update(state)

    @property
    def is_one_shot(self) -> bool:
        """Whether the algorithm sends a few messages once, and so is a method of `dance.gan.one_shot`."""
        return self.algorithm in ("experts", "gaussians", "moments")

    @property
    def is_private(self) -> bool:
        """Whether the messages spend a privacy budget."""
        return self.algorithm == "moments"

    @property
    def is_resizable(self) -> bool:
        """Whether the run can resume with another number of D-Nodes."""
        if self.algorithm in ("experts", "gaussians"):
            return self.partition == "folders"  # otherwise all nodes would get other images
        return self.algorithm in ("ac-gan", "md-gan", "gossip-gan")

    @property
    def paints(self) -> bool:
        """Whether the model is the painter."""
        return self.model == PAINTER

    def network(self, role: Network) -> str:
        """Returns the name of the generator or the discriminator: that of a model, or module:name."""
        return (self.generator if role == "generator" else self.discriminator) or self.model

    def learning_rates(self) -> tuple[float, float]:
        """Returns the rates of G and D. The default of 2e-4 is that of Radford et al. 2016."""
        g_default = 1e-3 if self.network("generator") == "mlp" else 2e-4
        d_default = 1e-3 if self.network("discriminator") == "mlp" else 2e-4
        return self.g_learning_rate or g_default, self.d_learning_rate or d_default

    def own_loss(self) -> Loss | None:
        """Returns the user's loss, or None if `loss` is a name."""
        return self.loss if isinstance(self.loss, Loss) else None

    def codec_of(self, kind: str) -> str:
        """Returns the codec of a key of `codecs` as text, or "auto"."""
        return str(to_json(self.codec or self.codecs.get(kind) or CODECS[self.algorithm][kind]))

    def attach_codec(self) -> str | Codec | Policy | dict[str, str | Codec | Policy]:
        """Returns the argument ``codec`` of `dance.gan.attach`."""
        if self.codec is not None:
            return self.codec
        codecs = {**CODECS[self.algorithm], **self.codecs}
        by_kind = {kind: codec for key, codec in codecs.items() for kind in _ENGINE_KINDS[key]}
        return {"input": "fp16", **by_kind}  # the noise is exact in it

    def graph(self) -> Topology | None:
        """Returns the graph of the D-Nodes, or None if the algorithm chooses it."""
        return None if self.topology is None else parse_topology(str(self.topology), self.d_nodes, self.seed)

    def node_links(self) -> Links:
        """Returns the simulated links of all nodes."""
        return parse_run_links(None if self.links is None else str(self.links), self.num_nodes)

    @property
    def drawn_shares(self) -> tuple[float, ...]:
        """Shares of the generator's labels: classes, or indices in a mixture; empty without labels."""
        if self.mixture > 1:
            return (1.0,) * self.mixture
        if not self.conditional:
            return ()
        if self.label_shares:
            return self.label_shares
        return (1.0,) * self.num_classes

    @property
    def num_nodes(self) -> int:
        """Number of nodes, which are processes unless the run is simulated; standalone is one node."""
        return 1 if self.algorithm == "standalone" else self.has_hub + self.d_nodes

    @property
    def has_hub(self) -> bool:
        """Whether node 0 is not a D-Node."""
        return self.algorithm not in ("gossip-gan", "standalone")

    @property
    def folder(self) -> Path:
        """Folder that the run writes to."""
        if self.out:
            return Path(self.out)
        if self.resume and self.resume != AUTO:
            return Path(self.resume)
        return Path(f"runs/{self.algorithm}-{Path(self.data).name}")

    def to_json(self) -> dict[str, Any]:
        """Returns the settings as plain JSON values, nested groups as nested objects."""
        return {name: to_json(value) for name, value in vars(self).items()}

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> RunConfig:
        """Returns the config for the output of `to_json`, of this version or an earlier one.

        Raises ValueError for an unknown field. `validate` checks the values: old runs may have others.
        """
        settings = migrate_settings(values)
        defaults = vars(cls())
        try:
            for name, value in settings.items():
                default = defaults.get(name)
                if is_dataclass(default) and not isinstance(default, type):
                    settings[name] = type(default)(**value)
                elif isinstance(value, list):
                    settings[name] = tuple(value)
            return cls(**settings)
        except TypeError as error:
            raise ValueError(f"config: {error}; written by another version of dance?") from None


def under_torchrun() -> bool:
    """Returns whether torchrun, or another launcher that sets its variables, started this process."""
    return "RANK" in os.environ and "WORLD_SIZE" in os.environ


allow_former_names(RunConfig, AcganConfig, ExpertsConfig, FlganConfig, GossipganConfig, MdganConfig)
