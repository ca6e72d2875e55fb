"""The method "auto", whose rules follow from the layout, the networks and the script's noise."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from dance.batch_norm.finding import refuse_scripted_norms
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.role import Role
from dance.gan.attached.base.rules import (
    AVERAGE_EVERY,
    MEAN_CODEC,
    BatchNormRule,
    Choice,
    History,
    Method,
    SharingKind,
    describe_interval,
    resolve_unshared,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.d_node.node import Aggregation
from dance.gan.attached.methods.spec import MethodSpec

_SUMMARIES = {
    "gossip": "the discriminators gossip on a ring {interval}, and mix it in one round later",
    "mean": "the discriminators are averaged {interval}",
    "none": "the discriminators are not shared",
    "local-sgd": "both networks are averaged {interval}",
}


class LateGossip(Aggregation):
    """Packets travel while the sites train on the next batch. They stop if the noise calls for a mean."""

    def before_batch(self) -> None:
        self.d_node.sharing.gossip.start_round(self.d_node.progress.step, self.d_node.sharing.method)


class Auto(MethodSpec):
    name = "auto"
    layouts = ("model-parallel", "data-parallel")

    def adapt(self, choice: Choice) -> Choice:
        return replace(choice, has_replicas=choice.has_replicas and choice.batch_norm == "auto")

    def check(self, options: Options) -> None:
        self.refuse_exact_batch_norm(options)

    def resolve(self, choice: Choice, history: History) -> Method:
        needs_one = _needs_one_discriminator(choice, history)
        if needs_one and not choice.has_head_norms:  # offsets come too late before a head
            joined = replace(choice, batch_norm="all-sites", every=1)
            return self.resolve(joined, history)
        sharing = "mean" if needs_one else _choose_sharing(choice, history)
        every = choice.every or (1 if needs_one or sharing == "gossip" else AVERAGE_EVERY)
        corrects_steps = sharing == "local-sgd" and choice.every is None
        batch_norm = _choose_batch_norm(choice, sharing)
        may_spare = batch_norm == "all-sites" and _may_spare_discriminators(choice)
        spares_discriminators = may_spare and not history.has_offsets
        if spares_discriminators and not choice.has_generator_norms:
            batch_norm = "local"
        details = []
        if may_spare and history.has_offsets:
            details.append("discriminators keep the offsets with which they were saved")
        if sharing == "mean" and choice.coarse_codec is not None:
            details.append(f"the changes travel as {choice.coarse_codec}, but their mean as {MEAN_CODEC}")
        return replace(
            resolve_unshared(choice, history),
            sharing=sharing,
            every=every,
            summary=_SUMMARIES[sharing].format(interval=describe_interval(every)),
            moments=sharing == "mean" and "moments" not in choice.without,
            batch_norm=batch_norm,
            spares_discriminators=spares_discriminators,
            blending=history.sectors == "directions" and _may_blend(choice),
            drift=corrects_steps and "drift" not in choice.without,
            scaled_rates=corrects_steps and "scaled_rates" not in choice.without,
            untrained=sharing == "local-sgd" and "untrained" not in choice.without,
            details=tuple(details),
        )

    def are_same_settings(self, saved: Mapping[str, object], present: Mapping[str, object]) -> bool:
        # A rank with `nn.DataParallel` may have saved "auto" as "local".
        if (saved["batch_norm"], present["batch_norm"]) == ("local", "auto"):
            saved = {**saved, "batch_norm": "auto"}
        return saved == present

    def prepare(self, setup: RankSetup, *, has_trained: bool) -> None:
        choice = setup.options.choice
        if _may_spare_discriminators(choice):
            refuse_scripted_norms(setup.generators.layers())
        elif choice.batch_norm != "local":
            refuse_scripted_norms((setup.generators + setup.discriminators).layers())

    def make_role(self, setup: RankSetup) -> Role:
        if setup.options.is_model_parallel:
            from dance.gan.attached.methods.model_parallel import make_node

            return make_node(setup, LateGossip)
        from dance.gan.attached.data_parallel import mean, worker  # AC-GAN does not load them

        return worker.Worker(setup, mean.Mean)


def _needs_one_discriminator(choice: Choice, history: History) -> bool:
    """Returns whether the discriminators are averaged in every step.

    With BatchNorm and plain noise they must all judge by the data of all sites.
    """
    is_default = choice.layout == "model-parallel" and choice.batch_norm == "auto" and choice.every is None
    return is_default and history.sectors is None and choice.has_batch_norm


def _choose_sharing(choice: Choice, history: History) -> SharingKind:
    if choice.layout == "data-parallel":
        return "local-sgd"
    if history.sectors is not None and choice.every is None:
        return "none" if history.sectors == "halves" else "mean"
    # A ring would wait for its slowest site, and has no message that all sites get.
    return "mean" if choice.has_extra_steps or choice.batch_norm == "all-sites" else "gossip"


def _choose_batch_norm(choice: Choice, sharing: SharingKind) -> BatchNormRule:
    if not choice.has_batch_norm:
        return "none"
    if sharing in ("gossip", "none"):
        return "local"
    if choice.batch_norm != "auto":
        return choice.batch_norm
    return "local" if choice.has_only_head_norms and _may_blend(choice) else "all-sites"


def _may_spare_discriminators(choice: Choice) -> bool:
    """Returns whether the BatchNorm layers of a new run's discriminators get no offsets, as in AC-GAN.

    Real and generated batches have different offsets. A discriminator that steps by itself learns to tell the
    two apart by these constants, instead of by the samples. On the mean gradient of all sites they cancel.
    """
    return choice.batch_norm == "auto"


def _may_blend(choice: Choice) -> bool:
    return choice.batch_norm == "auto" and choice.has_head_norms and "blending" not in choice.without
