"""Gossip that continues when nodes are lost, return or join.

After a change of the nodes, `Recovery` calls `GossipReplica.rebuild`, and repeats the round. A node keeps its
id throughout, while its rank in the group may change.

The *payload time* of a round is the time that its packets took to travel.

A node with NaN returns to its own last weights, and not to a neighbour's, which keeps the mean and needs no
message.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from hashlib import blake2b
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from dance.codecs.packet import Packet
from dance.distributed.devices.pcie import are_finite
from dance.distributed.exchange import Expected, Message, ProcessGroupExchange
from dance.distributed.groups.model_tensors import ModelTensors
from dance.distributed.groups.settings_check import gather_directly
from dance.distributed.groups.sockets import NETWORK
from dance.distributed.groups.torch_internals import PrefixStore, TCPStore, default_group, get_store
from dance.distributed.members import Members, OutlierError, SpareStores, outliers, size_of
from dance.distributed.recovery import Recovery, Roster, lacking, take_finite, transfer
from dance.errors import NonFiniteError, PeerError
from dance.gossip.node import GossipNode
from dance.gossip.repair import KEPT_PACKETS, EdgeCounters, GossipStatus, Repair, list_neighbors
from dance.gossip.step_size import AGREE_EVERY, GossipOptions
from dance.topology import Topology

_LOG = logging.getLogger("dance.gossip")
_SLOW_S = 1.0  # a payload is slow if it takes longer than this,
_SLOW_FACTOR = 10.0  # and longer than this multiple of the fastest one
_PAUSE_FACTOR = 4.0  # nodes then skip rounds for this multiple of its time
_MAX_PAUSE_S = 30.0
_HEARTBEAT_MARGIN = 2.0  # a heartbeat may take this many times as long as the last packets
_TENSOR_OVERHEAD_NBYTES = 4096  # a bound on the name and header of a tensor in a transfer
_MAX_RESETS = 3  # consecutive steps with non-finite weights after which a node leaves
_MIN_WORLD_SIZE = 3  # the smallest that keeps a majority after losing one rank
_REPLICA_COUNTS: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()  # calls of `make_replica`


class GossipReplica:
    """Runs the rounds of one node, and counts its packets so that an interrupted round can be repaired.

    ``topology`` is the graph of all nodes, and ``settings`` must be equal at all of them. ``spares`` are
    backups of the rendezvous store; only `make_replica` passes them. Call `begin` or `join` before the first
    round.
    """

    def __init__(
        self,
        members: Members,
        topology: Topology,
        model: ModelTensors,
        settings: Mapping[str, object],
        spares: SpareStores | None = None,
    ) -> None:
        self.has_user_members = spares is None
        """Whether the user has given the members, so that nodes may return."""
        self.is_at_start = False
        """Whether all of those nodes have begun together, and have neither stepped nor regrouped since."""
        self._topology = topology
        self._model = model
        shared_settings = {name: str(value) for name, value in settings.items()}
        shared_settings["model"] = _digest_layout(model)
        self.recovery = Recovery(members, "gossip", shared_settings, spares=spares, report=_LOG.warning)
        self.node: GossipNode
        self._has_loaded_checkpoint = False  # whether a checkpoint was loaded since the last regrouping
        # By neighbour: the packets that its copy of this node should include, and those that this node's
        # copy of it includes.
        self._sent_counts: dict[int, int] = {}
        self._received_counts: dict[int, int] = {}
        self._recent_packets: list[Packet] = []  # the last two, on a fixed graph
        self._min_payload_s = math.inf
        self._last_payload_s = 0.0
        self._round_end_s = 0.0  # when the last round ended
        self._has_retried_start = False
        self._num_resets = 0
        self.exchange = self._enter_group()

    @property
    def members(self) -> Members:
        return self.recovery.members

    @property
    def nodes(self) -> tuple[int, ...]:
        """The ids of the nodes in the current group, in the order of their ranks."""
        return self.recovery.roster.nodes

    @property
    def starts_together(self) -> bool:
        """Whether all nodes start together, so that none has to copy a model."""
        roster = self.recovery.roster
        if roster.statuses:  # some node has trained already
            return False
        is_first_group = not (self._has_retried_start or roster.group.left_out or roster.group.joined)
        return is_first_group or len(roster.nodes) == self._topology.num_nodes

    def enter_again(self) -> None:
        """Waits for a new group, after a node was lost during startup."""
        self.exchange = self._enter_group()
        self._has_retried_start = True

    def leave(self) -> None:
        """Leaves the run; the other nodes continue without this one."""
        self.members.close()

    def _enter_group(self) -> ProcessGroupExchange:
        """Waits for a group that includes this node, and returns an exchange of messages over it."""
        roster = self.recovery.enter()
        return ProcessGroupExchange(roster.group.message_group, members=self.members)

    def begin(self, node: GossipNode) -> None:
        """Starts counting packets for a new ``node``, whose public copies are equal at all nodes."""
        self.node = node
        self._sent_counts = dict.fromkeys(list_neighbors(node), 0)
        self._received_counts = dict.fromkeys(list_neighbors(node), 0)
        self.recovery.attach(self, begun=True)
        self.is_at_start = self.has_user_members

    def compare_first_rounds(self) -> bool:
        """Returns whether all nodes take their first step in the same round. All of them call it."""
        self.is_at_start = False
        first_round = torch.tensor([self.node.round], dtype=torch.int64, device="cpu")
        try:
            return bool((gather_directly(self.exchange.group, first_round) == first_round).all())
        except (PeerError, RuntimeError):  # a node is lost, or regroups
            return False

    def join(self, theta: torch.Tensor, options: GossipOptions) -> None:
        """Joins a run in progress, and copies a neighbour's model into ``theta``."""
        graph = self._topology.restricted(self.nodes)
        position = self.nodes.index(self.members.node)
        self.node = GossipNode(theta, graph, position, options, ids=self.nodes)
        self.recovery.attach(self)

    def load(self, round_index: int) -> None:
        """Notes that theta will be one that was saved after ``round_index`` rounds; regroup afterwards."""
        self.node.round = round_index
        # Without counts all copies are sent again.
        self._sent_counts = {}
        self._received_counts = {}
        self._has_loaded_checkpoint = True

    def accept_parameters(self, parameters: Iterable[torch.Tensor], *, at_start: bool = False) -> bool:
        """Returns whether ``parameters`` may replace theta, which holds the weights after the last round.

        This keeps theta finite, as a fallback for this node and a model for joining ones. Leaves the run and
        raises NonFiniteError if the fallback does not help, or ``at_start``, when there is none.
        """
        if not self.has_user_members or are_finite(parameters):
            self._num_resets = 0
            return True
        self._num_resets += 1
        node = self.members.node
        if at_start or self._num_resets >= _MAX_RESETS:
            self.members.close(finished=False)
            occasion = "at the start" if at_start else f"in {_MAX_RESETS} consecutive steps"
            raise NonFiniteError(
                f"gossip: node {node} had NaN or infinity in its weights {occasion}; the others continue "
                "without it. Restart it with a new model and optimizer, and it copies a neighbour's weights"
            )
        _LOG.warning("node %d: its weights are not finite; it returns to those of its last round", node)
        return False

    def should_skip_round(self) -> bool:
        """Returns whether to skip this round and keep training, because some node's link has become slow.

        Every round waits for that link, so fewer rounds are run. Nodes skip different numbers of calls, so
        those without explicit ``members`` never skip: after their last step they may wait for one another in
        a torch.distributed collective.
        """
        slow_s = self.members.slowest_s()
        if not self.has_user_members or not slow_s or self.members.lost():
            return False
        pause_s = min(_PAUSE_FACTOR * slow_s, _MAX_PAUSE_S)
        return time.monotonic() < self._round_end_s + pause_s

    def run_round(self) -> None:
        """Exchanges the packets of a round. Raises PeerError if nodes are lost or ask to join."""
        if self.recovery.changed():
            raise PeerError("gossip: the nodes have changed")
        node = self.node
        outbox = node.messages()
        for message in outbox:
            self._sent_counts[message.target] += 1
        if node.topology.period == 1:
            self._keep_packet()
        start_s = time.monotonic()
        inbox = self._deliver(outbox, node.expected())
        self._report_timing(start_s)
        if node.options.outlier is not None:
            self._refuse_outliers(inbox, node.options.outlier)
        node.receive({message.source: message.packet for message in inbox})
        for message in inbox:
            self._received_counts[message.source] += 1
        agree_on_halving(node, self.exchange)

    def _keep_packet(self) -> None:
        """Keeps this round's packet for a repair. The next one reuses the memory of the oldest."""
        num_earlier = KEPT_PACKETS - 1
        earlier_packets = self._recent_packets[-num_earlier:]
        spare_packet = earlier_packets[0] if earlier_packets else None
        packet = self.node.keep_packet(spare_packet)
        self._recent_packets = [*earlier_packets, packet]

    def _report_timing(self, start_s: float) -> None:
        """Tells the others whether this node's link is slow, and how late its heartbeats may be."""
        self._round_end_s = time.monotonic()
        payload_s = self.exchange.payload_s
        self._min_payload_s = min(self._min_payload_s, payload_s)
        sustained_s = min(payload_s, self._last_payload_s)  # ignores a single slow round
        self._last_payload_s = payload_s
        is_slow = sustained_s > max(_SLOW_S, _SLOW_FACTOR * self._min_payload_s)
        self.members.tell_slow(sustained_s if is_slow else 0.0)
        if self.members.slowest_s():  # other nodes may have been late because they skipped rounds
            self.members.allow(_HEARTBEAT_MARGIN * payload_s)
        else:
            self.members.allow(_HEARTBEAT_MARGIN * (self._round_end_s - start_s))

    def _refuse_outliers(self, inbox: Sequence[Message], max_ratio: float) -> None:
        """Raises OutlierError to drop neighbours whose packets exceed ``max_ratio`` times the median norm."""
        norms = {message.source: size_of(message.packet) for message in inbox}
        if self.node.topology.period == 1:
            norms[self.members.node] = size_of(self._recent_packets[-1])
        reasons = outliers(norms, max_ratio)
        reasons.pop(self.members.node, None)  # only its neighbours may drop this node
        if reasons:
            raise OutlierError(reasons)

    def status(self) -> GossipStatus:
        """Returns the progress and the packet counts from which all nodes plan the repair."""
        node = self.node
        counters = EdgeCounters(
            round=node.round,
            halvings=node.halvings,
            keeps_sums=node.keeps_sums,
            sent_counts=self._sent_counts,
            received_counts=self._received_counts,
        )
        return {"round": node.round, "facts": asdict(counters), "loaded": self._has_loaded_checkpoint}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group with the theta and the copies of this node, or those of a neighbour."""
        self.is_at_start = False
        traffic = self.exchange.counts
        self.exchange = ProcessGroupExchange(roster.group.message_group, members=self.members)
        self.exchange.counts = traffic
        repair = Repair(self.node, self._topology.restricted(roster.nodes), roster)
        inbox = self._deliver(repair.make_messages(self._recent_packets), repair.list_expected())
        self._share_untrained_tensors(repair.donors)
        self.node = repair.resume(inbox)
        node_id = self.members.node
        neighbors = list_neighbors(self.node)
        # After the repair, every copy includes all packets that its owner has sent.
        counters = repair.counters
        self._sent_counts = {peer: counters[node_id].sent_counts.get(peer, 0) for peer in neighbors}
        self._received_counts = {peer: counters[peer].sent_counts.get(node_id, 0) for peer in neighbors}
        self._has_loaded_checkpoint = False

    def _deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        """Delivers messages, translating node ids to ranks of the group and back."""
        node_of_rank = dict(enumerate(self.nodes))
        rank_of_node = {node: rank for rank, node in node_of_rank.items()}
        inbox = self.exchange.deliver(_readdress(outbox, rank_of_node), _readdress(expected, rank_of_node))
        return _readdress(inbox, node_of_rank)

    def _share_untrained_tensors(self, donors: Mapping[int, int]) -> None:
        """Sends frozen parameters and buffers to joined nodes; ``donors`` maps each to its sender."""
        tensors = self._model.frozen | self._model.buffers
        if not tensors:
            return
        max_nbytes = sum(tensor.nbytes + _TENSOR_OVERHEAD_NBYTES for tensor in tensors.values())
        missing_tensors = lacking(self.exchange.group, self.nodes, donors, tensors)
        donor_tensors = transfer(self.exchange.group, self.nodes, donors, lambda: missing_tensors, max_nbytes)
        if donor_tensors is not None:
            take_finite(tensors, donor_tensors)


def agree_on_halving(node: GossipNode, exchange: ProcessGroupExchange) -> None:
    """Halves the step size at all nodes if any has detected divergence. They ask only every few rounds."""
    if not node.options.guard or node.round % AGREE_EVERY != 0:
        return
    if exchange.any(node.alarm):  # a collective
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
    if NETWORK.is_star:  # all connections lead through one host, so spare stores are out of reach
        return False
    store = get_store()
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return isinstance(store, TCPStore)


def make_replica(topology: Topology, model: ModelTensors, settings: Mapping[str, object]) -> GossipReplica:
    """Returns a replica whose members are the ranks of the default group. All of them call it."""
    number = _REPLICA_COUNTS.get(default_group(), 0) + 1
    _REPLICA_COUNTS[default_group()] = number
    store = PrefixStore(f"gossip/{number}", get_store())  # every instance of gossip has its own keys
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


def _readdress[Addressed: (Message, Expected)](
    messages: Sequence[Addressed], ids: Mapping[int, int]
) -> list[Addressed]:
    """Returns copies of ``messages`` whose sources and targets are translated by ``ids``."""
    return [replace(message, source=ids[message.source], target=ids[message.target]) for message in messages]
