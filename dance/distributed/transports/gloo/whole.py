"""`WholeCall`: a repeated collective of one message for each peer and phase, which the core codes.

The objects and threads of a `WireCall` cost more time than such messages take on a fast link. This class
sends the same messages without them, so each peer may take either path. If anything but the expected messages
arrives, a `WireCall` takes over: it receives announced payloads, or raises the error.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import torch

from dance.codecs import Fp16, Lossless, _native
from dance.codecs.arrays import kind_of
from dance.distributed.engine.buffers import DTYPE_NUMBERS, EncodeBuffer
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.overflow import has_float16_codes, reaches_largest, write_sum
from dance.distributed.engine.pieces import divided, find_headroom
from dance.distributed.engine.request import CallId, Request
from dance.distributed.transports.gloo.all_reduce import AllReduce, find_schedule
from dance.distributed.transports.gloo.call import WireCall
from dance.distributed.transports.gloo.gather import NOWHERE, Copy, Transfer, plan_gather
from dance.distributed.transports.gloo.identity import (
    NONFINITE,
    NUMBER_PERIOD,
    encode_call_id,
    find_header_tag,
)
from dance.distributed.transports.gloo.messages import EMPTY_LAYOUT, MARK_NBYTES, WHOLE_NBYTES
from dance.distributed.transports.gloo.receiver import Incoming
from dance.distributed.transports.gloo.schedule import Part
from dance.distributed.transports.gloo.sender import must_announce
from dance.distributed.transports.gloo.transport import may_be_eager
from dance.distributed.transports.gloo.wire import RECEIVE_FRAMING_NBYTES, SEND_FRAMING_NBYTES, Wire

_EMPTY_PLACES = [(0, 0, NOWHERE)]
_get_address = attrgetter("address")
_SEED_NAMES = ("send", "sum")  # by phase


def plan_whole_call(
    wire: Wire, request: Request, call: CallId, buffers: Sequence[EncodeBuffer]
) -> WholeCall | None:
    """Returns a `WholeCall` for CPU buffers like ``buffers``; None if they need the whole protocol."""
    if wire.is_distant or wire.waiters.is_interruptible or may_be_eager(wire, request, buffers):
        return None
    if any(each.codec.is_python for each in buffers):  # the core cannot call it
        return None
    copy = Copy()
    if request.op is None:
        rows, copy = plan_gather(wire, request, buffers[0])
        phases = rows if len(rows) == 1 else [[]]
    else:
        phases = _plan_sum(wire, request, buffers)
    first = phases[0]
    if not first or any(each.layout.nbytes > WHOLE_NBYTES for each in first):
        return None
    # Only the buffers' own methods add to `lossless`, and find the overflows of several float16 vectors.
    adds = request.op is not None or request.feedback is not None
    has_float16 = any(each.values.dtype == torch.float16 or isinstance(each.codec, Fp16) for each in buffers)
    if adds and any(isinstance(each.codec, Lossless) for each in buffers):
        return None
    if has_float16 and (len(buffers) > 1 or len(phases) > 1):
        return None
    if request.collective != "neighbor_exchange":  # empty headers let all ranks compare their calls
        idle_peers = set(wire.peers).difference(*(each.targets for each in first))
        silent_peers = set(wire.peers).difference(each.sender for each in first)
        first += [Transfer(peer, EMPTY_LAYOUT, _EMPTY_PLACES) for peer in silent_peers]
        first += [Transfer(wire.rank, EMPTY_LAYOUT, _EMPTY_PLACES, [*idle_peers])] if idle_peers else []
    return WholeCall(wire, request, call, buffers, phases, copy)


def _plan_sum(wire: Wire, request: Request, buffers: Sequence[EncodeBuffer]) -> list[list[Transfer]]:
    """Returns the messages of each phase of an `AllReduce` that has one full row; otherwise none."""
    _, [rows, *other_windows] = find_schedule(request, buffers, wire.world)
    parts = [part for row in rows for part in row.parts if part is not None]
    if other_windows or len(rows) != 1 or len(parts) != wire.world:
        return [[]]
    local = parts[wire.rank]
    offset = 0 if request.outputs is None else local.chunks[0][1][0]  # of the output in the input

    def plan(sender: int, part: Part, targets: Sequence[int] = (), *, is_kept: bool = True) -> Transfer:
        places = [(index, start, start - offset if is_kept else NOWHERE) for index, (start, _) in part.chunks]
        return Transfer(sender, part.layout, places, targets)

    inputs = [plan(peer, local) for peer in wire.peers]
    to_all = plan(wire.rank, local, wire.send_order)
    if not rows[0].sharded:
        return [[*inputs, to_all]]
    inputs += [plan(wire.rank, parts[peer], [peer], is_kept=False) for peer in wire.peers]
    inputs.append(plan(wire.rank, local)._replace(layout=local.exact_layout))
    if request.outputs is not None:
        return [inputs]
    return [inputs, [to_all, *(plan(peer, parts[peer]) for peer in wire.peers)]]


class WholeCall:
    """Executes ``request`` in ``phases``, any number of times; ``call`` is its identity with the number 0."""

    def __init__(
        self,
        wire: Wire,
        request: Request,
        call: CallId,
        buffers: Sequence[EncodeBuffer],
        phases: Sequence[Sequence[Transfer]],
        copy: Copy,
    ) -> None:
        self._wire = wire
        self._request = request
        self._call = call
        self._bits = encode_call_id(call)
        self._tensors = kind_of(request.first_tensor, request.collective)
        # The core takes the addresses of all messages so far: for each phase, first those of this rank.
        self._sent = [[each for each in phase if each.sender == wire.rank] for phase in phases]
        self._received = [[each for each in phase if each.sender != wire.rank] for phase in phases]
        ordered = [(k, each) for k in range(len(phases)) for each in self._sent[k] + self._received[k]]
        slots = []
        for index, (phase, (sender, layout, places, _)) in enumerate(ordered):
            packets = zip(layout.specs, layout.offsets, places, strict=True)
            for (codec, numel, dtype), offset, place in packets:
                spec, _, has_fixed_size = codec.layout(numel, dtype)
                slots.append((phase, index, offset, sender, spec, has_fixed_size, numel, *place))
        divisor = wire.world if request.mean else 1
        self._headroom = find_headroom(divisor)
        weights = [1 / divisor] if len(phases) == 1 else [1 / self._headroom, 1 / (divisor / self._headroom)]
        self._coder = _native.CallCoder(buffers[0].dtype, wire.rank, slots, copy, weights, NONFINITE)
        self._shards = [  # the buffer and span of each sum that this rank encodes
            (index, (start, start + numel))
            for phase, _, _, sender, _, _, numel, index, start, _ in slots
            if phase == 1 and sender == wire.rank
        ]
        self._is_stochastic = any(buffer.codec.stochastic for buffer in buffers)
        self._numel = request.largest_numel() * (1 if request.op is None else wire.world)
        self._may_use_threads = any(self._numel >= buffer.codec.parallel_numel for buffer in buffers)
        is_float16 = request.first_tensor.dtype == torch.float16
        has_narrow_codes = any(has_float16_codes(buffer.codec, buffer.dtype) for buffer in buffers)
        self._codes_may_overflow = request.op is not None and has_narrow_codes and not is_float16
        self._sum_may_overflow = request.op is not None and not request.mean and is_float16

    def run(self, number: int, buffers: Sequence[EncodeBuffer], out: torch.Tensor, stats: CallStats) -> bool:
        """Executes call ``number``. Returns False, and sends nothing, if it needs the whole protocol."""
        wire = self._wire
        if wire.broken is not None or must_announce(wire, number):
            return False
        if self._codes_may_overflow and any(reaches_largest(buffer.values) for buffer in buffers):
            return False
        name = self._request.collective
        inputs = []
        outputs = []
        for buffer in buffers:
            address = self._tensors.write(buffer.values, name)[0]
            outputs.append(address)
            if buffer.residual is None:
                inputs.append((address, 0, 0))
            else:
                residual = buffer.residual.values
                inputs.append((address, residual.data_ptr(), DTYPE_NUMBERS[residual.dtype]))
        if self._request.outputs is not None:
            outputs = [self._tensors.write(out, name)[0]]
        if self._may_use_threads:
            _native.sync_threads_with_torch(self._numel)
        start_s = time.monotonic()
        messages: list[Any] = []  # each has an address, and keeps its memory alive
        store = partial(self._store, messages, inputs[0][0], outputs, out, stats)
        wire.send_arena.reset()
        is_regular = self._exchange(number, 0, buffers, inputs, messages, stats)
        if is_regular and self._shards:
            wire.recv_arena.reset()
            with divided([buffers[index].get_residual(span) for index, span in self._shards], self._headroom):
                is_regular = self._exchange(number, 1, buffers, inputs, messages, stats)
        if not is_regular:
            call_id = self._call._replace(number=number)
            call = WireCall(wire, call_id, stats, self._request.nonfinite, is_resumed=True)
            call.run(partial(self._resume, call, buffers, messages, store), buffers)
            return True
        store()
        for buffer in buffers:
            if buffer.residual is not None:
                buffer.residual.drop_spike(buffer.codec)
        stats.wire_s = min(wire.last_delivery_s, time.monotonic() - start_s)  # as last measured
        stats.nonfinite = False
        return True

    def _exchange(
        self,
        number: int,
        phase: int,
        buffers: Sequence[EncodeBuffer],
        inputs: Sequence[object],
        messages: list[Any],
        stats: CallStats,
    ) -> bool:
        """Runs a phase, and appends its ``messages``; returns whether all were as expected and finite.

        In the first phase they are sent whole, and in the second as a header and the rest, with the next tag.
        """
        wire = self._wire
        name = self._request.collective
        tag = find_header_tag(number, phase)
        bits = self._bits + number % NUMBER_PERIOD
        outgoing = [wire.send_arena.take(transfer.layout) for transfer in self._sent[phase]]
        messages += outgoing
        works = []
        try:
            for source, layout, _, _ in self._received[phase]:
                if phase == 0:
                    opening = wire.openings[source]
                    parts: Sequence[torch.Tensor] = [opening.buffer]
                    messages.append(opening if layout is EMPTY_LAYOUT else opening.as_inbox(layout))
                else:
                    messages.append(wire.recv_arena.take(layout))
                    parts = messages[-1].first_header, messages[-1].rest
                for offset, part in enumerate(parts):
                    works.append((wire.post("recv", part, source, tag + offset), "message from", source))
                    stats.framing_bytes += RECEIVE_FRAMING_NBYTES

            start_s = time.perf_counter()
            addresses = [*map(_get_address, messages)]
            seeds = self._derive_seeds(phase, buffers) if self._is_stochastic else []
            sizes, index, nonfinite_at = self._coder.encode(phase, inputs, seeds, bits, addresses)
            buffers[index].nonfinite_at = nonfinite_at
            stats.encode_s += time.perf_counter() - start_s

            for transfer, message, num_bytes in zip(self._sent[phase], outgoing, sizes, strict=True):
                if phase == 0 and transfer.layout is not EMPTY_LAYOUT:
                    parts = [message.mark_whole(num_bytes)]
                    stats.framing_bytes += MARK_NBYTES * len(transfer.targets)
                else:
                    parts = message.split(message.trim(num_bytes))[: 1 + phase]
                for target in transfer.targets:
                    stats.bytes_sent += num_bytes
                    for offset, part in enumerate(parts):
                        works.append((wire.post("send", part, target, tag + offset), "message to", target))
                        stats.framing_bytes += SEND_FRAMING_NBYTES
            wire.update_timeout(self._request.timeout_s)
            for work, operation, peer in works:
                wire.wait_for_message(work, name, operation, peer)
        except BaseException as error:
            wire.fail(f"{name}: call {number}", error)
            wire.keep_forever(number, works)  # gloo may still use their memory
            raise

        start_s = time.perf_counter()
        num_bytes = self._coder.check(phase, bits, addresses)
        check_s = time.perf_counter() - start_s
        stats.check_s += check_s
        stats.decode_s += check_s
        if num_bytes < 0 or nonfinite_at >= 0:
            return False
        stats.bytes_received += num_bytes
        return True

    def _derive_seeds(self, phase: int, buffers: Sequence[EncodeBuffer]) -> list[int]:
        places = [place for transfer in self._sent[phase] for place in transfer.places]
        return [buffers[index].packet_seed(_SEED_NAMES[phase], start) for index, start, _ in places]

    def _store(
        self, messages: list[Any], source: int, outputs: list[int], out: torch.Tensor, stats: CallStats
    ) -> None:
        start_s = time.perf_counter()
        store = partial(self._coder.store, [*map(_get_address, messages)], source)
        if self._sum_may_overflow:
            write_sum(lambda total: store([total.data_ptr()], DTYPE_NUMBERS[total.dtype]), out)
        else:
            store(outputs, DTYPE_NUMBERS[out.dtype])
        stats.decode_s += time.perf_counter() - start_s

    def _resume(
        self, call: WireCall, buffers: Sequence[EncodeBuffer], messages: list[Any], store: Callable[[], None]
    ) -> None:
        """Lets ``call`` receive and check the peers' messages, and stores them unless it refuses one."""
        for buffer in buffers:
            call.flag_nonfinite(buffer)
        if len(messages) > len(self._sent[0]) + len(self._received[0]):  # the second phase has arrived
            sources = [each.sender for each in self._received[1]]
            verdicts = [*map(call.check, messages[-len(sources) :], sources)]
            if all(verdicts):
                store()
            return
        if self._shards:
            AllReduce(call, self._request, buffers, output=None).resume()
            return
        positions = {}
        for position, (source, layout, _, _) in enumerate(self._received[0], start=len(self._sent[0])):
            if layout is not EMPTY_LAYOUT:
                call.receiver.expect(source, phase=0, index=0, layout=layout)
                positions[source] = position

        def accept(message: Incoming) -> None:
            if None not in message.packets:
                messages[positions.pop(message.source)] = message.inbox

        call.start(accept, targets=None if self._request.collective == "neighbor_exchange" else ())
        call.receiver.wait_for_all()
        if not positions:
            store()
