"""The checks, rules and roles of AC-GAN, whose nodes are in `ac_gan/`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from dance.distributed.exchange import Cadence
from dance.gan.attached.ac_gan.d_node import DNode
from dance.gan.attached.ac_gan.g_node import GNode
from dance.gan.attached.ac_gan.main_site import MainSite
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.ac_gan.sharing.gossip import GossipBeforeFeedback, SlicedGossip
from dance.gan.attached.ac_gan.tuning import RARE_GOSSIP_EVERY, get_max_lag
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.role import MAIN_RANK, Role
from dance.gan.attached.base.rules import (
    DEFAULT_GOSSIP_EVERY,
    MAX_LAG,
    Choice,
    History,
    Method,
    describe_interval,
    resolve_unshared,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.methods.spec import MethodSpec

_NEVER = 10**9  # steps
_TIMING_PERIOD = 7  # messages; a prime, so that steps with and without feedback are timed


class AcGan(MethodSpec):
    """Without a ``pipeline`` it takes the paper's order of steps. Subclasses share in other ways."""

    name = "ac-gan"
    layouts = ("model-parallel",)
    has_topology = True

    def adapt(self, choice: Choice) -> Choice:
        """The replicas of `nn.DataParallel` cannot blend."""
        may_blend = choice.pipeline is not None and choice.batch_norm == "auto"
        return replace(choice, has_replicas=choice.has_replicas and may_blend)

    def check(self, options: Options) -> None:
        self.refuse_exact_batch_norm(options)
        lag = options.choice.pipeline
        if lag not in (None, "auto") and not (type(lag) is int and 0 <= lag <= MAX_LAG):
            raise ValueError(
                f'attach: expected pipeline to be "auto" or a lag of 0 to {MAX_LAG} steps, got {lag!r}'
            )
        if options.graphs.is_sequence:
            raise ValueError(
                f"attach: AC-GAN gossips with fixed neighbours, but those of {options.graphs.topology} "
                'change; pass a graph such as "exponential", or method="gossip-gan"'
            )
        if lag is None:
            self.refuse_extra_steps(options)
            if options.patience_s is not None:
                self.refuse("waits for all sites in every step", f"patience_s={options.patience_s}")

    def resolve(self, choice: Choice, history: History) -> Method:
        method = replace(resolve_unshared(choice, history), sharing="gossip")
        if choice.pipeline is None:
            every = choice.every or 1
            summary = f"the discriminators gossip {describe_interval(every)}, before they give feedback"
            return replace(method, every=every, summary=summary)
        # BatchNorm hides from a discriminator which sector a batch is from. Only its own weights can then
        # hold what sets its site apart, and frequent mixing would erase that.
        is_site_specific = history.sectors is not None and choice.has_unfrozen_norms()
        every = choice.every or (RARE_GOSSIP_EVERY if is_site_specific else DEFAULT_GOSSIP_EVERY)
        if history.sectors == "halves":  # such discriminators have never been shared, and lie far apart
            every = choice.every or _NEVER
        lag = "a lag that follows the links" if choice.pipeline == "auto" else f"a lag of {choice.pipeline}"
        summary = f"gan.samples requests samples ahead with {lag}, and gets them from extrapolated weights; "
        if choice.must_average:
            every = choice.every or 1
            summary += f"the discriminators are averaged through rank 0 {describe_interval(every)}"
            return replace(method, sharing="mean", every=every, summary=summary)
        if choice.may_average and method.sample_norms and choice.batch_norm == "auto":
            summary += "the discriminators are averaged through rank 0, as often as the lag allows"
            if not choice.has_head_norms:  # offsets come too late before a head
                method = replace(method, batch_norm="all-sites", sample_norms=False)
            return replace(method, sharing="mean", every=1, summary=summary)
        summary += "the discriminators gossip in slices, which arrive after their feedback"
        may_blend = choice.batch_norm == "auto" and choice.has_head_norms and "blending" not in choice.without
        return replace(
            method, every=every, summary=summary, blending=may_blend and history.sectors == "directions"
        )

    def choose_sharing(self, options: Options) -> type[Sharing]:
        return GossipBeforeFeedback if options.choice.pipeline is None else SlicedGossip

    def make_role(self, setup: RankSetup) -> Role:
        options = setup.options
        sharing = self.choose_sharing(options)
        # The link to a rank 0 with data carries both a report and gossip in each step.
        cadence = Cadence(window=2 * (get_max_lag(options) + 2), timing_period=_TIMING_PERIOD)
        links = Links(setup.cluster.node, options.codecs, setup.progress, setup.generators.device, cadence)
        if setup.cluster.node != MAIN_RANK:
            d_node = DNode(setup, links, sharing)
            setup.cluster.start(d_node)
            return d_node
        g_node = GNode(setup, links)
        g_node.add_site = partial(MainSite, setup, links, sharing, g_node)
        with g_node.mailboxes.standby.pause():  # its thread must not use the links while they are set up
            role = MainSite(setup, links, sharing, g_node) if setup.cluster.main_has_data else g_node
            setup.cluster.start(role)
        return role
