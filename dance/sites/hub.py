"""The hub: an SSH server that admits the invited parties, sends them the run plan, and relays between them.

A `Door` is the hub's side of one SSH connection.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import asyncssh

from dance.base.launch import EXIT_INTERRUPTED
from dance.errors import DanceError
from dance.sites import invitation as invitations
from dance.sites.dialing import CONNECT_S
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

_POLL_S = 0.25  # between checks of the hub's invitation file
_LOGIN_S = 20.0
_ANSWER_S = 3.0  # timeout for probing the old connection of a site that reconnects
_ENDING_S = 60.0  # how long a run may continue after a site has finished; later that site may rejoin
_MEMBERS_S = 10.0  # in which a program may still create `Members` after its process group
_MAX_STRANGERS = 20  # rejected addresses that are reported, at most


class Hub(End):
    """The end with the open port. ``path`` is its invitation, which `dance invite` may change meanwhile."""

    def __init__(self, invitation: Invitation, job: Job, folder: Path, path: Path) -> None:
        super().__init__(invitation, job, folder)
        self.doors: dict[tuple[str, str], Door] = {}  # by site and lane
        self.strangers: set[str] = set()
        self.store_socket = socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)
        self.store_port = self.store_socket.getsockname()[1]
        self.store: object = None  # serves for as long as it is kept
        self._path = path
        self._fixed_ranks = job.earlier  # the ranks that keep their numbers
        self._has_started = False
        self._done_s: dict[str, float] = {}
        self._listeners: dict[Door, asyncssh.SSHWriter[bytes]] = {}  # sites that receive each new plan

    async def open(self) -> None:
        await super().open()
        self._replan()
        host, port = split_address(self.invitation.listen)
        key = asyncssh.import_private_key(self.invitation.private_key)
        try:
            self._server = await asyncssh.create_server(
                partial(Door, self), host, port, server_host_keys=[key], login_timeout=_LOGIN_S, **SSH
            )
        except OSError as error:
            await super().close()
            self.store_socket.close()
            remedy = f'edit "listen" in {self._path}'
            if error.errno == errno.EADDRINUSE:
                remedy = f"stop the program that listens there, or {remedy}"
            raise DanceError(
                f"the hub cannot listen on port {port}: {error.strerror or error}; {remedy}"
            ) from None
        self.spawn(self._follow_invitation())

    async def close(self) -> None:
        self._server.close()
        for door in [*self.doors.values()]:
            door.connection.close()
        await super().close()

    async def connect_to_rank(
        self, rank: str, port: int, factory: Callable[[], Pipe], caller: str = HUB, *, lane: str = DATA
    ) -> object:
        site = self.site_of(rank)
        if lane != DATA:
            await self._ask_for_stripe(site, lane)
        door = self.doors.get((site, lane))
        if door is None:
            raise ConnectionRefusedError
        call = json.dumps([caller, rank])
        return await door.connection.create_connection(factory, CALLBACK, 1, call, port, **CHANNEL)

    async def _ask_for_stripe(self, site: str, lane: str) -> None:
        """Asks a site to open ``lane`` unless it has, and waits a while for that. Only sites can connect."""
        door = self.doors.get((site, DATA))
        if door is None or (site, lane) in self.doors:
            return
        with suppress(asyncssh.ChannelOpenError):  # the channel is only the request
            await door.connection.open_connection(CALLBACK, 1, json.dumps([OPEN_LANE, lane]), 1)
        deadline_s = time.monotonic() + CONNECT_S
        while (site, lane) not in self.doors and time.monotonic() < deadline_s:
            await asyncio.sleep(_POLL_S)

    def site_of(self, rank: str) -> str:
        return {str(number): name for number, name in enumerate(self.plan.ranks)}.get(rank, "")

    def is_needed(self) -> bool:
        return bool(self.pipes or self.doors)

    def links(self) -> list[tuple[str, Connection]]:
        return [(door.name, door.connection) for door in self.doors.values()]

    def absent(self) -> list[str]:
        """Returns the sites that the start waits for."""
        plan = self.plan
        accounted_for = {HUB, *plan.withdrawn, *self._present_sites()}
        return [name for name in dict.fromkeys(plan.ranks) if name not in accounted_for]

    async def attend(
        self, door: Door, reader: asyncssh.SSHReader[bytes], writer: asyncssh.SSHWriter[bytes]
    ) -> None:
        """Admits a site, unless its invitation is in use, and from then on sends it each new plan."""
        with suppress(DanceError, *FAILURES):
            running = Plan.parse(await reader.readline())
            is_done = time.monotonic() < self._done_s.get(door.name, 0.0)
            if is_done or (self.code is not None and not running.started):
                writer.write(RUN_ENDED)  # it may be here for the next run, and will reconnect
                writer.close()
                return
            earlier = self.doors.get((door.name, CONTROL))
            if earlier is None or not await earlier.answers():
                self.enter(door)
                self._adopt(running)
                ranks = list(self.plan.ranks)
                if door.name not in ranks and door.name in self.invitation.keys and self._may_grow():
                    ranks += self._list_ranks([door.name])
                writer.write(Plan(settings=self.job.settings(ranks)).line())  # which the site may refuse
                if not await _is_ready(reader):
                    say(
                        f"warning: {door.name} has left on seeing the run's settings; its version of dance "
                        "or its flags probably differ, and its own terminal says how"
                    )
                elif self.doors.get((door.name, CONTROL)) is door:
                    await self._send_plans(door, reader, writer)
                    return
        writer.close()

    async def _send_plans(
        self, door: Door, reader: asyncssh.SSHReader[bytes], writer: asyncssh.SSHWriter[bytes]
    ) -> None:
        """Subscribes a site to the plans, and returns when it has finished or is lost."""
        say(f"{door.name} is connected")
        self._listeners[door] = writer
        self._replan(newcomer=writer)
        with suppress(*FAILURES):
            if await reader.readline():
                self._done_s[door.name] = time.monotonic() + _ENDING_S
                return
        if self.code is None:
            say(f"{door.name} is disconnected")

    def enter(self, door: Door) -> None:
        """Makes ``door`` the connection of its site and lane."""
        if (earlier := self.doors.get((door.name, door.lane))) is not None:
            self.leave(earlier)
        if not door.connection.is_closed():
            self.doors[door.name, door.lane] = door

    def leave(self, door: Door) -> None:
        """Closes all connections of a site if ``door`` is one of them."""
        if self.doors.get((door.name, door.lane)) is door:
            for lane in (CONTROL, DATA, *STRIPES):
                lane_door = self.doors.pop((door.name, lane), None)
                if lane_door is not None:
                    self._listeners.pop(lane_door, None)
                    lane_door.connection.abort()

    def _is_closed(self) -> bool:
        """Returns whether the program has formed its process group, and cannot take another site.

        `dance train`, whose plan has settings, always can: it starts all ranks again.
        """
        is_formed = time.monotonic() - self.program.formed_s > _MEMBERS_S
        return is_formed and not (self.program.regroups or self.plan.settings)

    def _may_grow(self) -> bool:
        return self.job.grows and not self._is_closed()

    def _present_sites(self) -> list[str]:
        return [door.name for door in [*self._listeners]]

    def _adopt(self, running: Plan) -> None:
        """Continues the run of a site that has outlived an earlier process of the hub, if it is the same."""
        if running.started and not self._has_started and running.settings == self.job.settings(running.ranks):
            hub_ranks = self._list_ranks([HUB])
            num_hub_ranks = len(hub_ranks)
            if list(running.ranks[:num_hub_ranks]) == hub_ranks and HUB not in running.ranks[num_hub_ranks:]:
                self._fixed_ranks = running.ranks
                self._has_started = True

    def _list_ranks(self, names: Sequence[str]) -> list[str]:
        """Returns the name of each site once for each of its ranks."""
        ranks = []
        for name in names:
            num_ranks = self.job.num_ranks(name, self.invitation.ranks[name])
            ranks += [name] * num_ranks
        return ranks

    def _replan(self, newcomer: asyncssh.SSHWriter[bytes] | None = None) -> None:
        """Derives the plan from the sites; sends it to a ``newcomer``, and to all if it has changed."""
        invited = list(self.invitation.keys)
        present = self._present_sites()
        added = [name for name in present if name not in self._fixed_ranks and self._may_grow()]
        ranks = [*self._fixed_ranks, *self._list_ranks(added if self._fixed_ranks else invited)]
        excused = set(self.job.optional_sites).difference(present)
        withdrawn = [name for name in dict.fromkeys(ranks) if name not in invited or name in excused]
        if present and {*ranks} <= {HUB, *withdrawn, *present}:
            self._has_started = True
        if self._has_started:
            self._fixed_ranks = ranks
        settings = self.job.settings(ranks)
        running = self.running
        # With other settings all ranks stop, and start again once those of the hub have ended.
        started = self._has_started and (running is None or running.settings == settings)
        plan = Plan(
            ranks=ranks, withdrawn=withdrawn, settings=settings, resumes=self.job.resumes, started=started
        )
        plan = replace(plan, closed=self._is_closed(), stopped=self.code == EXIT_INTERRUPTED)
        writers = [newcomer] if newcomer else []
        if plan != self.plan:
            writers = list(self._listeners.values())
            self.publish(plan)
        for writer in writers:
            with suppress(*FAILURES):
                writer.write(plan.line())

    async def _follow_invitation(self) -> None:
        last_version = None
        while True:
            version = (0, 0)
            with suppress(OSError):
                status = os.stat(self._path)
                version = (status.st_ino, status.st_ctime_ns)
            if version != last_version:
                last_version = version
                try:
                    self._update_invitation(invitations.read(self._path))
                except (OSError, ValueError) as error:  # the last one stays valid
                    say(f"warning: no site can be added or withdrawn: {error}")
            self._replan()
            await asyncio.sleep(_POLL_S)

    def _update_invitation(self, new: Invitation) -> None:
        if new.private_key != self.invitation.private_key:
            return
        for name, key in self.invitation.keys.items():
            if new.keys.get(name) != key:
                say(f"the invitation of {name} is withdrawn")
                for door in list(self.doors.values()):
                    if door.name == name:
                        self.leave(door)
        self.invitation = new


async def _is_ready(reader: asyncssh.SSHReader[bytes]) -> bool:
    """Waits until a site has opened its other connection. It gives no reason, which could name patients."""
    with suppress(*FAILURES):
        return bool(await reader.readline())
    return False


class Door(asyncssh.SSHServer, asyncssh.SSHListener):
    """One SSH connection at the hub. Requests not granted here, such as for a shell or files, are refused."""

    def __init__(self, hub: Hub) -> None:
        super().__init__()
        self._hub = hub
        self._key = ""
        self.name = ""
        self.lane = ""

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        self.connection = conn
        keep_open(conn)

    def connection_lost(self, exc: Exception | None) -> None:
        self._hub.leave(self)

    def public_key_auth_supported(self) -> bool:
        return True

    def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        invited_key = self._hub.invitation.keys.get(self._parse_user_name(username)[0])
        if invited_key is not None and key == asyncssh.import_public_key(invited_key):
            return True
        address = self.connection.get_extra_info("peername")[0]
        strangers = self._hub.strangers
        if address not in strangers and len(strangers) < _MAX_STRANGERS:
            strangers.add(address)
            say(f"refused a wrong or withdrawn invitation from {address}")
        return False

    def auth_completed(self) -> None:
        self.name, self.lane = self._parse_user_name(self.connection.get_extra_info("username"))
        self._key = self._hub.invitation.keys.get(self.name, "")

    def server_requested(self, listen_host: str, listen_port: int) -> Any:
        """Accepts a site's connection for data. Nothing listens for it: the hub opens the channels."""
        hub = self._hub
        is_due = (self.name, CONTROL) in hub.doors and (self.name, self.lane) not in hub.doors
        is_for_data = self.lane == DATA or (self.lane in STRIPES and (self.name, DATA) in hub.doors)
        if not (is_due and is_for_data and self._is_valid() and (listen_host, listen_port) == (CALLBACK, 1)):
            return False
        hub.enter(self)
        return self

    def connection_requested(self, dest_host: str, dest_port: int, orig_host: str, orig_port: int) -> Any:
        hub = self._hub
        if (self.lane, dest_host) == (CONTROL, PLANS) and self._is_valid():
            return partial(hub.attend, self)
        if hub.doors.get((self.name, self.lane)) is not self or self.name not in hub.plan.ranks:
            return False
        if dest_host == STORE:
            pipe = hub.to_socket("127.0.0.1", hub.store_port)
        elif hub.site_of(dest_host) in (HUB, ""):
            pipe = hub.accept_call(self.name, dest_host, dest_port)
        else:
            lane = self.lane if self.lane in STRIPES else DATA
            pipe = Pipe(hub, partial(hub.connect_to_rank, dest_host, dest_port, caller=self.name, lane=lane))
        return self.connection.create_tcp_channel(**CHANNEL), pipe

    async def answers(self) -> bool:
        """Returns whether the site is still there: it then refuses this channel."""
        try:
            await asyncio.wait_for(self.connection.open_connection(PLANS, 1), _ANSWER_S)
        except TimeoutError:
            return False
        except FAILURES:
            pass
        return not self.connection.is_closed()

    def close(self) -> None:
        """Part of being a listener."""

    async def wait_closed(self) -> None:
        """Part of being a listener."""

    def _is_valid(self) -> bool:
        return self._hub.invitation.keys.get(self.name) == self._key

    def _parse_user_name(self, username: str) -> tuple[str, str]:
        """Returns the site and lane of a user name (`dance.sites.site.user_name`); "" for no site."""
        lane, _, text = username.partition("-")
        if lane not in (CONTROL, DATA, *STRIPES):
            return "", lane
        sites = {name.encode().hex(): name for name in self._hub.invitation.keys if name != HUB}
        return sites.get(text, ""), lane
