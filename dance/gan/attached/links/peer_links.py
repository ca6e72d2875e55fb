"""Sends and receives the messages of the model parallel layout, compressed to suit the speed of each link.

Requests and replies pass between the sites and the G-Node, and the gossip of discriminators between sites.
Both share one link if rank 0 is also a site.

The last part of each message says whether it is gossip, and has a report: a new estimate of the opposite
direction's speed, which only its receiver can measure, or None. It also has a site's allowances for coarse
images, if they have changed.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from statistics import fmean, median
from typing import cast

import torch
from torch.distributed import ProcessGroup

from dance.base.interrupts import defer_interrupt
from dance.base.outbox import note_sent
from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.distributed.exchange import REQUEST_AND_REPLY, Cadence, Channels, Traffic
from dance.errors import PeerError
from dance.gan.attached.base.codecs import Codecs
from dance.gan.attached.base.role import MAIN_RANK, Progress
from dance.gan.attached.base.stats import LinkStats, RankStats
from dance.gan.attached.coding.columns import Leaf, decode_in_core
from dance.gan.attached.coding.encoder import Encoder, encode_messages
from dance.gan.attached.coding.headers import Encoding, refine_kind
from dance.gan.attached.coding.images import Shape
from dance.gan.attached.coding.matching import Allowance, AllowanceRow, Matcher, read_allowances
from dance.gan.attached.coding.tally import Tally
from dance.gan.attached.links import wire
from dance.gan.attached.links.controller import WINDOW_STEPS, Budget
from dance.gan.attached.links.link_rates import LinkRates
from dance.gan.common import trees

_SPARE_UNREAD = 5  # messages of a peer that are accepted beyond the window
_TIMED_STEPS = 9  # the duration of a step is the median of so many
_CHOICE_STEPS = 64  # a codec is chosen anew after so many steps, or when a receiver reports on its link
_LastPart = tuple[bool, list[float] | None, list[AllowanceRow] | None]


@dataclass(frozen=True)
class Part:
    """A nested ``value`` whose tensors are of one ``kind``; those of kind "" travel exactly."""

    value: object
    kind: str = ""


@dataclass(slots=True)
class _Draft:
    """A message whose tensors are not yet encoded."""

    outlines: list[wire.Outline]
    leaves: list[Leaf]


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
        self._assigned_codecs: dict[int, Mapping[str, Codec]] = {}  # by peer and kind
        self._device = torch.device(device)
        self.node = node
        self.codecs = codecs
        self.traffic = Traffic()  # counts by node and kind; all messages here count under the kind ""
        self.wait_s = 0.0
        self.awaited_peer: int | None = None
        """The peer for whose message a thread is waiting."""
        self._progress = progress
        self.rates = LinkRates(node)
        self.matcher = Matcher()
        self.tallies: dict[int, Tally] = defaultdict(Tally)
        self._encoders: dict[int, Encoder] = {}
        self._budgets: dict[int, Budget] = defaultdict(Budget)  # of the peers without assigned codecs
        self._budget_steps = 0
        self._sent_allowances: dict[Shape, Allowance] = {}
        self._last_codecs: dict[int, dict[str, Codec]] = defaultdict(dict)
        self._codec_by_kind: dict[str, Codec] = {}  # the last one, to any peer
        self._choices: dict[int, dict[tuple[str, int], Codec]] = defaultdict(dict)  # by peer, kind and size
        self._channels: Channels | None = None
        self._step_times_s: deque[float] = deque(maxlen=_TIMED_STEPS)
        self._step = -1  # the step that is being timed; -1 before the first
        self._step_began_s = 0.0
        self._wires: dict[int, wire.Wire] = defaultdict(wire.Wire)
        # Decoded messages that wait for `receive`, by peer.
        self._inbox: dict[int, deque[list[object]]] = defaultdict(deque)
        self._gossip_inbox: dict[int, deque[list[object]]] = defaultdict(deque)

    def connect(self, group: ProcessGroup, nodes: Sequence[int], peers: Iterable[int]) -> None:
        """Opens channels to ``peers`` in a new ``group``, whose members have the original ranks ``nodes``."""
        self._encoders = {peer: Encoder(peer, self.codecs, self.matcher.allowances) for peer in peers}
        self._channels = Channels(group, nodes, self._encoders, self.rates.meters, self._cadence)
        self._wires.clear()
        self._budgets.clear()
        self.rates.restart(self._encoders)
        self._sent_allowances = {}
        self._inbox.clear()
        self._gossip_inbox.clear()

    def follow(self, progress: Progress) -> None:
        """Times the steps of ``progress`` from now on."""
        self._progress = progress

    def close(self) -> None:
        if self._channels is not None:
            self._channels.close()
            self._channels = None

    def _require_channels(self) -> Channels:
        if self._channels is None:
            raise PeerError("attach: this rank has left the run, so it cannot reach the G-Node or its peers")
        return self._channels

    def choose_codec(self, kind: str, numel: int, peers: Sequence[int]) -> Codec:
        """Returns the codec for ``numel`` elements of ``kind`` that go to all of ``peers``."""
        self._time_step()
        step_s = median(self._step_times_s) if self._step_times_s else None
        reports = self.rates.reports
        estimates = {peer: reports[peer].assume() if peer in reports else None for peer in peers}
        codec = self.codecs.choose(kind, numel, estimates, self._step, step_s)
        self.record_codec(kind, codec, peers)
        return codec

    def assign_codecs(self, peer: int, codecs: Mapping[str, Codec], bits: float) -> None:
        """Sends to ``peer`` in these ``codecs``, by kind, and matched images in so many ``bits``."""
        if peer != self.node:
            self._assigned_codecs[peer] = codecs
            self._encoders[peer].bits = bits

    def get_clock_offset_s(self, peer: int) -> float | None:
        return self._require_channels().get_clock_offset_s(peer)

    def record_codec(self, kind: str, codec: Codec, peers: Iterable[int]) -> None:
        """Notes for the statistics that ``kind`` travels to ``peers`` in ``codec``."""
        for peer in peers:
            self._last_codecs[peer][kind] = codec
        self._codec_by_kind[kind] = codec

    def forget_codec(self, kind: str) -> None:
        """Notes for the statistics that ``kind`` no longer travels."""
        for codecs in (self._codec_by_kind, *self._last_codecs.values()):
            codecs.pop(kind, None)

    def _time_step(self) -> None:
        """Records the duration of a step and renews the budgets, if a new step has begun."""
        step = self._progress.step
        if step == self._step:
            return
        now_s = time.monotonic()
        if step > self._step >= 0:
            self._step_times_s.append((now_s - self._step_began_s) / (step - self._step))
            self._budget_steps += step - self._step
            if self._budget_steps >= WINDOW_STEPS:
                self._renew_budgets()
        if step // _CHOICE_STEPS != self._step // _CHOICE_STEPS:
            self._choices.clear()
        self._step = step
        self._step_began_s = now_s

    def _renew_budgets(self) -> None:
        for peer in self._encoders.keys() - self._assigned_codecs:
            load = self.tallies[peer].sent.divide(self._budget_steps)
            self.tallies[peer].restart_loads()
            budget = self._budgets[peer]
            budget.renew(self.rates.describe(peer, load, is_incoming=False), median(self._step_times_s))
            self._encoders[peer].bits = budget.bits
        self._budget_steps = 0

    def send(
        self, messages: Mapping[int, Sequence[Part]], *, saved_nbytes: int = 0, is_gossip: bool = False
    ) -> None:
        """Starts to send a message to each peer.

        ``saved_nbytes`` is for the statistics: the bytes that the caller's own compression has saved per
        message.
        """
        channels = self._require_channels()
        if not messages:
            return
        self._time_step()
        drafts = {}
        for peer, parts in messages.items():
            report = self.rates.make_report(peer, channels.get_speedup(peer))
            last_part = Part([is_gossip, report, self._list_new_allowances(peer)])
            drafts[peer] = self._draft(peer, [*parts, last_part])
        leaves = {self._encoders[peer]: draft.leaves for peer, draft in drafts.items()}
        contents = {}
        for peer, encodings in zip(drafts, encode_messages(leaves, self._step), strict=True):
            if self._device.type == "cpu" and not is_gossip:
                # "on_cpu" keeps a tensor off the receiver's accelerator. This rank has all its tensors on the
                # CPU, so their place says nothing about where the script wants them.
                for header, _ in encodings:
                    header["on_cpu"] = False
            self.tallies[peer].record(encodings)
            contents[peer] = (wire.describe(drafts[peer].outlines, encodings), encodings)
        packed_messages = {}
        for peer, (description, encodings) in contents.items():  # no message can be refused from here on
            payloads = [data for _, data in encodings]
            message = self._wires[peer].pack(description, payloads)
            tensors_nbytes = sum(leaf.tensor.nbytes for leaf in drafts[peer].leaves)
            raw_nbytes = len(message) - sum(map(len, payloads)) + tensors_nbytes + saved_nbytes
            self.traffic.sent(self.node, "", len(message), raw_nbytes)
            note_sent("gossip" if is_gossip else "requests", peer, len(message))
            if not is_gossip:
                self.tallies[peer].sent.add(len(message), encodings, self._encoders[peer].matched_shapes)
            packed_messages[peer] = message
        if MAIN_RANK in messages:
            self._sent_allowances = dict(self.matcher.allowances)
        channels.send(packed_messages)

    def receive(self, peer: int, *, is_gossip: bool = False) -> list[object]:
        """Returns the values of the next message of ``peer``. Raises PeerError if it is lost or invalid."""
        inbox = self._gossip_inbox[peer] if is_gossip else self._inbox[peer]
        while not inbox:
            self._read_messages([peer])
        return inbox.popleft()

    def wait_for_all(self, peers: Iterable[int]) -> None:
        """Waits for a message other than gossip from each of ``peers``, and decodes them together.

        Equal parts without tensors become one object, which the caller must not change.
        """
        while peers := [peer for peer in peers if not self._inbox[peer]]:
            self._read_messages(peers)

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
            self._read_messages(senders)
        return [peer for peer in peers if self._inbox[peer]]

    def poll(self, peer: int, deadline_s: float = 0.0) -> bool:
        """Returns whether a message other than gossip has arrived from ``peer`` by ``deadline_s``."""
        return bool(self.wait_for_any([peer], deadline_s))

    def has_gossip(self, peer: int) -> bool:
        """Returns whether gossip has arrived from ``peer``."""
        while not self._gossip_inbox[peer] and self._require_channels().has_arrived(peer):
            self._read_messages([peer])
        return bool(self._gossip_inbox[peer])

    def _read_messages(self, peers: Sequence[int]) -> None:
        """Waits for the next message of each peer, and puts it into the matching inbox."""
        channels = self._require_channels()
        messages = {}
        start_s = time.monotonic()
        try:
            for peer in peers:
                self.awaited_peer = peer
                messages[peer] = channels.receive(peer)
        finally:  # a lost peer or Ctrl-C must not discard the messages of the others
            self.awaited_peer = None
            self.wait_s += time.monotonic() - start_s
            with defer_interrupt():
                self._decode_messages(messages)

    def _decode_messages(self, messages: Mapping[int, memoryview]) -> None:
        """Delivers the valid messages, and then raises PeerError if there is another."""
        errors: dict[int, Exception] = {}
        parsed_messages = {}
        known_parts = wire.ParsedParts()
        arrivals = []
        for peer, data in messages.items():
            self.traffic.received(self.node, "", len(data), len(data))
            try:
                parsed_messages[peer] = self._wires[peer].parse(data, self._device, known_parts)
                arrivals.extend(parsed_messages[peer].arrivals)
            except wire.DECODING_ERRORS as error:
                errors[peer] = error
        successes = iter(decode_in_core(arrivals))
        for peer, message in parsed_messages.items():
            are_filled = list(islice(successes, len(message.arrivals)))
            try:
                self._deliver(peer, message, are_filled, len(messages[peer]))
            except wire.DECODING_ERRORS as error:
                errors[peer] = error
        if errors:
            peer = min(errors)
            raise PeerError(f"node {peer} sent an invalid message: {errors[peer]!r:.200}") from errors[peer]

    def _deliver(
        self, peer: int, message: wire.ParsedMessage, are_filled: Sequence[bool], nbytes: int
    ) -> None:
        leaves = message.finish_tensors(are_filled)
        values = message.build_values(leaves)
        is_gossip, report, allowances = cast(_LastPart, values.pop())  # or it raises a decoding error
        inbox = self._gossip_inbox[peer] if is_gossip else self._inbox[peer]
        if len(inbox) >= self._cadence.window + _SPARE_UNREAD:
            raise ValueError(f"it follows {len(inbox)} messages that were not expected")
        if report is not None:
            self.rates.read_report(peer, report)
            self._choices[peer].clear()
        if allowances is not None:
            self._encoders[peer].allow(read_allowances(allowances))
        if not is_gossip:
            encodings = [Encoding(header, data) for header, data, _ in message.arrivals]
            self.tallies[peer].record(encodings)
            self.tallies[peer].received.add(nbytes, encodings, self._encoders[peer].matched_shapes)
            self.matcher.record(leaves, encodings)
        inbox.append(values)

    def stats(self, nodes: tuple[int, ...]) -> RankStats:
        """Returns this rank's traffic and codecs, together with ``nodes``, the ranks that take part."""
        traffic = self.traffic.of()  # the sum of all counts
        links = {}
        for peer, codecs in sorted(self._last_codecs.items()):
            report = self.rates.reports.get(peer)
            links[peer] = LinkStats(
                mbps=None if report is None else report.estimate.rate_mbps,
                is_lower_bound=report is None or report.is_lower_bound,
                codecs={kind: str(codec) for kind, codec in codecs.items()},
                coding=dict(self.tallies[peer].by_kind),
            )
        live_links = {peer: link for peer, link in links.items() if peer in nodes}
        rates_mbps = {peer: link["mbps"] for peer, link in live_links.items() if link["mbps"]}
        bits = defaultdict(list)
        for link in live_links.values():
            for kind, coding in link["coding"].items():
                bits[kind].append(coding["bits_per_value"])
        return {
            "mbps": rates_mbps.get(MAIN_RANK, max(rates_mbps.values(), default=None)),
            "bits": {kind: fmean(values) for kind, values in bits.items()},
            "bytes_sent": traffic.sent_bytes,
            "bytes_received": traffic.received_bytes,
            "raw_bytes": traffic.raw_sent_bytes,
            "messages_sent": traffic.sent_messages,
            "wait_s": self.wait_s,
            "codecs": {kind: str(codec) for kind, codec in self._codec_by_kind.items()},
            "links": links,
            "nodes": nodes,
        }

    def _draft(self, peer: int, parts: Sequence[Part]) -> _Draft:
        """Splits a message into its structure and its tensors, and chooses one codec per kind."""
        outlines = []
        tensors_with_kinds = []
        numels: dict[str, int] = defaultdict(int)
        for part in parts:
            structure, part_tensors = trees.split(part.value)
            outlines.append(wire.Outline(structure, len(part_tensors)))
            for tensor in part_tensors:
                kind = refine_kind(tensor, part.kind)
                tensors_with_kinds.append((tensor, kind))
                numels[kind] += tensor.numel()
        if sum(numels.values()) > wire.MAX_NUMEL:
            raise ValueError(f"attach: a message has {sum(numels.values()):,} elements, the limit is 2^28")
        leaves = []
        for index, (tensor, kind) in enumerate(tensors_with_kinds):
            codec = self._recall_codec(peer, kind, numels[kind]) if kind else None
            seed = derive_seed(0, step=self._step, sender=self.node, key=f"{peer} {index}", phase=kind)
            leaves.append(Leaf(tensor, kind, codec, seed))
        return _Draft(outlines, leaves)

    def _recall_codec(self, peer: int, kind: str, numel: int) -> Codec:
        """Returns a recent result of `choose_codec`, which takes longer than encoding a small tensor."""
        if peer in self._assigned_codecs:
            codec = self._assigned_codecs[peer][kind]
            self.record_codec(kind, codec, [peer])
            return codec
        choices = self._choices[peer]
        if (kind, numel) not in choices:
            choices[kind, numel] = self.choose_codec(kind, numel, [peer])
        return choices[kind, numel]

    def _list_new_allowances(self, peer: int) -> list[AllowanceRow] | None:
        if peer != MAIN_RANK or self.matcher.allowances == self._sent_allowances:
            return None
        return [(shape, *allowance) for shape, allowance in self.matcher.allowances.items()]
