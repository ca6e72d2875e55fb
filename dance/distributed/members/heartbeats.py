"""Heartbeats of all processes of a run, exchanged through the store by a background thread."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from dance.distributed.members import generation
from dance.distributed.members.arrivals import Arrivals, own_address
from dance.distributed.members.connection import Meeting
from dance.distributed.members.generation import Generation
from dance.distributed.members.store_logging import without_store_logging
from dance.distributed.sockets import NETWORK
from dance.distributed.torch_internals import Store

_PER_TIMEOUT = 10  # heartbeats per timeout
_CUT_OFF = 1.5  # timeouts without an answer: by then the others have dropped a node that is cut off
_TRIES = 5  # connection attempts per timeout while the store does not answer
_WAITS = 2  # intervals without an answer, after which heartbeats use the spare connection
_UNHEARD = 3  # missed heartbeats, after which received data counts instead
_LONG_CUT_OFF = 12.0  # replaces _CUT_OFF while packets still arrive from other machines
# A closed connection means that a process has ended, unless two more heartbeats arrive: then it was reset.
# Both ends then send them every _HURRIED_S, and wait _DOUBT_S for them.
_DOUBT_S, _HURRIED_S = 0.4, 0.02
_ALIVE = 2


@dataclass
class Process:
    """One process as this one sees it. A restarted node is a new process."""

    node: int
    address: str = ""  # of its machine
    heartbeat: bytes = b""
    silent_s: float = 0.0
    patience_s: float = 0.0  # how long it may be silent, because its messages saturate its link
    slow_s: float = 0.0  # duration of its last messages, if far longer than usual
    ready: int = 0  # the generation that it waits for, 0: none
    joins: bool = False
    has_left: bool = False
    closed_s: float = math.inf  # when the connection to it closed; inf once it has proved to be alive
    heartbeats_since: int = 0
    was_reset: bool = False
    last_heartbeat: bytes = b""  # recorded in the store as its final one, once it has ended

    @property
    def has_ended(self) -> bool:
        return time.monotonic() > self.closed_s + _DOUBT_S

    def hear_heartbeat(self, asked_s: float) -> None:
        """Records a new heartbeat, read by a store request that was sent at ``asked_s``."""
        self.heartbeats_since += asked_s > self.closed_s
        if self.heartbeats_since >= _ALIVE:
            self.closed_s, self.heartbeats_since, self.was_reset = math.inf, 0, True

    def hear_ready(self, text: bytes) -> None:
        number, joins = text.split()
        self.ready, self.joins = int(number), joins == b"1"


class Heartbeats:
    """Writes heartbeats of ``node`` and reads those of the others, ``timeout_s`` / 10 apart.

    ``number`` identifies this process in the run. ``changed`` is called on a background thread after each
    read, and when the store has long been silent. Heartbeats continue while other threads wait or compute in
    C++. Raises ValueError if another process of the node is alive.
    """

    @without_store_logging()
    def __init__(self, meeting: Meeting, node: int, timeout_s: float, changed: Callable[[], None]) -> None:
        self._meeting = meeting
        self._interval_s = timeout_s / _PER_TIMEOUT
        self._timeout_s = timeout_s
        self._changed = changed
        self._count = 0
        self._closed = False
        self._wake = threading.Event()
        self._read_s = time.monotonic()
        self._silent_s = 0.0  # time since the store last answered
        self._hurried_s = 0.0  # until when heartbeats are frequent
        self.patience_s = 0.0  # how long others let this process be silent
        self.slow_s = 0.0  # see `Process`
        self._arrivals = Arrivals(meeting.root)
        # Processes with missing heartbeats, and the seconds since data last arrived from each.
        self._heard: dict[int, float] = {}
        self._known: set[int] = set()  # numbers of all processes that have registered their node
        self.replaced: frozenset[int] = frozenset()  # those whose node has a later process
        self.processes: dict[int, Process] = {}  # the last one of each node, by number; replaced as a whole
        self.generation = Generation()
        self.called, self.reason = 0, ""  # the latest generation that a member has requested, and why
        store = meeting.connect()
        generation.found(store)
        store.compare_set("called", "", "0 ")
        store.compare_set("expelled", "", "{}")
        store.add("starts", 0)
        self._wait_until_free(store, node)
        self.number = store.add("starts", 1)
        store.set(f"ready/{self.number}", "0 0")
        store.set(f"sign/{self.number}", "0 0 0")
        store.set(f"node/{self.number}", f"{node} {own_address(meeting.root)}")
        self._read(store)
        self._spare: Store | None = meeting.connect()
        self._talker = self._start(partial(self._talk, store))
        self._start(self._guard)

    def _wait_until_free(self, store: Store, node: int) -> None:
        """Waits until an earlier process of ``node`` is known to be lost. ValueError if it is still alive."""
        self._read(store)
        heartbeats = set()
        while (earlier := next((n for n, p in self.processes.items() if p.node == node), None)) is not None:
            process, key = self.processes[earlier], f"last/{earlier}"
            if process.has_left or process.silent_s >= self._timeout_s:
                return
            if store.check([key]) and store.get(key) == process.heartbeat:
                return
            heartbeats.add(process.heartbeat)
            if len(heartbeats) > _ALIVE:
                raise ValueError(
                    f"members: node {node} is running already, at {process.address or 'this machine'}; give "
                    "this process another RANK, or stop that one first"
                )
            time.sleep(self._interval_s / 4.0)
            self._read(store)

    def hear_closed(self, number: int) -> None:
        """Notes that the connection to a process has closed: it has ended, or the connection was reset."""
        if (process := self.processes.get(number)) is not None:
            process.closed_s, process.heartbeats_since = time.monotonic(), 0
            self._hurried_s = process.closed_s + 2.0 * _DOUBT_S
            self.hurry()

    def unanswered(self) -> str | None:
        """Returns a message that says how long the store has been silent; None while it answers."""
        if self._meeting.is_gone:
            return f"{self._meeting} was started again"
        silent_s, limit_s = self._silent_s, max(self._timeout_s, self.patience_s)
        if silent_s < _CUT_OFF * limit_s:
            return None
        if silent_s < _LONG_CUT_OFF * limit_s and self._arrivals.without_packet_s() < self._timeout_s:
            return None  # on a slow link its answers wait behind messages
        return f"{self._meeting} has not answered for {silent_s:.1f} s"

    def hurry(self) -> None:
        """Sends and reads heartbeats now instead of after the interval."""
        self._wake.set()

    def close(self) -> None:
        self._closed = True
        self._wake.set()
        self._talker.join(self._timeout_s)  # bounded: it may wait for a store whose host is gone

    def _start(self, run: Callable[[], None]) -> threading.Thread:
        thread = threading.Thread(target=run, name="dance-members", daemon=True)
        thread.start()
        return thread

    def _talk(self, store: Store | None = None) -> None:
        """Sends and reads heartbeats until `close`, or until another thread has taken over."""
        answer_s = 0.0
        while True:
            # On a slow link heartbeats leave room for messages.
            interval_s = _HURRIED_S if time.monotonic() < self._hurried_s else self._interval_s
            self._wake.wait(max(interval_s, min(2.0 * answer_s, self._timeout_s / 4.0)))
            self._wake.clear()
            if self._closed:
                break
            try:
                with without_store_logging():
                    store = store or self._meeting.connect(again=True)
                    self._count += 1
                    store.set(f"sign/{self.number}", self._heartbeat())
                    if threading.current_thread() is not self._talker:
                        return
                    asked_s = time.monotonic()
                    self._read(store)
                answer_s = time.monotonic() - asked_s
            except RuntimeError:
                if threading.current_thread() is not self._talker:
                    return
                if store is not None:  # it may only have been reset
                    self.hurry()
                store = None
                continue
            self._changed()
        if store is not None:
            with suppress(RuntimeError), without_store_logging():
                store.set(f"sign/{self.number}", "left")

    def _heartbeat(self) -> str:
        heard = " ".join(f"{number}:{silent_s:.1f}" for number, silent_s in self._heard.items())
        return f"{self._count} {self.patience_s:.1f} {self.slow_s:.1f} {heard}".rstrip()

    def _guard(self) -> None:
        """Notices that the store does not answer, and opens another connection.

        After an outage TCP backs off exponentially, and a connection may never recover. Tunnelled connections
        all fail together, so more of them would only slow down a busy hub.
        """
        next_s = self._timeout_s / _TRIES
        while not self._closed:
            time.sleep(self._interval_s)
            # Counted, not measured: time in which this process was suspended must not count.
            self._silent_s += self._interval_s
            if self._silent_s > _WAITS * self._interval_s:
                self._heartbeat_meanwhile()
            if self._silent_s <= self._interval_s:
                next_s = self._timeout_s / _TRIES
            elif self._silent_s >= next_s and not NETWORK.is_star:
                next_s += min(max(self._timeout_s / _TRIES, self._silent_s / 2.0), self._timeout_s)
                self._talker = self._start(self._talk)
            if self.unanswered():
                self._changed()

    def _heartbeat_meanwhile(self) -> None:
        """Sends a heartbeat while the store's answer is late: a write does not wait for an answer."""
        try:
            if self._spare is not None and not self._closed:
                self._count += 1
                with without_store_logging():
                    self._spare.set(f"sign/{self.number}", self._heartbeat())
        except RuntimeError:
            self._spare = None

    def _read(self, store: Store) -> None:
        """Reads the generation and the heartbeats of all processes.

        Silence counts only while this process reads: after it was suspended or disconnected for a while, it
        must not conclude that all others were silent.
        """
        while True:
            known, asked_s = dict(self.processes), time.monotonic()
            # A single request, because each round trip takes long on a slow link.
            keys = ["starts", generation.KEY, "called", *(f"sign/{each}" for each in known)]
            starts, now, called, *values = store.multi_get([*keys, *(f"ready/{each}" for each in known)])
            if not self._add_started(store, int(starts)):
                break
        self.generation = generation.parse(now)
        text, _, self.reason = called.decode().partition(" ")
        self.called = int(text)
        now_s = time.monotonic()
        passed_s = min(now_s - self._read_s, 2.0 * self._interval_s)
        self._read_s, self._silent_s = now_s, 0.0
        fresh = []  # heartbeats that are new
        for process, heartbeat, ready in zip(known.values(), values, values[len(known) :], strict=False):
            process.silent_s = 0.0 if heartbeat != process.heartbeat else process.silent_s + passed_s
            if heartbeat != process.heartbeat:
                fresh.append(heartbeat)
                process.hear_heartbeat(asked_s)
            process.heartbeat, process.has_left = heartbeat, heartbeat == b"left"
            if not process.has_left:
                process.patience_s, process.slow_s = map(float, heartbeat.split()[1:3])
            process.hear_ready(ready)
        self._hear_data(known, fresh)
        for number, process in known.items():
            # So that its successor need not wait.
            if process.has_ended and process.last_heartbeat != process.heartbeat:
                store.set(f"last/{number}", process.heartbeat.decode())
                process.last_heartbeat = process.heartbeat

    def _add_started(self, store: Store, starts: int) -> bool:
        """Adds processes that have started since; returns whether there are any."""
        keys = {number: f"node/{number}" for number in sorted({*range(1, starts + 1)} - self._known)}
        if keys and not store.check([*keys.values()]):  # one is about to write it, or was killed before
            keys = {number: key for number, key in keys.items() if store.check([key])}
        for number, text in zip(keys, store.multi_get([*keys.values()]) if keys else (), strict=True):
            node, _, address = text.decode().partition(" ")
            known = {**self.processes, number: Process(node=int(node), address=address)}
            *earlier, _ = sorted(each for each, process in known.items() if process.node == int(node))
            known = {each: process for each, process in known.items() if each not in earlier}
            self.replaced |= {*earlier}
            self.processes = known
            self._known.add(number)
        return bool(keys)

    def _hear_data(self, processes: dict[int, Process], heartbeats: list[bytes]) -> None:
        """Counts data from a silent node, received here or by other nodes, as a heartbeat.

        Not for nodes that share a machine, because the sender of the data is then unknown.
        """
        heard: dict[int, float] = {}
        late_s = _UNHEARD * self._interval_s
        if silent := {n: each for n, each in processes.items() if each.silent_s >= late_s}:
            addresses = [each.address for each in processes.values()]
            data = self._arrivals.without_data_s()
            heard = {n: data[p.address] for n, p in silent.items() if p.address in data}
            heard = {n: s for n, s in heard.items() if addresses.count(processes[n].address) == 1}
        self._heard = heard
        told = [each.split(b":") for heartbeat in heartbeats for each in heartbeat.split()[3:]]
        for number, silent_s in [*heard.items(), *((int(number), float(text)) for number, text in told)]:
            if number in processes:
                processes[number].silent_s = min(processes[number].silent_s, silent_s)


def read_ready(store: Store, processes: dict[int, Process]) -> None:
    """Reads the generations that ``processes`` wait for."""
    texts = store.multi_get([f"ready/{number}" for number in processes])
    for process, text in zip(processes.values(), texts, strict=True):
        process.hear_ready(text)


def write_ready(store: Store, number: int, for_generation: int, joins: bool) -> None:
    """Announces that process ``number`` waits for a generation, and whether it lacks the model."""
    store.set(f"ready/{number}", f"{for_generation} {int(joins)}")
