"""A hub and its sites in this process, on loopback: who is admitted, and what an admitted site can reach."""

from __future__ import annotations

import asyncio
import io
import json
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, redirect_stderr
from dataclasses import replace
from functools import partial, wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

asyncssh = pytest.importorskip("asyncssh")

from dance.base.site_names import SOCKET, address_of  # noqa: E402
from dance.sites import invitation  # noqa: E402
from dance.sites.hub import Hub  # noqa: E402
from dance.sites.plan import Job, Plan  # noqa: E402
from dance.sites.site import Site, connect  # noqa: E402
from dance.sites.tunnel import CONTROL, DATA, STORE, End, Pipe  # noqa: E402


class Run:
    def __init__(self, folder: Path) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.address = f"127.0.0.1:{probe.getsockname()[1]}"
        self.folder, self.ends = folder, list[End]()
        self.files = invitation.create(folder, self.address, ["a", "b"], {"b": 2})

    def invitation(self, name: str) -> invitation.Invitation:
        return invitation.read(self.files[name])

    def change(self, names: list[str], withdrawn: list[str]) -> None:
        self.files |= invitation.change(
            self.files["hub"], self.invitation("hub"), names, {}, withdrawn, self.folder
        )

    async def start(self, own: str | invitation.Invitation, job: Job | None = None) -> Any:
        own = self.invitation(own) if isinstance(own, str) else own
        (folder := self.folder / str(len([*self.folder.iterdir()]))).mkdir()
        job = job or Job()
        end = Hub(own, job, folder, self.files["hub"]) if own.is_hub else Site(own, job, folder, 60.0)
        await end.open()
        self.ends.append(end)
        return end

    async def stop(self, end: End) -> None:
        self.ends.remove(end)
        await end.close()


@asynccontextmanager
async def started() -> AsyncIterator[tuple[Run, Any, Any, Any]]:
    with TemporaryDirectory() as folder:  # a short path, for Unix sockets
        run = Run(Path(folder))
        try:
            hub, a, b = [await run.start(name) for name in ("hub", "a", "b")]
            await until(lambda: a.plan.started and b.plan.started)
            yield run, hub, a, b
        finally:
            for end in [*run.ends]:
                await run.stop(end)


async def until(happened: Callable[[], object]) -> None:
    while not happened():
        await asyncio.sleep(0.01)


def in_loop(test: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    return wraps(test)(lambda: asyncio.run(asyncio.wait_for(test(), 120.0)))


async def offer(end: End, rank: int, handler: Any) -> tuple[int, Any]:
    """Listens as a rank does, and offers the port for as long as the second value is kept."""
    server = await asyncio.start_server(handler, address_of(end.invitation.network, rank), 0)
    port = server.sockets[0].getsockname()[1]
    reader, writer = await asyncio.open_unix_connection(end.folder / SOCKET)
    writer.write(json.dumps([rank, port]).encode() + b"\n")
    await reader.readline()
    return port, (server, reader, writer)


async def through(end: End, rank: int, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connects by way of the tunnel, although the port is on this machine."""
    near, far = socket.socketpair()
    pipe = partial(Pipe, end, partial(end.reach, str(rank), port))
    await asyncio.get_running_loop().create_connection(pipe, sock=far)
    return await asyncio.open_connection(sock=near)


@in_loop
async def test_all_bytes_reach_a_slow_reader_although_the_sender_leaves() -> None:
    data = os.urandom(20_000_000)  # more than two windows
    async with started() as (run, hub, a, b):
        assert [*hub.plan.ranks] == ["hub", "a", "b", "b"]
        for sender, receiver, rank in ((hub, a, 1), (b, hub, 0), (a, b, 3)):
            arrived: asyncio.Queue[bytes] = asyncio.Queue()

            async def read(reader: Any, writer: Any, arrived: Any = arrived) -> None:
                await asyncio.sleep(0.3)
                await arrived.put(await reader.read())
                writer.close()

            port, _kept = await offer(receiver, rank, read)
            _, writer = await through(sender, rank, port)
            writer.write(data)
            writer.close()
            await until(lambda sender=sender: not sender.pipes)  # type: ignore[misc]
            if sender is a:
                await run.stop(a)
            assert await arrived.get() == data
        await until(lambda: not hub.pipes and not b.pipes)


@in_loop
async def test_connections_that_end_while_their_channels_open_leave_nothing_behind() -> None:
    async with started() as (_, hub, a, b):
        ended: list[bytes] = []

        async def read(reader: Any, writer: Any) -> None:
            ended.append(await reader.read())
            writer.close()

        port, _kept = await offer(b, 2, read)
        for _ in range(10):
            (await through(a, 2, port))[1].transport.abort()
        await until(lambda: len(ended) == 10 and not (hub.pipes or a.pipes or b.pipes))
        assert ended == [b""] * 10


@in_loop
async def test_a_site_gets_no_shell_no_files_and_no_other_port() -> None:
    visits = []
    async with (
        started() as (run, hub, a, _),
        await asyncio.start_server(
            lambda *ends: visits.append(ends), address_of(hub.invitation.network, 0), 0
        ) as other,
        await asyncio.start_server(
            lambda *ends: visits.append(ends), address_of(hub.invitation.network, 2), 0
        ) as at_b,
    ):
        host, port = other.sockets[0].getsockname()
        for lane in a._lanes.values():
            for ask in (
                partial(lane.run, "true"),
                lane.create_process,
                lane.start_sftp_client,
                partial(lane.open_connection, host, port),
                partial(lane.open_connection, "0", port),
                partial(lane.open_unix_connection, str(hub.folder / SOCKET)),
                partial(lane.forward_remote_port, "127.0.0.1", 0, host, port),
                partial(lane.forward_remote_path, str(run.folder / "new"), str(run.folder / "other")),
            ):
                with pytest.raises((asyncssh.ChannelOpenError, asyncssh.ChannelListenError)):
                    await ask()
        reader, _writer = await through(a, 2, at_b.sockets[0].getsockname()[1])
        assert await reader.read() == b""
        assert not visits
        assert not hub.absent()


@in_loop
async def test_strangers_copies_and_other_names_are_refused_and_disturb_nobody() -> None:
    async with started() as (run, hub, _, _):
        doors, own = dict(hub.doors), run.invitation("a")
        foreign = invitation.read(invitation.create(run.folder / "other", run.address, ["a"], {})["a"])
        for wrong, said in (
            (foreign, "is not the hub"),
            (replace(own, private_key=foreign.private_key), "refuses the invitation"),
            (replace(own, name="b"), "refuses the invitation"),
            (own, "in use"),
        ):
            site = await run.start(wrong)
            await until(lambda site=site: site.error)  # type: ignore[misc]
            assert said in str(site.error)
        with pytest.raises(asyncssh.PermissionDenied):
            await connect(run.invitation("hub"), CONTROL)
        async with await connect(own, DATA) as copy:
            with pytest.raises(asyncssh.ChannelOpenError):
                await copy.open_connection(STORE, 1)
        assert hub.doors == doors


@in_loop
async def test_ranks_keep_their_numbers_through_withdrawal_addition_and_a_new_hub() -> None:
    async with started() as (run, hub, a, b):
        run.change(["c"], ["a"])
        await until(lambda: a.error)
        assert "withdrawn" in str(a.error)
        c = await run.start("c")
        await until(lambda: "c" in b.plan.ranks and c.plan.started)
        expected = ["hub", "a", "b", "b", "c"], ["a"]
        assert (b.plan.ranks, b.plan.withdrawn) == expected
        b.running, c.running = b.plan, c.plan
        await run.stop(hub)
        hub = await run.start("hub")
        await until(lambda: hub.plan.started and not hub.absent())
        assert (hub.plan.ranks, hub.plan.withdrawn) == expected
        assert b.error is c.error is hub.error is None


@in_loop
async def test_a_site_that_is_done_waits_for_the_next_run() -> None:
    async with started() as (run, hub, a, _):
        a.code = 0
        await run.stop(a)
        await until(hub.absent)
        a = await run.start("a")
        await until(lambda: a._said or a.plan.started)
        assert not a.plan.started
        await run.stop(hub)
        await run.start("hub")
        await until(lambda: a.plan.started)


@in_loop
async def test_a_new_site_that_refuses_the_settings_gets_no_rank() -> None:
    class Refusing(Job):
        def check(self, plan: Plan) -> None:
            raise ValueError("other settings")

    async with started() as (run, hub, _, _):
        run.change(["c"], [])
        await until(lambda: "c" in hub.invitation.keys)
        c = await run.start("c", Refusing())
        await until(lambda: c.error or c.plan.started)
        assert ([*hub.plan.ranks], str(c.error)) == (["hub", "a", "b", "b"], "other settings")


@in_loop
async def test_the_hub_reports_a_site_that_has_failed_and_an_invitation_that_has_gone() -> None:
    with redirect_stderr(io.StringIO()) as said:
        async with started() as (run, _, a, _):
            await run.stop(a)
            await until(lambda: "a is disconnected" in said.getvalue())
            run.files["hub"].unlink()
            await until(lambda: "no site can be added or withdrawn" in said.getvalue())
