"""The checks, rules and roles of AC-GAN with a pipeline, whose nodes are in `ac_gan/`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from dance.distributed.exchange import Cadence
from dance.gan.attached.ac_gan.d_node import PipelinedDNode
from dance.gan.attached.ac_gan.g_node import PipelinedGNode
from dance.gan.attached.ac_gan.main_site import PipelinedMainSite
from dance.gan.attached.ac_gan.tuning import (
    DEFAULT_GOSSIP_EVERY,
    RARE_GOSSIP_EVERY,
    get_max_lag,
)
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.role import MAIN_RANK, Role
from dance.gan.attached.base.rules import (
    MAX_LAG,
    Choice,
    History,
    Method,
    resolve_unshared,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.methods.ac_gan import AcGan

_TIMING_PERIOD = 7  # messages; a prime, so that steps with and without feedback are timed


class PipelinedAcGan(AcGan):
    is_pipelined = True

    def check(self, options: Options) -> None:
        lag = options.choice.pipeline
        if lag != "auto" and not (type(lag) is int and 0 <= lag <= MAX_LAG):
            raise ValueError(
                f'attach: expected pipeline to be "auto" or a lag of 0 to {MAX_LAG} steps, got {lag!r}'
            )
        if options.noise_only:
            raise ValueError("attach: a pipeline fetches all samples ahead; leave out noise_only=True")
        self.refuse_exact_batch_norm(options)

    def resolve(self, choice: Choice, history: History) -> Method:
        # BatchNorm hides from a discriminator which sector a batch is from. Only its own weights can then
        # hold what sets its site apart, and frequent mixing would erase that.
        is_site_specific = history.sectors is not None and choice.has_unfrozen_norms()
        every = choice.every or (RARE_GOSSIP_EVERY if is_site_specific else DEFAULT_GOSSIP_EVERY)
        lag = "a lag that follows the links" if choice.pipeline == "auto" else f"a lag of {choice.pipeline}"
        summary = (
            f"samples are requested ahead with {lag}, and drawn from extrapolated weights; the "
            "discriminators gossip on a ring in slices, which arrive after their feedback"
        )
        return replace(resolve_unshared(choice, history), sharing="gossip", every=every, summary=summary)

    def prepare(self, setup: RankSetup, *, has_trained: bool) -> None:
        [generator] = setup.generators.modules
        if generator._forward_hooks or generator._forward_pre_hooks:
            raise ValueError(
                "attach: a pipeline does not run the forward hooks of the generator's outermost module; "
                "register them on its layers, or wrap it in another module"
            )

    def make_role(self, setup: RankSetup) -> Role:
        options = setup.options
        # The link to a rank 0 with data carries both a report and gossip in each step.
        cadence = Cadence(window=2 * (get_max_lag(options) + 2), timing_period=_TIMING_PERIOD)
        links = Links(setup.cluster.node, options.codecs, setup.progress, setup.generators.device, cadence)
        if setup.cluster.node != MAIN_RANK:
            d_node = PipelinedDNode(setup, links)
            setup.cluster.start(d_node)
            return d_node
        g_node = PipelinedGNode(setup, links)
        g_node.add_site = partial(PipelinedMainSite, setup, links, g_node)
        with g_node.mailboxes.standby.pause():  # its thread must not use the links while they are set up
            role = PipelinedMainSite(setup, links, g_node) if setup.cluster.main_has_data else g_node
            setup.cluster.start(role)
        return role
