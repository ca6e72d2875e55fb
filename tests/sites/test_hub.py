"""A hub and its sites in this process, on loopback: who is admitted, and what an admitted site can reach."""

from __future__ import annotations

import asyncio
import base64
import io
import json
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, redirect_stderr, suppress
from dataclasses import replace
from functools import partial, wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import pytest
from ports import reserved_port
from processes import HANGS_S

asyncssh = pytest.importorskip("asyncssh")

from dance.base.site_names import SOCKET_FILE, get_rank_address  # noqa: E402
from dance.errors import DanceError  # noqa: E402
from dance.sites import dialing, invitation, tunnel  # noqa: E402
from dance.sites import hub as hubs  # noqa: E402
from dance.sites.hub import Hub  # noqa: E402
from dance.sites.plan import Job, Plan  # noqa: E402
from dance.sites.site import Site, connect  # noqa: E402
from dance.sites.tunnel import CONTROL, DATA, STORE, STRIPES, End, Pipe  # noqa: E402


class Run:
    def __init__(self, folder: Path, port: int) -> None:
        self.address = f"127.0.0.1:{port}"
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
    with TemporaryDirectory() as folder, reserved_port() as port:  # a short path, for Unix sockets
        run = Run(Path(folder), port)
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
    return wraps(test)(lambda: asyncio.run(asyncio.wait_for(test(), HANGS_S)))


async def offer(end: End, rank: int, handler: Any) -> tuple[int, Any]:
    """Listens as a rank does, and offers the port for as long as the second value is kept."""
    server = await asyncio.start_server(handler, get_rank_address(end.invitation.network, rank), 0)
    port = server.sockets[0].getsockname()[1]
    reader, writer = await asyncio.open_unix_connection(end.folder / SOCKET_FILE)
    writer.write(json.dumps([rank, port]).encode() + b"\n")
    await reader.readline()
    return port, (server, reader, writer)


async def through(end: End, rank: int, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connects by way of the tunnel, although the port is on this machine."""
    near, far = socket.socketpair()
    pipe = partial(Pipe, end, partial(end.connect_to_rank, str(rank), port))
    await asyncio.get_running_loop().create_connection(pipe, sock=far)
    return await asyncio.open_connection(sock=near)


@in_loop
async def test_stripes_get_their_own_connections_in_each_direction_and_end_with_their_site() -> None:
    async def echo(reader: Any, writer: Any) -> None:
        writer.write(await reader.readline())
        writer.close()

    async with started() as (run, hub, a, b):
        for sender, receiver, rank in ((hub, a, 1), (b, hub, 0), (a, b, 3)):
            port, _kept = await offer(receiver, rank, echo)
            for _ in range(2):
                answers, asker = await asyncio.open_unix_connection(sender.folder / SOCKET_FILE)
                asker.write(json.dumps({"stripe_to": [rank, port]}).encode() + b"\n")
                reader, writer = await asyncio.open_connection("127.0.0.1", int(await answers.readline()))
                writer.write(b"piece\n")
                assert await reader.read() == b"piece\n"
                writer.close()
                asker.close()
        assert set(hub.doors) == {(name, lane) for name in "ab" for lane in (CONTROL, DATA, *STRIPES[:2])}
        await run.stop(a)
        await until(lambda: {name for name, _ in hub.doors} == {"b"})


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
            lambda *ends: visits.append(ends), get_rank_address(hub.invitation.network, 0), 0
        ) as other,
        await asyncio.start_server(
            lambda *ends: visits.append(ends), get_rank_address(hub.invitation.network, 2), 0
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
                partial(lane.open_unix_connection, str(hub.folder / SOCKET_FILE)),
                partial(lane.forward_remote_port, "127.0.0.1", 0, host, port),
                partial(lane.forward_remote_path, str(run.folder / "new"), str(run.folder / "other")),
            ):
                with pytest.raises((asyncssh.ChannelOpenError, asyncssh.ChannelListenError)):
                    await ask()
        reader, _writer = await through(a, 2, at_b.sockets[0].getsockname()[1])
        assert await reader.read() == b""
        assert not visits
        assert not hub.absent()


@mock.patch.object(hubs, "_ANSWER_S", HANGS_S)  # a site that answers later would be replaced by its copy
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
        await until(lambda: a._reported_failures or a.plan.started)
        assert not a.plan.started
        assert "its run has ended; stop" in "".join(a._reported_failures)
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


async def tell(end: End, event: str, timeout_s: float = 0.0) -> None:
    reader, writer = await asyncio.open_unix_connection(end.folder / SOCKET_FILE)
    writer.write(json.dumps({"event": event, "timeout_s": timeout_s}).encode() + b"\n")
    await reader.readline()
    writer.close()


@in_loop
async def test_the_kernel_keeps_a_silent_link_unless_the_program_can_regroup() -> None:
    async def all_wait(seconds: int) -> None:
        sockets = [each.get_extra_info("socket") for end in (hub, a) for _, each in end.links()]
        options = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
        await until(lambda: {each.getsockopt(*options) for each in sockets} == {1000 * seconds})

    async with started() as (_, hub, a, _):
        await all_wait(tunnel._DEAD_S)
        accepted = []
        port, _kept = await offer(a, 1, lambda *ends: accepted.append(ends))
        _open = await through(hub, 1, port)
        await all_wait(1800)
        assert all(tunnel._silence_s(each) < tunnel._DEAD_S for _, each in a.links())
        for event, timeout_s, expected in (("forming", 7200, 7200), ("members", 0, tunnel._DEAD_S)):
            for end in (hub, a):
                await tell(end, event, timeout_s)
            await all_wait(expected)


@in_loop
async def test_a_run_is_closed_to_new_sites_until_its_program_can_regroup() -> None:
    with mock.patch.object(hubs, "_MEMBERS_S", 0.0):
        async with started() as (run, hub, _, _):
            await tell(hub, "formed")
            run.change(["c"], [])
            await until(lambda: "c" in hub.invitation.keys)
            c = await run.start("c")
            await until(lambda: c.plan.started)
            assert (c.plan.closed, c.plan.ranks_of("c")) == (True, [])
            await tell(hub, "members")
            await until(lambda: not c.plan.closed)
            assert c.plan.ranks_of("c") == [4]


@in_loop
async def test_a_site_tries_every_address_of_the_hub() -> None:
    """The first address accepts and stays silent, the second refuses, and the third is the hub."""
    async with started() as (run, _, a, _):
        await run.stop(a)
        with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            places = [silent.getsockname(), closed.getsockname(), invitation.split_address(run.address)]
            found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", place) for place in places]
            with (
                mock.patch("socket.getaddrinfo", return_value=found),
                mock.patch("dance.sites.site.CONNECT_S", 2),
            ):
                a = await run.start(replace(run.invitation("a"), address="hub.invalid:1"))
                await until(lambda: a.plan.started)


@in_loop
async def test_a_site_goes_through_the_proxy_and_says_what_it_answers() -> None:
    async def proxy(reader: Any, writer: Any) -> None:
        requests.append(request := await reader.readuntil(b"\r\n\r\n"))
        if b"Proxy-Authorization: Basic " + base64.b64encode(b"user:p@ss") not in request:
            writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
        else:
            inner = await asyncio.open_connection(*invitation.split_address(run.address))
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n" + await inner[0].readline())  # in one packet
            await asyncio.gather(copy(reader, inner[1]), copy(inner[0], writer))
        writer.close()

    async def copy(reader: Any, writer: Any) -> None:
        with suppress(OSError), closing(writer):
            while data := await reader.read(1 << 16):
                writer.write(data)

    def resolve(host: str, *more: Any, plain: Any = socket.getaddrinfo, **named: Any) -> Any:
        if host != "127.0.0.1":
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return plain(host, *more, **named)

    requests: list[bytes] = []
    async with started() as (run, _, a, _):
        await run.stop(a)
        server = await asyncio.start_server(proxy, "127.0.0.1", 0)
        place = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with (
            closing(server),
            mock.patch("socket.getaddrinfo", resolve),
            mock.patch.dict(os.environ, clear=True),
        ):
            os.environ["HTTPS_PROXY"] = f"http://user:wrong@{place}"
            with pytest.raises(OSError, match=f"proxy {place}: it answers 407.*cannot be resolved") as caught:
                await dialing.dial("hub.invalid:1")
            assert "wrong" not in str(caught.value)
            (await dialing.dial(run.address)).close()  # a hub that the proxy refuses is reached directly
            os.environ.update(HTTPS_PROXY=f"http://user:p%40ss@{place}", NO_PROXY="127.0.0.1")
            requests.clear()
            (await dialing.dial(run.address)).close()
            a = await run.start(replace(run.invitation("a"), address="hub.invalid:1"))
            await until(lambda: a.plan.started or a.error)
        assert a.error is None
        assert [request.split()[:2] for request in requests] == [[b"CONNECT", b"hub.invalid:1"]] * 2


@in_loop
async def test_a_hub_whose_port_is_taken_names_it_and_leaves_no_task() -> None:
    with TemporaryDirectory() as folder, reserved_port() as port:
        run = Run(Path(folder), port)
        tasks = asyncio.all_tasks()
        with (
            socket.create_server(("127.0.0.1", port)),
            pytest.raises(DanceError, match=f"port {port}.*stop the"),
        ):
            await run.start("hub")
        assert asyncio.all_tasks() == tasks
        await run.stop(await run.start("hub"))  # the remedy helps
