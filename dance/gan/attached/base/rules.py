"""The method of a run: everything that `attach` does to the script's networks and optimizers, as one value.

A `Choice` holds the script's arguments, and `resolve_method` turns it into a `Method`. The only other things
that count are the noise, which the first batch shows, and the offsets of BatchNorm with which a run has
resumed. So all ranks get the same result without a message of its own.

    name           layout           noise         the sites share
    "auto"         model parallel   plain         discriminators, by gossip
                                    `gan.randn`   discriminators, by a mean through the G-Node
    "auto"         data parallel    any           both networks, by local SGD
    "ac-gan"       model parallel   any           discriminators, by gossip before the generator's feedback
    "synchronous"  data parallel    any           the gradients of every step
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Literal, TypeAlias

from dance.codecs import Eden
from dance.gan.attached.base.sector_marks import SectorKind
from dance.gan.noise.sectors import Sectors

MethodName: TypeAlias = Literal["auto", "ac-gan", "synchronous"]
Layout: TypeAlias = Literal["model-parallel", "data-parallel"]
BatchNormSetting: TypeAlias = Literal["auto", "all-sites", "exact", "local"]
BatchNormRule: TypeAlias = Literal["all-sites", "exact", "local", "none"]
SharingKind: TypeAlias = Literal["gossip", "mean", "none", "local-sgd", "gradients"]
Rule: TypeAlias = Literal["moments", "blending", "label_groups", "drift", "scaled_rates", "untrained"]

AVERAGE_EVERY = 10  # steps between two means, or two rounds of local SGD, by default
MOMENT_ROUNDS = 5  # between two means of the second moments, which change slowly
# The default for changes, since one bit delivers them too late. No mean is coarser: it has no residual.
MEAN_CODEC = Eden(bits=3)
_SHARING_PHRASES = {
    "gossip": "the discriminators gossip on a ring every {steps}",
    "mean": "the discriminators are averaged every {steps}",
    "none": "the discriminators are not shared",
    "local-sgd": "both networks are averaged every {steps}",
    "gradients": "each optimizer steps on the mean gradient of all sites",
}
_BATCH_NORM_PHRASES = {
    "all-sites": "the batches of all sites, by offsets",
    "exact": "the batches of all sites, by exact statistics that cost round trips",
    "local": "only that site's batch",
}


@dataclass(frozen=True, kw_only=True)
class Choice:
    """The checked arguments of `attach` that select the method, and what it has found in the networks."""

    name: MethodName
    layout: Layout
    every: int | None = None
    has_extra_steps: bool = False
    batch_norm: BatchNormSetting = "auto"
    without: frozenset[Rule] = frozenset()
    is_alone: bool = False
    has_batch_norm: bool = False  # in a network that runs at the sites
    has_generator_norms: bool = False  # whether some of those layers are a generator's
    has_head_norms: bool = False  # whether some of them would need blending
    has_only_head_norms: bool = False
    has_replicas: bool = False  # `nn.DataParallel` copies those layers to GPUs; only this may differ by rank
    coarse_codec: str | None = None  # that the script has set for discriminators, if no mean may have it


@dataclass(frozen=True, kw_only=True)
class Method:
    """What a run does. The other files read it, and decide nothing themselves.

    Attributes:
        name: The argument ``method`` of `attach`.
        layout: Where the generator is.
        sectors: How `AttachedGan.randn` divides the noise; None if the script does not use it.
        label_groups: Whether only sites with alike labels divide the noise between them.
        sharing: How the sites combine what they learn; see the table above.
        every: The steps between two rounds of that.
        moments: Whether Adam's second moments of the discriminators are averaged.
        batch_norm: Whose batches a BatchNorm at a site sees: those of "all-sites" by offsets, the same by
            "exact" statistics, or only the "local" ones. It is "none" if there is no such layer.
        spares_discriminators: Whether their layers are kept from offsets that they could have.
        blending: Whether a discriminator's BatchNorm blends each batch with its running statistics instead.
        drift: Whether each local step is corrected for the site's drift.
        scaled_rates: Whether adaptive optimizers step with a multiple of their rate.
        untrained: Whether local SGD averages the parameters that training changes without an optimizer.
        details: Further phrases for the log, such as those of `Role.complete_method`.
    """

    name: MethodName
    layout: Layout
    sectors: SectorKind | None
    label_groups: bool = False
    sharing: SharingKind
    every: int
    moments: bool = False
    batch_norm: BatchNormRule = "none"
    spares_discriminators: bool = False
    blending: bool = False
    drift: bool = False
    scaled_rates: bool = False
    untrained: bool = False
    details: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, object]:
        """Returns the fields as JSON values."""
        return {**asdict(self), "details": list(self.details)}

    def __str__(self) -> str:
        """Returns the method's line in the log."""
        steps = "step" if self.every == 1 else f"{self.every} steps"
        phrases = [_SHARING_PHRASES[self.sharing].format(steps=steps)]
        if self.sharing == "gossip":
            is_fresh = self.name == "ac-gan"
            phrases[0] += ", before they give feedback" if is_fresh else ", and mix it in one round later"
        if self.moments:
            phrases.append(f"so are Adam's second moments, every {MOMENT_ROUNDS * self.every}")
        if self.sectors is not None:
            phrases.append(f"each site draws noise from its own sector ({self.sectors})")
        if self.blending:
            phrases.append("BatchNorm1d before a head blends each batch with its running statistics")
        if self.batch_norm in _BATCH_NORM_PHRASES:
            layers = "any other BatchNorm" if self.blending else "BatchNorm"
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
    """Returns the method of a run whose noise has been drawn from ``sectors``, or else is plain.

    Discriminators that have been trained with offsets (``has_offsets``) keep them.
    """
    is_old = sectors is not None and sectors.is_halved  # a run of version 0.5 continues as it began
    kind: SectorKind | None = None
    if sectors is not None and sectors.is_used and choice.name != "synchronous":
        kind = "halves" if is_old else "directions"
    sharing = _choose_sharing(choice, kind)
    has_directions = kind == "directions" and choice.layout == "model-parallel"
    follows_labels = sectors is not None and sectors.follows_labels
    corrects_steps = sharing == "local-sgd" and choice.every is None and not is_old
    batch_norm = _choose_batch_norm(choice, sharing, is_old=is_old)
    spares_discriminators = batch_norm == "all-sites" and may_spare_discriminators(choice) and not has_offsets
    if spares_discriminators and not choice.has_generator_norms:
        batch_norm = "local"
    details = []
    if batch_norm == "all-sites" and may_spare_discriminators(choice) and has_offsets:
        details.append("discriminators keep the offsets with which they were saved")
    if sharing == "mean" and choice.coarse_codec is not None:
        details.append(f"the changes travel as {choice.coarse_codec}, but their mean as {MEAN_CODEC}")
    return Method(
        name=choice.name,
        layout=choice.layout,
        sectors=kind,
        label_groups=has_directions and follows_labels and "label_groups" not in choice.without,
        sharing=sharing,
        every=choice.every or (1 if sharing in ("gossip", "gradients") else AVERAGE_EVERY),
        moments=sharing == "mean" and "moments" not in choice.without,
        batch_norm=batch_norm,
        spares_discriminators=spares_discriminators,
        blending=has_directions and may_blend(choice),
        drift=corrects_steps and "drift" not in choice.without,
        scaled_rates=corrects_steps and "scaled_rates" not in choice.without,
        untrained=sharing == "local-sgd" and "untrained" not in choice.without,
        details=tuple(details),
    )


def may_spare_discriminators(choice: Choice) -> bool:
    """Returns whether the BatchNorm layers of a new run's discriminators get no offsets, as in AC-GAN.

    Real and generated batches have different offsets. A discriminator that steps by itself learns to tell the
    two apart by these constants, instead of by the samples. On the mean gradient of all sites they cancel.
    """
    return choice.name != "synchronous" and choice.batch_norm == "auto"


def may_blend(choice: Choice) -> bool:
    """Returns whether the layers before a head blend once there are sectors."""
    is_auto = choice.name == "auto" and choice.batch_norm == "auto"
    return is_auto and choice.has_head_norms and "blending" not in choice.without


def may_average(choice: Choice) -> bool:
    """Returns whether the discriminators are averaged with some kind of noise."""
    return _choose_sharing(choice, "directions") == "mean"


def may_use_offsets(choice: Choice) -> bool:
    """Returns whether BatchNorm sees all sites with some kind of noise, in a new run or a resumed one."""
    return _choose_batch_norm(choice, _choose_sharing(choice, "directions"), is_old=False) == "all-sites"


def _choose_sharing(choice: Choice, sectors: SectorKind | None) -> SharingKind:
    if choice.is_alone:
        return "none"
    if choice.name == "synchronous":
        return "gradients"
    if choice.name == "ac-gan":
        return "gossip"
    if choice.layout == "data-parallel":
        return "local-sgd"
    if sectors is not None and choice.every is None:
        return "none" if sectors == "halves" else "mean"
    # A ring would wait for its slowest site, and has no message that all sites get.
    return "mean" if choice.has_extra_steps or choice.batch_norm == "all-sites" else "gossip"


def _choose_batch_norm(choice: Choice, sharing: SharingKind, *, is_old: bool) -> BatchNormRule:
    if not choice.has_batch_norm:
        return "none"
    if sharing in ("gossip", "none"):
        return "local"
    if choice.batch_norm != "auto":
        return choice.batch_norm
    return "local" if is_old or (choice.has_only_head_norms and may_blend(choice)) else "all-sites"
