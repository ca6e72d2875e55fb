"""The stream of messages from one node to another, in receives that are posted in advance.

A frame is the number of bytes that remain of its message, as many of them as fit into the receive, and an end
mark. gloo cannot test a receive without waiting, so the receiver looks for that mark. The rest of a long
message follows in a second frame, and both ends enlarge later receives.
"""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass
from datetime import timedelta

from dance.distributed.exchange.endpoint import Endpoint, Slot, Transfer
from dance.distributed.transports.gloo.waking import wake
from dance.errors import PeerError

MAX_NBYTES = 1 << 30
_FIRST_CAPACITY = 1 << 18
_FIRST_TAG = 17
_REST_TAG = 18
_MAX_UNREAD = 5  # messages of a peer that are kept until they are read
_LENGTH_NBYTES = 8
_END_MARK = b"\x01"
_FRAMING_NBYTES = _LENGTH_NBYTES + len(_END_MARK)


class Outbox:
    """The sending end; ``window`` is that of the peer's `Inbox`."""

    def __init__(self, endpoint: Endpoint, window: int) -> None:
        self._endpoint = endpoint
        self._capacities = deque([_FIRST_CAPACITY] * window)  # of the receives that the peer has posted

    @property
    def capacity(self) -> int:
        """The most bytes with which the next message is a single frame."""
        return self._capacities[0]

    def send(self, message: bytearray) -> list[Transfer]:
        """Starts to send ``message``. Raises RuntimeError if the peer is lost."""
        self._capacities.append(_grow(self._capacities[-1], len(message)))
        capacity = self._capacities.popleft()
        data = memoryview(message)
        sends = [self._endpoint.send(_make_frame(data, capacity), _FIRST_TAG)]
        if len(data) > capacity:
            sends.append(self._endpoint.send(_make_frame(data[capacity:], MAX_NBYTES), _REST_TAG))
        return sends


@dataclass(slots=True)
class _PostedFrame:
    slot: Slot
    transfer: Transfer
    capacity: int
    beginning: bytes = b""  # of the message, if this frame brings its rest

    def read_length(self) -> int:
        return int.from_bytes(self.slot.memory[:_LENGTH_NBYTES], "little")

    def seems_complete(self) -> bool:
        """Returns whether the end mark has arrived. The bytes count only after a wait for the transfer."""
        length = self.read_length()
        return length > 0 and self.slot.memory[_LENGTH_NBYTES + min(length, self.capacity)] != 0


class Inbox:
    """The receiving end. Any thread may use it. ``timeout`` limits a wait that nothing wakes.

    It keeps ``window`` receives posted, so that as many messages can leave without waiting for each other.
    """

    def __init__(self, endpoint: Endpoint, timeout: timedelta, window: int) -> None:
        self.messages: deque[bytes] = deque()
        self.error: Exception | None = None
        """What has ended the stream after `messages`."""
        self._endpoint = endpoint
        self._timeout = timeout
        self._lock = threading.Lock()
        self._capacity = _FIRST_CAPACITY
        self._frames: deque[_PostedFrame] = deque()
        self._awaited_transfer: Transfer | None = None
        try:
            for _ in range(window):
                self._expect_message(Slot(_FRAMING_NBYTES + self._capacity))
        except RuntimeError as error:
            self.error = error

    @property
    def is_ready(self) -> bool:
        """Whether there is a message or an error."""
        return bool(self.messages) or self.error is not None

    def collect(self) -> None:
        """Takes the frames that have arrived, without waiting."""
        with self._lock:
            self._take_complete_frames()

    def wait(self) -> None:
        """Unless it is ready, waits for a frame, or until another thread calls `attend`."""
        with self._lock:
            if not self.is_ready:
                self._await_frame()

    def attend(self) -> None:
        """Wakes the thread that waits, or else collects in its place."""
        transfer = self._awaited_transfer
        if transfer is not None:
            wake(transfer.work)
        elif self._lock.acquire(blocking=False):
            try:
                self._take_complete_frames()
            finally:
                self._lock.release()

    def check_connection(self) -> None:
        """Sets `error` if the connection has closed, and all that came before has been read."""
        closure = self._endpoint.find_closure()
        if closure is not None:
            self.collect()
            if not self.is_ready:
                self.error = RuntimeError(closure)

    def _take_complete_frames(self) -> None:
        while self._frames and len(self.messages) < _MAX_UNREAD and self._has_arrived(self._frames[0]):
            self._await_frame()

    def _has_arrived(self, frame: _PostedFrame) -> bool:
        return frame.seems_complete() or self._endpoint.has_spread_message(frame.slot)

    def _await_frame(self) -> None:
        frame = self._frames[0]
        try:
            self._awaited_transfer = frame.transfer
            if self._endpoint.try_finish(frame.transfer, self._timeout):
                self._take(self._frames.popleft())
        except (RuntimeError, PeerError) as error:
            self.error = error
            self._frames.clear()
        finally:
            self._awaited_transfer = None

    def _take(self, frame: _PostedFrame) -> None:
        """Reads a complete frame, and posts the receives that follow from it."""
        length = frame.read_length()
        limit = frame.capacity if frame.beginning else MAX_NBYTES
        if not 0 < length <= limit:
            raise PeerError(f"it announced {length:,} bytes, and the limit is {limit:,}")
        end = _LENGTH_NBYTES + min(length, frame.capacity)
        data = frame.beginning + frame.slot.memory[_LENGTH_NBYTES:end]
        if length > frame.capacity:
            self._expect_rest(data, length - frame.capacity)
            return
        self._capacity = _grow(self._capacity, len(data))
        if frame.capacity == self._capacity:
            slot = frame.slot
            slot.memory[: end + 1] = bytes(end + 1)
        else:
            slot = Slot(_FRAMING_NBYTES + self._capacity)
        try:
            self._expect_message(slot)  # before this node can answer
        except RuntimeError:
            if not self._frames:  # the others may still hold the last messages of a peer that has left
                raise
        finally:
            self.messages.append(data)

    def _expect_message(self, slot: Slot) -> None:
        transfer = self._endpoint.receive(slot, _FIRST_TAG)
        self._frames.append(_PostedFrame(slot, transfer, self._capacity))

    def _expect_rest(self, beginning: bytes, num_bytes: int) -> None:
        slot = Slot(_FRAMING_NBYTES + num_bytes)
        transfer = self._endpoint.receive(slot, _REST_TAG)
        self._frames.appendleft(_PostedFrame(slot, transfer, num_bytes, beginning))


def _make_frame(data: memoryview, capacity: int) -> bytearray:
    return bytearray().join([len(data).to_bytes(_LENGTH_NBYTES, "little"), data[:capacity], _END_MARK])


def _grow(capacity: int, num_bytes: int) -> int:
    """Returns the capacity of the next receive after a message of ``num_bytes``. Both ends compute it."""
    if num_bytes <= capacity:
        return capacity
    return min(2 * num_bytes, MAX_NBYTES)
