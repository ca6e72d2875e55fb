"""`Pipe`: a stream of messages through the store of a run, for a node that is in no process group.

The store is the one place that all nodes can reach, also behind NAT. The sender waits for the receipt of each
burst, and sizes it so that it takes as long on the link as the empty exchange does. So the stream leaves most
of the link to the run, and delays a round by less than that exchange.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable
from contextlib import suppress

from dance.distributed.members import Notes
from dance.errors import PeerError

_MIN_BURST_NBYTES = 1 << 16
_MAX_BURST_NBYTES = 8_000_000  # a TCPStore takes no larger value
_MIN_EXCHANGE_S = 0.05
_MAX_GROWTH = 2.0
_POLL_S = 0.02
_MAX_POLL_S = 0.25
_MAX_SILENCE_S = 600.0  # the other node may have been replaced while this one was paused
_NUM_KEYS = 2  # used in turn, since a TCPStore keeps the memory of a key that was emptied
_DATA, _END = b"+", b"-"  # the first byte of a burst
_LENGTH_NBYTES = 8
_HEAD_NBYTES = _LENGTH_NBYTES + hashlib.sha256().digest_size


class Pipe:
    """One end of the stream ``name``. Its calls raise PeerError once it is closed, or ``is_open`` says no."""

    def __init__(self, notes: Notes, name: str, is_open: Callable[[], bool]) -> None:
        self.is_closed = False
        self._notes = notes
        self._name = name
        self._is_open = is_open
        self._num_bursts = 0
        self._burst_nbytes = _MIN_BURST_NBYTES
        self._exchange_s = math.inf  # the shortest so far

    def send(self, data: bytes) -> None:
        message = memoryview(
            len(data).to_bytes(_LENGTH_NBYTES, "little") + hashlib.sha256(data).digest() + data
        )
        while message:
            burst = message[: self._burst_nbytes]
            message = message[len(burst) :]
            start_s = time.monotonic()
            self._put("burst", _DATA + burst)
            self._take("receipt")
            self._num_bursts += 1
            self._resize_burst(len(burst), time.monotonic() - start_s)

    def abort(self) -> None:
        """Tells the receiver that nothing follows, whether or not it has taken the present burst."""
        with suppress(PeerError):
            self._put("burst", _END)
            self._num_bursts += 1
            self._put("burst", _END)

    def _resize_burst(self, nbytes: int, seconds: float) -> None:
        self._exchange_s = max(min(self._exchange_s, seconds), _MIN_EXCHANGE_S)
        if nbytes == self._burst_nbytes:
            growth = min(2.0 * self._exchange_s / seconds, _MAX_GROWTH)
            self._burst_nbytes = min(max(round(growth * nbytes), _MIN_BURST_NBYTES), _MAX_BURST_NBYTES)

    def receive(self, most_nbytes: int, report: Callable[[int], None]) -> bytearray:
        """Returns the next message. ``report`` gets the bytes of it that have arrived."""
        message = self._receive_burst()
        nbytes = int.from_bytes(message[:_LENGTH_NBYTES], "little")
        if nbytes > most_nbytes:
            raise PeerError(f"a peer announced {nbytes} bytes; expected at most {most_nbytes}")
        checksum = bytes(message[_LENGTH_NBYTES:_HEAD_NBYTES])
        del message[:_HEAD_NBYTES]
        while len(message) < nbytes:
            report(len(message))
            message += self._receive_burst()
        if hashlib.sha256(message).digest() != checksum:
            raise PeerError("a peer has sent a state with a wrong checksum")
        return message

    def _receive_burst(self) -> bytearray:
        burst = self._take("burst")
        if burst == _END:
            raise PeerError("the other node has stopped sending")
        self._put("receipt", b"1")
        self._num_bursts += 1
        return bytearray(burst[1:])

    def _put(self, kind: str, value: bytes) -> None:
        try:
            self._notes.set(self._make_key(kind), value)
        except RuntimeError as error:
            raise PeerError("the store does not answer") from error

    def _take(self, kind: str) -> bytes:
        start_s = time.monotonic()
        while not self.is_closed and self._is_open() and time.monotonic() - start_s < _MAX_SILENCE_S:
            try:
                value = self._notes.take(self._make_key(kind))
            except RuntimeError as error:
                raise PeerError("the store does not answer") from error
            if value is not None:
                return value
            time.sleep(min(max(_POLL_S, (time.monotonic() - start_s) / 10), _MAX_POLL_S))
        raise PeerError("the other node is gone")

    def _make_key(self, kind: str) -> str:
        return f"{self._name}/{kind}/{self._num_bursts % _NUM_KEYS}"
