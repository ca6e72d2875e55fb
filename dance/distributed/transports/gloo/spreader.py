"""`Spreader`: sends the large messages of a distant group over several connections, where one is too slow.

Each sender decides by itself whether to use stripes, from what the kernel has measured, so the ranks need not
agree on anything:

1. Before its first message to or from a peer, a rank invites it with a port and a secret token.
2. Once loss or buffers limit its connection, the peer opens stripes to that port in the background.
3. From then on gloo carries only a *stub* in place of each large message: the token, a number and a size. The
   receive that was posted for the message gets the stub, and then the bytes from the stripes.

Those bytes leave only when gloo has sent the stub, which waits for the receive. So a late receiver finds no
message that has arrived already, and times it as it would without stripes.
"""

from __future__ import annotations

import math
import os
import socket
import struct
import threading
import time
import weakref
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import count

import torch
import torch.distributed as dist

from dance.base.tcp.connection import Address
from dance.base.tcp.stripes import CONNECT_S, TOKEN_NBYTES, StripeReceiver, StripeSender, read_exactly
from dance.distributed.groups.connections import call_when_unwatched, find_dialer
from dance.distributed.groups.sockets import Dialer
from dance.distributed.transports.gloo.waking import wake
from dance.distributed.transports.gloo.watchdog import Watchdog, get_watchdog

_INVITATION_TAG = (1 << 31) - 3  # no message has it
_INVITATION = struct.Struct(f"!{TOKEN_NBYTES}s64sH")  # token, host and port, followed by their checksum
_CHECKSUM = struct.Struct("!I")
_STUB = struct.Struct(f"!{TOKEN_NBYTES}sQQ")  # token, number and size
_MIN_SPREAD_NBYTES = 16 << 10
_POLL_S = 0.1
_RESIZE_S = 0.25
_DRAIN_S = 10.0  # of silence, after which the stripes of a peer that has left count as empty
_NO_TIMEOUT = timedelta(days=365)
_MAX_STRANGERS = 256  # connections that have not shown a token yet


@dataclass(kw_only=True)
class _Peer:
    """The stripes from and to one rank. The last three fields follow from its ``invitation``."""

    invitation: torch.Tensor
    receiver: StripeReceiver = field(default_factory=StripeReceiver)
    works: list[dist.Work] = field(default_factory=list)  # of both invitations
    spread_nbytes: int = 0  # of the messages to it that have gone over stripes
    sender: StripeSender | None = None
    token: bytes = b""
    host: str = ""


@dataclass(frozen=True)
class _Send:
    """A message that goes over the stripes of ``sender``."""

    sender: StripeSender
    number: int


class Spreader:
    """Posts and waits for the messages of a group, which it does not keep alive. Any thread may use it."""

    def __init__(self, group: dist.ProcessGroup, dialer: Dialer) -> None:
        self._dialer = dialer
        self._watchdog: Watchdog = get_watchdog(group)
        self._listener, self._address = dialer.listen()
        self._lock = threading.RLock()  # the garbage collector may call `close` in a thread that holds it
        self._peers: dict[int, _Peer] = {}
        self._numbers = count()
        self._sends: dict[dist.Work, _Send] = {}  # by the work of their stub
        self._receives: dict[dist.Work, torch.Tensor] = {}  # the buffers that may get a stub
        self._strangers = threading.Semaphore(_MAX_STRANGERS)
        self._is_closed = False
        self._pid = os.getpid()
        threading.Thread(target=self._attend, name="dance-spreader", daemon=True).start()
        weakref.finalize(group, self._release)
        call_when_unwatched(group, self.close)

    def post(
        self, group: dist.ProcessGroup, direction: str, buffer: torch.Tensor, rank: int, tag: int
    ) -> dist.Work:
        """Starts to "send" or "recv" the bytes ``buffer``. Raises RuntimeError if ``rank`` is lost."""
        peer = self._peers.get(rank) or self._invite(group, rank)
        is_large = buffer.nbytes >= _MIN_SPREAD_NBYTES
        if direction == "recv":
            if is_large:
                peer.receiver.make_room(buffer.nbytes)
            work = group.recv([buffer], rank, tag)
            if is_large:
                self._receives[work] = buffer
            return work
        if not is_large or peer.sender is None or peer.sender.num_stripes < 2:
            return group.send([buffer], rank, tag)
        send = _Send(peer.sender, next(self._numbers))
        work = group.send([_as_tensor(_STUB.pack(peer.token, send.number, buffer.nbytes))], rank, tag)
        self._sends[work] = send
        peer.spread_nbytes += buffer.nbytes
        arguments = (work, rank, send, buffer.numpy().data)
        threading.Thread(target=self._send_behind, args=arguments, name="dance-stub", daemon=True).start()
        return work

    def wait(self, work: dist.Work, rank: int, timeout: timedelta) -> None:
        """Waits for a work of `post`. Raises RuntimeError at the timeout, or if ``rank`` is lost."""
        deadline_s = time.monotonic() + timeout.total_seconds()
        send = self._sends.get(work)
        if send is not None:
            self._wait_for_send(send, rank, deadline_s)
            del self._sends[work]
            return
        self._watchdog.wait(work, rank, timeout)
        start_s = time.monotonic()
        while not self.replace_stub(work, rank):
            is_draining = time.monotonic() < max(start_s, self._peers[rank].receiver.arrived_at_s) + _DRAIN_S
            self._check_peer(rank, deadline_s, may_still_deliver=is_draining)

    def replace_stub(self, work: dist.Work, rank: int) -> bool:
        """Returns whether a receive that gloo has completed holds its message. It waits briefly for that."""
        if work not in self._receives:
            return True
        buffer = self._receives[work].numpy().data
        receiver = self._peers[rank].receiver
        token, number, nbytes = _STUB.unpack_from(buffer)
        if receiver.has_token(token):
            if not _STUB.size <= nbytes <= len(buffer):
                raise RuntimeError(f"the peer has sent {nbytes} bytes to a receive of {len(buffer)}")
            if not receiver.take(number, buffer[:nbytes], _POLL_S):
                return False
        del self._receives[work]
        receiver.make_room(-len(buffer))
        return True

    def can_replace_stub(self, buffer: memoryview, rank: int) -> bool:
        """Returns whether a posted ``buffer`` holds a stub for which `replace_stub` need not wait."""
        if len(buffer) < _MIN_SPREAD_NBYTES:
            return False
        receiver = self._peers[rank].receiver
        token, number, nbytes = _STUB.unpack_from(buffer)
        return receiver.has_token(token) and nbytes > 0 and receiver.can_take(number, nbytes)

    def is_spread(self, work: dist.Work) -> bool:
        """Returns whether a send goes over stripes. Another thread then waits for ``work`` itself."""
        return work in self._sends

    def count_spread_nbytes(self, rank: int) -> int:
        """Returns the bytes of all messages to ``rank`` that have been posted to stripes."""
        return self._peers[rank].spread_nbytes if rank in self._peers else 0

    def wait_for_spread_nbytes(self, rank: int, nbytes: int) -> None:
        """Waits until the stripes of ``rank`` have brought ``nbytes`` in all. RuntimeError if it is lost."""
        while not self._peers[rank].receiver.wait_for_total(nbytes, _POLL_S):
            self._check_peer(rank, math.inf, may_still_deliver=False)

    def close(self) -> None:
        """Ends the stripes. What the kernel has taken is still delivered."""
        with self._lock:
            self._is_closed = True
            for peer in self._peers.values():
                peer.receiver.close("the process group has ended")
                if peer.sender is not None:
                    peer.sender.close("the process group has ended")

    def _release(self) -> None:
        """Runs when the group is freed, or at exit."""
        if os.getpid() == self._pid:  # a forked child shares the sockets
            self.close()
            for peer in self._peers.values():
                peer.works.clear()  # they keep gloo's connections open
            self._receives.clear()

    def _invite(self, group: dist.ProcessGroup, rank: int) -> _Peer:
        """Exchanges invitations with ``rank``. Nobody waits for them, since it may find the group near."""
        with self._lock:
            if rank in self._peers:
                return self._peers[rank]
            peer = _Peer(invitation=_as_tensor(bytes(_INVITATION.size + _CHECKSUM.size)))
            host, port = self._address
            invitation = _INVITATION.pack(peer.receiver.token, host.encode(), port)
            invitation += _CHECKSUM.pack(zlib.crc32(invitation))
            peer.works.append(group.recv([peer.invitation], rank, _INVITATION_TAG))
            peer.works.append(group.send([_as_tensor(invitation)], rank, _INVITATION_TAG))
            self._peers[rank] = peer
            for work in peer.works:
                if wake(work):
                    work.wait()  # returns at once, and ends its record, which must not outlive a profiler
            return peer

    def _send_behind(self, stub: dist.Work, rank: int, send: _Send, data: memoryview) -> None:
        try:
            self._watchdog.wait(stub, rank, _NO_TIMEOUT)  # a timeout of gloo would close the group
        except RuntimeError as error:
            send.sender.close(str(error))
        else:
            send.sender.send(send.number, data)

    def _wait_for_send(self, send: _Send, rank: int, deadline_s: float) -> None:
        try:
            while not send.sender.wait(send.number, _POLL_S):
                self._check_peer(rank, deadline_s, may_still_deliver=False)
        except RuntimeError:
            if not send.sender.wait(send.number, _POLL_S):  # else the peer has left with all of it
                raise

    def _check_peer(self, rank: int, deadline_s: float, *, may_still_deliver: bool) -> None:
        """Raises RuntimeError if waiting is in vain. A peer may exit before its bytes have arrived."""
        closure = self._watchdog.find_closure(rank)
        if closure is not None and not (may_still_deliver and rank in self._watchdog.list_lost_peers()):
            raise RuntimeError(closure)
        if time.monotonic() > deadline_s:
            raise RuntimeError("Timed out waiting for a message")

    def _attend(self) -> None:
        """Accepts the stripes of peers, and opens those that are needed, until the group ends."""
        with self._listener:
            self._listener.settimeout(_RESIZE_S)
            while not self._is_closed:
                self._resize_senders()
                try:
                    sock, _ = self._listener.accept()
                except TimeoutError:
                    continue
                except OSError:  # such as too many open files
                    time.sleep(_POLL_S)
                    continue
                if self._strangers.acquire(blocking=False):
                    threading.Thread(
                        target=self._admit, args=[sock], name="dance-stripe", daemon=True
                    ).start()
                else:
                    sock.close()
        self._dialer.close()

    def _admit(self, sock: socket.socket) -> None:
        with sock:
            token = b""
            with suppress(OSError):
                sock.settimeout(CONNECT_S)
                token = read_exactly(sock, TOKEN_NBYTES)
            self._strangers.release()
            for peer in list(self._peers.values()):
                if peer.receiver.has_token(token):
                    peer.receiver.serve(sock)

    def _resize_senders(self) -> None:
        with self._lock:
            for peer in self._peers.values():
                if peer.sender is None and not self._is_closed:
                    self._read_invitation(peer)
                if peer.sender is not None:
                    num_connections = self._dialer.count_connections(peer.host)
                    peer.sender.resize(num_connections if num_connections > 1 else 0)

    def _read_invitation(self, peer: _Peer) -> None:
        """Makes the sender of ``peer`` if all of its invitation has arrived."""
        data = bytes(peer.invitation.numpy())
        if _CHECKSUM.unpack_from(data, _INVITATION.size) != (zlib.crc32(data[: _INVITATION.size]),):
            return
        peer.token, host, port = _INVITATION.unpack_from(data)
        peer.host = host.rstrip(b"\0").decode(errors="replace")
        address: Address = (peer.host, port)
        peer.sender = StripeSender(partial(self._dialer.dial, address), peer.token)


def _as_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


_SPREADERS: weakref.WeakKeyDictionary[dist.ProcessGroup, Spreader | None] = weakref.WeakKeyDictionary()


def get_spreader(group: dist.ProcessGroup) -> Spreader | None:
    """Returns the spreader of ``group``, which the first call creates; None unless a peer is distant."""
    if group not in _SPREADERS:
        spreader = None
        dialer = find_dialer(group)
        if dialer is not None:
            with suppress(OSError):  # without a port to listen on, gloo carries all messages
                spreader = Spreader(group, dialer)
        _SPREADERS.setdefault(group, spreader)
    return _SPREADERS[group]
