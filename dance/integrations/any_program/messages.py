"""Send and receive over gloo. Each begins with one message of torch, so order and tags keep their meaning.

gloo accepts a message that is shorter than the tensor, so the sender decides alone: it sends the tensor or a
packet. Either arrives in the receiver's tensor, where a packet is recognised by its header and its checksums.
Floating-point messages have other tags than in torch, so a rank without rules never takes a packet for data.

A long tensor travels as a stream of packets, which bounds the memory. A thread at each end moves those after
the first, on a tag of their own.

The peer has to answer a measurement of the link's rate. Only the sender counts the bytes of a message.
"""

from __future__ import annotations

import itertools
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.base import DTYPES, HEADER_NBYTES
from dance.codecs.coding import decode, encode
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet, wrap_payload
from dance.distributed.engine.request import format_dtype
from dance.distributed.engine.temporaries import new_temporary
from dance.distributed.groups.lifetime import interrupt
from dance.distributed.groups.torch_internals import get_timeout
from dance.distributed.transports.gloo.watchdog import get_watchdog
from dance.errors import FrameError, NonFiniteError
from dance.integrations.any_program import tags
from dance.integrations.any_program.agreement import abort, make_mismatch_error
from dance.integrations.any_program.background import Task
from dance.integrations.any_program.link import NO_TIMEOUT, Probe
from dance.integrations.any_program.routes import Route
from dance.integrations.any_program.rules import LOSSLESS, Rules
from dance.integrations.any_program.traffic import Counter, Reason
from dance.integrations.any_program.work import Pending

_PIECE_NBYTES = 8 << 20
_LONG_NBYTES = 2 * _PIECE_NBYTES  # the packet of any piece fits into so many bytes
# The `round` of a packet holds two flags, and above them the number of its stream.
_ANSWER_PROBE = 1
_CONTINUES = 2
_STREAM_SHIFT = 2
_STREAM_NUMBERS = itertools.count()

_Wait = Callable[[dist.Work, int | None], None]  # waits for a handle of gloo, given its peer if that is known


@dataclass
class Message:
    """One send or receive of a contiguous floating-point tensor.

    Attributes:
        peer: None for a receive from any rank.
        post: Calls torch's operator with a tensor in place of the program's, and returns its boxed handle.
    """

    tensor: torch.Tensor
    peer: int | None
    group: dist.ProcessGroup
    counter: Counter
    post: Callable[[torch.Tensor], torch.ScriptObject]


def send(message: Message, codec: Codec, route: Route, rules: Rules) -> Pending | Reason:
    """Starts to send packets, or returns why the tensor should go as it is."""
    assert message.peer is not None
    # Lossless coding pays only on a slow link; `always` asks for it on any link.
    adapts_to_link = codec == LOSSLESS and not rules.always
    if adapts_to_link and route.is_fast(message.peer):
        return Reason.FAST_LINK
    values = message.tensor.view(-1)
    pieces = [values]
    if values.nbytes > _LONG_NBYTES:
        pieces = list(values.split(_PIECE_NBYTES // values.itemsize))  # type: ignore[no-untyped-call]
    packet = _encode(pieces[0], codec)
    if packet.nbytes >= pieces[0].nbytes:
        return Reason.INCOMPRESSIBLE
    flags = 0
    if adapts_to_link and route.start_probe(message.group, message.peer):  # true once per peer
        flags = _ANSWER_PROBE
    if len(pieces) == 1:
        message.counter.add("pairs", values.nbytes, packet.nbytes)
        only_send = _post_first(message, packet.serialize(flags))
        return _MessageWork(message, partial(_finish_send, message, only_send))
    stream = next(_STREAM_NUMBERS) % tags.NUM_STREAMS
    flags |= _CONTINUES | (stream << _STREAM_SHIFT)
    first_send = _post_first(message, packet.serialize(flags))
    send_rest = partial(_send_stream, message, codec, pieces[1:], stream, first_send, packet.nbytes)
    return _MessageWork(message, send_rest)


def _post_first(message: Message, data: torch.Tensor) -> dist.Work:
    """Starts the message of torch, with ``data`` in place of the program's tensor."""
    if message.peer is not None:
        get_watchdog(message.group).watch(message.peer)
    return dist.Work.unbox(message.post(data))


def _finish_send(message: Message, work: dist.Work, wait: _Wait) -> int:
    """Waits for a single packet, and returns this rank as the sender."""
    wait(work, message.peer)
    return message.group.rank()


def _send_stream(
    message: Message,
    codec: Codec,
    pieces: list[torch.Tensor],
    stream: int,
    work: dist.Work,
    bytes_sent: int,
    wait: _Wait,
) -> int:
    """Sends the remaining ``pieces`` of a stream, and returns this rank as the sender.

    ``work`` is the handle of the first packet, and ``bytes_sent`` its size. Each piece is encoded while the
    previous one travels.
    """
    assert message.peer is not None
    for piece in pieces:
        flags = stream << _STREAM_SHIFT
        if piece is not pieces[-1]:
            flags |= _CONTINUES
        data = _encode(piece, codec).serialize(flags)
        next_work = message.group.send([data], message.peer, tags.FIRST_STREAM + stream)
        bytes_sent += data.nbytes
        wait(work, message.peer)
        work = next_work
    wait(work, message.peer)
    message.counter.add("pairs", message.tensor.nbytes, bytes_sent)
    return message.group.rank()


def _encode(values: torch.Tensor, codec: Codec) -> _EncodedPiece:
    """Encodes ``values`` with ``codec``, or losslessly if some are not finite."""
    try:
        return _EncodedPiece(values, codec)
    except NonFiniteError:  # a mask, or an overflow that the receiver must see
        return _EncodedPiece(values, LOSSLESS)


class _EncodedPiece:
    """A packet of ``nbytes`` whose payload lies behind room for its header, so that it is never copied."""

    def __init__(self, values: torch.Tensor, codec: Codec) -> None:
        dtype_index = DTYPES.index(format_dtype(values.dtype))
        _, max_payload_nbytes, _ = codec.layout(len(values), dtype_index)
        self._memory = new_temporary(HEADER_NBYTES + max_payload_nbytes, torch.uint8, values.device)
        self._packet = wrap_payload(codec, len(values), dtype_index, self._memory[HEADER_NBYTES:])
        encode(values, codec, out=self._packet)
        self.nbytes = self._packet.nbytes

    def serialize(self, flags: int) -> torch.Tensor:
        """Returns the header and the payload as bytes, with ``flags`` in the header's field ``round``."""
        self._packet.round = flags
        self._memory[:HEADER_NBYTES] = torch.frombuffer(bytearray(self._packet.header()), dtype=torch.uint8)
        return self._memory[: self.nbytes]


def receive(message: Message, codec: Codec) -> Pending:
    """Starts to receive a tensor or its packets."""
    first_receive = _post_first(message, message.tensor)
    return _MessageWork(message, partial(_receive_packets, message, codec, first_receive))


def _receive_packets(message: Message, codec: Codec, work: dist.Work, wait: _Wait) -> int:
    """Waits for the first message, and decodes it and its stream if it is a packet; returns the sender."""
    group = message.group
    wait(work, message.peer)
    peer = work._source_rank()
    free_memory = message.tensor.view(-1).view(torch.uint8)
    try:
        header = parse_header(free_memory[:HEADER_NBYTES].numpy().tobytes())
    except FrameError:  # the tensor has arrived as it is
        message.counter.add_uncompressed("pairs", raw_bytes=0, reason=Reason.SENDER)
        return peer
    packet = _deserialize(free_memory[: HEADER_NBYTES + header.payload_nbytes].clone())
    if packet.round & _ANSWER_PROBE:
        Probe(group, peer, tags.PAIR_PROBE).start_answering()
    if packet.codec not in (codec, LOSSLESS):
        raise make_mismatch_error(codec, group.rank(), packet.codec, peer)
    while packet.round & _CONTINUES:
        data = new_temporary(_LONG_NBYTES, torch.uint8, free_memory.device)
        stream = packet.round >> _STREAM_SHIFT
        get_watchdog(group).watch(peer)
        work = group.recv([data], peer, tags.FIRST_STREAM + stream)
        try:
            free_memory = _decode_into(free_memory, packet)
        finally:
            wait(work, peer)  # also before an abort
        packet = _deserialize(data)
    _decode_into(free_memory, packet)
    message.counter.add("pairs", raw_bytes=0, bytes_sent=0)
    return peer


def _deserialize(data: torch.Tensor) -> Packet:
    """Returns the packet at the beginning of the bytes ``data``, without copying its payload."""
    header = parse_header(data[:HEADER_NBYTES].numpy().tobytes())
    return Packet.from_parts(header, data[HEADER_NBYTES : HEADER_NBYTES + header.payload_nbytes])


def _decode_into(memory: torch.Tensor, packet: Packet) -> torch.Tensor:
    """Decodes into the first bytes of ``memory``, and returns the rest; as in gloo, some may stay unused."""
    dtype = getattr(torch, packet.dtype)
    nbytes = packet.numel * dtype.itemsize
    if nbytes > len(memory):
        raise dist.DistBackendError(
            f"dance: recv: the message exceeds the tensor by at least {nbytes - len(memory)} bytes; receive "
            "into a tensor of the sender's size"
        )
    decode(packet, out=memory[:nbytes].view(dtype))
    return memory[nbytes:]


class _MessageWork(Pending):
    """The handle of a send or a receive.

    ``transfer`` does the rest of the message, given a function that waits for a handle of gloo, and returns
    the sender's rank. It runs once: for a long tensor in a thread, and otherwise in the first `wait`.
    """

    def __init__(self, message: Message, transfer: Callable[[_Wait], int]) -> None:
        super().__init__([message.tensor])
        self._group = weakref.ref(message.group)
        self._watchdog = get_watchdog(message.group)
        self._group_timeout = get_timeout(message.group)
        self._transfers = [transfer]  # emptied when it runs, because it holds the group
        self._lock = threading.Lock()
        self._task: Task | None = None
        self._sender = -1
        self._progress_s = 0.0  # when the latest packet was complete
        if message.tensor.nbytes > _LONG_NBYTES:
            self._task = Task(message.group)
            self._task.start(self._run_in_background)

    def _run_in_background(self) -> None:
        """Runs the transfer. A refused stream aborts the group, or its sender would wait for the timeout."""
        try:
            self._run_transfer(NO_TIMEOUT)
        except (ValueError, FrameError, dist.DistBackendError) as error:
            group = self._group()
            assert group is not None  # the task keeps it alive
            abort(group, str(error).removeprefix("dance: "))
            raise

    def _run_transfer(self, timeout: timedelta) -> None:
        """Runs the transfer in this thread, with ``timeout`` for each packet; 0 is the group's timeout."""

        def wait(work: dist.Work, peer: int | None) -> None:
            if peer is None:
                work.wait(timeout)
            else:
                self._watchdog.wait(work, peer, timeout)
            self._progress_s = time.monotonic()

        transfer = self._transfers.pop()
        with torch.inference_mode(self._results[0].is_inference()):
            self._sender = transfer(wait)

    def finish(self, timeout: timedelta | None) -> None:
        """Runs the transfer unless it has begun, waits for its end, and raises its error."""
        with self._lock:
            if self._task is None:
                group = self._group()
                assert group is not None
                self._task = Task(group)
                self._task.run(partial(self._run_transfer, timeout or timedelta(0)))
        self._wait_while_progressing(self._task, timeout or self._group_timeout)
        self._task.raise_if_failed()

    def _wait_while_progressing(self, task: Task, timeout: timedelta) -> None:
        """Waits for ``task`` until no packet has moved for ``timeout``.

        As in gloo, the timeout counts from the program's wait, and closes the group's connections.
        """
        timeout_s = timeout.total_seconds()
        remaining_s = timeout_s
        while not task.ended.wait(remaining_s):
            remaining_s = self._progress_s + timeout_s - time.monotonic()
            group = self._group()
            if remaining_s <= 0 and group is not None:
                interrupt(group)
                raise TimeoutError(f"Timed out waiting {timeout} for a send or receive to complete")

    def is_completed(self) -> bool:
        return self._task is not None and self._task.ended.is_set()

    def _source_rank(self) -> int:
        """Returns the sender's rank, which torch asks for after a receive from any rank; -1 until then."""
        return self._sender
