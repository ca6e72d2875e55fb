"""Messages between the G-Node and the sites, and between sites: tensors in the codec that suits each link.

A message is the length of its description, the description as compressed JSON, and the bytes of its tensors.
The description also reports the estimate of the opposite direction, which only its receiver can measure.
"""

from __future__ import annotations

import json
import math
import time
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, fields
from statistics import median
from typing import Any

from torch import Tensor

from dance.bandwidth import LinkEstimate
from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Channels, Meters, Traffic
from dance.errors import PeerError
from dance.gan.attached import tensors, trees
from dance.gan.attached.codecs import Codecs
from dance.gan.attached.role import Progress

MOST_DESCRIPTION_NBYTES = 1 << 20
MOST_NUMEL = 1 << 28
_INVALID = (ValueError, TypeError, LookupError, AttributeError, RuntimeError, StopIteration, OverflowError)


@dataclass(frozen=True)
class Part:
    """A nested ``value`` whose tensors are of one ``kind``; those of kind "" travel exactly."""

    value: Any
    kind: str = ""


class Links:
    """The links of ``node`` to its peers, with their meters and counts, which outlast a process group."""

    def __init__(self, node: int, codecs: Codecs, progress: Progress) -> None:
        self.node, self.codecs, self._progress = node, codecs, progress
        self.counts, self.wait_s = Traffic(), 0.0
        self._meters = Meters()
        self._reported: dict[int, LinkEstimate] = {}  # of outgoing links, by their receivers
        self._used: dict[int, dict[str, str]] = {}
        self._channels: Channels | None = None
        self._steps_s: deque[float] = deque(maxlen=9)
        self._step, self._step_began_s = -1, 0.0
        # The last description in each direction is the dictionary that compresses the next one.
        self._last_sent: dict[int, bytes] = {}
        self._last_received: dict[int, bytes] = {}

    def connect(self, group: Any, nodes: Sequence[int], peers: Iterable[int]) -> None:
        self._channels = Channels(group, nodes, peers, self._meters)
        self._last_sent, self._last_received = {}, {}

    def close(self) -> None:
        if self._channels is not None:
            self._channels.close()
            self._channels = None

    def _open(self) -> Channels:
        if self._channels is None:
            raise PeerError("attach: this rank has left the run, so it cannot reach the G-Node or its peers")
        return self._channels

    def choose(self, kind: str, numel: int, peers: Sequence[int]) -> Codec:
        """Returns the codec for ``numel`` elements of ``kind`` that go to all of ``peers``."""
        step, now_s = self._progress.step, time.monotonic()
        if step != self._step:
            if step > self._step >= 0:
                self._steps_s.append((now_s - self._step_began_s) / (step - self._step))
            self._step, self._step_began_s = step, now_s
        links = {peer: self._reported.get(peer) for peer in peers}
        codec = self.codecs.choose(kind, numel, links, step, median(self._steps_s or [0.0]))
        for peer in peers:
            self._used.setdefault(peer, {})[kind] = str(codec)
        return codec

    def send(self, messages: Mapping[int, Sequence[Part]], *, raw_nbytes: int = 0) -> None:
        """Starts to send a message to each peer; ``raw_nbytes`` is added to its uncompressed size."""
        self._open().send({peer: self._packed(peer, each, raw_nbytes) for peer, each in messages.items()})

    def receive(self, peer: int, device: Any = "cpu") -> list[Any]:
        """Returns the values of the next message of ``peer``. Raises PeerError if it is lost or invalid.

        Tensors that were on an accelerator arrive on ``device``.
        """
        start_s = time.monotonic()
        try:
            data = self._open().receive(peer)
        finally:
            self.wait_s += time.monotonic() - start_s
        self.counts.received(self.node, "", len(data), len(data))
        try:
            return self._unpacked(peer, data, device)
        except (*_INVALID, zlib.error) as error:
            raise PeerError(f"node {peer} sent an invalid message: {error!r:.200}") from error

    def stats(self) -> dict[str, Any]:
        total = self.counts.of()
        links = {
            peer: {"mbps": each.rate_mbps if (each := self._reported.get(peer)) else None, "codecs": {**used}}
            for peer, used in sorted(self._used.items())
        }
        return {
            "bytes_sent": total.sent_bytes,
            "bytes_received": total.received_bytes,
            "raw_bytes": total.raw_sent_bytes,
            "messages_sent": total.sent_messages,
            "wait_s": self.wait_s,
            "codecs": {kind: each for used in self._used.values() for kind, each in used.items()},
            "links": links,
        }

    def _packed(self, peer: int, parts: Sequence[Part], raw_nbytes: int) -> bytearray:
        structures, found = [], list[tuple[Tensor, str]]()
        for part in parts:
            structure, own = trees.split(part.value)
            structures.append(structure)
            found += [(each, tensors.kind_of(each, part.kind)) for each in own]
        numels = Counter[str]()
        for each, kind in found:
            numels[kind] += each.numel()
        if numels.total() > MOST_NUMEL:
            raise ValueError(f"attach: a message has {numels.total():,} elements, the limit is 2^28")
        codecs = {kind: self.choose(kind, numel, [peer]) for kind, numel in numels.items() if kind}
        abouts, blobs = [], []
        for index, (each, kind) in enumerate(found):
            seed = derive_seed(0, self._progress.step, self.node, f"{peer} {index}", kind)
            about, blob = tensors.to_bytes(each, kind, codecs.get(kind), seed)
            abouts.append({**about, "nbytes": len(blob)})
            blobs.append(blob)
        text = json.dumps([structures, abouts, self._report(peer)], separators=(",", ":")).encode()
        if len(text) > MOST_DESCRIPTION_NBYTES:
            raise ValueError("attach: a message has over 1 MiB of values that are no tensors; use tensors")
        compressor = zlib.compressobj(zdict=self._last_sent.get(peer, b" "))
        head, self._last_sent[peer] = compressor.compress(text) + compressor.flush(), text
        data = bytearray().join([len(head).to_bytes(4, "little"), head, *blobs])
        raw_nbytes += 4 + len(head) + sum(each.nbytes for each, _ in found)
        self.counts.sent(self.node, "", len(data), raw_nbytes)
        return data

    def _report(self, peer: int) -> list[float] | None:
        meter = self._meters.get((peer, self.node))
        estimate = meter and meter.estimate()
        return [float(f"{each:.3g}") for each in astuple(estimate)] if estimate else None

    def _unpacked(self, peer: int, data: memoryview, device: Any) -> list[Any]:
        at, numel = 4 + int.from_bytes(data[:4], "little"), 0
        decompressor = zlib.decompressobj(zdict=self._last_received.get(peer, b" "))
        text = self._last_received[peer] = decompressor.decompress(data[4:at], MOST_DESCRIPTION_NBYTES)
        if not decompressor.eof:
            raise ValueError("its description is cut off, or longer than 1 MiB")
        structures, abouts, report = json.loads(text)

        def admit(more: int) -> None:
            nonlocal numel
            if (numel := numel + more) > MOST_NUMEL:
                raise ValueError("its tensors have more than 2^28 elements")

        found = []
        for about in abouts:
            tensor = tensors.from_bytes(about, data[at : (at := at + about["nbytes"])], admit)
            found.append(tensor if about["on_cpu"] else tensor.to(device))
        if report is not None:
            values = {
                field.name: float(each) for field, each in zip(fields(LinkEstimate), report, strict=True)
            }
            estimate = LinkEstimate(**values)
            if min(estimate.rate_mbps, estimate.peak_mbps) > 0 and math.isfinite(estimate.predict_s(1)):
                self._reported[peer] = estimate
        source = iter(found)
        return [trees.join(each, source) for each in structures]
