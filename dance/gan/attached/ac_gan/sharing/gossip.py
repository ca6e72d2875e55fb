"""CHOCO gossip of the discriminators on a graph, one slice of their weights at a time.

A slice goes directly to the neighbours, so a G-Node without data never sees it. It is mixed some steps
later, when the neighbours' packets have had time to arrive, and is not sent again before that. Buffers stay
local. In the paper's order of steps all weights are one slice, for which the sites wait.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from dance.base.interrupts import defer_interrupt
from dance.codecs import Codec, Uncompressed
from dance.codecs.packet import Packet
from dance.distributed.devices.pcie import are_finite
from dance.gan.attached.ac_gan.protocol import Tuning
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.base import weights
from dance.gan.attached.base.codecs import GOSSIP_CODEC, LIMITS, WHOLE_CODEC
from dance.gan.attached.base.model_set import State
from dance.gan.attached.base.rules import DEFAULT_GOSSIP_EVERY
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.links.wire import unpack_packet
from dance.gossip import GossipOptions
from dance.gossip.node import GossipNode
from dance.gossip.step_size import default_step_size
from dance.topology import Topology

_KIND = "discriminator"
_MIN_SLICE_NUMEL = 8192  # a message for fewer weights costs more CPU time than it saves on the link


@dataclass(frozen=True)
class _Rows:
    """A part of a parameter, along its first dimension."""

    parameter: Tensor
    start: int
    stop: int

    def view(self) -> Tensor:
        return _view_rows(self.parameter)[self.start : self.stop]


class _Round(NamedTuple):
    """Slices that are on their way."""

    indices: list[int]
    due_step: int


class SlicedGossip(Sharing):
    """The gossip of one site, with a `GossipNode` for each slice.

    Unless the sites are in lock step it never waits for a neighbour, but stops sending while too many rounds
    are on their way.
    """

    _max_slices: ClassVar[int] = DEFAULT_GOSSIP_EVERY
    _max_step_size: ClassVar[float] = 1.0
    _coarsest_codec: ClassVar[Codec] = GOSSIP_CODEC  # of "auto"; all sites take its step size

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup, links)
        options = setup.options
        self._max_rounds = None if options.is_lock_step else options.max_lag + 2
        self._arrived: dict[int, deque[Tensor]] = defaultdict(deque)  # the unmixed slices of each neighbour
        self._slices = _divide(self._parameters, self._max_slices)
        self._graphs = options.graphs
        self._sites: list[int] = []
        self._peers: tuple[int, ...] = ()
        self._nodes: list[GossipNode] = []
        self._rounds: deque[_Round] = deque()
        self._num_sent = 0
        self._knows_copies = True

    def restart(self, sites: Sequence[int], *, are_equal: bool) -> None:
        """Forms a new graph of ``sites``. Unless their weights ``are_equal``, the first packets are whole."""
        self._sites = list(sites)
        self._rounds.clear()
        self._arrived.clear()
        self._num_sent = 0
        self._knows_copies = are_equal
        self._nodes = []
        if len(sites) > 1:
            graph = self._graphs.make(sites, "ring")
            self._nodes = [self._make_node(index, graph) for index in range(len(self._slices))]
        self._peers = self._nodes[0].peers if self._nodes else ()
        # Rank 0 may still become a site. Only on a ring does that give no other sites a new edge.
        others = tuple(site for site in sites if site != self._links.node)
        self.neighbours = self._peers if self._graphs.topology is None else others

    def _make_node(self, index: int, graph: Topology) -> GossipNode:
        step_size: float | str = "auto"  # which follows the codecs that the script's policy returns
        if _KIND not in self._links.codecs.policies:
            codec = self._links.codecs.fixed_codecs.get(_KIND, self._coarsest_codec)
            step_size = min(self._max_step_size, default_step_size(codec, graph))
        options = GossipOptions(step_size=step_size, guard=False, memory="copies", key=f"slice {index}")
        theta = weights.flatten(self._view(index))
        reference = theta if self._knows_copies else torch.zeros_like(theta)
        position = self._sites.index(self._links.node)
        return GossipNode(theta, graph, position, options, reference=reference, ids=self._sites)

    def send(self, step: int, tuning: Tuning, due_step: int) -> None:
        """Sends the slices of ``step``, so that all are sent once in the interval of ``tuning``."""
        num_slices = len(self._nodes)
        every = tuning.gossip_every
        num_due = (step + 1) * num_slices // every - step * num_slices // every
        num_free = num_slices - sum(len(round_.indices) for round_ in self._rounds)
        indices = [(self._num_sent + offset) % num_slices for offset in range(min(num_due, num_free))]
        if indices and len(self._rounds) != self._max_rounds:
            self._send_slices(indices, due_step, is_awaited=False)

    def _send_slices(self, indices: list[int], due_step: int, *, is_awaited: bool) -> None:
        numel = sum(len(self._nodes[index].theta) for index in indices)
        codec = self._links.choose_codec(_KIND, numel, self._peers, is_awaited=is_awaited)
        packets = [self._links.pack(self._encode(index, codec), self._peers) for index in indices]
        self._links.send(dict.fromkeys(self._peers, packets), is_gossip=True)
        self._rounds.append(_Round(indices, due_step))
        self._num_sent += len(indices)

    def _encode(self, index: int, codec: Codec) -> Packet:
        node = self._nodes[index]
        is_whole = node.round == 0 and not self._knows_copies and not isinstance(codec, Uncompressed)
        node.codec = WHOLE_CODEC if is_whole else codec
        is_frozen = node.round > 0 and not any(self.is_trained(x.parameter) for x in self._slices[index])
        # A slice without a change packs into a few bytes.
        theta = node.reference if is_frozen else weights.flatten(self._view(index))
        if not are_finite([theta]):
            self.repair()
            theta = weights.flatten(self._view(index))
        node.theta.copy_(theta)
        return node.encode()[self._peers[0]]

    def mix(self, step: float) -> None:
        """Waits for the neighbours' slices that are due by ``step``, and moves the weights towards them."""
        while self._rounds and self._rounds[0].due_step <= step:
            round_ = self._rounds[0]
            counts = [self._collect(peer, len(round_.indices)) for peer in self._peers]
            if min(counts) < len(round_.indices):
                return
            with defer_interrupt():
                for index in round_.indices:
                    self._mix_slice(index, {peer: self._arrived[peer].popleft() for peer in self._peers})
                self._rounds.popleft()

    def _collect(self, peer: int, count: int) -> int:
        """Reads until ``count`` slices of ``peer`` are here, and returns how many are. All keep one order."""
        slices = self._arrived[peer]
        while len(slices) < count and (self._max_rounds is None or self._links.has_gossip(peer)):
            slices.extend(self._links.receive(peer, list[Tensor], is_gossip=True))
        return len(slices)

    def _mix_slice(self, index: int, parts: Mapping[int, Tensor]) -> None:
        node = self._nodes[index]
        change = node.theta.zero_()  # mixing only adds to theta, and the script has trained since it was read
        node.receive({peer: unpack_packet(part, len(change), peer) for peer, part in parts.items()})
        pairs = weights.pair_with_parts(self._view(index), change)
        for rows, (view, part) in zip(self._slices[index], pairs, strict=True):
            if self.is_trained(rows.parameter):  # no codec's error may reach frozen weights
                view.add_(part.view(view.shape).to(view.device))

    def _view(self, index: int) -> list[Tensor]:
        return [rows.view() for rows in self._slices[index]]

    def state_dict(self) -> State | None:
        if self._max_rounds is not None:  # a round may be open
            return None
        return {
            "sites": list(self._sites),
            "nodes": [node.state_dict() for node in self._nodes],
            "num_sent": self._num_sent,
            "knows_copies": self._knows_copies,
            "trained": [parameter in self._stepped for parameter in self._parameters],
        }

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Resumes from a ``state`` of the same ring. Otherwise the public copies stay, and catch up."""
        if state is None or state.get("sites") != self._sites or "nodes" not in state:
            self._knows_copies = False
            return
        for node, node_state in zip(self._nodes, self._slice_anew(state["nodes"]), strict=True):
            node.load_state_dict(node_state)
        self._num_sent = state["num_sent"]
        self._knows_copies = state["knows_copies"]
        self._stepped = set(compress(self._parameters, state["trained"]))

    def _slice_anew(self, states: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Returns ``states`` for the present slices, since a run may gain or drop its pipeline."""
        if len(states) == len(self._nodes):
            return states
        sizes = [len(node.theta) for node in self._nodes]
        new_states = [dict(states[-1]) for _ in sizes]  # the last slice has had the fewest rounds
        for name in (name for name, value in states[-1].items() if isinstance(value, Tensor)):
            vector = torch.cat([state[name] for state in states])
            for state, part in zip(new_states, torch.split(vector, sizes), strict=True):
                state[name] = part
        return new_states


class GossipBeforeFeedback(SlicedGossip):
    """The paper's order: the feedback comes from a discriminator that knows of the other sites' last step."""

    _max_slices = 1
    _max_step_size = 0.5  # with one bit per weight, larger steps bring a ring together more slowly
    _coarsest_codec = LIMITS[_KIND].safe

    def send(self, step: int, tuning: Tuning, due_step: int) -> None:
        """Sends nothing between two steps."""

    def meets_in(self, step: int, tuning: Tuning) -> bool:
        return bool(self._nodes) and step % tuning.gossip_every == 0

    def exchange(self, tuning: Tuning) -> None:
        self._send_slices([0], due_step=0, is_awaited=True)
        self.mix(math.inf)


def _view_rows(parameter: Tensor) -> Tensor:
    return parameter.data if parameter.dim() > 0 else parameter.data.view(1)


def _divide(parameters: Sequence[Tensor], max_slices: int) -> list[list[_Rows]]:
    """Returns slices of about equal size."""
    numel = sum(parameter.numel() for parameter in parameters)
    num_slices = min(max(numel // _MIN_SLICE_NUMEL, 1), max_slices)
    slice_numel = math.ceil(numel / num_slices)
    slices: dict[int, list[_Rows]] = defaultdict(list)
    offset = 0
    for parameter in filter(Tensor.numel, parameters):
        num_rows = len(_view_rows(parameter))
        row_numel = parameter.numel() // num_rows
        start = 0
        while start < num_rows:
            index, filled_numel = divmod(offset, slice_numel)
            stop = min(num_rows, start + math.ceil((slice_numel - filled_numel) / row_numel))
            slices[index].append(_Rows(parameter, start, stop))
            offset += (stop - start) * row_numel
            start = stop
    return list(slices.values())
