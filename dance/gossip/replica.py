"""Gossip that continues when nodes are lost, return or join.

Both ends of an edge count its packets. After a failure, up to two missed packets are resent; if more are
missing, the whole public copy is. So an interrupted round loses nothing.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from hashlib import blake2b
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from dance.codecs import Uncompressed
from dance.codecs.coding import decode, encode, mix
from dance.codecs.packet import Packet
from dance.distributed.exchange import Expected, Message, ProcessGroupExchange
from dance.distributed.members import Members, OutlierError, SpareStores, outliers, size_of
from dance.distributed.model_tensors import ModelTensors
from dance.distributed.recovery import Recovery, Roster, lacking, take_finite, transfer
from dance.distributed.sockets import NETWORK
from dance.distributed.torch_internals import PrefixStore, TCPStore, default_group, store_of
from dance.errors import NonFiniteError, PeerError
from dance.gossip.node import GossipNode
from dance.gossip.step_size import AGREE_EVERY, GossipOptions
from dance.topology import Topology

_LOG = logging.getLogger("dance.gossip")
_SLOW_S = 1.0  # a payload is slow if it takes longer than this and than ten times the fastest one
_REST, _MOST_REST_S = 4.0, 30.0  # nodes then skip rounds for this multiple of its time, up to this limit
_RESETS = 3  # consecutive steps with non-finite weights after which a node leaves
_LEAST = 3  # the smallest world size that keeps a majority after losing one rank
_FOUND: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()  # calls of `found_members`
_RECENT = 2  # a node is ahead of its neighbours by one round at most, and has sent the next packet


class GossipReplica:
    """The replica of `Recovery` for gossip: the present nodes, their graph, and this node's packet counts.

    ``topology`` is that of all nodes, and ``settings`` must be equal at all of them.
    """

    def __init__(
        self,
        members: Members,
        topology: Topology,
        model: ModelTensors,
        settings: Mapping[str, Any],
        spares: SpareStores | None = None,
    ) -> None:
        self.is_explicit = spares is None
        """Whether the user has given the members, so that nodes may return."""
        self._topology = topology
        self._model = model
        layout = {name: f"{tuple(each.shape)}" for name, each in model.trained.items()}
        layout |= {name: f"{each.dtype} {tuple(each.shape)}" for name, each in self._others().items()}
        digest = blake2b(json.dumps(layout, sort_keys=True).encode(), digest_size=8).hexdigest()
        compared = {**{name: str(value) for name, value in settings.items()}, "model": digest}
        self.recovery = Recovery(members, "gossip", compared, spares=spares, report=_LOG.warning)
        self.node: GossipNode
        self._loaded = False  # whether a checkpoint was loaded since the last regrouping
        self._sent: dict[int, int] = {}  # by neighbour: packets that its copy of this node should include
        self._held: dict[int, int] = {}  # by neighbour: packets that this node's copy of it includes
        self._recent: list[Packet] = []  # the last two, on a fixed graph
        self._least_s = math.inf  # shortest payload time of any round
        self._before_s = 0.0  # payload time of the last round
        self._ended_s = 0.0  # when the last round ended
        self._retried = False
        self._resets = 0
        self.exchange = self._entered()

    @property
    def members(self) -> Members:
        return self.recovery.members

    @property
    def nodes(self) -> tuple[int, ...]:
        return self.recovery.roster.nodes

    @property
    def begins(self) -> bool:
        """Whether all nodes start together, so that none has to copy a model."""
        roster = self.recovery.roster
        first = not (self._retried or roster.group.left_out or roster.group.joined)
        whole = len(roster.nodes) == self._topology.num_nodes or first
        return not roster.statuses and whole

    def enter_again(self) -> None:
        """Waits for a new group, after a node was lost during startup."""
        self._retried, self.exchange = True, self._entered()

    def _entered(self) -> ProcessGroupExchange:
        return ProcessGroupExchange(self.recovery.enter().group.process_group, members=self.members)

    def begin(self, node: GossipNode) -> None:
        """Starts counting packets for a new ``node``, whose public copies are equal at all nodes."""
        self.node = node
        self._sent, self._held = dict.fromkeys(_neighbor_ids(node), 0), dict.fromkeys(_neighbor_ids(node), 0)
        self.recovery.attach(self, begun=True)

    def join(self, theta: torch.Tensor, options: GossipOptions) -> None:
        """Joins a run in progress, and copies a neighbour's model into ``theta``."""
        graph, position = self._topology.restricted(self.nodes), self.nodes.index(self.members.node)
        self.node = GossipNode(theta, graph, position, options, ids=self.nodes)
        self.recovery.attach(self)

    def rejoin(self, round_index: int) -> None:
        """Resumes from a theta saved after ``round_index`` rounds, unless the others are ahead."""
        self.members.joins = self.members.joins or round_index < self.node.round
        self.node.round = max(self.node.round, round_index)
        self._sent, self._held, self._loaded = {}, {}, True  # so that all copies are sent again
        self.recovery.recover()

    def admits(self, parameters: Iterable[torch.Tensor], *, first: bool = False) -> bool:
        """Returns whether ``parameters`` may replace theta, which holds the weights after the last round.

        This keeps theta finite, as a fallback for this node and a model for joining ones. Leaves the run and
        raises NonFiniteError if the fallback does not help, or if these are the ``first`` weights.
        """
        if not self.is_explicit or all(math.isfinite(each.detach().sum()) for each in parameters):
            self._resets = 0
            return True
        self._resets += 1
        node = self.members.node
        if first or self._resets >= _RESETS:
            self.members.close()
            when = "at the start" if first else f"in {_RESETS} consecutive steps"
            raise NonFiniteError(
                f"gossip: node {node} had NaN or infinity in its weights {when}; the others continue without "
                "it. Restart it with a new model and optimizer, and it copies a neighbour's weights"
            )
        _LOG.warning("node %d: its weights are not finite; it returns to those of its last round", node)
        return False

    def rests(self) -> bool:
        """Returns whether to skip this round and keep training, because some node's link has become slow.

        Every round waits for that link, so fewer rounds are run. Nodes skip different numbers of calls, so
        those without explicit ``members`` never skip: after their last step they may wait for one another in
        a torch.distributed collective.
        """
        members = self.members
        if not self.is_explicit or not (slow_s := members.slowest_s()) or members.lost():
            return False
        return time.monotonic() < self._ended_s + min(_REST * slow_s, _MOST_REST_S)

    def round(self) -> None:
        """Exchanges the packets of a round. Raises PeerError if nodes are lost or ask to join."""
        if self.recovery.changed():
            raise PeerError("gossip: the nodes have changed")
        node = self.node
        outbox, expected = node.messages(), node.expected()
        for message in outbox:
            self._sent[message.target] += 1
        if node.topology.period == 1:
            kept = self._recent[1 - _RECENT :]  # the next packet reuses the memory of the oldest one
            self._recent = [*kept, node.keep_packet(kept[0] if kept else None)]
        start_s = time.monotonic()
        received = self._deliver(outbox, expected)
        self._ended_s, payload_s = time.monotonic(), self.exchange.payload_s
        self._least_s = min(self._least_s, payload_s)
        slow_s, self._before_s = min(payload_s, self._before_s), payload_s  # ignores a single slow round
        self.members.tell_slow(slow_s if slow_s > max(_SLOW_S, 10.0 * self._least_s) else 0.0)
        # Other nodes may have been late because they skipped rounds.
        self.members.allow(2.0 * (payload_s if self.members.slowest_s() else self._ended_s - start_s))
        if node.options.outlier is not None:
            self._refuse_outliers(node, received, node.options.outlier)
        node.receive({message.source: message.packet for message in received})
        for message in received:
            self._held[message.source] += 1
        guard(node, self.exchange)

    def _refuse_outliers(self, node: GossipNode, received: Sequence[Message], most: float) -> None:
        sizes = {message.source: size_of(message.packet) for message in received}
        if node.topology.period == 1:
            sizes[node.node] = size_of(self._recent[-1])
        found = outliers(sizes, most)
        found.pop(node.node, None)  # only its neighbours may drop this node
        if found:
            raise OutlierError(found)

    def status(self) -> Mapping[str, Any]:
        node = self.node
        facts = EdgeCounters(
            round=node.round,
            halvings=node.halvings,
            sums=node.keeps_sums,
            sent=self._sent,
            held=self._held,
        )
        return {"round": node.round, "facts": asdict(facts), "loaded": self._loaded}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group with the theta and the copies of this node, or those of a neighbour."""
        counts, group = self.exchange.counts, roster.group.process_group
        self.exchange = ProcessGroupExchange(group, members=self.members)
        self.exchange.counts = counts
        node, me, joined = self.node, self.members.node, roster.joined
        sums = node.keeps_sums
        facts = dict.fromkeys(self.nodes, EdgeCounters(round=0, halvings=0, sums=sums, sent={}, held={}))
        facts |= {each: EdgeCounters.of(status["facts"]) for each, status in roster.statuses.items()}
        if any(status["loaded"] for status in roster.statuses.values()):  # others may have no checkpoint
            joined = tuple(each for each in self.nodes if each in joined or not facts[each].round)
        facts |= {each: replace(facts[each], sent={}, held={}) for each in joined}
        if len(joined) == len(self.nodes):  # then the most advanced one has the model
            best = max(joined, key=lambda each: (facts[each].round, -each))
            joined = tuple(each for each in joined if each != best)
        graph = self._topology.restricted(self.nodes)
        neighbors = {
            each: [self.nodes[k] for k in graph.distinct_neighbors(position)]
            for position, each in enumerate(self.nodes)
        }
        recent = -1 if any(each.sums for each in facts.values()) else _RECENT if graph.period == 1 else 0
        needed = _resends(neighbors, joined, facts, recent)
        outbox = []
        for each in (each for each in needed if each.source == me != each.target):
            vector = _own_copy(node, each.target) if each.of == me else node.theta
            packets = self._recent[-each.packets :] if each.packets else [_exact(vector)]
            outbox += [Message(source=me, target=each.target, kind="copy", packet=one) for one in packets]
        due = [each for each in needed if each.target == me != each.source for _ in range(each.packets or 1)]
        expect = partial(Expected, target=me, kind="copy", shape=tuple(node.theta.shape))
        expected = [
            expect(source=each.source, codec=None if each.packets else Uncompressed()) for each in due
        ]
        received = self._deliver(outbox, expected)
        self._share_others({each.target: each.source for each in needed if each.of == each.target})
        arrived = [(each, message.packet) for each, message in zip(due, received, strict=True)]
        self.node = _resumed(node, graph, self.nodes, facts, arrived)
        self._sent = {peer: facts[me].sent.get(peer, 0) for peer in neighbors[me]}
        self._held = {peer: facts[peer].sent.get(me, 0) for peer in neighbors[me]}
        self._loaded = False

    def _deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        """Delivers messages, translating node ids to ranks of the group and back."""
        rank = {node: position for position, node in enumerate(self.nodes)}
        received = self.exchange.deliver(
            [replace(each, source=rank[each.source], target=rank[each.target]) for each in outbox],
            [replace(each, source=rank[each.source], target=rank[each.target]) for each in expected],
        )
        return [replace(m, source=self.nodes[m.source], target=self.nodes[m.target]) for m in received]

    def _others(self) -> dict[str, torch.Tensor]:
        """Returns frozen parameters and buffers, which are shared once and not gossiped."""
        return self._model.frozen | self._model.buffers

    def _share_others(self, sources: Mapping[int, int]) -> None:
        """Sends frozen parameters and buffers to joined nodes; ``sources`` maps each to its sender."""
        others = self._others()
        if not others:
            return
        most = sum(each.nbytes + 4096 for each in others.values())
        sent = lacking(self.exchange.group, self.nodes, sources, others)
        arrived = transfer(self.exchange.group, self.nodes, sources, lambda: sent, most)
        if arrived is not None:
            take_finite(others, arrived)


def guard(node: GossipNode, exchange: ProcessGroupExchange) -> None:
    """Halves the step size at all nodes if the guard of one has raised an alarm."""
    if node.options.guard and node.round % AGREE_EVERY == 0 and exchange.any(node.alarm):
        node.halve()


def found_members(topology: Topology, group: dist.ProcessGroup | None) -> tuple[Members, SpareStores] | None:
    """Returns members for the default process group, or None if it cannot survive the loss of a rank.

    That needs three or more independently started processes whose rendezvous is the TCPStore of rank 0.
    """
    if not dist.is_initialized() or group not in (None, dist.group.WORLD) or dist.is_torchelastic_launched():
        return None
    rank, world = dist.get_rank(), dist.get_world_size()
    if world < _LEAST or world != topology.num_nodes or NETWORK.is_star:  # spare stores are out of reach
        return None
    store = root = store_of()
    while isinstance(root, PrefixStore):
        root = root.underlying_store
    if not isinstance(root, TCPStore):
        return None
    number = _FOUND[default_group()] = _FOUND.get(default_group(), 0) + 1
    store = PrefixStore(f"gossip/{number}", store)
    return Members(store, rank, range(world)), SpareStores(store, rank, range(world), host=0)


@dataclass(frozen=True, kw_only=True)
class EdgeCounters:
    """The state that a node reports to the others after the group has changed.

    It counts packets by neighbour: ``sent``, those that the neighbour's copy of this node should include;
    ``held``, those that this node's copy of the neighbour includes. An edge without copies has no entry.
    """

    round: int
    halvings: int
    sums: bool  # whether it keeps a sum in place of copies
    sent: dict[int, int]
    held: dict[int, int]

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> EdgeCounters:
        """Inverts `asdict` after JSON has turned the integer keys into strings."""
        counts = {name: {int(key): int(n) for key, n in values[name].items()} for name in ("sent", "held")}
        return cls(**{**values, **counts})


@dataclass(frozen=True, kw_only=True)
class Resend:
    """A repair of ``target``'s copy of node ``of``: ``source`` sends the last ``packets``, or 0: the copy."""

    of: int
    source: int
    target: int
    packets: int = 0


def _resends(
    neighbors: Mapping[int, Sequence[int]],
    joined: Sequence[int],
    facts: Mapping[int, EdgeCounters],
    recent: int,
) -> list[Resend]:
    """Returns the transfers that bring all public copies on the graph of ``neighbors`` up to date.

    ``joined`` nodes, and the copies that others keep of them, start from a neighbour's model. ``recent`` is
    the number of packets that nodes have kept.
    """
    first = next(node for node in neighbors if node not in joined)
    sources = {new: next((each for each in neighbors[new] if each not in joined), first) for new in joined}
    needed = [Resend(of=new, source=source, target=new) for new, source in sources.items()]
    for target, around in neighbors.items():
        for of in around:
            source = sources.get(of, of)
            sent, held = facts[of].sent.get(target), facts[target].held.get(of)
            if of in joined or target in joined or sent is None or held is None or sent - held > recent:
                needed.append(Resend(of=of, source=source, target=target))
            elif sent > held:
                needed.append(Resend(of=of, source=of, target=target, packets=sent - held))
    return needed


def _exact(vector: torch.Tensor) -> Packet:
    """Returns ``vector`` as a packet that receivers decode to the same bits."""
    return encode(vector, Uncompressed())


def _neighbor_ids(node: GossipNode) -> list[int]:
    return [node.ids[k] for k in node.topology.distinct_neighbors(node.position)]


def _own_copy(node: GossipNode, peer: int) -> torch.Tensor:
    """Returns the copy of ``node`` that ``peer`` should have; theta where they have not been neighbours."""
    if node.topology.period == 1:
        return node.reference
    return node.sent_to(peer) if peer in _neighbor_ids(node) else node.theta


def _resumed(
    node: GossipNode,
    graph: Topology,
    nodes: Sequence[int],
    facts: Mapping[int, EdgeCounters],
    arrived: Sequence[tuple[Resend, Packet]],
) -> GossipNode:
    """Returns the node on ``graph`` that continues with the theta and the copies of ``node``.

    ``arrived`` are the packets that were resent to it. ``node`` must not be used afterwards.
    """
    me, theta = node.node, node.theta
    packets: dict[int, list[Packet]] = {}
    for resend, packet in arrived:
        packets.setdefault(resend.of, []).append(packet)
    if joins := me in packets:
        decode(packets[me][0], out=theta)
    missed = {resend.of for resend, _ in arrived if resend.packets}
    fresh = GossipNode(theta, graph, nodes.index(me), replace(node.options, codec=node.codec), ids=nodes)
    if not joins:
        for peer in [me] if graph.period == 1 else _neighbor_ids(fresh):
            fresh.sent_to(peer).copy_(_own_copy(node, peer))
    if fresh.keeps_sums:
        # A neighbour without a packet has joined with the theta of this node.
        fresh.rebuild_sum({peer: packets.get(peer, [_exact(theta)])[0] for peer in _neighbor_ids(fresh)})
    else:
        for peer in _neighbor_ids(fresh):
            theirs = fresh.received_from(peer)  # a copy of theta
            if peer in packets and peer not in missed:
                decode(packets[peer][0], out=theirs)
            elif peer in missed or (not joins and peer in facts[me].held and me in facts[peer].sent):
                theirs.copy_(node.received_from(peer))
            if peer in missed:
                _catch_up(node, peer, theirs, packets[peer], facts[peer].held[me] > facts[me].held[peer])
    fresh.round = 1 + max(each.round for each in facts.values())
    fresh.halvings = max(each.halvings for each in facts.values())
    return fresh


def _catch_up(
    node: GossipNode, peer: int, theirs: torch.Tensor, packets: Sequence[Packet], moves: bool
) -> None:
    """Decodes the packets that were missed into the copy ``theirs`` of ``peer``.

    With ``moves``, the peer has finished the interrupted round and applied the update of their edge. This
    node then applies the opposite update, which preserves the mean.
    """
    for packet in packets:
        decode(packet, out=theirs, add=True)
        if moves:
            weight = node.topology.weights()[node.position, node.ids.index(peer)]
            mix(node.theta, theirs, node.reference, node.step_size * float(weight))
            moves = False
