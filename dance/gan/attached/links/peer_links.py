"""Sends and receives the messages of a GAN, compressed to suit the speed of each link.

Requests and replies pass between the sites and the G-Node, and the gossip of discriminators between sites.
Both share one link if rank 0 is also a site.

Beside its value each message says whether it is gossip, and has a report: a new estimate of the opposite
direction's speed, which only its receiver can measure, or None. It also has a site's allowances for coarse
images, if they have changed.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from dance.base.interrupts import defer_interrupt
from dance.base.outbox import note_sent
from dance.base.records import convert
from dance.codecs import Codec
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.devices.pcie import Downloads
from dance.distributed.exchange import REQUEST_AND_REPLY, Cadence, Channels, Count
from dance.errors import PeerError, blame_sender
from dance.gan.attached.base.codecs import MODEL, Codecs, check_gossip_codec
from dance.gan.attached.base.role import MAIN_RANK, Progress
from dance.gan.attached.coding.columns import Leaf
from dance.gan.attached.coding.encoder import Encoder, encode_messages
from dance.gan.attached.coding.headers import refine_kind
from dance.gan.attached.coding.images import Shape
from dance.gan.attached.coding.matching import Allowance, Matcher, read_allowances
from dance.gan.attached.coding.tally import Tally
from dance.gan.attached.links import wire
from dance.gan.attached.links.link_rates import LinkRates
from dance.gan.attached.links.policy import Adaptive
from dance.gan.common import trees
from dance.policy.base import Send, ask

_SPARE_UNREAD = 5  # messages of a peer that are accepted beyond the window
WEIGHTS_SHARE = 0.03  # of the time between two rounds, for which weights may occupy a link


class Links:
    """The links of ``node`` to its peers, with their meters and counts, which outlast a process group.

    Tensors arrive on ``device``, that of the generator, unless the sender kept them off its accelerator.
    """

    def __init__(
        self,
        node: int,
        codecs: Codecs,
        progress: Progress,
        device: torch.device | str = "cpu",
        cadence: Cadence = REQUEST_AND_REPLY,
    ) -> None:
        self._cadence = cadence
        self._device = torch.device(device)
        self.node = node
        self.codecs = codecs
        self.budgets_s: dict[int, float | None] = {}
        """By peer, the seconds for which each value of its messages may occupy the link."""
        self._policy = Adaptive()
        self._count = Count()
        self.wait_s = 0.0
        self.awaited_peer: int | None = None
        """The peer for whose message a thread is waiting."""
        self.progress = progress
        self.rates = LinkRates(node)
        self.matcher = Matcher()
        self.tallies: dict[int, Tally] = defaultdict(Tally)
        self._saved_nbytes = Counter[int]()  # by peer, through the packets of its next message
        self._encoders: dict[int, Encoder] = {}
        self._sent_allowances: dict[Shape, Allowance] = {}
        self._channels: Channels | None = None
        self._round_starts_s: dict[int, float] = {}  # of the last two steps in which weights were awaited
        self._wires: dict[int, wire.Wire] = defaultdict(wire.Wire)
        # Decoded messages that wait for `receive`, by peer.
        self._inbox: dict[int, deque[object]] = defaultdict(deque)
        self._gossip_inbox: dict[int, deque[object]] = defaultdict(deque)

    def connect(self, group: ProcessGroup, nodes: Sequence[int], peers: Iterable[int]) -> None:
        """Opens channels to ``peers`` in a new ``group``, whose members have the original ranks ``nodes``."""
        self._encoders = {peer: Encoder(peer, self.matcher.allowances) for peer in peers}
        self._channels = Channels(group, nodes, self._encoders, self.rates.meters, self._cadence)
        self._wires.clear()
        self.rates.restart(self._encoders)
        self._sent_allowances = {}
        self._inbox.clear()
        self._gossip_inbox.clear()

    def close(self) -> None:
        if self._channels is not None:
            self._channels.close()
            self._channels = None

    def _require_channels(self) -> Channels:
        if self._channels is None:
            raise PeerError("attach: this rank has left the run, so it cannot reach the G-Node or its peers")
        return self._channels

    def choose_codec(self, kind: str, numel: int, peers: Sequence[int], *, is_awaited: bool = True) -> Codec:
        """Returns the codec for ``numel`` weights that the caller encodes, and sends to all of ``peers``.

        If the steps wait for them, their budget is a share of the time since the last round.
        """
        codec = self._ask_policy(
            kind, numel, peers, self._find_weights_budget_s(peers) if is_awaited else None
        )
        if kind == "discriminator":
            check_gossip_codec(codec)
        for peer in peers:
            self.tallies[peer].codecs[kind] = codec
        return codec

    def _find_weights_budget_s(self, peers: Sequence[int]) -> float:
        self._round_starts_s.setdefault(self.progress.step, time.monotonic())
        self._round_starts_s = dict(list(self._round_starts_s.items())[-2:])
        round_s = max(self._round_starts_s.values()) - min(self._round_starts_s.values())
        reports = [report for peer, report in self.rates.outgoing.items() if peer in peers]
        speedup = min((report.assumed_mbps / report.estimate.rate_mbps for report in reports), default=1.0)
        return speedup * WEIGHTS_SHARE * round_s

    def _ask_policy(self, kind: str, numel: int, peers: Sequence[int], budget_s: float | None) -> Codec:
        if kind in self.codecs.fixed_codecs:
            return self.codecs.fixed_codecs[kind]
        estimates = [self.rates.outgoing[peer].estimate for peer in peers if peer in self.rates.outgoing]
        send = Send(
            kind=kind,
            round=self.progress.step + 1,
            numel=numel,
            target=" ".join(map(str, peers)),
            links=estimates if len(estimates) == len(peers) else (),
            budget_s=budget_s,
            feedback=kind in ("discriminator", MODEL),
        )
        return ask(self.codecs.policies.get(kind, self._policy), send)

    def get_clock_offset_s(self, peer: int) -> float | None:
        return self._require_channels().get_clock_offset_s(peer)

    def pack(self, packet: Packet, peers: Iterable[int]) -> Tensor:
        """Returns a packet of weights as a tensor for the next message to each of ``peers``."""
        data = wire.pack_bytes(Downloads([packet]).get_packet(packet).to_bytes())
        self._saved_nbytes.update(dict.fromkeys(peers, torch.float32.itemsize * packet.numel - len(data)))
        return data

    def send(
        self, messages: Mapping[int, object], kinds: Mapping[Tensor, str] = {}, *, is_gossip: bool = False
    ) -> None:
        """Starts to send a nested value to each peer. Tensors that are not in ``kinds`` travel exactly."""
        channels = self._require_channels()
        if not messages:
            return
        structures = {}
        leaves = {}
        for peer, value in messages.items():
            report = self.rates.make_report(peer, channels.get_speedup(peer))
            envelope = [wire.to_values(value), is_gossip, report, self._list_new_allowances(peer)]
            structures[peer], own_tensors = trees.split(envelope)
            leaves[peer] = self._choose_codecs(peer, own_tensors, kinds)
        tensors = encode_messages({self._encoders[peer]: leaves[peer] for peer in leaves}, self.progress.step)
        contents = {}
        for peer, encodings in zip(messages, tensors, strict=True):
            if self._device.type == "cpu" and not is_gossip:
                # "on_cpu" keeps a tensor off the receiver's accelerator. This rank has all its tensors on the
                # CPU, so their place says nothing about where the script wants them.
                for header, _ in encodings:
                    header["on_cpu"] = False
            contents[peer] = (wire.describe(structures[peer], encodings), encodings)
        packed_messages = {}
        for peer, (description, encodings) in contents.items():  # no message can be refused from here on
            payloads = [data for _, data in encodings]
            message = self._wires[peer].pack(description, payloads)
            saved_tensor_nbytes = sum(leaf.tensor.nbytes for leaf in leaves[peer]) - sum(map(len, payloads))
            self._count.sent_messages += 1
            self._count.sent_bytes += len(message)
            raw_nbytes = len(message) + saved_tensor_nbytes + self._saved_nbytes.pop(peer, 0)
            self._count.raw_sent_bytes += raw_nbytes
            note_sent("gossip" if is_gossip else "requests", peer, len(message), raw_nbytes)
            tally = self.tallies[peer]
            tally.record(encodings, {leaf.kind: leaf.codec for leaf in leaves[peer] if leaf.codec})
            if not is_gossip:
                tally.sent.add(len(message), encodings, self._encoders[peer].matched_shapes)
            packed_messages[peer] = message
        if MAIN_RANK in messages:
            self._sent_allowances = dict(self.matcher.allowances)
        channels.send(packed_messages)

    def receive[T](self, peer: int, value_type: type[T], *, is_gossip: bool = False) -> T:
        """Returns the next message of ``peer``. Raises PeerError if it is lost or invalid."""
        inbox = self._gossip_inbox[peer] if is_gossip else self._inbox[peer]
        while not inbox:
            self._read(peer)
        with blame_sender(peer):
            return convert(inbox.popleft(), value_type)

    def wait_for_all(self, peers: Iterable[int]) -> None:
        """Waits for a message other than gossip from each of ``peers``."""
        for peer in peers:
            while not self._inbox[peer]:
                self._read(peer)

    def wait_for_any(self, peers: Iterable[int], deadline_s: float = math.inf) -> list[int]:
        """Returns those of ``peers`` that have a message other than gossip, as soon as there is one.

        The result is empty if `time.monotonic` passes ``deadline_s`` first.
        """
        peers = list(peers)
        while silent_peers := [peer for peer in peers if not self._inbox[peer]]:
            if len(silent_peers) < len(peers):
                deadline_s = 0.0
            start_s = time.monotonic()
            senders = self._require_channels().wait_for_any(silent_peers, deadline_s)
            if deadline_s > start_s:
                self.wait_s += time.monotonic() - start_s
            if not senders:
                break
            for sender in senders:
                self._read(sender)
        return [peer for peer in peers if self._inbox[peer]]

    def has_gossip(self, peer: int) -> bool:
        """Returns whether gossip has arrived from ``peer``."""
        while not self._gossip_inbox[peer] and self._require_channels().has_arrived(peer):
            self._read(peer)
        return bool(self._gossip_inbox[peer])

    def _read(self, peer: int) -> None:
        """Waits for the next message of ``peer``, and puts it into the matching inbox."""
        start_s = time.monotonic()
        self.awaited_peer = peer
        try:
            message = self._require_channels().receive(peer)
        finally:
            self.awaited_peer = None
            self.wait_s += time.monotonic() - start_s
        try:
            with defer_interrupt():  # Ctrl-C must not discard it
                self._deliver(peer, message)
        except wire.DECODING_ERRORS as error:
            raise PeerError(f"node {peer} sent an invalid message: {error!r:.300}") from error

    def _deliver(self, peer: int, message: memoryview) -> None:
        self._count.received_bytes += len(message)
        envelope, encodings, tensors = self._wires[peer].unpack(message, self._device)
        value, is_gossip, report, allowances = envelope  # or it raises a decoding error
        inbox = self._gossip_inbox[peer] if is_gossip else self._inbox[peer]
        if len(inbox) >= self._cadence.window + _SPARE_UNREAD:
            raise ValueError(f"it follows {len(inbox)} messages that were not expected")
        if report is not None:
            self.rates.read_report(peer, report)
        if allowances is not None:
            self._encoders[peer].allow(read_allowances(allowances))
        if not is_gossip:
            self.tallies[peer].record(encodings, {})
            self.tallies[peer].received.add(len(message), encodings, self._encoders[peer].matched_shapes)
            self.matcher.record(tensors, encodings)
        inbox.append(value)

    def stats(self, nodes: tuple[int, ...]) -> dict[str, Any]:
        """Returns this rank's traffic and codecs, together with ``nodes``, the ranks that take part."""
        links = {peer: self._describe_link(peer) for peer in sorted(self.tallies) if peer != self.node}
        live_links = [link for peer, link in links.items() if peer in nodes]
        return {
            "bytes_sent": self._count.sent_bytes,
            "bytes_received": self._count.received_bytes,
            "raw_bytes": self._count.raw_sent_bytes,
            "messages_sent": self._count.sent_messages,
            "wait_s": self.wait_s,
            "codecs": {kind: name for link in live_links for kind, name in link["codecs"].items()},
            "links": links,
            "nodes": nodes,
        }

    def _describe_link(self, peer: int) -> dict[str, Any]:
        report = self.rates.outgoing.get(peer)
        return {
            "mbps": None if report is None else report.estimate.rate_mbps,
            "is_lower_bound": report is None or report.is_lower_bound,  # the link may be much faster
            "codecs": {kind: str(codec) for kind, codec in dict(self.tallies[peer].codecs).items()},
            "coding": dict(self.tallies[peer].by_kind),
        }

    def _choose_codecs(self, peer: int, tensors: Sequence[Tensor], kinds: Mapping[Tensor, str]) -> list[Leaf]:
        """Chooses one codec for each kind of the tensors of a message."""
        tensors_with_kinds = [(tensor, refine_kind(tensor, kinds.get(tensor, ""))) for tensor in tensors]
        numels: dict[str, int] = defaultdict(int)
        for tensor, kind in tensors_with_kinds:
            numels[kind] += tensor.numel()
        if sum(numels.values()) > wire.MAX_NUMEL:
            raise ValueError(f"attach: a message has {sum(numels.values()):,} elements, the limit is 2^28")
        numels.pop("", None)
        value_s = self.budgets_s.get(peer)
        codecs = {
            kind: self._ask_policy(kind, numel, [peer], None if value_s is None else numel * value_s)
            for kind, numel in numels.items()
        }
        leaves = []
        counts: dict[str, int] = defaultdict(int)  # so that no seed depends on what else the message has
        for tensor, kind in tensors_with_kinds:
            key = f"{peer} {counts[kind]}"
            counts[kind] += 1
            seed = derive_seed(0, step=self.progress.step, sender=self.node, key=key, phase=kind)
            leaves.append(Leaf(tensor, kind, codecs.get(kind), seed))
        return leaves

    def _list_new_allowances(self, peer: int) -> object:
        if peer != MAIN_RANK or self.matcher.allowances == self._sent_allowances:
            return None
        return [(shape, tuple(allowance)) for shape, allowance in self.matcher.allowances.items()]
