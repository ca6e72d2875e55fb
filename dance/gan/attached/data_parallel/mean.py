"""The mean of the sites' weights, which travel as compressed changes with error feedback.

Each *owner* adds up one shard of the changes, and sends the sum to all. It keeps the error of that sum in its
own residual, since its own change of the shard never travels. Frozen parameters are left out of the packets,
so they cost no traffic, and no codec's error reaches them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor

from dance.base.snapshot import unwrap_snapshot
from dance.codecs.coding import decode, encode, encode_feedback
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.devices.pcie import move_packet
from dance.errors import PeerError
from dance.gan.attached.base.codecs import MODEL
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.messages import Outcome
from dance.gan.attached.data_parallel.mixer import Change, Mixer
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.links.wire import unpack_packet

_MIN_PART_NUMEL = 2048  # of a parameter that is a part by itself
_MIN_SHARD_NUMEL = 1 << 14  # a message for fewer weights costs more CPU time than it saves on the link


@dataclass(frozen=True)
class _Shard:
    """A message with the weights of one shard. It has no packet if they are all frozen."""

    is_trained: list[bool]
    packet: Tensor | None


class Mean(Mixer):
    """The ranks own equal shards of the weights that move, so no link carries more than another.

    A *part* is a large parameter, or a run of small ones. It *moves* once any site has trained it.
    """

    is_mean = True

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup, links)
        self._part_sizes, self._parts = _join_small(self.sizes)
        self._is_moving = torch.zeros(len(self._part_sizes), dtype=torch.float32, device="cpu")
        self._residual = torch.zeros_like(self.vector)
        self._next_residual = self._residual  # of a round that may still fail
        self.shared = [self.vector, self._is_moving]

    def cut(self, nodes: Sequence[int]) -> dict[int, range]:
        """Returns the shard of each owner. Before the first round, all parts count as moving."""
        is_moving = self._is_moving.tolist() if self._is_moving.any() else [True] * len(self._part_sizes)
        sizes = [size if moves else 0 for size, moves in zip(self._part_sizes, is_moving, strict=True)]
        moving_ends = list(accumulate(sizes))
        part_ends = list(accumulate(self._part_sizes))
        owners = nodes[: max(1, moving_ends[-1] // _MIN_SHARD_NUMEL)]
        bounds = [0]
        for index in range(1, len(owners)):
            num_moving = moving_ends[-1] * index // len(owners)
            part = bisect_right(moving_ends, num_moving)
            bounds.append(part_ends[part] - (moving_ends[part] - num_moving))
        bounds.append(len(self.vector))
        return {owner: range(*ends) for owner, ends in zip(owners, pairwise(bounds), strict=True)}

    def send(self, change: Change, nodes: Sequence[int]) -> None:
        self._next_residual = self._residual.clone()
        for owner, shard in self.cut(nodes).items():
            if owner != self.links.node:
                self._send(change, shard, [owner])

    def receive(self, change: Change | None, outcome: Outcome, nodes: Sequence[int]) -> None:
        if change is None:
            self._next_residual = self._residual.clone()
        shards = self.cut(nodes)
        total = torch.zeros_like(self.vector)
        own_shard = shards.pop(self.links.node, None)
        is_trained: list[bool] = []
        if own_shard is not None:
            own_sum = self._add_up(change, outcome, own_shard)
            is_trained = own_sum.is_trained
            packet = self._send(own_sum, own_shard, [node for node in nodes if node != self.links.node])
            self._add(total, packet, self._list_spans(own_shard, is_trained))
        for owner, shard in shards.items():
            is_trained = self._receive(owner, shard, total)
        self.vector += total / len(outcome.shares)
        self._residual = self._next_residual
        self._is_moving[[part for part, trains in zip(self._parts, is_trained, strict=True) if trains]] = 1.0

    def _add_up(self, change: Change | None, outcome: Outcome, shard: range) -> Change:
        """Returns the weighted mean of the changes of ``shard``, times the number of sites."""
        total = torch.zeros_like(self.vector)
        flags = []
        shares = outcome.shares
        for site, share in shares.items():
            factor = share * len(shares)
            if change is not None and site == self.links.node:
                total[shard.start : shard.stop] += factor * change.values[shard.start : shard.stop]
                flags.append(change.is_trained)
            else:
                flags.append(self._receive(site, shard, total, factor))
        return Change(total, list(map(any, zip(*flags, strict=True))), outcome.step)

    def _send(self, change: Change, shard: range, peers: Sequence[int]) -> Packet | None:
        spans = self._list_spans(shard, change.is_trained)
        packet = self._encode(change, spans, peers) if spans else None
        data = None if packet is None else self.links.pack(packet, peers)
        self.links.send(dict.fromkeys(peers, _Shard(change.is_trained, data)), is_gossip=True)
        return packet

    def _encode(self, change: Change, spans: Sequence[slice], peers: Sequence[int]) -> Packet:
        values = torch.cat([change.values[span] for span in spans])
        codec = self.choose_codec(len(values), peers)
        seed = derive_seed(0, step=change.step, sender=self.links.node, key=str(spans[0].start), phase=MODEL)
        if not codec.bounded:
            return encode(values, codec, seed=seed)
        residuals = [self._next_residual[span] for span in spans]
        residual = torch.cat(residuals)
        packet = encode_feedback(values, residual, codec, seed=seed)
        for view, errors in zip(residuals, torch.split(residual, list(map(len, residuals))), strict=True):
            view.copy_(errors)
        return packet

    def _receive(self, peer: int, shard: range, total: Tensor, factor: float = 1.0) -> list[bool]:
        """Adds the next message of ``peer`` to ``total``, and returns which parameters it has."""
        message = self.links.receive(peer, _Shard, is_gossip=True)
        if len(message.is_trained) != len(self.sizes):
            raise PeerError(f"node {peer} sent an invalid message: it is of other networks")
        spans = self._list_spans(shard, message.is_trained)
        if spans and message.packet is None:
            raise PeerError(f"node {peer} sent an invalid message: it lacks its weights")
        packet = None if message.packet is None else unpack_packet(message.packet, _count(spans), peer)
        self._add(total, packet, spans, factor)
        return message.is_trained

    def _add(self, total: Tensor, packet: Packet | None, spans: Sequence[slice], factor: float = 1.0) -> None:
        if packet is None:
            return
        values = total.new_empty(_count(spans))
        decode(move_packet(packet, total.device), out=values)
        values *= factor
        views = [total[span] for span in spans]
        for view, piece in zip(views, torch.split(values, list(map(len, views))), strict=True):
            view.add_(piece)

    def _list_spans(self, shard: range, is_trained: Sequence[bool]) -> list[slice]:
        """Returns the runs of trained weights within ``shard``."""
        spans: list[slice] = []
        for (start, stop), trains in zip(pairwise([0, *accumulate(self.sizes)]), is_trained, strict=True):
            span = slice(max(start, shard.start), min(stop, shard.stop))
            if not trains or span.start >= span.stop:
                continue
            if spans and spans[-1].stop == span.start:
                span = slice(spans.pop().start, span.stop)
            spans.append(span)
        return spans

    def state_dict(self) -> dict[str, object]:
        return {"shared": {"weights": self.vector, "is_moving": self._is_moving}, "residual": self._residual}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        state = convert_mean(state, self._part_sizes)
        self.vector.copy_(state["shared"]["weights"])
        self._is_moving.copy_(state["shared"]["is_moving"])
        self._residual.copy_(state["residual"])


class HubMean(Mean):
    """The first rank owns all weights, so a site sends and receives them only once."""

    resumes_apart = True

    def cut(self, nodes: Sequence[int]) -> dict[int, range]:
        return {nodes[0]: range(len(self.vector))}


def _count(spans: Sequence[slice]) -> int:
    return sum(span.stop - span.start for span in spans)


def _join_small(sizes: Sequence[int]) -> tuple[list[int], list[int]]:
    """Returns the size of each part, and the part of each parameter."""
    part_sizes: list[int] = []
    parts = []
    follows_small = False
    for size in sizes:
        if size > 0:
            is_small = size < _MIN_PART_NUMEL
            if not (is_small and follows_small):
                part_sizes.append(0)
            part_sizes[-1] += size
            follows_small = is_small
        parts.append(max(len(part_sizes) - 1, 0))
    return part_sizes, parts


def convert_mean(state: Mapping[str, Any], part_sizes: Sequence[int]) -> Mapping[str, Any]:
    """Converts the state of a release up to 0.13, in which `LocalSGD` averaged the networks.

    Each part that had travelled had a residual; before 0.7 all had one.
    """
    if "local" not in state:
        return state
    feedback = unwrap_snapshot(state["local"])["feedback"]
    residuals = {} if feedback is None else unwrap_snapshot(feedback)["residuals"]
    residual = residuals.get("weights")
    if residual is None:
        residual = torch.zeros(sum(part_sizes), dtype=torch.float32, device="cpu")
        for index, part in enumerate(torch.split(residual, list(part_sizes))):
            part.copy_(residuals.get(f"weights_{index:05}", part))
    is_moving = torch.ones(len(part_sizes), dtype=torch.float32, device="cpu")
    return {"shared": {"is_moving": is_moving, **state["shared"]}, "residual": residual}
