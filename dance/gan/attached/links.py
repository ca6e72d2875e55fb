"""Sends and receives the messages of the model parallel layout, compressed to suit the speed of each link.

Requests and replies pass between the sites (the ranks with data) and the G-Node (rank 0, with the generator).
Gossip, the exchange of discriminators, passes between sites. Both share one link if rank 0 is also a site.

A message is the length of its description, the description as compressed JSON, and the bytes of its tensors.
The description is a list of:

1. the structure of each `Part`, without its tensors;
2. an `_Entry` for each tensor;
3. the report: the estimated speed of the opposite direction, which only its receiver can measure;
4. the string "gossip", only if the message is gossip.

The kind of a tensor, such as "sample" or "feedback", limits how coarse its codec (compression format) may be.
"""

from __future__ import annotations

import json
import math
import time
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, fields
from statistics import median

import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from dance.bandwidth import LinkEstimate
from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Channels, Meters, Traffic
from dance.errors import PeerError
from dance.gan.attached import tensors, trees
from dance.gan.attached.codecs import Codecs
from dance.gan.attached.role import Progress
from dance.gan.attached.stats import LinkStats, RankStats

MAX_DESCRIPTION_NBYTES = 1 << 20
MAX_NUMEL = 1 << 28
_MAX_UNREAD = 8
_POLL_S = 0.001
_LENGTH_NBYTES = 4
_FIRST_DICTIONARY = b" "
_TIMED_STEPS = 9  # the duration of a step is the median of so many
_DECODING_ERRORS = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    RuntimeError,
    StopIteration,
    OverflowError,
    zlib.error,
)


@dataclass(frozen=True)
class Part:
    """A nested ``value`` whose tensors are of one ``kind``; those of kind "" travel exactly."""

    value: object
    kind: str = ""


class _Entry(tensors.Header):
    """A tensor in the description of a message."""

    nbytes: int


class Links:
    """The links of ``node`` to its peers, with their meters and counts, which outlast a process group.

    Tensors arrive on ``device``, that of the generator, unless the sender kept them off its accelerator.
    """

    def __init__(
        self, node: int, codecs: Codecs, progress: Progress, device: torch.device | str = "cpu"
    ) -> None:
        self._device = torch.device(device)
        self.node = node
        self.codecs = codecs
        self.traffic = Traffic()  # counts by node and kind; all messages here count under the kind ""
        self.wait_s = 0.0
        self._progress = progress
        self._meters = Meters()
        self._estimates: dict[int, LinkEstimate] = {}  # of outgoing links, by their receivers
        self._last_codecs: dict[int, dict[str, str]] = {}
        self._channels: Channels | None = None
        self._step_times_s: deque[float] = deque(maxlen=_TIMED_STEPS)
        self._step = -1  # the step that is being timed; -1 before the first
        self._step_began_s = 0.0
        # The last description in each direction is the dictionary that compresses the next one.
        self._send_dictionaries: dict[int, bytes] = {}
        self._receive_dictionaries: dict[int, bytes] = {}
        # Decoded messages that wait for `receive`, by peer.
        self._inbox: dict[int, deque[list[object]]] = defaultdict(deque)
        self._gossip_inbox: dict[int, deque[list[object]]] = defaultdict(deque)

    def connect(self, group: ProcessGroup, nodes: Sequence[int], peers: Iterable[int]) -> None:
        """Opens channels to ``peers`` in a new ``group``, whose members have the original ranks ``nodes``."""
        self._channels = Channels(group, nodes, peers, self._meters)
        self._send_dictionaries = {}
        self._receive_dictionaries = {}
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

    def choose_codec(self, kind: str, numel: int, peers: Sequence[int]) -> Codec:
        """Returns the codec for ``numel`` elements of ``kind`` that go to all of ``peers``."""
        self._time_step()
        step_s = median(self._step_times_s) if self._step_times_s else None
        estimates = {peer: self._estimates.get(peer) for peer in peers}
        codec = self.codecs.choose(kind, numel, estimates, self._step, step_s)
        for peer in peers:
            self._last_codecs.setdefault(peer, {})[kind] = str(codec)
        return codec

    def _time_step(self) -> None:
        """Records the duration of a step, if a new one has begun."""
        step = self._progress.step
        if step == self._step:
            return
        now_s = time.monotonic()
        if step > self._step >= 0:
            self._step_times_s.append((now_s - self._step_began_s) / (step - self._step))
        self._step = step
        self._step_began_s = now_s

    def send(
        self, messages: Mapping[int, Sequence[Part]], *, saved_nbytes: int = 0, is_gossip: bool = False
    ) -> None:
        """Starts to send a message to each peer.

        ``saved_nbytes`` is for the statistics: the bytes that the caller's own compression has saved per
        message.
        """
        channels = self._require_channels()
        payloads = {
            peer: self._pack(peer, parts, saved_nbytes, is_gossip) for peer, parts in messages.items()
        }
        channels.send(payloads)

    def receive(self, peer: int, *, is_gossip: bool = False) -> list[object]:
        """Returns the values of the next message of ``peer``. Raises PeerError if it is lost or invalid."""
        inbox = self._gossip_inbox[peer] if is_gossip else self._inbox[peer]
        while not inbox:
            self._read_message(peer)
        return inbox.popleft()

    def poll(self, peer: int, deadline_s: float = 0.0) -> bool:
        """Returns whether a message other than gossip has arrived from ``peer`` by ``deadline_s``."""
        while not self._inbox[peer]:
            now_s = time.monotonic()
            if self._require_channels().has_arrived(peer):
                self._read_message(peer)
            elif now_s >= deadline_s:
                return False
            else:
                time.sleep(_POLL_S)
                self.wait_s += time.monotonic() - now_s
        return True

    def _read_message(self, peer: int) -> None:
        """Waits for the next message of ``peer``, decodes it, and puts it into the matching inbox."""
        start_s = time.monotonic()
        try:
            data = self._require_channels().receive(peer)
        finally:
            self.wait_s += time.monotonic() - start_s
        self.traffic.received(self.node, "", len(data), len(data))
        try:
            values, is_gossip = self._unpack(peer, data)
        except _DECODING_ERRORS as error:
            raise PeerError(f"node {peer} sent an invalid message: {error!r:.200}") from error
        inbox = self._gossip_inbox[peer] if is_gossip else self._inbox[peer]
        if len(inbox) >= _MAX_UNREAD:
            raise PeerError(f"node {peer} sent {_MAX_UNREAD} messages that were not expected")
        inbox.append(values)

    def stats(self, nodes: tuple[int, ...]) -> RankStats:
        """Returns this rank's traffic and codecs, together with ``nodes``, the ranks that take part."""
        traffic = self.traffic.of()  # the sum of all counts
        links = {}
        for peer, codecs in sorted(self._last_codecs.items()):
            estimate = self._estimates.get(peer)
            mbps = estimate.rate_mbps if estimate else None
            links[peer] = LinkStats(mbps=mbps, codecs=dict(codecs))
        codec_by_kind = {}
        for codecs in self._last_codecs.values():
            codec_by_kind.update(codecs)
        return {
            "bytes_sent": traffic.sent_bytes,
            "bytes_received": traffic.received_bytes,
            "raw_bytes": traffic.raw_sent_bytes,
            "messages_sent": traffic.sent_messages,
            "wait_s": self.wait_s,
            "codecs": codec_by_kind,
            "links": links,
            "nodes": nodes,
        }

    def _pack(self, peer: int, parts: Sequence[Part], saved_nbytes: int, is_gossip: bool) -> bytearray:
        """Returns the bytes of a message to ``peer``, and counts them with and without compression."""
        raw_nbytes = saved_nbytes
        structures = []
        leaves = []
        for part in parts:
            structure, part_tensors = trees.split(part.value)
            structures.append(structure)
            for tensor in part_tensors:
                # A "sample" with spatial dimensions gets the kind "image".
                leaves.append((tensor, tensors.refine_kind(tensor, part.kind)))
                raw_nbytes += tensor.numel() * tensor.element_size()
        entries, payloads = self._encode_tensors(peer, leaves, is_gossip)
        description: list[object] = [structures, entries, self._make_report(peer)]
        if is_gossip:
            description.append("gossip")
        text = json.dumps(description, separators=(",", ":"))
        head = self._compress_description(peer, text.encode())
        length = len(head).to_bytes(_LENGTH_NBYTES, "little")
        message = bytearray().join([length, head, *payloads])
        raw_nbytes += _LENGTH_NBYTES + len(head)
        self.traffic.sent(self.node, "", len(message), raw_nbytes)
        return message

    def _unpack(self, peer: int, message: memoryview) -> tuple[list[object], bool]:
        """Returns the values in a message, and whether it is gossip; takes in the peer's link report."""
        head_end = _LENGTH_NBYTES + int.from_bytes(message[:_LENGTH_NBYTES], "little")
        description = self._decompress_description(peer, message[_LENGTH_NBYTES:head_end])
        structures, entries, report, *marks = json.loads(description)
        leaves = iter(_decode_tensors(entries, message[head_end:], self._device))
        if report is not None:
            self._read_report(peer, report)
        values = [trees.join(structure, leaves) for structure in structures]
        return values, "gossip" in marks

    def _encode_tensors(
        self, peer: int, leaves: Sequence[tuple[Tensor, str]], is_gossip: bool
    ) -> tuple[list[_Entry], list[bytes]]:
        """Encodes tensors, given with their kinds, in one codec per kind."""
        numels = Counter[str]()
        for tensor, kind in leaves:
            numels[kind] += tensor.numel()
        if numels.total() > MAX_NUMEL:
            raise ValueError(f"attach: a message has {numels.total():,} elements, the limit is 2^28")
        codecs = {kind: self.choose_codec(kind, numel, [peer]) for kind, numel in numels.items() if kind}
        outgoing_tensors = []
        for index, (tensor, kind) in enumerate(leaves):
            seed = derive_seed(
                run_seed=0, step=self._progress.step, sender=self.node, key=f"{peer} {index}", phase=kind
            )
            outgoing_tensors.append(tensors.Outgoing(tensor, kind, codecs.get(kind), seed))
        entries: list[_Entry] = []
        payloads = []
        for header, payload in tensors.to_bytes(outgoing_tensors):
            if self._device.type == "cpu" and not is_gossip:
                # "on_cpu" keeps a tensor off the receiver's accelerator. This rank has all its tensors on
                # the CPU, so their place says nothing about where the script wants them.
                header["on_cpu"] = False
            entries.append({**header, "nbytes": len(payload)})
            payloads.append(payload)
        return entries, payloads

    def _compress_description(self, peer: int, description: bytes) -> bytes:
        """Deflates ``description``, with the similar previous one to ``peer`` as the dictionary."""
        if len(description) > MAX_DESCRIPTION_NBYTES:
            raise ValueError("attach: a message has over 1 MiB of values that are no tensors; use tensors")
        compressor = zlib.compressobj(zdict=self._send_dictionaries.get(peer, _FIRST_DICTIONARY))
        self._send_dictionaries[peer] = description
        return compressor.compress(description) + compressor.flush()

    def _decompress_description(self, peer: int, head: memoryview) -> bytes:
        """Inverts the peer's `_compress_description`. Raises ValueError rather than exceed the size limit."""
        decompressor = zlib.decompressobj(zdict=self._receive_dictionaries.get(peer, _FIRST_DICTIONARY))
        description = decompressor.decompress(head, MAX_DESCRIPTION_NBYTES)
        self._receive_dictionaries[peer] = description
        if not decompressor.eof:
            raise ValueError("its description is cut off, or longer than 1 MiB")
        return description

    def _make_report(self, peer: int) -> list[float] | None:
        """Returns the estimate of the link from ``peer``, rounded to three digits, if there is one."""
        meter = self._meters.get((peer, self.node))
        if meter is None:
            return None
        estimate = meter.estimate()
        if estimate is None:
            return None
        return [float(f"{value:.3g}") for value in astuple(estimate)]

    def _read_report(self, peer: int, report: Sequence[float]) -> None:
        """Keeps the estimate of the link to ``peer``, if it is plausible."""
        values = {field.name: float(value) for field, value in zip(fields(LinkEstimate), report, strict=True)}
        estimate = LinkEstimate(**values)
        if min(estimate.rate_mbps, estimate.peak_mbps) > 0 and math.isfinite(estimate.predict_s(1)):
            self._estimates[peer] = estimate


def _decode_tensors(entries: Iterable[_Entry], payloads: memoryview, device: torch.device) -> list[Tensor]:
    """Returns the tensors of a message, whose bytes follow one another in ``payloads``.

    It raises ValueError before it would allocate more than `MAX_NUMEL` elements in total.
    """
    total_numel = 0

    def check_numel(numel: int) -> None:
        nonlocal total_numel
        total_numel += numel
        if total_numel > MAX_NUMEL:
            raise ValueError("its tensors have more than 2^28 elements")

    leaves = []
    start = 0
    for entry in entries:
        end = start + entry["nbytes"]
        target = torch.device("cpu") if entry["on_cpu"] else device
        leaves.append(tensors.from_bytes(entry, payloads[start:end], check_numel, target))
        start = end
    return leaves
