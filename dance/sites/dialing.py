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

from dance.sites.invitation import host_and_port

CONNECT_S = 15.0
_NEXT_ADDRESS_S, _WITHOUT_PROXY_S = 0.25, 2.0  # after which the next way is tried as well
_LONGEST_ANSWER = 1 << 14

Attempt = Callable[[], Awaitable[socket.socket]]


async def dial(address: str, turn: int = 0) -> socket.socket:
    """Returns the first connection that opens. Raises OSError with what each way has answered.

    Each ``turn`` begins with another way, since one may connect and then carry no SSH.
    """
    host, port = host_and_port(address)
    direct = partial(_to_any, host, port, turn)
    proxy = getproxies_environment().get("https")
    if not proxy or proxy_bypass(address):
        return await direct()
    direct = partial(_to_any, host, port, turn // 2)
    ways: list[Attempt] = [partial(_through, proxy, host, port), partial(_named, "without it", direct)]
    return await _first(ways, _WITHOUT_PROXY_S, turn)


async def _to_any(host: str, port: int, turn: int) -> socket.socket:
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise OSError(f"the name {host} cannot be resolved ({getattr(error, 'strerror', error)})") from None
    places = {place: partial(_to, family, place) for family, *_, place in found}
    if len(places) == 1:
        return await places.popitem()[1]()
    ways = [partial(_named, f"at {place[0]}", attempt) for place, attempt in places.items()]
    return await _first(ways, _NEXT_ADDRESS_S, turn)


async def _to(family: int, place: Any) -> socket.socket:
    opened = socket.socket(family)
    try:
        opened.setblocking(False)
        await asyncio.wait_for(asyncio.get_running_loop().sock_connect(opened, place), CONNECT_S)
    except BaseException:
        opened.close()
        raise
    return opened


async def _through(proxy: str, host: str, port: int) -> socket.socket:
    try:
        parts = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        if parts.scheme != "http" or not parts.hostname:
            raise ValueError
        reach = partial(_to_any, parts.hostname, parts.port or 80, 0)
    except ValueError:
        raise OSError("HTTPS_PROXY is not of the form http://[USER:PASSWORD@]HOST:PORT") from None
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
    if parts.username is not None:
        user = unquote(f"{parts.username}:{parts.password or ''}")
        request += f"Proxy-Authorization: Basic {base64.b64encode(user.encode()).decode()}\r\n"

    async def tunnel() -> socket.socket:
        opened = await reach()
        try:
            await asyncio.wait_for(_ask(opened, f"{request}\r\n"), CONNECT_S)
        except BaseException:
            opened.close()
            raise
        return opened

    return await _named(f"through the proxy {parts.netloc.rpartition('@')[2]}", tunnel)


async def _ask(proxy: socket.socket, request: str) -> None:
    """Reads the answer byte by byte: HTTP clients would buffer the hub's greeting, which follows at once."""
    loop, answer = asyncio.get_running_loop(), b""
    await loop.sock_sendall(proxy, request.encode())
    while not answer.endswith((b"\n\r\n", b"\n\n")):
        if len(answer) > _LONGEST_ANSWER or not (byte := await loop.sock_recv(proxy, 1)):
            raise OSError("its answer is not HTTP" if answer else "it has closed the connection")
        answer += byte
    status = answer.splitlines()[0].decode(errors="replace").partition(" ")[2]
    if not status.startswith("2"):
        remedy = " (add USER:PASSWORD@ to HTTPS_PROXY)" if status.startswith("407") else ""
        remedy += " (many proxies allow only port 443, which the hub can use)" * status.startswith("403")
        raise OSError(f"it answers {status[:80]}{remedy}")


async def _named(name: str, attempt: Attempt) -> socket.socket:
    try:
        return await attempt()
    except (OSError, asyncio.TimeoutError) as error:
        raise OSError(f"{name}: {reason_of(error)}") from None


async def _first(attempts: Sequence[Attempt], apart_s: float, turn: int) -> socket.socket:
    """Begins the attempts one after another, without waiting longer than ``apart_s`` for each."""
    turn %= len(attempts)
    waiting, tasks = [*attempts[turn:], *attempts[:turn]], list[asyncio.Future[socket.socket]]()
    winner = None
    try:
        while winner is None and (waiting or not all(task.done() for task in tasks)):
            tasks += [asyncio.ensure_future(waiting.pop(0)())] if waiting else []
            running = [task for task in tasks if not task.done()]
            await asyncio.wait(
                running, timeout=apart_s if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            winner = next((task for task in tasks if task.done() and not task.exception()), None)
    finally:
        for task in (task for task in tasks if task is not winner):
            if not task.cancel() and not task.exception():
                task.result().close()
    if winner is None:
        raise OSError(", ".join(sorted(str(task.exception()) for task in tasks)))
    return winner.result()


def reason_of(error: BaseException) -> str:
    number = getattr(error, "errno", None) or 0
    return os.strerror(number) if number > 0 else str(error) or "no answer"
