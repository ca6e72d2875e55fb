"""The published methods with which AC-GAN is compared. They leave the networks and optimizers as they are."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.role import Role
from dance.gan.attached.base.rules import (
    Choice,
    History,
    Method,
    SharingKind,
    describe_interval,
    resolve_unshared,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.methods.spec import MethodSpec


class _WholeGans(MethodSpec):
    """Every site trains a whole GAN."""

    layouts = ("data-parallel",)
    sharing: ClassVar[SharingKind]
    summary: ClassVar[str]

    def check(self, options: Options) -> None:
        self.refuse_exact_batch_norm(options)
        if options.choice.batch_norm == "all-sites":
            self.refuse("leaves the networks as they are", 'batch_norm="all-nodes"')

    def resolve(self, choice: Choice, history: History) -> Method:
        method = resolve_unshared(choice, history)
        return replace(
            method,
            sharing=self.sharing,
            summary=f"{self.summary} {describe_interval(method.every)}",
            untrained=self.sharing == "local-sgd" and "untrained" not in choice.without,
        )


class FlGan(_WholeGans):
    """Hardy, Le Merrer and Sericola 2019."""

    name = "fl-gan"
    sharing = "local-sgd"
    summary = "the first rank averages both networks"

    def make_role(self, setup: RankSetup) -> Role:
        from dance.gan.attached.data_parallel import mean, worker  # AC-GAN does not load them

        return worker.Worker(setup, mean.HubMean)


class GossipGan(_WholeGans):
    """Hardy, Le Merrer and Sericola 2018."""

    name = "gossip-gan"
    sharing = "gossip"
    summary = "each site averages both networks with its neighbours"
    has_portable_state = False  # the sites' networks differ
    has_topology = True

    def make_role(self, setup: RankSetup) -> Role:
        from dance.gan.attached.data_parallel import gossip, worker

        return worker.Worker(setup, gossip.Gossip)
