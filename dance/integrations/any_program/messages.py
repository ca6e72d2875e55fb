"""Send and receive, as one message of torch each, so that their order and their tags keep their meaning.

Over gloo, which accepts a message that is shorter than the tensor, the sender decides alone: it sends the
tensor or a packet. Either arrives in the receiver's tensor, where a packet is recognised by its header and
its checksums. Such messages have other tags, so a rank without `compress_all` never takes a packet for data.

Over NCCL both ranks must know the size: a message is a payload, and one byte that says whether it was finite.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import HEADER_NBYTES, Codec
from dance.codecs.coding import decode, encode
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.streams import record_event
from dance.errors import FrameError, NonFiniteError
from dance.integrations.any_program.link import Probe, in_background
from dance.integrations.any_program.routes import Route, other_pairs
from dance.integrations.any_program.rules import LOSSLESS, Rules
from dance.integrations.any_program.traffic import Counter
from dance.integrations.any_program.work import Pending

_TAG_BITS = (1 << 30) | (1 << 20)  # small tags end up between those of dance's exchanges and collectives
_ANSWER = 1  # the `round` of a packet whose sender has begun a probe
# By group, while NCCL collects a batch: what is left to do after its launch, and the tensor that needs it.
BATCHES: dict[dist.ProcessGroup, list[tuple[Callable[[], object], torch.Tensor]]] = {}


class Message:
    """One send or receive of the contiguous floating-point tensor ``x``.

    ``post(tensor, tag)`` calls torch's operator. ``peer`` is None for a receive from any rank.
    """

    def __init__(
        self, x: torch.Tensor, peer: int | None, tag: int, post: Callable[[torch.Tensor, int], Any]
    ) -> None:
        self._x, self._peer, self._tag, self._post = x.data, peer, tag ^ _TAG_BITS, post

    def send(self, group: dist.ProcessGroup, route: Route, rules: Rules, counter: Counter) -> Any:
        """Returns what torch's operator returned; None if the call is left to torch."""
        x, peer = self._x, self._peer
        assert peer is not None
        if (codec := route.for_message(group, rules, self._peer, x.device)) is None:
            return counter.add("pairs", x.nbytes)
        if x.is_cuda:
            payload = encode(x, codec, nonfinite="zero").payload
            data = torch.cat([payload, x.isfinite().all().reshape(1).to(torch.uint8)])
            BATCHES.get(group, []).append((lambda: None, data))
        else:
            data = self._packed(group, route, codec, adapts=codec == LOSSLESS and not rules.always)
        counter.add("pairs", x.nbytes, None if data is x else data.nbytes)
        return self._post(data, self._tag)

    def _packed(self, group: dist.ProcessGroup, route: Route, codec: Codec, *, adapts: bool) -> torch.Tensor:
        """Returns the bytes of a packet, or the tensor itself if a packet does not pay."""
        x, peer = self._x, self._peer
        assert peer is not None
        if adapts and not route.pays(peer):
            return x
        try:
            packet = encode(x, codec)
        except NonFiniteError:  # a mask, or an overflow that the receiver must see
            packet = encode(x, LOSSLESS)
        if packet.nbytes >= x.nbytes:
            return x
        if adapts and route.probe(group, peer):
            packet.round = _ANSWER
        return torch.cat([torch.frombuffer(bytearray(packet.header()), dtype=torch.uint8), packet.payload])

    def receive(self, group: dist.ProcessGroup, route: Route, rules: Rules, counter: Counter) -> Any:
        """Returns a `Pending`, or within a batch what torch's operator returned; None if left to torch."""
        x = self._x
        if (codec := route.for_message(group, rules, self._peer, x.device)) is None:
            return counter.add("pairs", 0)
        if x.is_cpu:
            work = dist.Work.unbox(self._post(x, self._tag))
            return Pending(work, [x], cache(partial(self._unpack, work, group, codec, counter)))
        packet = encode(x, codec, nonfinite="zero")  # only for its layout and its memory
        data = packet.payload.new_empty(len(packet.payload) + 1)
        posted = self._post(data, self._tag)
        counter.add("pairs", 0, 0)
        finish = partial(_decode_on_gpu, data, packet, x)
        if group not in BATCHES:
            return Pending(dist.Work.unbox(posted), [x], _once_for_all_streams([finish], x.device))
        BATCHES[group].append((finish, x))
        return posted

    def _unpack(self, work: Any, group: dist.ProcessGroup, codec: Codec, counter: Counter) -> None:
        """Decodes the packet that has arrived in the tensor, if it is one."""
        x, data = self._x, self._x.view(-1).view(torch.uint8)
        try:
            header = parse_header(data[:HEADER_NBYTES].numpy().tobytes())
        except FrameError:
            return counter.add("pairs", 0)
        payload = data[HEADER_NBYTES : HEADER_NBYTES + header.payload_nbytes].clone()
        packet = Packet.from_parts(header, payload)
        peer = work._source_rank() if self._peer is None else self._peer
        if packet.round == _ANSWER:
            in_background(Probe(group, peer).answer)
        if packet.codec not in (codec, LOSSLESS):
            raise other_pairs(codec, group.rank(), packet.codec, peer)
        decode(packet, out=x)
        return counter.add("pairs", 0, 0)


def _decode_on_gpu(data: torch.Tensor, packet: Packet, x: torch.Tensor) -> None:
    for each in (data, packet.payload):
        each.record_stream(torch.cuda.current_stream(x.device))
    packet.payload.copy_(data[:-1])
    with torch.inference_mode(x.is_inference()):
        decode(packet, out=x).masked_fill_(data[-1:] == 0, torch.nan)


def _once_for_all_streams(steps: Sequence[Callable[[], object]], device: torch.device) -> Callable[[], None]:
    """Returns a function whose first call enqueues ``steps``; later ones make their stream wait for that."""

    @cache
    def enqueued() -> torch.cuda.Event:
        for step in steps:
            step()
        return record_event(device)

    return lambda: enqueued().wait(torch.cuda.current_stream(device))


def start_batch(plain: Callable[..., Any], group: dist.ProcessGroup, device: torch.device) -> None:
    """Notes that NCCL launches nothing until `end_batch`, as in `batch_isend_irecv`."""
    plain(group, device)
    BATCHES[group] = []


def end_batch(plain: Callable[..., Any], group: dist.ProcessGroup, device: torch.device) -> Any:
    """Launches a batch; returns a handle that also decodes what it receives."""
    later, work = BATCHES.pop(group, []), plain(group, device)
    if not later:
        return work
    steps, tensors = zip(*later, strict=True)
    finish = _once_for_all_streams(steps, device)
    return finish() if work is None else Pending(work, tensors, finish)
