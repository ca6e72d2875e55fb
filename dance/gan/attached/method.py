"""The method of a run: everything that `attach` does to the script's networks and optimizers, as one value.

A `Choice` holds the script's arguments, and `resolve_method` turns it into a `Method`. The only other thing
that counts is the noise, which the first batch shows. So all ranks get the same result without a message.

    name           layout           noise         the sites share
    "auto"         model parallel   plain         discriminators, by gossip
                                    `gan.randn`   discriminators, by a mean through the G-Node
    "auto"         data parallel    any           both networks, by local SGD
    "ac-gan"       model parallel   any           discriminators, by gossip before the generator's feedback
    "synchronous"  data parallel    any           the gradients of every step
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

from dance.gan.attached.sector_marks import SectorKind

MethodName: TypeAlias = Literal["auto", "ac-gan", "synchronous"]
Layout: TypeAlias = Literal["model-parallel", "data-parallel"]
BatchNormSetting: TypeAlias = Literal["auto", "all-sites", "exact", "local"]
BatchNormRule: TypeAlias = Literal["all-sites", "exact", "local", "none"]
SharingKind: TypeAlias = Literal["gossip", "mean", "none", "local-sgd", "gradients"]
Rule: TypeAlias = Literal["moments", "blending", "drift", "scaled_rates"]

AVERAGE_EVERY = 10  # steps between two means, or two rounds of local SGD, by default


@dataclass(frozen=True, kw_only=True)
class Choice:
    """The checked arguments of `attach` that select the method, and what it has found in the networks."""

    name: MethodName
    layout: Layout
    every: int | None = None
    has_extra_steps: bool = False
    batch_norm: BatchNormSetting = "auto"
    without: frozenset[Rule] = frozenset()
    has_batch_norm: bool = False  # in a network that runs at the sites


@dataclass(frozen=True, kw_only=True)
class Method:
    """What a run does. The other files read it, and decide nothing themselves.

    Attributes:
        name: The argument ``method`` of `attach`.
        layout: Where the generator is.
        sectors: How `AttachedGan.randn` divides the noise; None if the script does not use it.
        sharing: How the sites combine what they learn; see the table above.
        every: The steps between two rounds of that.
        moments: Whether Adam's second moments of the discriminators are averaged.
        batch_norm: Whose batches a BatchNorm at a site sees: those of "all-sites" by offsets, the same by
            "exact" statistics, or only the "local" ones. It is "none" if there is no such layer.
        blending: Whether a discriminator's BatchNorm blends each batch with its running statistics instead.
        drift: Whether each local step is corrected for the site's drift.
        scaled_rates: Whether adaptive optimizers step with a multiple of their rate.
        details: Phrases that a role adds in `Role.complete_method`.
    """

    name: MethodName
    layout: Layout
    sectors: SectorKind | None
    sharing: SharingKind
    every: int
    moments: bool = False
    batch_norm: BatchNormRule = "none"
    blending: bool = False
    drift: bool = False
    scaled_rates: bool = False
    details: tuple[str, ...] = ()


def resolve_method(choice: Choice, sectors: SectorKind | None = None) -> Method:
    """Returns the method of a run that draws its noise from ``sectors``, or else plain noise."""
    sharing = _choose_sharing(choice, sectors)
    corrects_steps = sharing == "local-sgd" and choice.every is None and sectors != "halves"
    return Method(
        name=choice.name,
        layout=choice.layout,
        sectors=sectors,
        sharing=sharing,
        every=choice.every or (1 if sharing in ("gossip", "gradients") else AVERAGE_EVERY),
        moments=sharing == "mean" and "moments" not in choice.without,
        batch_norm=_choose_batch_norm(choice, sectors, sharing),
        drift=corrects_steps and "drift" not in choice.without,
        scaled_rates=corrects_steps and "scaled_rates" not in choice.without,
    )


def _choose_sharing(choice: Choice, sectors: SectorKind | None) -> SharingKind:
    if choice.name == "synchronous":
        return "gradients"
    if choice.name == "ac-gan":
        return "gossip"
    if choice.layout == "data-parallel":
        return "local-sgd"
    if sectors is not None and choice.every is None:
        return "none" if sectors == "halves" else "mean"  # a run of version 0.5 continues as it began
    # A ring would wait for its slowest site, and has no message that all sites get.
    return "mean" if choice.has_extra_steps or choice.batch_norm == "all-sites" else "gossip"


def _choose_batch_norm(choice: Choice, sectors: SectorKind | None, sharing: SharingKind) -> BatchNormRule:
    if not choice.has_batch_norm:
        return "none"
    if sharing in ("gossip", "none"):
        return "local"
    if choice.batch_norm == "auto":
        return "local" if sectors == "halves" else "all-sites"
    return choice.batch_norm
