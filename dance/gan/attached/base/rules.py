"""The method of a run: everything that `attach` does to the script's networks and optimizers, as one value.

A `Choice` holds the script's arguments, and `resolve_method` turns it into a `Method`. The only other things
that count are the noise, which the first batch shows, and the offsets of BatchNorm with which a run has
resumed. So all ranks get the same result without a message of its own. A pipeline's interval of gossip
also follows the modes of BatchNorm, and rank 0 sends it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Literal, TypeAlias, cast

from dance.gan.attached.base.sector_marks import SectorKind
from dance.gan.noise.sectors import Sectors

Layout: TypeAlias = Literal["model-parallel", "data-parallel"]
Pipeline: TypeAlias = int | Literal["auto"] | None
# "all-sites" is the argument "all-nodes", spelled as checkpoints store it.
BatchNormSetting: TypeAlias = Literal["auto", "all-sites", "exact", "local"]
BatchNormRule: TypeAlias = Literal["all-sites", "exact", "local", "none"]
SharingKind: TypeAlias = Literal["gossip", "mean", "swap", "none", "local-sgd", "gradients"]
Rule: TypeAlias = Literal[
    "moments", "blending", "label_groups", "drift", "scaled_rates", "untrained", "probe"
]

AVERAGE_EVERY = 10  # steps between two rounds of local SGD, by default
DEFAULT_GOSSIP_EVERY = 20  # steps in which a pipeline gossips each weight once
MAX_LAG = 16  # of a pipeline, in steps
_BATCH_NORM_PHRASES = {
    "all-sites": "the batches of all sites, by offsets",
    "exact": "the batches of all sites, by exact statistics that cost round trips",
    "local": "only that site's batch",
}


@dataclass(frozen=True, kw_only=True)
class Choice:
    """The checked arguments of `attach` that select the method, and what it has found in the networks."""

    name: str
    layout: Layout
    resolve: Callable[[Choice, History], Method]  # `MethodSpec.resolve`
    pipeline: Pipeline = None
    every: int | None = None
    may_average: bool = False  # whether no argument promises gossip, or lets the G-Node leave sites behind
    must_average: bool = False  # ``topology="hub"``
    batch_norm: BatchNormSetting = "auto"
    without: frozenset[Rule] = frozenset()
    has_batch_norm: bool = False  # in a network that runs at the sites
    has_unfrozen_norms: Callable[[], bool] = lambda: False  # at present; scripts set modes after `attach`
    has_generator_norms: bool = False  # whether some of those layers are a generator's
    has_discriminator_norms: bool = False  # whether some are a discriminator's
    has_head_norms: bool = False  # whether some of them would need blending
    has_replicas: bool = False  # `nn.DataParallel` copies those layers to GPUs; only this may differ by rank


@dataclass(frozen=True, kw_only=True)
class History:
    """What the batches and checkpoints of a run have shown so far."""

    sectors: SectorKind | None = None  # None while the noise is plain
    has_offsets: bool = False  # discriminators that have been trained with offsets keep them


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
        details: Further phrases for the log, such as those of `Role.complete_method`.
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


def resolve_method(choice: Choice, sectors: Sectors | None = None, *, has_offsets: bool = False) -> Method:
    """Returns the method of a run whose noise has been drawn from ``sectors``, or else is plain."""
    if sectors is None:
        return choice.resolve(choice, History(has_offsets=has_offsets))
    kind: SectorKind = "halves" if sectors.is_halved else "directions"
    if sectors.without:
        choice = replace(choice, without=choice.without | cast(frozenset[Rule], sectors.without))
    if sectors.is_halved and choice.layout == "data-parallel":
        choice = _keep_plain_steps(choice)
    return choice.resolve(choice, History(sectors=kind if sectors.is_used else None, has_offsets=has_offsets))


def _keep_plain_steps(choice: Choice) -> Choice:
    """Networks with halved sectors were trained without these rules, and their weights depend on that."""
    batch_norm = "local" if choice.batch_norm == "auto" else choice.batch_norm
    return replace(choice, without=choice.without | {"drift", "scaled_rates"}, batch_norm=batch_norm)


def resolve_unshared(choice: Choice, history: History) -> Method:
    """Returns the method of sites that share nothing, from which all others start."""
    has_directions = history.sectors == "directions" and choice.layout == "model-parallel"
    return Method(
        name=choice.name,
        layout=choice.layout,
        sectors=history.sectors,
        label_groups=has_directions and "label_groups" not in choice.without,
        sharing="none",
        every=choice.every or AVERAGE_EVERY,
        summary="the discriminators are not shared",
        batch_norm="local" if choice.has_batch_norm else "none",
        sample_norms=history.sectors is None and _leaves_discriminator_norms_open(choice, history),
    )


def _leaves_discriminator_norms_open(choice: Choice, history: History) -> bool:
    if not choice.has_discriminator_norms or history.has_offsets:
        return False
    concerns_generator = choice.layout == "model-parallel" and choice.batch_norm == "all-sites"
    return choice.batch_norm == "auto" or concerns_generator


def describe_interval(steps: int) -> str:
    return "every step" if steps == 1 else f"every {steps} steps"


def may_blend(choice: Choice) -> bool:
    """Returns whether the layers before a head blend once there are sectors."""
    return _foresee(choice).blending


def may_use_offsets(choice: Choice) -> bool:
    """Returns whether BatchNorm sees all sites with some kind of noise, in a new run or a resumed one."""
    return _foresee(choice).batch_norm == "all-sites"


def _foresee(choice: Choice) -> Method:
    """Returns the method with the most rules that the first batch and a checkpoint can lead to."""
    return choice.resolve(choice, History(sectors="directions", has_offsets=True))
