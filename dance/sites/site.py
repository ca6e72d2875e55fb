"""`Site`: an SSH client that only makes outbound connections, and reconnects whenever it loses the hub."""

from __future__ import annotations

import asyncio
import getpass
import json
import os
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import asyncssh

from dance.errors import DanceError, RunEndedError
from dance.sites.dialing import CONNECT_S, describe_error, dial
from dance.sites.invitation import HUB, Invitation, split_address
from dance.sites.plan import Job, Plan
from dance.sites.tunnel import (
    CALLBACK,
    CHANNEL,
    CONTROL,
    DATA,
    FAILURES,
    OPEN_LANE,
    PLANS,
    RUN_ENDED,
    SSH,
    STORE,
    STRIPES,
    Connection,
    End,
    Pipe,
    keep_open,
    say,
)

_RETRY_S = 0.5


def user_name(name: str, lane: str) -> str:
    """Returns the SSH user name of a site's connection; SSH would normalise a name given as text."""
    return f"{lane}-{name.encode().hex()}"


async def connect(invitation: Invitation, lane: str, turn: int = 0) -> asyncssh.SSHClientConnection:
    """Returns a connection to the hub on which both ends have proved their keys; see `dial`."""
    try:
        getpass.getuser()
    except (KeyError, OSError):  # asyncssh asks for it; users of containers often have no name
        os.environ["LOGNAME"] = str(os.getuid())
    connection = await asyncssh.connect(
        *split_address(invitation.address),
        sock=await dial(invitation.address, turn),
        username=user_name(invitation.name, lane),
        client_keys=[asyncssh.import_private_key(invitation.private_key)],
        known_hosts=([asyncssh.import_public_key(invitation.keys[HUB])], [], []),
        preferred_auth="publickey",
        agent_path=None,
        connect_timeout=CONNECT_S,
        **SSH,
    )
    keep_open(connection)
    return connection


class Site(End):
    """The end behind NAT or a firewall. It gives up after ``wait_s`` without a hub."""

    def __init__(self, invitation: Invitation, job: Job, folder: Path, wait_s: float) -> None:
        super().__init__(invitation, job, folder)
        self._wait_s = wait_s
        self._lanes: dict[str, asyncssh.SSHClientConnection] = {}
        self._openings: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # by lane
        self._connected = asyncio.Event()
        self._heard_s = time.monotonic()
        self._reported_failures: set[str] = set()
        self._turn = 0

    async def open(self) -> None:
        await super().open()
        # Stays open without a hub: a client that retries a closed loopback port may connect to itself.
        loop = asyncio.get_running_loop()
        self._store = await loop.create_server(lambda: Pipe(self, self._connect_to_store), "127.0.0.1", 0)
        self.store_port = self._store.sockets[0].getsockname()[1]
        self.spawn(self._stay_connected())

    async def close(self) -> None:
        self._store.close()
        if self.code == 0 and self._connected.is_set():
            with suppress(*FAILURES):
                self._writer.write(b"done\n")
        await super().close()

    async def connect_to_rank(
        self, rank: str, port: int, factory: Callable[[], Pipe], *, lane: str = DATA
    ) -> object:
        if not self._connected.is_set():
            raise ConnectionRefusedError
        connection = self._lanes[DATA] if lane == DATA else await self._open_stripe(lane)
        return await connection.create_connection(factory, rank, port, **CHANNEL)

    def is_needed(self) -> bool:
        return self._connected.is_set() and super().is_needed()

    def links(self) -> list[tuple[str, Connection]]:
        return [("the hub", connection) for connection in self._lanes.values()]

    def _accept_call(self, call: str, port: int) -> Pipe:
        caller, rank = json.loads(call)  # as the hub has authenticated it
        if caller is OPEN_LANE and rank in STRIPES:
            self.spawn(self._offer_stripe(rank))
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_CONNECT_FAILED, "the lane is being opened")
        return self.accept_call(caller, rank, port)

    async def _offer_stripe(self, lane: str) -> None:
        with suppress(*FAILURES):  # the hub gives up waiting for it
            await self._open_stripe(lane)

    async def _open_stripe(self, lane: str) -> asyncssh.SSHClientConnection:
        """Returns the connection of ``lane``. A new one ends with the others, and they with it."""
        async with self._openings[lane]:
            if lane not in self._lanes or self._lanes[lane].is_closed():
                control = self._lanes[CONTROL]
                stripe = await connect(self.invitation, lane, self._turn)
                self.spawn(_end_together(control, stripe))
                try:
                    await stripe.create_server(self._accept_call, CALLBACK, 1, **CHANNEL)
                except BaseException:
                    stripe.abort()
                    raise
                self._lanes[lane] = stripe
                self.spawn(_end_together(stripe, control))
            return self._lanes[lane]

    async def _connect_to_store(self, factory: Callable[[], Pipe]) -> object:
        await asyncio.wait_for(self._connected.wait(), CONNECT_S)
        return await self._lanes[CONTROL].create_connection(factory, STORE, 1)

    async def _stay_connected(self) -> None:
        name = self.invitation.name
        address = self.invitation.address
        while True:
            try:
                await self._attend()
                continue
            except asyncssh.PermissionDenied:
                raise DanceError(
                    f"the hub at {address} refuses the invitation of {name}: it was withdrawn or replaced; "
                    "ask for a new one"
                ) from None
            except asyncssh.HostKeyNotVerifiable:
                raise DanceError(
                    f"the server at {address} is not the hub that has invited {name}; check which "
                    "invitation the hub was started with"
                ) from None
            except RunEndedError as error:
                reason = str(error)
            except FAILURES as error:
                reason = f"{describe_error(error)}; check that it runs, and that this address leads to it"
                self._turn += 1
            finally:
                self._connected.clear()
                for connection in self._lanes.values():
                    connection.abort()
            text = f"the hub at {address}: {reason}"
            if time.monotonic() - self._heard_s > self._wait_s:
                raise DanceError(f"gave up after {self._wait_s:g} s on {text}")
            if text not in self._reported_failures:
                say(f"{self.invitation.name} waits for {text}")
                self._reported_failures.add(text)
            await asyncio.sleep(_RETRY_S)

    async def _attend(self) -> None:
        """Connects, and follows the hub's plans until a connection ends."""
        control = await connect(self.invitation, CONTROL, self._turn)
        self._lanes[CONTROL] = control
        reader, writer = await control.open_connection(PLANS, 1)
        self._writer = writer
        writer.write((self.running or Plan()).line())
        offer = await reader.readline()
        if offer == RUN_ENDED:
            raise RunEndedError("its run has ended; stop this site unless the hub will start another run")
        if not offer:
            if control.is_closed():
                raise ConnectionResetError("it has closed the connection")
            raise DanceError(f"the invitation of {self.invitation.name} is in use; stop that process first")
        if not self.plan.ranks and offer.endswith(b"}\n"):  # before the hub changes its run for this site
            self.job.check(Plan.parse(offer))
        data = await connect(self.invitation, DATA, self._turn)
        self._lanes[DATA] = data
        await data.create_server(self._accept_call, CALLBACK, 1, **CHANNEL)
        writer.write(b"\n")
        self.spawn(_end_together(data, control))
        with suppress(*FAILURES):
            while (line := await reader.readline()).endswith(b"\n"):
                self.publish(Plan.parse(line))
                if self._reported_failures or not (self._connected.is_set() or self.running):
                    say(f"{self.invitation.name} is connected to the hub at {self.invitation.address}")
                self._reported_failures.clear()
                self._connected.set()
        self._heard_s = time.monotonic()


async def _end_together(first: asyncssh.SSHClientConnection, second: asyncssh.SSHClientConnection) -> None:
    await first.wait_closed()
    second.abort()
