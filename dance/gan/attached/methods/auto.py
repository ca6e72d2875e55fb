"""The method "auto" of the data parallel layout: local SGD, with rules that suit the networks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from dance.batch_norm.finding import refuse_scripted_norms
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.role import Role
from dance.gan.attached.base.rules import (
    AVERAGE_EVERY,
    BatchNormRule,
    Choice,
    History,
    Method,
    describe_interval,
    resolve_unshared,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.methods.spec import MethodSpec


class Auto(MethodSpec):
    name = "auto"
    layouts = ("data-parallel",)

    def adapt(self, choice: Choice) -> Choice:
        return replace(choice, has_replicas=choice.has_replicas and choice.batch_norm == "auto")

    def check(self, options: Options) -> None:
        self.refuse_exact_batch_norm(options)

    def resolve(self, choice: Choice, history: History) -> Method:
        every = choice.every or AVERAGE_EVERY
        corrects_steps = choice.every is None
        batch_norm: BatchNormRule = "none"
        if choice.has_batch_norm:
            batch_norm = "all-sites" if choice.batch_norm == "auto" else choice.batch_norm
        may_spare = batch_norm == "all-sites" and _may_spare_discriminators(choice)
        spares_discriminators = may_spare and not history.has_offsets
        if spares_discriminators and not choice.has_generator_norms:
            batch_norm = "local"
        details = []
        if may_spare and history.has_offsets:
            details.append("discriminators keep the offsets with which they were saved")
        return replace(
            resolve_unshared(choice, history),
            sharing="local-sgd",
            every=every,
            summary=f"both networks are averaged {describe_interval(every)}",
            batch_norm=batch_norm,
            spares_discriminators=spares_discriminators,
            drift=corrects_steps and "drift" not in choice.without,
            scaled_rates=corrects_steps and "scaled_rates" not in choice.without,
            untrained="untrained" not in choice.without,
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
        from dance.gan.attached.data_parallel import mean, worker  # AC-GAN does not load them

        return worker.Worker(setup, mean.Mean)


def _may_spare_discriminators(choice: Choice) -> bool:
    """Returns whether the BatchNorm layers of a new run's discriminators get no offsets, as in AC-GAN.

    Real and generated batches have different offsets. A discriminator that steps by itself learns to tell the
    two apart by these constants, instead of by the samples. On the mean gradient of all sites they cancel.
    """
    return choice.batch_norm == "auto"
