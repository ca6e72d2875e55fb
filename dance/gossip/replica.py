"""Gossip that continues when nodes are lost, return or join."""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from hashlib import blake2b
from typing import TypeVar
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from dance.codecs.packet import Packet
from dance.distributed.exchange import Expected, Message, ProcessGroupExchange
from dance.distributed.members import Members, OutlierError, SpareStores, outliers, size_of
from dance.distributed.model_tensors import ModelTensors
from dance.distributed.pcie import are_finite
from dance.distributed.recovery import Recovery, Roster, lacking, take_finite, transfer
from dance.distributed.sockets import NETWORK
from dance.distributed.torch_internals import PrefixStore, TCPStore, default_group, store_of
from dance.errors import NonFiniteError, PeerError
from dance.gossip.node import GossipNode
from dance.gossip.repair import KEPT_PACKETS, EdgeCounters, Repair, list_neighbors
from dance.gossip.step_size import AGREE_EVERY, GossipOptions
from dance.topology import Topology

_LOG = logging.getLogger("dance.gossip")
_SLOW_S = 1.0  # a payload is slow if it takes longer than this and than ten times the fastest one
_PAUSE_FACTOR = 4.0  # nodes then skip rounds for this multiple of its time
_MAX_PAUSE_S = 30.0
_MAX_RESETS = 3  # consecutive steps with non-finite weights after which a node leaves
_MIN_WORLD_SIZE = 3  # the smallest that keeps a majority after losing one rank
_REPLICA_COUNTS: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()  # calls of `make_replica`
_Addressed = TypeVar("_Addressed", Message, Expected)


class GossipReplica:
    """The replica of `Recovery` for gossip: the present nodes, their graph, and this node's packet counts.

    ``topology`` is that of all nodes, and ``settings`` must be equal at all of them.
    """

    def __init__(
        self,
        members: Members,
        topology: Topology,
        model: ModelTensors,
        settings: Mapping[str, object],
        spares: SpareStores | None = None,
    ) -> None:
        self.is_explicit = spares is None
        """Whether the user has given the members, so that nodes may return."""
        self._topology = topology
        self._model = model
        compared = {name: str(value) for name, value in settings.items()}
        compared["model"] = _digest_layout(model)
        self.recovery = Recovery(members, "gossip", compared, spares=spares, report=_LOG.warning)
        self.node: GossipNode
        self._loaded = False  # whether a checkpoint was loaded since the last regrouping
        self._sent: dict[int, int] = {}  # by neighbour: packets that its copy of this node should include
        self._held: dict[int, int] = {}  # by neighbour: packets that this node's copy of it includes
        self._recent_packets: list[Packet] = []  # the last two, on a fixed graph
        self._min_payload_s = math.inf
        self._last_payload_s = 0.0
        self._ended_s = 0.0  # when the last round ended
        self._retried = False
        self._resets = 0
        self.exchange = self._enter_group()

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
        if roster.statuses:
            return False
        is_first_group = not (self._retried or roster.group.left_out or roster.group.joined)
        return is_first_group or len(roster.nodes) == self._topology.num_nodes

    def enter_again(self) -> None:
        """Waits for a new group, after a node was lost during startup."""
        self.exchange = self._enter_group()
        self._retried = True

    def leave(self) -> None:
        self.members.close()

    def _enter_group(self) -> ProcessGroupExchange:
        roster = self.recovery.enter()
        return ProcessGroupExchange(roster.group.process_group, members=self.members)

    def begin(self, node: GossipNode) -> None:
        """Starts counting packets for a new ``node``, whose public copies are equal at all nodes."""
        self.node = node
        self._sent = dict.fromkeys(list_neighbors(node), 0)
        self._held = dict.fromkeys(list_neighbors(node), 0)
        self.recovery.attach(self, begun=True)

    def join(self, theta: torch.Tensor, options: GossipOptions) -> None:
        """Joins a run in progress, and copies a neighbour's model into ``theta``."""
        graph = self._topology.restricted(self.nodes)
        position = self.nodes.index(self.members.node)
        self.node = GossipNode(theta, graph, position, options, ids=self.nodes)
        self.recovery.attach(self)

    def rejoin(self, round_index: int) -> None:
        """Resumes from a theta saved after ``round_index`` rounds, unless the others are ahead."""
        if round_index < self.node.round:
            self.members.joins = True
        else:
            self.node.round = round_index
        # Without counts all copies are sent again.
        self._sent = {}
        self._held = {}
        self._loaded = True
        self.recovery.recover()

    def admits(self, parameters: Iterable[torch.Tensor], *, first: bool = False) -> bool:
        """Returns whether ``parameters`` may replace theta, which holds the weights after the last round.

        This keeps theta finite, as a fallback for this node and a model for joining ones. Leaves the run and
        raises NonFiniteError if the fallback does not help, or if these are the ``first`` weights.
        """
        if not self.is_explicit or are_finite(parameters):
            self._resets = 0
            return True
        self._resets += 1
        node = self.members.node
        if first or self._resets >= _MAX_RESETS:
            self.members.close()
            when = "at the start" if first else f"in {_MAX_RESETS} consecutive steps"
            raise NonFiniteError(
                f"gossip: node {node} had NaN or infinity in its weights {when}; the others continue without "
                "it. Restart it with a new model and optimizer, and it copies a neighbour's weights"
            )
        _LOG.warning("node %d: its weights are not finite; it returns to those of its last round", node)
        return False

    def skips_round(self) -> bool:
        """Returns whether to skip this round and keep training, because some node's link has become slow.

        Every round waits for that link, so fewer rounds are run. Nodes skip different numbers of calls, so
        those without explicit ``members`` never skip: after their last step they may wait for one another in
        a torch.distributed collective.
        """
        slow_s = self.members.slowest_s()
        if not self.is_explicit or not slow_s or self.members.lost():
            return False
        pause_s = min(_PAUSE_FACTOR * slow_s, _MAX_PAUSE_S)
        return time.monotonic() < self._ended_s + pause_s

    def run_round(self) -> None:
        """Exchanges the packets of a round. Raises PeerError if nodes are lost or ask to join."""
        if self.recovery.changed():
            raise PeerError("gossip: the nodes have changed")
        node = self.node
        outbox = node.messages()
        for message in outbox:
            self._sent[message.target] += 1
        if node.topology.period == 1:
            self._keep_packet()
        start_s = time.monotonic()
        inbox = self._deliver(outbox, node.expected())
        self._report_timing(start_s)
        if node.options.outlier is not None:
            self._refuse_outliers(inbox, node.options.outlier)
        node.receive({message.source: message.packet for message in inbox})
        for message in inbox:
            self._held[message.source] += 1
        agree_on_halving(node, self.exchange)

    def _keep_packet(self) -> None:
        """Keeps this round's packet for a repair. The next one reuses the memory of the oldest."""
        earlier_packets = self._recent_packets[-(KEPT_PACKETS - 1) :]
        spare = earlier_packets[0] if earlier_packets else None
        self._recent_packets = [*earlier_packets, self.node.keep_packet(spare)]

    def _report_timing(self, start_s: float) -> None:
        """Tells the others whether this node's link is slow, and how late its heartbeats may be."""
        self._ended_s = time.monotonic()
        payload_s = self.exchange.payload_s
        self._min_payload_s = min(self._min_payload_s, payload_s)
        lasting_s = min(payload_s, self._last_payload_s)  # ignores a single slow round
        self._last_payload_s = payload_s
        is_slow = lasting_s > max(_SLOW_S, 10.0 * self._min_payload_s)
        self.members.tell_slow(lasting_s if is_slow else 0.0)
        if self.members.slowest_s():  # other nodes may have been late because they skipped rounds
            self.members.allow(2.0 * payload_s)
        else:
            self.members.allow(2.0 * (self._ended_s - start_s))

    def _refuse_outliers(self, inbox: Sequence[Message], max_ratio: float) -> None:
        norms = {message.source: size_of(message.packet) for message in inbox}
        if self.node.topology.period == 1:
            norms[self.members.node] = size_of(self._recent_packets[-1])
        reasons = outliers(norms, max_ratio)
        reasons.pop(self.members.node, None)  # only its neighbours may drop this node
        if reasons:
            raise OutlierError(reasons)

    def status(self) -> Mapping[str, object]:
        node = self.node
        counters = EdgeCounters(
            round=node.round, halvings=node.halvings, sums=node.keeps_sums, sent=self._sent, held=self._held
        )
        return {"round": node.round, "facts": asdict(counters), "loaded": self._loaded}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group with the theta and the copies of this node, or those of a neighbour."""
        traffic = self.exchange.counts
        self.exchange = ProcessGroupExchange(roster.group.process_group, members=self.members)
        self.exchange.counts = traffic
        repair = Repair(self.node, self._topology.restricted(roster.nodes), roster)
        inbox = self._deliver(repair.messages(self._recent_packets), repair.expected())
        self._share_untrained(repair.donors)
        self.node = repair.resume(inbox)
        node_id = self.members.node
        neighbors = list_neighbors(self.node)
        self._sent = {peer: repair.counters[node_id].sent.get(peer, 0) for peer in neighbors}
        self._held = {peer: repair.counters[peer].sent.get(node_id, 0) for peer in neighbors}
        self._loaded = False

    def _deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        """Delivers messages, translating node ids to ranks of the group and back."""
        node_of_rank = dict(enumerate(self.nodes))
        rank_of_node = {node: rank for rank, node in node_of_rank.items()}
        inbox = self.exchange.deliver(_readdress(outbox, rank_of_node), _readdress(expected, rank_of_node))
        return _readdress(inbox, node_of_rank)

    def _share_untrained(self, donors: Mapping[int, int]) -> None:
        """Sends frozen parameters and buffers to joined nodes; ``donors`` maps each to its sender."""
        tensors = self._model.frozen | self._model.buffers
        if not tensors:
            return
        max_nbytes = sum(tensor.nbytes + 4096 for tensor in tensors.values())
        missing = lacking(self.exchange.group, self.nodes, donors, tensors)
        received = transfer(self.exchange.group, self.nodes, donors, lambda: missing, max_nbytes)
        if received is not None:
            take_finite(tensors, received)


def agree_on_halving(node: GossipNode, exchange: ProcessGroupExchange) -> None:
    """Halves the step size at all nodes if the guard of one has raised an alarm."""
    if node.options.guard and node.round % AGREE_EVERY == 0 and exchange.any(node.alarm):
        node.halve()


def can_survive_losses(topology: Topology, group: dist.ProcessGroup | None) -> bool:
    """Returns whether ``group`` can continue without a rank, although the user has given no members.

    It must be the default group of three or more independently started processes, whose rendezvous is the
    TCPStore of rank 0.
    """
    if not dist.is_initialized() or group not in (None, dist.group.WORLD) or dist.is_torchelastic_launched():
        return False
    world_size = dist.get_world_size()
    if world_size < _MIN_WORLD_SIZE or world_size != topology.num_nodes:
        return False
    if NETWORK.is_star:  # spare stores are out of reach
        return False
    store = store_of()
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return isinstance(store, TCPStore)


def make_replica(topology: Topology, model: ModelTensors, settings: Mapping[str, object]) -> GossipReplica:
    """Returns a replica whose members are the ranks of the default group. All of them call it."""
    number = _REPLICA_COUNTS.get(default_group(), 0) + 1
    _REPLICA_COUNTS[default_group()] = number
    store = PrefixStore(f"gossip/{number}", store_of())
    ranks = range(dist.get_world_size())
    members = Members(store, dist.get_rank(), ranks)
    spares = SpareStores(store, dist.get_rank(), ranks, host=0)
    return GossipReplica(members, topology, model, settings, spares)


def _digest_layout(model: ModelTensors) -> str:
    """Returns a digest of the names and shapes of all tensors, and of the dtypes of untrained ones."""
    layout = {name: f"{tuple(tensor.shape)}" for name, tensor in model.trained.items()}
    for name, tensor in (model.frozen | model.buffers).items():
        layout[name] = f"{tensor.dtype} {tuple(tensor.shape)}"
    return blake2b(json.dumps(layout, sort_keys=True).encode(), digest_size=8).hexdigest()


def _readdress(messages: Sequence[_Addressed], ids: Mapping[int, int]) -> list[_Addressed]:
    return [replace(message, source=ids[message.source], target=ids[message.target]) for message in messages]
