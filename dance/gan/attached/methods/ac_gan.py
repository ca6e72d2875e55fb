"""AC-GAN of the DANCE paper: one generator at the G-Node, and a discriminator at each D-Node.

The script's own training step drives a round, in which no image of a D-Node leaves it:

1. **The G-Node generates.** ``fake = generator(noise)`` sends the noise to the G-Node (`DNode.ask` in
   `d_node/node.py`). That runs the generator for all D-Nodes in one pass, keeps the graph, and returns each
   its samples (`GNode._execute` in `g_node/node.py`).
2. **Each D-Node trains its discriminator** on its own images and those samples. This is the script's code.
3. **The D-Nodes aggregate.** Right after ``d_optimizer.step()`` each sends the compressed change of its
   discriminator to its two neighbours on a ring, and mixes theirs in. That is `GossipBeforeFeedback` below.
4. **Each D-Node gives feedback**: ``g_loss.backward()`` stops at the samples, and ``g_optimizer.step()``
   queues the gradient there. It travels with the noise of the next round.
5. **The G-Node updates the generator** on the weighted mean of all feedback, through the graph of step 1.

**Compression adapts to the bandwidth.** Noise, samples, feedback and gossip all pass `Links.choose_codec` in
`links/peer_links.py`. The receiver measures each link, and `Codecs.choose` in `base/codecs.py` takes the
finest safe codec whose bytes cross that link in a small share of a round.

A D-Node waits in steps 1 and 3. `pipelined_ac_gan` runs the same round without these waits.
"""

from __future__ import annotations

from dataclasses import replace

from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.role import Role
from dance.gan.attached.base.rules import (
    Choice,
    History,
    Method,
    describe_interval,
    resolve_unshared,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.d_node.node import Aggregation, DNode
from dance.gan.attached.methods.spec import MethodSpec


class GossipBeforeFeedback(Aggregation):
    """Step 3, so that the feedback comes from a discriminator that knows of the other D-Nodes' data."""

    def __init__(self, d_node: DNode) -> None:
        super().__init__(d_node)
        self._gossip = d_node.sharing.gossip
        d_node.call_after_discriminator_step(self._aggregate_if_due)

    def _aggregate_if_due(self) -> None:
        if self._gossip.is_due(self.d_node.progress.step):
            self.d_node.run_with_retries(self._aggregate)

    def _aggregate(self) -> bool:
        """Gossips if all D-Nodes have stepped their discriminators, and returns whether they have."""
        # One that has skipped its step waits for the G-Node, so its neighbours must not wait for it.
        has_all_d_nodes = self.d_node.meet_all()
        if has_all_d_nodes:
            self._gossip.run_round()
        return has_all_d_nodes

    def follow_without_batch(self) -> None:
        if self._gossip.is_due(self.d_node.progress.step):
            while self.d_node.run_with_retries(self._aggregate):
                pass


class AcGan(MethodSpec):
    name = "ac-gan"
    layouts = ("model-parallel",)

    def check(self, options: Options) -> None:
        self.refuse_exact_batch_norm(options)
        self.refuse_extra_steps(options)
        if options.choice.batch_norm == "all-sites":
            self.refuse("leaves the networks as they are", 'batch_norm="all-nodes"')

    def resolve(self, choice: Choice, history: History) -> Method:
        every = choice.every or 1
        summary = f"the discriminators gossip on a ring {describe_interval(every)}, before they give feedback"
        return replace(resolve_unshared(choice, history), sharing="gossip", every=every, summary=summary)

    def make_role(self, setup: RankSetup) -> Role:
        from dance.gan.attached.methods.model_parallel import make_node  # a pipeline has other nodes

        return make_node(setup, GossipBeforeFeedback)
