"""Two-way compressed gossip through a relay: two messages per node and round for any number of nodes.

    node:   q_i = C(theta_i - theta_hat_i);  theta_hat_i += q_i;  send q_i to the relay
    relay:  m = mean of theta_hat_i;  p = C(m - m_hat);  m_hat += p;  send p to all nodes
    node:   m_hat += p;  theta_i += step_size (m_hat - theta_hat_i)

Here C compresses a vector into a packet. The relay knows only the public copy theta_hat_i of node i, and the
nodes know only m_hat (``relayed``) of the mean m.

A node's own weights never take a quantised value, they are only pulled towards the consensus. The mean of
theta moves by step_size (m_hat - m) per round and is preserved otherwise. For that the relay keeps the public
copy of every node: rounding errors of a running sum m += mean of q_i would accumulate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from dance.codecs import codec as to_codec
from dance.codecs.coding import mix
from dance.codecs.packet import Packet
from dance.distributed.engine.pieces import divide_exactly
from dance.gossip.node import NodeBase
from dance.gossip.step_size import GossipOptions, default_step_size
from dance.gossip.vectors import (
    Copies,
    add_packet,
    choose_initial_copy,
    encode_change,
    list_chunks,
    load_vectors,
)


class HubNode(NodeBase):
    """One node of gossip through a `HubRelay`. Per round call `encode`, exchange the packets, call `receive`.

    Args:
        theta: The weights, a flat float32 CPU or CUDA tensor that is changed in place.
        node: This node's id.
        options: ``memory`` and ``rebuild_every`` have no effect.
        reference: As for `GossipNode`; the relay starts from it too.

    Raises:
        ValueError: ``theta`` or ``reference`` is not such a tensor.

    Example:
        >>> node = HubNode(torch.zeros(1000), 1)
    """

    def __init__(
        self,
        theta: torch.Tensor,
        node: int,
        options: GossipOptions | None = None,
        *,
        reference: torch.Tensor | None = None,
    ) -> None:
        initial_copy = choose_initial_copy(theta, reference)
        if options is None:
            options = GossipOptions()
        super().__init__(theta, options, node, default_step_size, keys=(node,))
        self.reference = initial_copy.clone()
        self.relayed = initial_copy.clone()  # m_hat, equal at all nodes

    def encode(self) -> Packet:
        """Returns the packet for the relay and adds its values to the public copy, in place.

        Raises NonFiniteError, with nothing changed, if theta is not finite.
        """
        self._check_unsent()
        packet = self._encode_change(self.node, self.reference)
        self._sent = {self.node: packet}
        return packet

    def receive(self, packet: Packet) -> None:
        """Decodes the relay's packet and moves theta, in place. Ends the round."""
        self._require_sent_packets()
        add_packet(self.relayed, packet)
        with self._guard_mix((self.node,)):
            mix(self.theta, self.relayed, self.reference, self.step_size)
        self._sent = None
        self.round += 1

    def _get_state_vectors(self) -> dict[str, torch.Tensor]:
        """Returns theta_hat and m_hat, under their names in a snapshot."""
        return {"reference": self.reference, "relayed": self.relayed}


class HubRelay:
    """The hub, with a copy of each node. Per round call `receive` with all their packets, then `encode`.

    Args:
        reference: The public copy that all nodes start from.
        node: The id of the node that runs the relay.
        num_nodes: Number of nodes that gossip.
        options: Codec and seeds of the relay's packets.

    Raises:
        ValueError: ``reference`` is not a flat float32 CPU or CUDA tensor, or ``num_nodes`` is below 1.

    Example:
        >>> relay = HubRelay(torch.zeros(1000), 0, num_nodes=4)
    """

    def __init__(
        self, reference: torch.Tensor, node: int, num_nodes: int, options: GossipOptions | None = None
    ) -> None:
        initial_copy = choose_initial_copy(reference)
        if num_nodes < 1:
            raise ValueError(f"gossip: expected at least 1 node at the hub, got {num_nodes}")
        self.options = GossipOptions() if options is None else options
        self.node = node
        self.num_nodes = num_nodes
        self.round = 0
        self.copies = Copies(initial_copy, range(num_nodes))  # theta_hat of each node, in their order
        self.mean = initial_copy.clone()  # m
        self.relayed = initial_copy.clone()  # m_hat
        self.codec = to_codec(self.options.codec)  # may be set before any round
        self._packet: Packet | None = None  # kept to reuse its memory
        self._received = False  # True between `receive` and `encode`

    def receive(self, packets: Sequence[Packet]) -> None:
        """Decodes the packets of all nodes, in the order of the nodes."""
        if self._received:
            raise ValueError(f"gossip: the relay has round {self.round} already; call encode before receive")
        if len(packets) != self.num_nodes:
            raise ValueError(f"gossip: expected packets of {self.num_nodes} nodes, got {len(packets)}")
        self.copies.add(dict(enumerate(packets)))
        self._update_mean()
        self._received = True

    def _update_mean(self) -> None:
        """Sets m to the mean of the public copies.

        The sum is in float64, so that the mean of equal copies is that copy: nodes that agree must not move.
        """
        first_copy, *other_copies = self.copies.vectors.values()
        for chunk in list_chunks(self.mean):
            total = first_copy[chunk].double()
            for copy in other_copies:
                total.add_(copy[chunk])
            divide_exactly(total, self.num_nodes)
            self.mean[chunk] = total

    def encode(self) -> Packet:
        """Returns the packet for all nodes. Ends the round."""
        if not self._received:
            raise ValueError(f"gossip: round {self.round} has no packets yet; call receive before encode")
        self._packet = encode_change(
            self.mean,
            self.relayed,
            self.codec,
            self.options,
            round_=self.round,
            sender=self.node,
            suffix="/relay",
            out=self._packet,
        )
        self._received = False
        self.round += 1
        return self._packet

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of the round, the codec and all copies. Call it between two rounds."""
        if self._received:
            raise ValueError("gossip: a round is under way; save the state between encode and receive")
        vectors = {name: vector.clone() for name, vector in self._get_state_vectors().items()}
        return {"round": self.round, "codec": str(self.codec), **vectors}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot; a round that was under way is dropped."""
        load_vectors(self._get_state_vectors(), state)
        self.round = int(state["round"])
        self.codec = to_codec(state["codec"])
        self._received = False
        self._packet = None

    def _get_state_vectors(self) -> dict[str, torch.Tensor]:
        """Returns the nodes' public copies and m_hat, under their names in a snapshot."""
        copies = {f"received.{position}": vector for position, vector in self.copies.vectors.items()}
        return {**copies, "relayed": self.relayed}
