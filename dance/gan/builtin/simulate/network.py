"""`Network`: messages between simulated nodes, in the engine's codecs and on virtual clocks.

A message is counted and decoded when it is posted. Its time passes in `Network.deliver`, together with that
of the other posted messages.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, cast

from torch import Tensor

from dance.codecs import Codec, Uncompressed
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.exchange import Count, Flow, SimulatedExchange
from dance.gan.attached.base.codecs import LIMITS, MODEL, Codecs, Tolerance, check_gossip_codec
from dance.gan.attached.coding.columns import Leaf
from dance.gan.attached.coding.encoder import Encoder, encode_messages
from dance.gan.attached.coding.forms import decode_to
from dance.gan.attached.coding.headers import refine_kind
from dance.gan.attached.coding.matching import Matcher
from dance.gan.attached.coding.tally import Tally
from dance.gan.attached.links.controller import WINDOW_STEPS, Budget, Direction
from dance.gan.attached.links.link_rates import divide_hub_link
from dance.gan.attached.links.peer_links import WEIGHTS_SHARE
from dance.gan.attached.links.policy import Adaptive
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.simulation import parse_computing
from dance.gan.builtin.d_node import Match
from dance.gan.builtin.output.rows import KINDS, Row, build_row
from dance.policy.base import Send, ask

Edge = tuple[int, int]  # the source and the target


@dataclass
class _Link:
    """One direction between two nodes."""

    encoder: Encoder
    tally: Tally = field(default_factory=Tally)
    budget: Budget = field(default_factory=Budget)


class Network:
    """The links and clocks of all nodes.

    Attributes:
        exchange: Has the clocks, the counts of bytes and the meters.
        codecs: The argument ``codec`` of `gan.attach`, which the caller sets.
        used_codecs: By node and kind, the codec of the last message.
    """

    def __init__(self, config: RunConfig) -> None:
        computing = parse_computing(config.compute, config.stragglers, config.num_nodes, config.seed)
        seconds = None if computing is None else computing.seconds
        self.exchange = SimulatedExchange(config.num_nodes, config.node_links(), seconds)
        self.codecs = Codecs("auto")
        self.used_codecs: dict[int, dict[str, str]] = defaultdict(dict)
        self._is_unlimited = config.links is None
        self._policies: dict[int, Adaptive] = defaultdict(Adaptive)
        self._matchers: dict[int, Matcher] = defaultdict(Matcher)
        self._links: dict[Edge, _Link] = {}
        self._posted: list[Flow] = []
        self._window_start_s = 0.0
        self._round_s = 0.0  # the mean of the last window

    @property
    def virtual_s(self) -> float:
        return max(map(self.exchange.elapsed_s, self.exchange.nodes))

    def begin_round(self, round_index: int) -> None:
        self.exchange.round = round_index
        for matcher in self._matchers.values():
            matcher.end_step()
        if round_index % WINDOW_STEPS == 0:
            self._round_s = (self.virtual_s - self._window_start_s) / WINDOW_STEPS
            self._window_start_s = self.virtual_s
            self._renew_budgets()

    @contextmanager
    def computing(self, node: int, share: float) -> Iterator[None]:
        """Advances a node's clock by a ``share`` of its --compute, or else by the time of the block."""
        start_s = time.perf_counter()
        yield
        self.exchange.compute(node, time.perf_counter() - start_s, share)

    def post(self, kind: str, tensors: Mapping[Edge, Tensor]) -> dict[Edge, Tensor]:
        """Returns the tensors as their targets decode them. ``kind`` is the engine's."""
        leaves = {edge: self._make_leaf(edge, tensor.detach(), kind) for edge, tensor in tensors.items()}
        messages = {self._find_link(edge).encoder: [leaf] for edge, leaf in leaves.items()}
        encoded = encode_messages(messages, self.exchange.round)
        received = {}
        for (edge, leaf), [encoding] in zip(leaves.items(), encoded, strict=True):
            source, target = edge
            link = self._links[edge]
            link.tally.sent.add(len(encoding.data), [encoding], link.encoder.matched_shapes)
            link.tally.record([encoding], {leaf.kind: cast(Codec, leaf.codec)})
            self.used_codecs[source][KINDS.get(kind, kind)] = str(link.tally.codecs[leaf.kind])
            self.post_bytes(kind, edge, len(encoding.data), leaf.tensor.nbytes)
            received[edge] = decode_to(encoding, leaf.tensor.device)
            if kind == "sample":
                self._matchers[target].record([received[edge]], [encoding])
        return received

    def post_order(self, site: int, inputs: Sequence[Tensor], logits: Tensor) -> None:
        """Posts what goes with a site's feedback. No codec changes it, since noise is exact in fp16."""
        raw_nbytes = sum(tensor.nbytes for tensor in (*inputs, logits))
        is_exact = isinstance(self.codecs.fixed_codecs.get("input"), Uncompressed)
        saved_nbytes = 0 if is_exact else sum(x.nbytes // 2 for x in inputs if x.is_floating_point())
        self.post_bytes("feedback", (site, HUB), raw_nbytes - saved_nbytes, raw_nbytes)

    def post_packet(self, kind: str, source: int, targets: Sequence[int], packet: Packet) -> None:
        """Posts weights that the caller has encoded, and decodes itself."""
        self.used_codecs[source][KINDS.get(kind, kind)] = str(packet.codec)
        for target in targets:
            self.post_bytes(kind, (source, target), packet.nbytes, 4 * packet.numel)

    def post_bytes(self, kind: str, edge: Edge, nbytes: int, raw_nbytes: int) -> None:
        source, target = edge
        self.exchange.counts.sent(source, KINDS.get(kind, kind), nbytes, raw_nbytes)
        self.exchange.counts.received(target, KINDS.get(kind, kind), nbytes, raw_nbytes)
        self._posted.append(Flow(source, target, nbytes))

    def deliver(self) -> None:
        """Lets the nodes wait for the posted messages."""
        self.exchange.advance_clocks(self._posted)
        self._posted = []

    def match(self, site: int, samples: Tensor) -> Match:
        """Returns `AttachedGan.match` of a site that has received ``samples``."""
        matcher = self._matchers[site]
        matcher.adopt([samples])
        return lambda real: cast(Tensor, matcher.match(real, Tolerance()))

    def choose_codec(
        self, kind: str, numel: int, source: int, targets: Sequence[int], every: int | None
    ) -> Codec:
        """Returns the codec of weights for which the nodes wait ``every`` so many rounds, or never."""
        budget_s = None if every is None else WEIGHTS_SHARE * every * self._round_s
        codec = self._ask_policy(kind, numel, source, targets, budget_s)
        if kind == "discriminator":
            check_gossip_codec(codec)
        return codec

    def _ask_policy(
        self, kind: str, numel: int, source: int, targets: Sequence[int], budget_s: float | None
    ) -> Codec:
        if kind in self.codecs.fixed_codecs:
            return self.codecs.fixed_codecs[kind]
        is_awaited = kind != "discriminator" or budget_s is not None
        if self._is_unlimited and is_awaited and kind not in self.codecs.policies:  # nothing to measure
            return LIMITS[kind].fine
        meters = [self.exchange.links.get((source, target)) for target in targets]
        estimates = [estimate for meter in meters if meter and (estimate := meter.estimate())]
        send = Send(
            kind=kind,
            round=self.exchange.round + 1,
            numel=numel,
            target=" ".join(map(str, targets)),
            links=estimates if len(estimates) == len(targets) else (),
            budget_s=budget_s,
            feedback=kind in ("discriminator", MODEL),
        )
        return ask(self.codecs.policies.get(kind, self._policies[source]), send)

    def _find_link(self, edge: Edge) -> _Link:
        source, target = edge
        if edge not in self._links:
            self._links[edge] = _Link(Encoder(target, self._matchers[source].allowances))
        self._links[edge].encoder.allow(self._matchers[target].allowances if source == HUB else {})
        return self._links[edge]

    def _make_leaf(self, edge: Edge, tensor: Tensor, kind: str) -> Leaf:
        source, target = edge
        kind = refine_kind(tensor, kind)
        value_s = self._links[edge].budget.value_s if edge in self._links else None
        budget_s = None if value_s is None else tensor.numel() * value_s
        codec = self._ask_policy(kind, tensor.numel(), source, [target], budget_s)
        seed = derive_seed(0, step=self.exchange.round, sender=source, key=str(target), phase=kind)
        return Leaf(tensor, kind, codec, seed)

    def _renew_budgets(self) -> None:
        """Gives each link of the hub its time per value, by the loads and rates of the last window."""
        if self._is_unlimited or self.codecs.fixed_codecs.keys() >= {"image", "sample", "feedback"}:
            return
        for end in (0, 1):
            edges = [edge for edge in self._links if edge[end] == HUB and edge in self.exchange.links]
            rates = {edge: mbps for edge in edges if (mbps := self.exchange.links[edge].rate_mbps)}
            fair_mbps = divide_hub_link(rates.values()) if rates else 0.0
            for edge, mbps in rates.items():
                link = self._links[edge]
                load = link.tally.sent.divide(WINDOW_STEPS)
                link.budget.renew(Direction(mbps, min(mbps, fair_mbps), load), self._round_s)
        for link in self._links.values():
            link.tally.restart_loads()

    def get_counts(self, node: int) -> dict[str, Count]:
        return {kind: count for (owner, kind), count in self.exchange.counts.items() if owner == node}

    def make_row(self, node: int, losses: Sequence[float] | None) -> Row:
        rates = {link: meter.rate_mbps for link, meter in self.exchange.links.items() if link[1] == node}
        return build_row(node, self.get_counts(node), rates, losses, self.used_codecs[node])

    def state_dict(self) -> dict[str, Any]:
        """Leaves out what the policies have learned, since the engine also measures its links anew."""
        return {
            "clocks": self.exchange.state_dict(),
            "posted": [list(flow) for flow in self._posted],
            "codecs": dict(self.used_codecs),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """With another number of nodes, all clocks continue from the latest."""
        nodes = self.exchange.nodes
        clocks = state["clocks"]
        if len(clocks["clock_s"]) != len(nodes):
            clocks = dict.fromkeys(clocks, [max(clocks["clock_s"])] * len(nodes))
        self.exchange.load_state_dict(clocks)
        self.used_codecs.update(state["codecs"])
        self._posted = [Flow(*flow) for flow in state["posted"] if max(flow[:2]) in nodes]
        self._window_start_s = self.virtual_s
