"""`PairSum`: a repeated all-reduce of one packet between two near ranks, in two calls of the core.

The objects of a `WireCall` cost more time than such a packet takes on a fast link. This class sends the same
whole message without them, so the peer may take either path. If anything but the expected message arrives, a
`WireCall` takes over: it receives an announced payload, or raises the error.
"""

from __future__ import annotations

import time
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import _native
from dance.codecs.arrays import kind_of
from dance.codecs.sparse import SPARSE
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.call_stats import CallStats
from dance.distributed.gloo.call import WireCall
from dance.distributed.gloo.identity import NONFINITE, CallIdentity
from dance.distributed.gloo.messages import WHOLE_NBYTES, Layout, Outgoing, PacketSpec, get_layout
from dance.distributed.gloo.receiver import Incoming
from dance.distributed.gloo.sender import is_announcement_due, is_link_slow
from dance.distributed.gloo.wire import Wire
from dance.distributed.overflow import has_float16_codes
from dance.distributed.request import CallId, Request
from dance.plan import CHUNK_NUMEL


def plan_pair_sum(wire: Wire, request: Request, buffer: EncodeBuffer) -> PairSum | None:
    """Returns a `PairSum` for CPU buffers like ``buffer``, without feedback; None if they do not suit."""
    codec = buffer.codec
    numel = buffer.values.numel()
    if wire.world != 2 or wire.waiters.is_interruptible:
        return None
    if not 0 < numel <= CHUNK_NUMEL or not codec.fixed_size or isinstance(codec, SPARSE):
        return None
    is_float16 = buffer.values.dtype == torch.float16
    may_overflow = not request.mean if is_float16 else has_float16_codes(codec, buffer.dtype)
    if may_overflow:
        return None  # only the buffer's own methods look for an overflow
    layout = get_layout(PacketSpec(codec, numel, buffer.dtype))
    return PairSum(wire, request, layout) if layout.nbytes <= WHOLE_NBYTES else None


class PairSum:
    """Executes ``request``, whose only message has ``layout``, any number of times."""

    def __init__(self, wire: Wire, request: Request, layout: Layout) -> None:
        self._wire = wire
        self._request = request
        self._layout = layout
        [self._peer] = wire.peers
        [(codec, self._numel, dtype)] = layout.specs
        spec, _, _ = codec.layout(self._numel, dtype)
        self._may_use_threads = 2 * self._numel >= min(codec.parallel_numel, _native.PARALLEL_NUMEL)
        self._coder = _native.PairCoder(spec, dtype, self._numel, wire.rank, request.mean)

    def run(self, call_id: CallId, buffer: EncodeBuffer, stats: CallStats) -> bool:
        """All-reduces ``buffer``. Returns False, and sends nothing, if the call needs the whole protocol."""
        wire = self._wire
        if wire.broken is not None or wire.is_distant or is_link_slow(wire):
            return False
        wire.send_arena.reset()
        message = wire.send_arena.take(self._layout)
        if is_announcement_due(message):
            return False
        address, *_ = kind_of(buffer.values, "all_reduce").write(buffer.values, "all_reduce")
        if self._may_use_threads:
            _native.sync_threads_with_torch(2 * self._numel)
        start_s = time.monotonic()
        self._exchange(CallIdentity(call_id), buffer, address, message)
        stats.bytes_sent = self._layout.nbytes
        if buffer.nonfinite_at < 0 and self._add(message, address, stats):
            stats.encode_s = buffer.encode_s
            stats.wire_s = min(wire.last_delivery_s, time.monotonic() - start_s)  # as last measured
        else:
            call = WireCall(wire, call_id, stats, self._request.nonfinite)
            call.run(partial(self._resume, call, buffer, message), [buffer])
        return True

    def _exchange(
        self, identity: CallIdentity, buffer: EncodeBuffer, address: int, message: Outgoing
    ) -> None:
        """Sends ``buffer`` in ``message``, and waits for the first thing that the peer sends."""
        wire = self._wire
        wire.update_timeout(self._request.timeout_s)
        tag = identity.header_tag(0)
        works: list[dist.Work] = []
        try:
            works.append(wire.post("recv", wire.openings[self._peer].buffer, self._peer, tag))
            self._encode(buffer, address, message, identity.bits)
            works.append(wire.post("send", message.mark_whole(), self._peer, tag))
            wire.wait_for_message(works[0], "all_reduce", "message from", self._peer)
            wire.wait_for_message(works[1], "all_reduce", "message to", self._peer)
        except BaseException as error:
            wire.fail(f"all_reduce: call {identity.number}", error)
            wire.keep_forever(identity.number, works)  # gloo may still use their memory
            raise
        message.times_sent += 1

    def _encode(self, buffer: EncodeBuffer, address: int, message: Outgoing, call_bits: int) -> None:
        start_s = time.perf_counter()
        [packet] = message.packets
        packet.seed = buffer.packet_seed("send", 0)
        buffer.nonfinite_at = self._coder.encode(address, packet.seed, call_bits, message.address)
        if buffer.nonfinite_at >= 0:
            message.finalize(self._wire.rank, call_bits | NONFINITE)
        buffer.encode_s = time.perf_counter() - start_s

    def _add(self, message: Outgoing, address: int, stats: CallStats) -> bool:
        """Writes the result to ``address``. Returns False instead unless the expected message has arrived."""
        start_s = time.perf_counter()
        opening = self._wire.openings[self._peer]
        _, whole_nbytes = opening.read()
        if whole_nbytes != self._layout.nbytes:
            return False
        if not self._coder.add(message.address, opening.as_inbox(self._layout).address, address):
            return False
        stats.bytes_received = whole_nbytes
        stats.decode_s = time.perf_counter() - start_s
        stats.nonfinite = False
        return True

    def _resume(self, call: WireCall, buffer: EncodeBuffer, message: Outgoing) -> None:
        def store_sum(incoming: Incoming) -> None:
            [peer_packet] = incoming.packets
            if peer_packet is not None:
                packets = list(message.packets)
                packets.insert(self._peer, peer_packet)
                buffer.store_sum((0, self._numel), packets, divisor=2 if self._request.mean else 1)

        call.flag_nonfinite(buffer)
        call.receiver.expect(self._peer, phase=0, index=0, layout=self._layout)
        call.resume(store_sum)
