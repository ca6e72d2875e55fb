"""The method of a run: everything that `attach` does to the script's networks and optimizers, as one value.

`Options` holds the script's arguments, and `resolve_method` turns it into a `Method`. The only other things
that count are the noise, which the first batch shows, and the offsets of BatchNorm with which a run has
resumed. So all ranks get the same result without a message of its own. A pipeline's interval of gossip
also follows the modes of BatchNorm, and rank 0 sends it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Literal, cast

from dance.codecs import Like
from dance.gan.attached.base.codecs import Codecs
from dance.gan.attached.base.graphs import Graphs
from dance.gan.noise.sectors import Sectors

type Layout = Literal["model-parallel", "data-parallel"]
type SectorKind = Literal["directions", "halves"]
type Pipeline = int | Literal["auto"] | None
# "all-sites" is the argument "all-nodes", spelled as checkpoints store it.
type BatchNormSetting = Literal["auto", "all-sites", "exact", "local"]
type BatchNormRule = Literal["all-sites", "exact", "local", "none"]
type SharingKind = Literal["gossip", "mean", "swap", "none", "local-sgd", "gradients"]
type Rule = Literal[
    "moments", "blending", "label_groups", "drift", "scaled_rates", "untrained", "probe", "closing_round"
]

AVERAGE_EVERY = 10  # steps between two rounds of local SGD, by default
DEFAULT_GOSSIP_EVERY = 20  # steps in which a pipeline gossips each weight once
RARE_GOSSIP_EVERY = 160
MAX_LAG = 16  # of a pipeline, in steps
_MAX_AUTOMATIC_LAG = 6  # beyond it, more steps no longer make up for the loss in quality
_BATCH_NORM_PHRASES = {
    "all-sites": "the batches of all sites, by offsets",
    "exact": "the batches of all sites, by exact statistics that cost round trips",
    "local": "only that site's batch",
}


@dataclass(frozen=True, kw_only=True)
class Options:
    """The checked arguments of `attach`, whose docstring explains them, and what it finds in the networks."""

    name: str
    layout: Layout
    resolve: Callable[[Options, Method, bool], Method] | None = None  # of the `MethodSpec`; None when alone
    codecs: Codecs = field(default_factory=lambda: Codecs("auto"))
    gradient_codec: Like | None = None  # the argument ``codec`` of the synchronous method, unparsed
    graphs: Graphs = field(default_factory=Graphs)
    pipeline: Pipeline = None
    every: int | None = None
    batch_norm: BatchNormSetting = "auto"
    without: frozenset[Rule] = frozenset()
    noise_only: bool = False
    main_has_data: bool = False  # as far as `attach` knows; always when data parallel, and when alone
    extra_steps: int = 0
    min_nodes: int = 1
    recompute: bool = False
    patience_s: float | None = None
    fill_links: bool = False
    independent_samples: bool = False
    check_inputs: Callable[..., object] | None = None
    await_hub: bool = False
    wait_s: float | None = None  # for lost nodes to return, if the script has set it
    share_data: bool = False
    has_checkpoints: bool = False
    may_average: bool = False  # whether no argument promises gossip, or lets the G-Node leave sites behind
    must_average: bool = False  # ``topology="hub"``
    has_batch_norm: bool = False  # in a network that runs at the sites
    has_unfrozen_norms: Callable[[], bool] = lambda: False  # at present; scripts set modes after `attach`
    has_generator_norms: bool = False  # whether some of those layers are a generator's
    has_discriminator_norms: bool = False  # whether some are a discriminator's
    has_head_norms: bool = False  # whether some of them would need blending
    has_replicas: bool = False  # `nn.DataParallel` copies those layers to GPUs; only this may differ by rank

    @property
    def is_model_parallel(self) -> bool:
        return self.layout == "model-parallel"

    @property
    def outlives_hub(self) -> bool:
        """Whether the sites wait for a restarted rank 0."""
        return self.has_checkpoints and self.is_model_parallel

    @property
    def is_lock_step(self) -> bool:
        """Whether each step waits for all sites."""
        return not self.extra_steps and self.patience_s is None

    @cached_property
    def method(self) -> Method:
        """The method before the first batch has shown which noise the script uses."""
        return _apply_rules(self, None, has_offsets=False)

    @property
    def fullest_method(self) -> Method:
        """The method with the most rules that the first batch and a checkpoint can lead to."""
        return _apply_rules(self, "directions", has_offsets=True)

    @property
    def first_lag(self) -> int:
        """The lag until the links are measured."""
        return self.pipeline if isinstance(self.pipeline, int) else 0

    @property
    def max_lag(self) -> int:
        return _MAX_AUTOMATIC_LAG if self.pipeline == "auto" else self.first_lag

    @property
    def max_lead_steps(self) -> int:
        """The steps by which a rank of the same run may be ahead of the others."""
        return (MAX_LAG + 1) * (self.extra_steps + 1) if self.is_model_parallel else self.method.every


@dataclass(frozen=True, kw_only=True)
class Method:
    """What a run does. The other files read it, and decide nothing themselves.

    Attributes:
        name: The argument ``method`` of `attach`.
        layout: Where the generator is.
        sectors: How `AttachedGan.randn` divides the noise; None if the script does not use it.
        label_groups: Whether only sites with alike labels divide the noise between them.
        sharing: How the sites combine what they learn.
        every: The steps between two rounds of that.
        summary: The first phrase of the line in the log, which says both.
        batch_norm: Whose batches a BatchNorm at a site sees: those of "all-sites" by offsets, the same by
            "exact" statistics, or only the "local" ones. It is "none" if there is no such layer.
        spares_discriminators: Whether their layers are kept from offsets that they could have.
        blending: Whether a discriminator's BatchNorm blends each batch with its running statistics instead.
        sample_norms: Whether it normalizes each sample by itself instead, from the second step on.
        drift: Whether each local step is corrected for the site's drift.
        scaled_rates: Whether adaptive optimizers step with a multiple of their rate.
        untrained: Whether local SGD averages the parameters that training changes without an optimizer.
        details: Further phrases for the log, such as what only the role knows.
    """

    name: str
    layout: Layout
    sectors: SectorKind | None
    label_groups: bool = False
    sharing: SharingKind
    every: int
    summary: str
    batch_norm: BatchNormRule = "none"
    spares_discriminators: bool = False
    blending: bool = False
    sample_norms: bool = False
    drift: bool = False
    scaled_rates: bool = False
    untrained: bool = False
    details: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, object]:
        """Returns the fields as JSON values."""
        fields = asdict(self)
        del fields["summary"]
        return {**fields, "details": list(self.details)}

    def __str__(self) -> str:
        """Returns the method's line in the log."""
        phrases = [self.summary]
        if self.sectors is not None:
            phrases.append(f"each site draws noise from its own sector ({self.sectors})")
        if self.blending:
            phrases.append("BatchNorm1d before a head blends each batch with its running statistics")
        if self.sample_norms:
            phrases.append("at several sites, a discriminator's BatchNorm normalizes each sample by itself")
        if self.batch_norm in _BATCH_NORM_PHRASES:
            layers = "any other BatchNorm" if self.blending or self.sample_norms else "BatchNorm"
            phrases.append(f"{layers} that trains at a site sees {_BATCH_NORM_PHRASES[self.batch_norm]}")
        if self.spares_discriminators:
            phrases.append("discriminators get no offsets")
        if self.batch_norm in ("all-sites", "exact"):
            phrases.append("GradScaler.scale is wrapped to read its scale")
        if self.drift:
            phrases.append("each step is corrected for the site's drift")
        if self.scaled_rates:
            phrases.append("adaptive optimizers step with sqrt(sites) times their rate, at most 3 times")
        return f'method "{self.name}", {self.layout}: {"; ".join([*phrases, *self.details])}'


def resolve_method(options: Options, sectors: Sectors, *, has_offsets: bool = False) -> Method:
    """Returns the method of a run whose noise has been drawn from ``sectors``, or else is plain.

    Discriminators that have been trained with offsets of BatchNorm keep them.
    """
    kind: SectorKind = "halves" if sectors.is_halved else "directions"
    if sectors.without:
        options = replace(options, without=options.without | cast(frozenset[Rule], sectors.without))
    if sectors.is_halved and not options.is_model_parallel:  # such networks depend on their plain steps
        batch_norm = "local" if options.batch_norm == "auto" else options.batch_norm
        options = replace(options, without=options.without | {"drift", "scaled_rates"}, batch_norm=batch_norm)
    return _apply_rules(options, kind if sectors.is_used else None, has_offsets=has_offsets)


def _apply_rules(options: Options, sectors: SectorKind | None, *, has_offsets: bool) -> Method:
    """All methods start from that of sites that share nothing."""
    concerns_generator = options.is_model_parallel and options.batch_norm == "all-sites"
    may_change_norms = options.has_discriminator_norms and (
        options.batch_norm == "auto" or concerns_generator
    )
    has_directions = sectors == "directions" and options.is_model_parallel
    method = Method(
        name=options.name,
        layout=options.layout,
        sectors=sectors,
        label_groups=has_directions and "label_groups" not in options.without,
        sharing="none",
        every=options.every or AVERAGE_EVERY,
        summary="the discriminators are not shared",
        batch_norm="local" if options.has_batch_norm else "none",
        sample_norms=sectors is None and may_change_norms and not has_offsets,
    )
    return method if options.resolve is None else options.resolve(options, method, has_offsets)


def describe_interval(steps: int) -> str:
    return "every step" if steps == 1 else f"every {steps} steps"
