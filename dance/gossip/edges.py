"""Edges after a change of the group: which copies the ends lack, who sends them, and what they become.

Both ends of an edge count its packets. What one has sent and the other has not decoded is sent again if it is
one of the last two packets, else the public copy itself. So an interrupted round loses nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch

from dance.codecs import Uncompressed
from dance.codecs.coding import decode, encode, mix
from dance.codecs.packet import Packet
from dance.gossip.node import GossipNode
from dance.gossip.vectors import Sums
from dance.topology import Topology

RECENT = 2  # a node is ahead of its neighbours by one round at most, and has sent the next packet


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What a node tells the others after a change of the group.

    It counts the packets on its edges, by neighbour: ``sent`` are in the copy that the neighbour should have
    of it, ``held`` in its copy of the neighbour. An edge without copies has no entry.
    """

    round: int
    halvings: int
    sums: bool  # whether it keeps a sum in place of copies
    sent: dict[int, int]
    held: dict[int, int]

    def values(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> Facts:
        """Returns the facts in ``values``, whose keys JSON has made texts."""
        counts = {name: {int(key): int(n) for key, n in values[name].items()} for name in ("sent", "held")}
        return cls(**{**values, **counts})


@dataclass(frozen=True, kw_only=True)
class Sending:
    """What ``source`` sends for the copy that ``target`` has of ``of``: the last ``packets``, or all (0)."""

    of: int
    source: int
    target: int
    packets: int = 0


def sendings(
    neighbors: Mapping[int, Sequence[int]], joined: Sequence[int], facts: Mapping[int, Facts], recent: int
) -> list[Sending]:
    """Returns what nodes must send each other, so that all copies on the graph of ``neighbors`` are right.

    ``joined`` nodes take over the model of a neighbour, and so do the copies that others have of them.
    ``recent`` is how many packets nodes have kept.
    """
    first = next(node for node in neighbors if node not in joined)
    sources = {new: next((each for each in neighbors[new] if each not in joined), first) for new in joined}
    needed = [Sending(of=new, source=source, target=new) for new, source in sources.items()]
    for target, around in neighbors.items():
        for of in around:
            source = sources.get(of, of)
            sent, held = facts[of].sent.get(target), facts[target].held.get(of)
            if of in joined or target in joined or sent is None or held is None or sent - held > recent:
                needed.append(Sending(of=of, source=source, target=target))
            elif sent > held:
                needed.append(Sending(of=of, source=of, target=target, packets=sent - held))
    return needed


def whole(vector: torch.Tensor) -> Packet:
    """Returns ``vector`` as a packet that receivers decode to the same bits."""
    return encode(vector, Uncompressed())


def around(node: GossipNode) -> list[int]:
    """Returns the ids of all neighbours of ``node``."""
    return [node.ids[k] for k in node.topology.distinct_neighbors(node.position)]


def own_copy(node: GossipNode, peer: int) -> torch.Tensor:
    """Returns the copy of ``node`` that ``peer`` should have; theta where they have not been neighbours."""
    if node.topology.period == 1:
        return node.reference
    return node.sent_to(peer) if peer in around(node) else node.theta


def resumed(
    node: GossipNode,
    graph: Topology,
    nodes: Sequence[int],
    facts: Mapping[int, Facts],
    arrived: Sequence[tuple[Sending, Packet]],
) -> GossipNode:
    """Returns the node on ``graph`` that goes on with the theta and the copies of ``node``.

    ``arrived`` are the packets for it, and ``node`` must not be used any more.
    """
    me, theta = node.node, node.theta
    packets: dict[int, list[Packet]] = {}
    for sending, packet in arrived:
        packets.setdefault(sending.of, []).append(packet)
    if joins := me in packets:
        decode(packets[me][0], out=theta)
    missed = {sending.of for sending, _ in arrived if sending.packets}
    fresh = GossipNode(theta, graph, nodes.index(me), replace(node.options, codec=node.codec), ids=nodes)
    if not joins:
        for key, copy in fresh._own.items():
            copy.copy_(own_copy(node, nodes[key]))
    if isinstance(fresh._theirs, Sums):
        # A neighbour without a packet has joined with the theta of this node.
        copies = {nodes.index(peer): packets.get(peer, [whole(theta)])[0] for peer in around(fresh)}
        fresh._theirs.add({**copies, fresh.position: whole(fresh.reference)}, rebuild=True)
    else:
        for peer in around(fresh):
            theirs = fresh.received_from(peer)  # a copy of theta
            if peer in packets and peer not in missed:
                decode(packets[peer][0], out=theirs)
            elif peer in missed or (not joins and peer in facts[me].held and me in facts[peer].sent):
                theirs.copy_(node.received_from(peer))
            if peer in missed:
                _catch_up(node, peer, theirs, packets[peer], facts[peer].held[me] > facts[me].held[peer])
    fresh.round = 1 + max(each.round for each in facts.values())
    fresh._backoff = 0.5 ** max(each.halvings for each in facts.values())
    return fresh


def _catch_up(
    node: GossipNode, peer: int, theirs: torch.Tensor, packets: Sequence[Packet], moves: bool
) -> None:
    """Decodes the packets that were missed into the copy ``theirs`` of ``peer``.

    With ``moves`` the peer has finished the interrupted round and was moved by their edge. This end then
    moves by as much the other way, or the mean would change.
    """
    for packet in packets:
        decode(packet, out=theirs, add=True)
        if moves:
            weight = node.topology.weights()[node.position, node.ids.index(peer)]
            mix(node.theta, theirs, node.reference, node.step_size * float(weight))
            moves = False
