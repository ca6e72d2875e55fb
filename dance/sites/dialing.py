"""Opens a TCP connection to the hub: at any of its addresses, and through the proxy of HTTPS_PROXY."""

from __future__ import annotations

import asyncio
import base64
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies_environment, proxy_bypass

from dance.sites.invitation import split_address

CONNECT_S = 15.0
# After these times the next way is tried as well.
_NEXT_ADDRESS_S = 0.25
_WITHOUT_PROXY_S = 2.0
_MAX_ANSWER_NBYTES = 1 << 14

Attempt = Callable[[], Awaitable[socket.socket]]


async def dial(address: str, turn: int = 0) -> socket.socket:
    """Returns the first connection that opens. Raises OSError with what each way has answered.

    Each ``turn`` begins with another way, since one may connect and then carry no SSH.
    """
    host, port = split_address(address)
    proxy = getproxies_environment().get("https")
    if not proxy or proxy_bypass(address):
        return await _connect_to_host(host, port, turn)
    direct = partial(_connect_to_host, host, port, turn // 2)
    routes: list[Attempt] = [
        partial(_connect_through, proxy, host, port),
        partial(_label_failure, "without it", direct),
    ]
    return await _race(routes, _WITHOUT_PROXY_S, turn)


async def _connect_to_host(host: str, port: int, turn: int) -> socket.socket:
    try:
        records = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise OSError(f"the name {host} cannot be resolved ({getattr(error, 'strerror', error)})") from None
    attempts = {sockaddr: partial(_connect, family, sockaddr) for family, *_, sockaddr in records}
    if len(attempts) == 1:
        [attempt] = attempts.values()
        return await attempt()
    routes = [partial(_label_failure, f"at {sockaddr[0]}", attempt) for sockaddr, attempt in attempts.items()]
    return await _race(routes, _NEXT_ADDRESS_S, turn)


async def _connect(family: int, sockaddr: Any) -> socket.socket:
    sock = socket.socket(family)
    try:
        sock.setblocking(False)
        await asyncio.wait_for(asyncio.get_running_loop().sock_connect(sock, sockaddr), CONNECT_S)
    except BaseException:
        sock.close()
        raise
    return sock


async def _connect_through(proxy: str, host: str, port: int) -> socket.socket:
    try:
        parts = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        if parts.scheme != "http" or not parts.hostname:
            raise ValueError
        reach = partial(_connect_to_host, parts.hostname, parts.port or 80, 0)
    except ValueError:
        raise OSError("HTTPS_PROXY is not of the form http://[USER:PASSWORD@]HOST:PORT") from None
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
    if parts.username is not None:
        user = unquote(f"{parts.username}:{parts.password or ''}")
        request += f"Proxy-Authorization: Basic {base64.b64encode(user.encode()).decode()}\r\n"

    async def tunnel() -> socket.socket:
        sock = await reach()
        try:
            await asyncio.wait_for(_request_tunnel(sock, f"{request}\r\n"), CONNECT_S)
        except BaseException:
            sock.close()
            raise
        return sock

    return await _label_failure(f"through the proxy {parts.netloc.rpartition('@')[2]}", tunnel)


async def _request_tunnel(proxy: socket.socket, request: str) -> None:
    """Reads the answer byte by byte: HTTP clients would buffer the hub's greeting, which follows at once."""
    loop = asyncio.get_running_loop()
    answer = b""
    await loop.sock_sendall(proxy, request.encode())
    while not answer.endswith((b"\n\r\n", b"\n\n")):
        if len(answer) > _MAX_ANSWER_NBYTES:
            raise OSError("its answer is not HTTP")
        byte = await loop.sock_recv(proxy, 1)
        if not byte:
            raise OSError("its answer is not HTTP" if answer else "it has closed the connection")
        answer += byte
    status = answer.splitlines()[0].decode(errors="replace").partition(" ")[2]
    if not status.startswith("2"):
        remedy = ""
        if status.startswith("407"):
            remedy = " (add USER:PASSWORD@ to HTTPS_PROXY)"
        elif status.startswith("403"):
            remedy = " (many proxies allow only port 443, which the hub can use)"
        raise OSError(f"it answers {status[:80]}{remedy}")


async def _label_failure(name: str, attempt: Attempt) -> socket.socket:
    try:
        return await attempt()
    except (TimeoutError, OSError) as error:
        raise OSError(f"{name}: {describe_error(error)}") from None


async def _race(attempts: Sequence[Attempt], stagger_s: float, turn: int) -> socket.socket:
    """Begins the attempts one after another, without waiting longer than ``stagger_s`` for each."""
    turn %= len(attempts)
    waiting = [*attempts[turn:], *attempts[:turn]]
    tasks: list[asyncio.Future[socket.socket]] = []
    winner = None
    try:
        while winner is None and (waiting or not all(task.done() for task in tasks)):
            if waiting:
                tasks.append(asyncio.ensure_future(waiting.pop(0)()))
            running = [task for task in tasks if not task.done()]
            await asyncio.wait(
                running, timeout=stagger_s if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            winner = next((task for task in tasks if task.done() and not task.exception()), None)
    finally:
        for task in tasks:
            if not task.done():
                task.cancel()
            elif task is not winner and not task.exception():
                task.result().close()
    if winner is None:
        raise OSError(", ".join(sorted(str(task.exception()) for task in tasks)))
    return winner.result()


def describe_error(error: BaseException) -> str:
    number = getattr(error, "errno", None) or 0
    if number > 0:
        return os.strerror(number)
    return str(error) or "no answer"
