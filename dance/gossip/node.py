"""`GossipNode`: a node of compressed gossip on a graph (Koloskova et al. 2019).

With a codec C, which compresses a vector into a packet, a round is:

    encode:  q = C(theta - theta_hat);  theta_hat += q;  send q to the neighbours
    mix:     theta += step_size sum_j w_ij (theta_hat_j - theta_hat)

On a fixed graph a node has one public copy, whose key is its own position. On a periodic sequence of graphs
(matchings) it has one per edge, whose key is the neighbour's position, and a packet goes to one peer.

A node keeps either the `Copies` of all neighbours or, to save memory, their weighted sum (`Sums`). That sum
gathers rounding errors, so a rebuild round now and then computes it anew from uncompressed copies.

Nodes are pickled, so the names of their attributes are part of a stored format.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import torch

from dance.base.snapshot import Copyable
from dance.codecs import Codec, Like, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.coding import encode, encode_difference
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.exchange import Expected, Message
from dance.gossip.step_size import DivergenceGuard, GossipOptions, default_step_size
from dance.gossip.vectors import Copies, Sums, check_finite, choose_initial_copy, load_vectors
from dance.topology import Topology

_COPIES_NBYTES = 1 << 30  # beyond this size of all copies, memory="auto" keeps their sum
_LOG = logging.getLogger("dance.gossip")


class GossipNode(Copyable):
    """One node of gossip on a graph, for use with your own transport.

    Per round call `encode`, exchange the packets and call `receive`; with an `Exchange`, deliver `messages`
    and `expected`. Public copies and encoded packets are on the device of ``theta``; `receive` takes packets
    of any device.

    Args:
        theta: The weights, a flat float32 CPU or CUDA tensor that is changed in place.
        topology: An undirected graph.
        position: This node's position in it.
        options: Codec, step size and further options.
        reference: The public copy that all nodes start from; None takes ``theta``, which must then be equal
            at all nodes.
        ids: The node ids of the positions, if they are not 0..n-1.

    Raises:
        ValueError: The graph is directed or not connected, or an argument does not fit the others.

    Example:
        >>> node = GossipNode(torch.zeros(1000), dance.topology.ring(4), 0)
        >>> sorted(node.encode())  # a packet for each peer
        [1, 3]
    """

    _attribute_factories: ClassVar = {"_packets": dict}  # a copy or a pickle starts without these buffers
    alarm = False
    """True if a guard asks for a smaller step: call `halve` at all nodes."""

    def __init__(
        self,
        theta: torch.Tensor,
        topology: Topology,
        position: int,
        options: GossipOptions | None = None,
        *,
        reference: torch.Tensor | None = None,
        ids: Sequence[int] | None = None,
    ) -> None:
        initial_copy = choose_initial_copy(theta, reference)
        if not topology.symmetric:
            raise ValueError(
                f"gossip: {topology} is directed, which does not preserve the mean of public copies; "
                "use a symmetric matrix or sequence"
            )
        self.topology = topology
        self.position = position
        self.ids = tuple(range(topology.num_nodes)) if ids is None else tuple(ids)
        if len(self.ids) != topology.num_nodes:
            raise ValueError(f"gossip: expected {topology.num_nodes} ids for {topology}, got {len(self.ids)}")
        self._fixed = topology.period == 1  # whether every round has the same graph
        all_neighbors = topology.distinct_neighbors(position)
        # This node's public copies: one on a fixed graph, one per edge of a sequence.
        self._own = {key: initial_copy.clone() for key in self._get_copy_keys(all_neighbors)}
        self.theta = theta
        self.options = GossipOptions() if options is None else options
        self.node = self.ids[position]
        self.round = 0
        self._codec = to_codec(self.options.codec)
        if self.options.step_size == "auto":
            self._full_step = default_step_size(self._codec, topology)
        else:
            self._full_step = float(self.options.step_size)
        self._backoff = 1.0  # a power of two: the product of all halvings
        self._guards = {key: DivergenceGuard() for key in self._own if self.options.guard}
        self._packets: dict[int, Packet] = {}  # kept to reuse their memory
        self._sent: dict[int, Packet] | None = None  # this round's packets by key; None between rounds
        self._theirs: Copies | Sums  # the public copies of its neighbours
        if self._should_keep_sums():
            self._theirs = Sums(initial_copy, position, topology.weights()[position])
        else:
            self._theirs = Copies(initial_copy, all_neighbors)

    @property
    def codec(self) -> Codec:
        """The codec of the next packet. May be set before any round, which changes an automatic step size."""
        return self._codec

    @codec.setter
    def codec(self, codec: Like) -> None:
        codec = to_codec(codec)
        if codec == self._codec:
            return
        self._codec = codec
        if self.options.step_size == "auto":
            self._full_step = default_step_size(codec, self.topology)
        for guard in self._guards.values():
            guard.reset()

    @property
    def step_size(self) -> float:
        """The current step size, after all halvings."""
        return self._full_step * self._backoff

    @property
    def halvings(self) -> int:
        """How often the step size was halved. Set it for a node that continues the run of another."""
        return round(-math.log2(self._backoff))

    @halvings.setter
    def halvings(self, halvings: int) -> None:
        self._backoff = 0.5**halvings

    def halve(self) -> None:
        """Halves the step size, also for codecs that are set later, and clears the alarm.

        Call it at all nodes in the same round, or the mean is not preserved.
        """
        self._backoff /= 2.0
        self.alarm = False
        for guard in self._guards.values():
            guard.reset()
        _LOG.warning(
            "node %d, %s: the distance to the public copy kept growing; the step size is halved to %.4g",
            self.node,
            self.options.key,
            self.step_size,
        )

    @property
    def reference(self) -> torch.Tensor:
        """The public copy theta_hat of this node, on a fixed graph."""
        if not self._fixed:
            raise ValueError(f"gossip: on {self.topology} every edge has its own copy; use sent_to")
        return self._own[self.position]

    def sent_to(self, peer: int) -> torch.Tensor:
        """Returns this node's public copy as ``peer`` (its id) holds it."""
        return self._own[self._get_copy_key(self.ids.index(peer))]

    def received_from(self, peer: int) -> torch.Tensor:
        """Returns the public copy of ``peer`` (its id); ValueError with memory="sum"."""
        if isinstance(self._theirs, Sums):
            raise ValueError("gossip: memory='sum' keeps no copies of other nodes; use memory='copies'")
        return self._theirs.vectors[self.ids.index(peer)]

    @property
    def keeps_sums(self) -> bool:
        """Whether this node keeps the weighted sum of its neighbours' public copies in place of each."""
        return isinstance(self._theirs, Sums)

    def rebuild_sum(self, copies: Mapping[int, Packet]) -> None:
        """Computes the weighted sum anew from the whole public ``copies`` of all neighbours, by id."""
        if not isinstance(self._theirs, Sums):
            raise ValueError("gossip: memory='copies' keeps no sum; write to received_from(peer) instead")
        packets = {self.ids.index(peer): packet for peer, packet in copies.items()}
        packets[self.position] = encode(self.reference, Uncompressed())
        self._theirs.add(packets, rebuild=True)

    def keep_packet(self, spare: Packet | None = None) -> Packet:
        """Returns the packet of `encode` on a fixed graph, and leaves it intact so that it can be resent.

        Call it before `receive`. The next round reuses the memory of ``spare`` instead.
        """
        if not self._fixed:
            raise ValueError(
                f"gossip: on {self.topology} every peer has its own packet; copy those of encode"
            )
        packet = self._require_sent_packets()[self.position]
        self._packets = {} if spare is None else {self.position: spare}
        return packet

    @property
    def peers(self) -> tuple[int, ...]:
        """The ids of the nodes to exchange packets with in this round."""
        return tuple(self.ids[neighbor] for neighbor in self._get_neighbors())

    def encode(self) -> dict[int, Packet]:
        """Returns the packet for each peer (its id) and adds its values to the public copy, in place.

        On a fixed graph all get the same packet. Its memory is reused in the next round. Raises
        NonFiniteError, with nothing changed, if theta is not finite.
        """
        if self._sent is not None:
            raise ValueError(f"gossip: round {self.round} is already sent; call receive before encode")
        check_finite(self.theta, self.node, self.options.nonfinite)
        neighbors = self._get_neighbors()
        self._sent = {key: self._encode_copy(key) for key in self._get_copy_keys(neighbors)}
        return {self.ids[neighbor]: self._sent[self._get_copy_key(neighbor)] for neighbor in neighbors}

    def receive(self, packets: Mapping[int, Packet]) -> None:
        """Decodes the packets of all `peers`, by id, and moves theta, in place. Ends the round."""
        sent_packets = self._require_sent_packets()
        self._check_packets(packets)
        neighbor_packets = {neighbor: packets[self.ids[neighbor]] for neighbor in self._get_neighbors()}
        if isinstance(self._theirs, Sums):
            self._theirs.add({**sent_packets, **neighbor_packets}, rebuild=self._is_rebuild_round())
        else:
            self._theirs.add(neighbor_packets)
        self._sent = None
        self._mix()
        self.round += 1

    def _require_sent_packets(self) -> dict[int, Packet]:
        """Returns this round's packets by key. Raises ValueError if `encode` has not been called yet."""
        if self._sent is None:
            raise ValueError(f"gossip: round {self.round} is not sent yet; call encode before receive")
        return self._sent

    def _check_packets(self, packets: Mapping[int, Packet]) -> None:
        """Raises ValueError unless there is exactly one packet per peer, of the size of theta."""
        if set(packets) != set(self.peers):
            raise ValueError(
                f"gossip: expected packets from nodes {list(self.peers)} in round {self.round}, "
                f"got {sorted(packets)}"
            )
        for peer, packet in packets.items():
            if packet.numel != self.theta.numel():
                raise ValueError(
                    f"gossip: expected {self.theta.numel()} elements from node {peer}, got {packet.numel}"
                )

    def messages(self, kind: str = "gossip") -> list[Message]:
        """Returns the packets of `encode` as messages for an `Exchange`."""
        return [
            Message(source=self.node, target=peer, kind=kind, packet=packet)
            for peer, packet in self.encode().items()
        ]

    def expected(self, kind: str = "gossip") -> list[Expected]:
        """Returns the messages that an `Exchange` must deliver for `receive`. Nodes may differ in codec."""
        shape = tuple(self.theta.shape)
        codec = Uncompressed() if self._is_rebuild_round() else None
        return [
            Expected(
                source=peer,
                target=self.node,
                kind=kind,
                shape=shape,
                codec=codec,
                round=self.round,
                device=self.theta.device,
            )
            for peer in self.peers
        ]

    def _should_keep_sums(self) -> bool:
        """Returns whether the option ``memory`` calls for a sum in place of a copy of each neighbour."""
        memory = self.options.memory
        if memory == "auto":
            # For the node with most neighbours: all nodes must choose the same, because all rebuild together.
            positions = range(self.topology.num_nodes)
            max_degree = max(len(self.topology.distinct_neighbors(position)) for position in positions)
            copies_nbytes = (1 + max_degree) * self.theta.nbytes
            return self._fixed and copies_nbytes > _COPIES_NBYTES
        if memory == "sum" and not self._fixed:
            raise ValueError(f"gossip: sums need a fixed graph, {self.topology} changes; use memory='copies'")
        return memory == "sum"

    def _get_neighbors(self) -> tuple[int, ...]:
        """Returns the positions of this round's neighbours."""
        return self.topology.neighbors(self.position, self.round)

    def _get_copy_key(self, neighbor: int) -> int:
        """Returns the key of this node's public copy at the position ``neighbor``."""
        return self.position if self._fixed else neighbor

    def _get_copy_keys(self, neighbors: Sequence[int]) -> Sequence[int]:
        """Returns the keys of this node's public copies at ``neighbors``, who share one on a fixed graph."""
        return (self.position,) if self._fixed else neighbors

    def _is_rebuild_round(self) -> bool:
        """Returns whether the nodes send their whole public copies in this round, to rebuild the sums."""
        interval = self.options.rebuild_every
        if not self.keeps_sums or interval == 0:
            return False
        return self.round > 0 and self.round % interval == 0

    def _encode_copy(self, key: int) -> Packet:
        """Returns this round's packet for the public copy ``key``: its change, or all of it for a rebuild."""
        reference = self._own[key]
        if key in self._guards:
            self._guards[key].probe(self.theta, reference)
        seed_key = self.options.key if self._fixed else f"{self.options.key}/{self.ids[key]}"
        seed = derive_seed(self.options.run_seed, self.round, self.node, seed_key, "gossip")
        if self._is_rebuild_round():
            # Restarting the copies from theta would make the codec "sign" diverge at its usual step size: the
            # remaining difference is then sparse, and is spread over a whole block.
            packet = encode(reference, Uncompressed(), seed=seed)
        else:
            spare = self._packets.get(key)
            out = spare if spare is not None and spare.codec == self.codec else None
            packet = encode_difference(
                self.theta, reference, self.codec, seed=seed, nonfinite=self.options.nonfinite, out=out
            )
            self._packets[key] = packet
        packet.round = self.round
        packet.sender = self.node
        return packet

    def _mix(self) -> None:
        """Moves theta towards the public copies of the neighbours of this round."""
        neighbors = self._get_neighbors()
        guards = [self._guards[key] for key in self._get_copy_keys(neighbors) if key in self._guards]
        old_samples = [guard.sample(self.theta) for guard in guards]
        if isinstance(self._theirs, Sums):
            self._theirs.mix(self.theta, self.reference, self.step_size)
        else:
            sent_copies = {neighbor: self._own[self._get_copy_key(neighbor)] for neighbor in neighbors}
            row = self.topology.weights(self.round)[self.position]
            self._theirs.mix(self.theta, sent_copies, row, self.step_size)
        for guard, old_sample in zip(guards, old_samples, strict=True):
            self.alarm |= guard.mixed(old_sample, self.theta)

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of everything but theta, which belongs to the caller."""
        if self._sent is not None:
            raise ValueError("gossip: a round is under way; save the state between receive and encode")
        state: dict[str, Any] = {
            "round": self.round,
            "codec": str(self._codec),
            "full_step": self._full_step,  # the step size before any halving
            "backoff": self._backoff,
            "alarm": self.alarm,
        }
        for key, guard in self._guards.items():
            for name, value in guard.state_dict().items():
                state[f"guard.{key}.{name}"] = value
        for name, vector in self._get_state_vectors().items():
            state[name] = vector.clone()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot; a round that was under way is dropped."""
        load_vectors(self._get_state_vectors(), state)
        self._codec = to_codec(state["codec"])
        self._full_step = float(state["full_step"])
        self._backoff = float(state["backoff"])
        self.alarm = bool(state["alarm"])
        for key, guard in self._guards.items():
            prefix = f"guard.{key}."
            guard_names = [name for name in state if name.startswith(prefix)]
            guard.load_state_dict({name.removeprefix(prefix): state[name] for name in guard_names})
        self.round = int(state["round"])
        self._sent = None
        self._packets.clear()

    def _get_state_vectors(self) -> dict[str, torch.Tensor]:
        """Returns the public copies of this node and of its neighbours, under their names in a snapshot."""
        vectors = {}
        for key, vector in self._own.items():
            vectors[f"sent.{self.ids[key]}"] = vector
        for key, vector in self._theirs.vectors.items():
            vectors[f"received.{self.ids[key]}"] = vector
        return vectors
