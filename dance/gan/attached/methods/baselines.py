"""The published methods with which AC-GAN is compared. They leave the networks and optimizers as they are."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.ac_gan.sharing.swap import Swap
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.role import Role
from dance.gan.attached.base.rules import (
    DEFAULT_GOSSIP_EVERY,
    Choice,
    History,
    Method,
    SharingKind,
    describe_interval,
    resolve_unshared,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.methods.ac_gan import AcGan
from dance.gan.attached.methods.spec import MethodSpec


class MdGan(AcGan):
    """Hardy, Le Merrer and Sericola 2019: AC-GAN's nodes without a lag, and with swaps in place of gossip."""

    name = "md-gan"
    has_topology = False

    def adapt(self, choice: Choice) -> Choice:
        if choice.pipeline not in (None, 0):
            self.refuse("waits for its samples", f"pipeline={choice.pipeline!r}")
        return replace(choice, pipeline=0, has_replicas=False)

    def resolve(self, choice: Choice, history: History) -> Method:
        every = choice.every or DEFAULT_GOSSIP_EVERY
        summary = f"random pairs of sites swap their discriminators {describe_interval(every)}"
        return replace(resolve_unshared(choice, history), sharing="swap", every=every, summary=summary)

    def choose_sharing(self, options: Options) -> type[Sharing]:
        return Swap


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
