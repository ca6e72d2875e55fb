"""Shared by all parties: TCP connections of gloo and the store, forwarded over SSH channels.

Each rank has its own loopback address, on which gloo listens. While a group is formed, a rank tells its
`End` its own port, which others may then reach, and the ports of the others, which the `End` mirrors on this
machine. So gloo finds every peer at the address that the peer has published.
"""

from __future__ import annotations

import asyncio
import errno
import json
import math
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import asyncssh

from dance.base import transcript
from dance.base.site_names import PATH_ESTIMATE_FILE, PLAN_FILE, SOCKET_FILE, get_rank_address
from dance.base.tcp.connection import Connection as TcpConnection
from dance.base.tcp.monitor import MAX_CONNECTIONS, Monitor
from dance.errors import DanceError
from dance.sites.invitation import Invitation
from dance.sites.plan import Job, Plan

# Each site has two SSH connections, so that heartbeats never queue behind models.
CONTROL = "control"
DATA = "data"
# It opens more of them when ranks spread their messages over several connections (`dance.base.tcp.stripes`).
STRIPES = tuple(f"stripe{index}" for index in range(MAX_CONNECTIONS))
# Channel destinations, used in place of a host name. On DATA it is the number of a rank.
STORE = "store"
PLANS = "plans"
CALLBACK = "callback"
# The default window of 2 MB limits a round trip of 100 ms to 10 MB/s. Packets keep their 32 KB: they arrive
# only whole, so larger ones would delay the hub's sums on a slow link.
CHANNEL: dict[str, Any] = {"window": 1 << 23}
# Nothing of the user's own SSH setup is used.
SSH: dict[str, Any] = {
    "config": None,
    "gss_host": None,
    "x509_trusted_certs": None,
    "encryption_algs": ["aes128-gcm@openssh.com"],
    "compression_algs": None,
    "agent_forwarding": False,
}
RUN_ENDED = b"ended\n"  # what the hub sends a late site in place of a plan
FAILURES = (OSError, asyncssh.Error, asyncssh.ChannelListenError, asyncio.TimeoutError)
OPEN_LANE = None  # in place of a caller: the hub asks a site to open a lane
_MIRRORED_S = 30.0  # after a group is formed: gloo counts a connection as made before it is accepted
_PROBE_S = 3
_DEAD_S = 20
_WATCH_S = 0.5

Connection = asyncssh.SSHClientConnection | asyncssh.SSHServerConnection
Connect = Callable[[Callable[[], "Pipe"]], Awaitable[object]]


def say(text: str) -> None:
    transcript.say(text, to_stderr=True)


def keep_open(connection: Connection, patience_s: float = _DEAD_S) -> None:
    """Turns on TCP keepalive, whose probes, unlike those of SSH, never wait behind data."""
    sock = connection.get_extra_info("socket")
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, min(int(1000 * patience_s), 2**31 - 1))


def _silence_s(connection: Connection) -> float:
    """Returns the time since the other end's last acknowledgement: tcpi_last_ack_recv of Linux."""
    info = connection.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 60)
    return float(struct.unpack_from("I", info, 56)[0]) / 1000


class Pipe(asyncio.Protocol, asyncssh.SSHTCPSession[bytes]):
    """One side of a forwarded connection: a socket or an SSH channel. ``connect`` opens the other side.

    A channel closes only after the far end has taken all its data, so a site can wait for that and then exit.
    """

    def __init__(self, end: End, connect: Connect | None = None, other: Pipe | None = None) -> None:
        self._end = end
        self._connect = connect
        self._other = other or Pipe(end, other=self)
        self._transport: Any = None
        self._deferred_calls: list[Callable[[], object]] = []  # calls before there is a transport

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._end.pipes.add(self)
        while self._deferred_calls:
            self._deferred_calls.pop(0)()
        if self._connect is not None:
            self._end.spawn(self._open_other(self._connect))

    def data_received(self, data: bytes, datatype: Any = None) -> None:
        self._other._call_when_open(self._other._write, data)

    def eof_received(self) -> bool:
        self._other._call_when_open(self._other._finish)
        if self._other._is_gone():
            self._transport.close()
        return not self._is_socket()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end.pipes.discard(self)
        other = self._other
        if self._is_socket():
            other._call_when_open(other._finish)
        else:
            other._call_when_open(lambda: other._transport.close())

    def pause_writing(self) -> None:
        self._other._call_when_open(lambda: self._other._transport.pause_reading())

    def resume_writing(self) -> None:
        self._other._call_when_open(lambda: self._other._transport.resume_reading())

    async def _open_other(self, connect: Connect) -> None:
        try:
            await connect(lambda: self._other)
        except FAILURES:
            self._transport.close()

    def _is_socket(self) -> bool:
        return isinstance(self._transport, asyncio.BaseTransport)

    def _is_gone(self) -> bool:
        return self._transport is not None and self not in self._end.pipes

    def _call_when_open(self, action: Callable[..., object], *arguments: object) -> None:
        if self._transport is None:
            self._deferred_calls.append(partial(action, *arguments))
        elif not self._is_gone():
            action(*arguments)

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    def _finish(self) -> None:
        """Passes on that no more data comes; neither gloo nor the store uses half-closed connections."""
        if self._is_socket():
            self._transport.close()
            self._other._transport.close()
        else:
            self._transport.write_eof()
            if self._other._is_gone():  # discard remaining data
                self._transport.resume_reading()


@dataclass
class Program:
    """What the ranks of this site have told about their program."""

    regroups: bool = False
    """Whether it has `Members`, and so outlives a lost connection."""
    timeout_s: float = 1800.0
    """The longest timeout of its groups, or torch's default: an idle group outlasts its own timeout."""
    has_met: bool = False
    """Whether all ranks have come to a group of all."""
    formed_s: float = math.inf
    """When the last such group was complete; infinite while one is formed."""

    def record_event(self, event: str, timeout_s: float = 0.0) -> None:
        self.timeout_s = max(self.timeout_s, timeout_s)
        match event:
            case "members":
                self.regroups = True
            case "forming":
                self.formed_s = math.inf
            case "met":
                self.has_met = True
            case "formed":
                self.formed_s = time.monotonic()


class End:
    """The tunnel on one machine. Its coroutines share one event loop; any thread may read its attributes."""

    def __init__(self, invitation: Invitation, job: Job, folder: Path) -> None:
        self.invitation = invitation
        self.job = job
        self.folder = folder
        self.plan = Plan()
        self.program = Program()
        self.running: Plan | None = None
        """The plan for which this site's ranks were started, while they run."""
        self.code: int | None = None
        """Their exit code, once they have ended for good."""
        self.error: Exception | None = None
        self.store_port = 0
        self.pipes: set[Pipe] = set()
        # The ranks and ports that other sites may reach, and the site of each connection to them.
        self._offered: dict[tuple[str, int], list[str]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._monitor = Monitor()
        self._stripe_lanes: dict[int, Iterator[str]] = defaultdict(lambda: cycle(STRIPES))  # by rank

    async def open(self) -> None:
        await asyncio.start_unix_server(
            lambda *streams: self.spawn(self._serve(*streams)), self.folder / SOCKET_FILE
        )
        self._monitor.start()
        self.spawn(self._watch_links())

    def links(self) -> list[tuple[str, Connection]]:
        """Returns the SSH connections, each with the name of its other end."""
        raise NotImplementedError

    @property
    def patience_s(self) -> float:
        """How long a link may be silent. Ending it ends the connections in it, which only `Members` mends."""
        return self.program.timeout_s if self.pipes and not self.program.regroups else _DEAD_S

    async def connect_to_rank(
        self, rank: str, port: int, factory: Callable[[], Pipe], *, lane: str = DATA
    ) -> object:
        """Connects to the port of a rank at another site, over ``lane``, which it opens if need be."""
        raise NotImplementedError

    def is_needed(self) -> bool:
        """Returns whether closing this end would cut off data or service that other sites need."""
        return bool(self.pipes)

    async def close(self) -> None:
        self._monitor.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs ``work`` in the background; its failure ends the run at this site."""

        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self.error = self.error or error

        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(ended)

    def publish(self, plan: Plan) -> None:
        """Makes ``plan`` the current one, also for the ranks (`dance.base.site_names`)."""
        temporary = self.folder / f"{PLAN_FILE}.new"
        temporary.write_bytes(plan.line())
        temporary.replace(self.folder / PLAN_FILE)
        self.plan = plan

    def accept_call(self, caller: str, rank: str, port: int) -> Pipe:
        """Returns a pipe to a port that a rank of this site has offered. No other port can be reached."""
        if (rank, port) not in self._offered:
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED, "no port of this run")
        self._offered[rank, port].append(caller)
        return self.to_socket(get_rank_address(self.invitation.network, int(rank)), port)

    def to_socket(self, host: str, port: int) -> Pipe:
        return Pipe(self, partial(asyncio.get_running_loop().create_connection, host=host, port=port))

    async def _watch_links(self) -> None:
        previously_silent: set[str] = set()
        while True:
            silent = set()
            for name, connection in self.links():
                with suppress(AttributeError, OSError):  # it is closed
                    keep_open(connection, self.patience_s)
                    if _silence_s(connection) > _DEAD_S and self.patience_s > _DEAD_S:
                        silent.add(name)
            for name in silent - previously_silent:
                say(f"the link to {name} has been silent for {_DEAD_S} s; the run waits up to its timeout")
            connected = {name for name, connection in self.links() if not connection.is_closed()}
            for name in (previously_silent - silent) & connected:
                say(f"the link to {name} is back")
            previously_silent = silent
            self._measure_links()
            await asyncio.sleep(_WATCH_S)

    def _measure_links(self) -> None:
        """Gives new connections to the monitor, and its estimate to the ranks."""
        for _, link in self.links():
            with suppress(AttributeError, OSError):  # it is closed
                sock = link.get_extra_info("socket")
                connection = TcpConnection.from_socket(sock.fileno(), sock)
                if connection.is_remote():
                    self._monitor.add([connection])
        path = self._monitor.estimate()
        if path is not None:
            with suppress(OSError):  # a full disk must not end the run
                temporary = self.folder / f"{PATH_ESTIMATE_FILE}.new"
                temporary.write_text(json.dumps(asdict(path)))
                temporary.replace(self.folder / PATH_ESTIMATE_FILE)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serves a rank that forms a group.

        Its first line has its own port, the second the peers' ports; the third asks for its callers' sites.
        A first line that is an object tells an event of the `Program` instead, or asks for a stripe.
        """
        listener = ("", 0)
        callers: list[str] = []
        mirrors: list[asyncio.Server] = []
        try:
            with suppress(OSError, OverflowError, ValueError):  # the rank was killed, or has given up
                request = json.loads(await reader.readline())
                if isinstance(request, dict) and "stripe_to" in request:
                    rank, port = request["stripe_to"]
                    await self._mirror_stripe(rank, port, writer)
                    return
                if isinstance(request, dict):
                    self.program.record_event(**request)
                    writer.write(b"\n")
                    writer.close()
                    return
                rank, port = request
                listener = (str(rank), port)
                self._offered[listener] = callers
                writer.write(b"\n")
                for rank, port in json.loads(await reader.readline()):
                    mirrors += await self._mirror(rank, port)
                writer.write(b"\n")
                await reader.readline()
                writer.write(json.dumps(callers).encode() + b"\n")
            self._offered.pop(listener, None)
            writer.close()
            await asyncio.sleep(_MIRRORED_S)
        finally:
            for mirror in mirrors:
                mirror.close()

    async def _mirror_stripe(self, rank: int, port: int, writer: asyncio.StreamWriter) -> None:
        """Answers with a local port that leads to that of ``rank`` over the next lane, for a while."""
        connect = partial(self.connect_to_rank, str(rank), port, lane=next(self._stripe_lanes[rank]))
        mirror = await asyncio.get_running_loop().create_server(partial(Pipe, self, connect), "127.0.0.1", 0)
        with closing(mirror):
            writer.write(f"{mirror.sockets[0].getsockname()[1]}\n".encode())
            writer.close()
            await asyncio.sleep(_MIRRORED_S)

    async def _mirror(self, rank: int, port: int) -> list[asyncio.Server]:
        pipe = partial(Pipe, self, partial(self.connect_to_rank, str(rank), port))
        try:
            host = get_rank_address(self.invitation.network, rank)
            return [await asyncio.get_running_loop().create_server(pipe, host, port)]
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # else the rank, or a mirror of it, is on this machine
                remedy = "; raise `ulimit -n`" if error.errno == errno.EMFILE else ""
                raise DanceError(f"cannot listen on {host}:{port} for rank {rank}: {error}{remedy}") from None
            return []
