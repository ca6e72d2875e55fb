"""A simulated TCPStore: its server, which may be killed and started again, and the connections to it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import ClassVar

from dance.distributed.members import generation

from .clock import Lock, Process
from .network import STORE, Network

_RETRY_S = 0.5
_HEARTBEAT_KEY = "sign/"


@dataclass(frozen=True, eq=False)
class Decision:
    """A generation's nodes, and the news that the store had when its proposer last read it."""

    news: int
    nodes: tuple[int, ...]
    processes: set[Process]


class Server:
    """Holds the keys. ``on_request`` is called with the node and the operation before each request."""

    def __init__(self, network: Network, on_request: Callable[[int, str], None]) -> None:
        self.network = network
        self.on_request = on_request
        self.values: dict[str, bytes] = {}
        self.writers: dict[str, Process] = {}  # by key, without its prefix
        self.clients: list[TCPStore] = []
        self.num_losses = 0
        self.down_until_s = 0.0
        self.news = 0  # see `oracle`
        self.decisions: dict[tuple[int, int], Decision] = {}  # by `num_losses` and generation

    def kill(self, down_s: float) -> None:
        self.values.clear()
        self.news = 0
        self.num_losses += 1
        self.down_until_s = self.network.clock.now_s + down_s
        for client in self.clients:
            client.is_broken = True

    def reset(self, node: int) -> None:
        for client in self.clients:
            if client.process.node == node:
                client.is_broken = True

    def accept(self, address: object, timeout: float) -> nullcontext[None]:
        """Stands in for ``socket.create_connection``."""
        clock = self.network.clock
        outage_s = self.network.get_outage_s(clock.thread.process.node, STORE)
        if outage_s and self.network.has_no_routes:
            raise OSError("network is unreachable")
        clock.sleep(min(outage_s, timeout) + self.network.draw_round_trip_s())
        if outage_s > timeout:
            raise TimeoutError("timed out")
        if clock.now_s < self.down_until_s:
            raise ConnectionRefusedError("connection refused")
        return nullcontext()


class Store:
    """The operations of a store, on the keys with ``prefix``."""

    client: TCPStore
    prefix = ""

    def set(self, key: str, value: str | bytes) -> None:
        self.multi_set([key], [value])

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        server = self.client.server
        news = self.client.process.news

        def write() -> None:
            for key, value in zip(keys, values, strict=True):
                server.values[self.prefix + key] = value.encode() if isinstance(value, str) else value
                server.writers[key] = self.client.process
                if key.startswith(_HEARTBEAT_KEY):
                    server.news |= news

        self.client.post(write)

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        client = self.client
        server = client.server

        def read() -> tuple[list[bytes], int]:
            return [server.values[self.prefix + key] for key in keys], server.news

        try:
            values, news = client.request("get", read)
        except KeyError as error:
            server.network.clock.sleep(client.timeout_s)
            raise RuntimeError(f"timeout while waiting for {error}") from None
        client.news = news
        if _HEARTBEAT_KEY in "".join(keys):
            client.process.news |= news
        return values

    def check(self, keys: Sequence[str]) -> bool:
        values = self.client.server.values
        return self.client.request("check", lambda: all(self.prefix + key in values for key in keys))

    def add(self, key: str, amount: int) -> int:
        values = self.client.server.values

        def increase() -> int:
            total = int(values.get(self.prefix + key, 0)) + amount
            values[self.prefix + key] = str(total).encode()
            return total

        return self.client.request("add", increase)

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        server = self.client.server
        values = server.values
        news = self.client.news | self.client.process.news

        def swap() -> bytes:
            if values.get(self.prefix + key, b"") == expected.encode():
                values[self.prefix + key] = desired.encode()
                if key == generation.KEY and (latest := generation.parse(desired.encode())).starts:
                    processes = {server.writers[f"node/{number}"] for number in latest.starts.values()}
                    server.decisions[server.num_losses, latest.number] = Decision(
                        news, latest.nodes, processes
                    )
            return values.get(self.prefix + key, expected.encode())

        return self.client.request("decide" if expected else "create", swap)


class PrefixStore(Store):
    def __init__(self, prefix: str, store: Store) -> None:
        self.underlying_store = store
        self.client = store.client
        self.prefix = f"{store.prefix}{prefix}/"


class TCPStore(Store):
    """A connection. It serves one request at a time, and waits without a limit while its link is cut."""

    server: ClassVar[Server]

    def __init__(self, host: str, port: int, *, timeout: timedelta, **options: bool) -> None:
        self.host = host
        self.port = port
        self.timeout_s = timeout.total_seconds()
        self.client = self
        self.is_broken = False
        self.news = 0  # that the server had at the last read
        self._network = self.server.network
        self._clock = self._network.clock
        self._lock = Lock(self._clock)
        self._writes: list[Callable[[], None]] = []  # sent, but not arrived
        self.process = self._clock.thread.process
        self._connect(self._clock.now_s + self.timeout_s)
        self.num_losses = self.server.num_losses
        self.server.clients.append(self)

    def post(self, write: Callable[[], None]) -> None:
        """Sends a write, which has no answer."""
        with self._lock:
            self.server.on_request(self.process.node, "set")
            if not self._network.get_outage_s(self.process.node, STORE):
                self._check_connection()
            if not self._writes:
                self._network.send(self.process.node, STORE, self._deliver_writes)
            self._writes.append(write)

    def request[T](self, operation: str, execute: Callable[[], T]) -> T:
        """Returns the server's answer. A request may take effect although its answer is lost."""
        with self._lock:
            self.server.on_request(self.process.node, operation)
            round_trip_s = self._network.draw_round_trip_s()
            # One of the two ways takes all the time, which saves a switch of threads.
            outward_s = round_trip_s * self._network.rng.getrandbits(1)
            self._travel(outward_s)
            self._deliver_writes()
            answer = execute()
            self._travel(round_trip_s - outward_s)
            return answer

    def _connect(self, deadline_s: float) -> None:
        while self._clock.now_s < deadline_s:
            with suppress(OSError):
                self.server.accept(self.host, deadline_s - self._clock.now_s)
                return
            self._clock.sleep(_RETRY_S)
        raise RuntimeError("the client socket has timed out")

    def _travel(self, seconds: float) -> None:
        if seconds:
            self._clock.sleep(seconds)
        while outage_s := self._network.get_outage_s(self.process.node, STORE):
            self._clock.sleep(outage_s)
        self._check_connection()

    def _check_connection(self) -> None:
        if self.is_broken:
            raise RuntimeError("connection reset by peer")

    def _deliver_writes(self) -> None:
        if not self._writes or self.is_broken:
            return
        if self._network.get_outage_s(self.process.node, STORE):
            self._network.send(self.process.node, STORE, self._deliver_writes)
            return
        for write in self._writes:
            write()
        self._writes.clear()
