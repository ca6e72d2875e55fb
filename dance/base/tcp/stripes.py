"""Sends messages in pieces over several TCP connections, the *stripes*, which carry data in one direction.

Each connection has its own congestion window and buffers, so together they get past random loss and past the
size of one buffer. A piece goes to the stripe that is free first, so a stalled one delays little.

A stripe begins with the receiver's *token*, which is answered by one byte. Then come pieces, each behind the
number of its message, its offset and its size. Nothing more is answered: a byte that reaches a sender after
it has exited would reset the connection, and discard what is still on its way.
"""

from __future__ import annotations

import heapq
import hmac
import logging
import math
import secrets
import socket
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from queue import SimpleQueue

from dance.base.tcp.connection import turn_on_keepalive

TOKEN_NBYTES = 16
CONNECT_S = 30.0

_LOG = logging.getLogger("dance.distributed")
_PIECE_HEADER = struct.Struct("!QQI")
_MIN_PIECE_NBYTES = 8 << 10
_MAX_PIECE_NBYTES = 256 << 10
_TCP_NOTSENT_LOWAT = 25  # of Linux; portable builds of Python, such as those of uv, lack the name
_MAX_UNSENT_NBYTES = 8 << 10  # in the kernel; a stripe with more counts as busy
_TRIES = 3  # to open a stripe
_RETRY_S = 2.0
_WELCOME = b"\1"


@dataclass(order=True)
class _Piece:
    """A part of a message. Earlier messages go first."""

    number: int
    offset: int
    data: memoryview = field(compare=False)


class StripeSender:
    """Opens stripes to one peer with ``dial``, and sends over them. Any thread may use it."""

    def __init__(self, dial: Callable[[], socket.socket], token: bytes) -> None:
        self._dial = dial
        self._token = token
        self._changed = threading.Condition()
        self._num_wanted = 0
        self._num_dialed = 0
        self._sockets: list[socket.socket] = []
        self._idle: deque[tuple[int, SimpleQueue[_Piece | None]]] = deque()  # index and task of each stripe
        self._pieces: list[_Piece] = []  # a heap
        self._num_unsent: dict[int, int] = {}  # pieces, by message
        self._error: str | None = None
        self._has_warned = False

    @property
    def num_stripes(self) -> int:
        """How many are open and in use."""
        return min(self._num_wanted, len(self._sockets))

    def resize(self, num_stripes: int) -> None:
        """Uses up to ``num_stripes`` from now on. Missing ones open in the background."""
        with self._changed:
            self._num_wanted = num_stripes
            while self._num_dialed < num_stripes and self._error is None:
                self._num_dialed += 1
                threading.Thread(target=self._run_stripe, name="dance-stripe", daemon=True).start()

    def send(self, number: int, data: memoryview) -> None:
        """Starts to send ``data``, which must stay unchanged until `wait` returns True."""
        piece_nbytes = math.ceil(len(data) / max(1, self.num_stripes))
        piece_nbytes = min(max(piece_nbytes, _MIN_PIECE_NBYTES), _MAX_PIECE_NBYTES)
        offsets = range(0, len(data), piece_nbytes)
        with self._changed:
            self._num_unsent[number] = len(offsets)
            for offset in offsets:
                heapq.heappush(self._pieces, _Piece(number, offset, data[offset : offset + piece_nbytes]))
            self._assign_pieces()

    def wait(self, number: int, timeout_s: float) -> bool:
        """Returns whether the kernel has taken all of a message. RuntimeError if it never will."""
        with self._changed:
            self._changed.wait_for(lambda: self._num_unsent.get(number) == 0 or self._error, timeout_s)
            if self._num_unsent.get(number) == 0:
                del self._num_unsent[number]
                return True
            if self._error is not None:
                raise RuntimeError(self._error)
            return False

    def close(self, reason: str) -> None:
        """Ends all stripes, behind what the kernel has taken. Unfinished messages fail with ``reason``."""
        with self._changed:
            self._error = self._error or reason
            self._pieces.clear()
            while self._idle:
                self._idle.pop()[1].put(None)
            for sock in self._sockets:
                with suppress(OSError):  # it is closed
                    sock.shutdown(socket.SHUT_WR)
            self._changed.notify_all()

    def _assign_pieces(self) -> None:
        """Hands pieces to the stripes that have been idle longest. The lock must be held."""
        for index, tasks in list(self._idle):
            if self._pieces and index < max(1, self._num_wanted):
                self._idle.remove((index, tasks))
                tasks.put(heapq.heappop(self._pieces))

    def _run_stripe(self) -> None:
        sock = self._open_stripe()
        if sock is not None:
            with sock:
                try:
                    self._send_pieces(sock)
                except OSError as error:
                    self.close(f"a connection to the peer has failed: {error}")

    def _open_stripe(self, tries_left: int = _TRIES) -> socket.socket | None:
        """Returns a connection that the receiver has welcomed, or None if there is none to be had."""
        try:
            with ExitStack() as cleanup:
                sock = cleanup.enter_context(self._dial())
                self._greet(sock)
                cleanup.pop_all()
                return sock
        except OSError as error:
            if tries_left == 1:
                self._warn(error)
                return None
        time.sleep(_RETRY_S)
        return self._open_stripe(tries_left - 1) if self._error is None else None

    def _greet(self, sock: socket.socket) -> None:
        sock.settimeout(CONNECT_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _MAX_UNSENT_NBYTES)
        turn_on_keepalive(sock)
        sock.sendall(self._token)
        if sock.recv(len(_WELCOME)) != _WELCOME:
            raise ConnectionError("it was closed at once")
        sock.settimeout(None)

    def _warn(self, error: OSError) -> None:
        with self._changed:
            should_warn = not self._has_warned and self._error is None
            self._has_warned = True
        if should_warn:
            _LOG.warning("dance: a further connection to a distant rank would help, but failed: %s", error)

    def _send_pieces(self, sock: socket.socket) -> None:
        tasks: SimpleQueue[_Piece | None] = SimpleQueue()
        with self._changed:
            index = len(self._sockets)
            self._sockets.append(sock)
        while True:
            with self._changed:
                if self._error is not None:
                    return
                self._idle.append((index, tasks))
                self._assign_pieces()
            piece = tasks.get()
            if piece is None:
                return
            sock.sendall(_PIECE_HEADER.pack(piece.number, piece.offset, len(piece.data)) + piece.data)
            number = piece.number
            del piece  # its memory must not be freed by this thread, which may outlive the interpreter
            with self._changed:
                self._num_unsent[number] -= 1
                if not self._num_unsent[number]:
                    self._changed.notify_all()


class StripeReceiver:
    """Collects the pieces of one peer, whose stripes begin with ``token``. Any thread may use it.

    ``arrived_at_s`` is the time of the latest piece.
    """

    def __init__(self) -> None:
        self.token = secrets.token_bytes(TOKEN_NBYTES)
        self.arrived_at_s = -math.inf
        self._changed = threading.Condition()
        self._sockets: set[socket.socket] = set()
        self._pieces: defaultdict[int, dict[int, bytes]] = defaultdict(dict)  # by message and offset
        self._arrived_nbytes: defaultdict[int, int] = defaultdict(int)  # by message
        self._total_nbytes = 0  # of all pieces so far
        self._free_nbytes = 0
        self._error: str | None = None

    def has_token(self, token: bytes) -> bool:
        return hmac.compare_digest(token, self.token)

    def make_room(self, nbytes: int) -> None:
        """Lets the peer send ``nbytes`` more, or fewer if negative. One that sends too much is refused."""
        with self._changed:
            self._free_nbytes += nbytes

    def serve(self, sock: socket.socket) -> None:
        """Receives from a stripe whose token has been read, until it ends."""
        with self._changed:
            if self._error is not None:
                return
            self._sockets.add(sock)
        has_carried_data = False  # else its sender may have given up opening it
        try:
            sock.settimeout(None)
            turn_on_keepalive(sock)
            sock.sendall(_WELCOME)
            while sock.recv(1, socket.MSG_PEEK):  # after a clean end, the other stripes may still deliver
                has_carried_data = True
                self._receive_piece(sock)
        except OSError as error:
            if has_carried_data:
                self.close(f"a connection from the peer has failed: {error}")
        finally:
            with self._changed:
                self._sockets.remove(sock)
                self._changed.notify_all()

    def can_take(self, number: int, nbytes: int) -> bool:
        """Returns whether `take` would return a message of ``nbytes``, or raise, without waiting."""
        with self._changed:
            return self._arrived_nbytes[number] >= nbytes or self._has_ended()

    def wait_for_total(self, nbytes: int, timeout_s: float) -> bool:
        """Returns whether ``nbytes`` in all have arrived in time. RuntimeError if they never will."""
        with self._changed:
            return self._wait_until(lambda: self._total_nbytes >= nbytes, timeout_s)

    def take(self, number: int, out: memoryview, timeout_s: float) -> bool:
        """Copies a message into ``out`` if it is complete in time. RuntimeError if it never will be."""
        with self._changed:
            if not self._wait_until(lambda: self._arrived_nbytes[number] >= len(out), timeout_s):
                return False
            pieces = self._pieces.pop(number, {})
            self._free_nbytes += self._arrived_nbytes.pop(number)
        position = 0
        for offset in sorted(pieces):
            end = offset + len(pieces[offset])
            if offset != position or end > len(out):
                break
            out[offset:end] = pieces[offset]
            position = end
        if position != len(out):
            raise RuntimeError("the peer has sent pieces that do not form a message")
        return True

    def close(self, reason: str) -> None:
        """Ends all stripes. Incomplete messages fail with ``reason``."""
        with self._changed:
            self._error = self._error or reason
            for sock in self._sockets:
                with suppress(OSError):  # the peer has reset it
                    sock.shutdown(socket.SHUT_RDWR)
            self._changed.notify_all()

    def _has_ended(self) -> bool:
        return self._error is not None or not self._sockets

    def _wait_until(self, has_arrived: Callable[[], bool], timeout_s: float) -> bool:
        """Returns ``has_arrived()``, or raises RuntimeError if it stays False. The lock must be held."""
        self._changed.wait_for(lambda: has_arrived() or self._has_ended(), timeout_s)
        if not has_arrived() and self._has_ended():
            raise RuntimeError(self._error or "Connection closed by peer")
        return has_arrived()

    def _receive_piece(self, sock: socket.socket) -> None:
        number, offset, nbytes = _PIECE_HEADER.unpack(read_exactly(sock, _PIECE_HEADER.size))
        with self._changed:
            is_expected = 0 < nbytes <= min(_MAX_PIECE_NBYTES, self._free_nbytes)
            self._free_nbytes -= nbytes
        if not is_expected:
            raise ConnectionError(f"it has a piece of {nbytes} bytes that no receive expects")
        data = read_exactly(sock, nbytes)
        with self._changed:
            self._pieces[number][offset] = data
            self._arrived_nbytes[number] += nbytes
            self._total_nbytes += nbytes
            self.arrived_at_s = time.monotonic()
            self._changed.notify_all()


def read_exactly(sock: socket.socket, nbytes: int) -> bytes:
    """Returns the next ``nbytes``; OSError if the connection ends before them."""
    data = b""
    while len(data) < nbytes:
        part = sock.recv(nbytes - len(data), socket.MSG_WAITALL)
        if not part:
            raise ConnectionResetError("the connection has ended")
        data += part
    return data
