"""Simulated gloo: the connections between the nodes of a generation, with messages and one collective."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import cast

from dance.distributed.members.generation import Generation

from .clock import Process, Signal
from .network import Network
from .store import Decision, Store

_POLL_S = 0.25


@dataclass(eq=False)
class Party:
    """The processes that connect for one generation. Unlike generations, ``serial`` never repeats."""

    serial: int
    nodes: tuple[int, ...]
    decision: Decision
    meshes: dict[int, Mesh] = field(default_factory=dict)

    @property
    def processes(self) -> list[Process]:
        return [mesh.process for mesh in self.meshes.values()]

    def __str__(self) -> str:
        return f"group {self.serial} of nodes {list(self.nodes)}"


class Mesh:
    """One node's ends of the connections. It also stands in for both process groups."""

    def __init__(
        self, network: Network, party: Party, on_closed: Callable[[int], None], timeout_s: float
    ) -> None:
        self.party = party
        self.process = network.clock.thread.process
        self.process_group = self
        self.message_group = self
        self.signal = Signal(network.clock)
        self._network = network
        self._on_closed = on_closed
        self._timeout_s = timeout_s
        self._inboxes: dict[int, deque[object]] = {node: deque() for node in party.nodes}
        self._closed_nodes: set[int] = set()
        self.is_interrupted = False
        self._is_watching = True

    def gather[T](self, value: T) -> list[T]:
        """Returns the values of all nodes. It may succeed at some of them and fail at others."""
        self.post(value)
        return cast("list[T]", self.collect())

    def post(self, value: object) -> None:
        if not self.is_interrupted:
            self._inboxes[self.process.node].append(value)
            self._send(lambda peer: peer.receive(self.process, value))

    def collect(self) -> list[object]:
        self.signal.wait_for(self._is_settled, self._timeout_s)
        if self.is_interrupted or not all(self._inboxes.values()):
            self.interrupt()
            raise RuntimeError("a connection was closed, or has timed out")
        return [inbox.popleft() for inbox in self._inboxes.values()]

    def rank(self) -> int:
        return self.party.nodes.index(self.process.node)

    def send_to(self, node: int, value: object) -> None:
        if not self.is_interrupted:
            deliver = partial(self.party.meshes[node].receive, self.process, value)
            self._network.send(self.process.node, node, deliver)

    def receive_from(self, node: int) -> object:
        inbox = self._inboxes[node]
        self.signal.wait_for(
            lambda: inbox or self.is_interrupted or node in self._closed_nodes, self._timeout_s
        )
        if self.is_interrupted or not inbox:
            self.interrupt()
            raise RuntimeError("a connection was closed, or has timed out")
        return inbox.popleft()

    def interrupt(self) -> None:
        if not self.is_interrupted:
            self.is_interrupted = True
            self.signal.notify()
            self._send(lambda peer: peer.break_group(self.process.node))

    def destroy_groups(self) -> None:
        self.interrupt()

    def close(self) -> None:
        self.interrupt()
        self._is_watching = False

    def drop(self) -> None:
        """Closes all connections without a word, as the end of the process does."""
        if self._is_watching:
            self._send(lambda peer: peer.break_watch(self.process.node))
        self.close()

    def receive(self, sender: Process, value: object) -> None:
        is_lost = not sender.is_alive and self._network.rng.getrandbits(1)
        if is_lost:
            self.break_group(sender.node)
        elif sender.node not in self._closed_nodes:
            self._inboxes[sender.node].append(value)
            self.signal.notify()

    def break_group(self, node: int) -> None:
        self._closed_nodes.add(node)
        self.signal.notify()

    def break_watch(self, node: int) -> None:
        if self._is_watching:
            self._network.clock.spawn(self.process, partial(self._on_closed, node))

    def _is_settled(self) -> bool:
        if self.is_interrupted or all(self._inboxes.values()):
            return True
        return any(not self._inboxes[node] for node in self._closed_nodes)

    def _send(self, deliver: Callable[[Mesh], None]) -> None:
        for node, peer in self.party.meshes.items():
            if peer is not self:
                self._network.send(self.process.node, node, partial(deliver, peer))


class Meshes:
    """All meshes of a simulation."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._parties: dict[tuple[int, int], Party] = {}

    def connect(
        self,
        store: Store,
        generation: Generation,
        node: int,
        *,
        addresses: Sequence[str],
        on_closed: Callable[[int], None],
        connect_s: float,
        timeout: timedelta,
        is_cancelled: Callable[[], bool],
    ) -> Mesh:
        """Stands in for `dance.distributed.members.mesh.connect`."""
        clock = self._network.clock
        deadline_s = clock.now_s + connect_s
        key = (store.client.num_losses, generation.number)
        if key not in self._parties:
            self._parties[key] = Party(
                len(self._parties) + 1, generation.nodes, store.client.server.decisions[key]
            )
        party = self._parties[key]
        store.client.request("connect", lambda: None)
        assert node not in party.meshes, f"node {node} connects twice to {party}"
        mesh = Mesh(self._network, party, on_closed, timeout.total_seconds())
        party.meshes[node] = mesh
        for peer in party.meshes.values():
            peer.signal.notify()
        try:
            while not mesh.signal.wait_for(lambda: self._reaches_all(party, node), _POLL_S):
                if is_cancelled() or clock.now_s > deadline_s:
                    raise RuntimeError("a node has not connected")
            if any(peer.is_interrupted for peer in party.meshes.values()):
                raise RuntimeError("connection refused")
            store.client.request("connect", lambda: None)
        except RuntimeError:
            mesh.close()
            raise
        return mesh

    def drop(self, process: Process) -> None:
        for party in self._parties.values():
            if process in party.processes:
                party.meshes[process.node].drop()

    def reset(self, node: int, peer: int) -> None:
        """Resets the connections between two nodes."""
        for party in self._parties.values():
            if node in party.meshes and peer in party.meshes:
                for near, far in ((node, peer), (peer, node)):
                    party.meshes[near].break_group(far)
                    party.meshes[near].break_watch(far)

    def _reaches_all(self, party: Party, node: int) -> bool:
        return all(
            peer in party.meshes and not self._network.get_outage_s(node, peer) for peer in party.nodes
        )
