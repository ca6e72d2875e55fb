"""Heartbeats of all processes of a run, exchanged through the store by a background thread.

Each process has a number N, drawn from the counter "starts". The other keys in the store are:

    node/N      "NODE ADDRESS"
    sign/N      "COUNT PATIENCE_S SLOW_S", then "M:SECONDS" for each silent process M whose data still
                arrives there; or "left"
    ready/N     the generation that it waits for (`Ready`)
    history/N   what its node has done for the run (`History`)
    final/N     empty, or its history when it left; no delayed write can replace that
    last/N      its final heartbeat, written by a peer that has seen it end
    called      "GENERATION REASON": the latest generation that a member has requested
    expelled    the nodes that the next generation must leave out, as JSON

"sign/N" is the heartbeat, or sign of life; its COUNT grows with each one.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from dance.distributed.groups.sockets import NETWORK
from dance.distributed.groups.store_logging import without_store_logging
from dance.distributed.groups.torch_internals import Store
from dance.distributed.members import generation
from dance.distributed.members.arrivals import Arrivals, find_local_address
from dance.distributed.members.connection import Meeting, StoreEndedError
from dance.distributed.members.generation import Generation
from dance.distributed.members.records import History, Ready, parse_history, parse_ready

_HEARTBEATS_PER_TIMEOUT = 10
_MAX_INTERVAL_S = 1.0  # heartbeats also announce nodes that return, so a long timeout must not make them rare
_CUT_OFF = 1.5  # timeouts without an answer: by then the others have dropped a node that is cut off
_CONNECTS_PER_TIMEOUT = 5  # while the store does not answer
_SPARE_AFTER = 2  # intervals without an answer, after which heartbeats use the spare connection
_MAX_MISSED = 3  # missed heartbeats, after which received data counts instead
_LONG_CUT_OFF = 12.0  # replaces _CUT_OFF while packets still arrive from other machines
# A closed connection means that a process has ended, unless two more heartbeats arrive: then it was reset.
# Both ends then send them every _HURRIED_S, and wait _DOUBT_S for them.
_DOUBT_S = 0.4
_HURRIED_S = 0.02
_PROOF_OF_LIFE = 2
_REGISTRATION_TRIES = 3  # to find all new processes at once, before asking for each


@dataclass
class Process:
    """One process as this one sees it. A restarted node is a new process."""

    node: int
    address: str = ""  # of its machine
    heartbeat: bytes = b""
    silent_s: float = 0.0
    patience_s: float = 0.0  # how long it may be silent, because its messages saturate its link
    slow_s: float = 0.0  # duration of its last messages, if far longer than usual
    ready: Ready | None = None  # None until it is read, and for a release that connects differently
    has_left: bool = False
    closed_s: float = math.inf  # when the connection to it closed; inf once it has proved to be alive
    heartbeats_since_close: int = 0
    was_reset: bool = False
    last_heartbeat: bytes = b""  # recorded in the store as its final one, once it has ended

    @property
    def has_ended(self) -> bool:
        return time.monotonic() > self.closed_s + _DOUBT_S

    def record_heartbeat(self, heartbeat: bytes, request_sent_s: float) -> None:
        """Records a new heartbeat, read by a store request that was sent at ``request_sent_s``."""
        self.silent_s = 0.0
        if request_sent_s > self.closed_s:
            self.heartbeats_since_close += 1
        if self.heartbeats_since_close >= _PROOF_OF_LIFE:
            self.closed_s = math.inf
            self.heartbeats_since_close = 0
            self.was_reset = True
        self.heartbeat = heartbeat
        self.has_left = heartbeat == b"left"
        if not self.has_left:
            _, patience_s, slow_s, *_ = heartbeat.split()
            self.patience_s = float(patience_s)
            self.slow_s = float(slow_s)


class Heartbeats:
    """Writes heartbeats of ``node`` and reads those of the others, ``timeout_s`` / 10 or one second apart.

    ``number`` identifies this process in the run. ``changed`` is called on a background thread after each
    read, and when the store has long been silent. Heartbeats continue while other threads wait or compute in
    C++. Changes of ``history`` go out with the next one; without that argument the node's last process
    supplies it. Raises ValueError if another process of the node is alive.
    """

    @without_store_logging()
    def __init__(
        self,
        meeting: Meeting,
        node: int,
        timeout_s: float,
        changed: Callable[[], None],
        history: History | None = None,
    ) -> None:
        self._meeting = meeting
        self._interval_s = min(timeout_s / _HEARTBEATS_PER_TIMEOUT, _MAX_INTERVAL_S)
        self._timeout_s = timeout_s
        self._on_change = changed
        self._count = 0
        self._closed = False
        self._wake = threading.Event()
        self._has_left = threading.Event()
        self._read_s = time.monotonic()
        self._silent_s = 0.0  # for how long the store has owed an answer
        self._is_answered = True  # the latest heartbeat
        self._contact_s = time.monotonic()  # see `is_in_contact`
        self._store_end_s = math.inf  # when it first found the store ended
        self._hurried_s = 0.0  # until when heartbeats are frequent
        self.start_s = time.monotonic()
        self.patience_s = 0.0  # how long others let this process be silent
        self.slow_s = 0.0  # see `Process`
        self._arrivals = Arrivals(meeting.root)  # tells when other machines last sent anything here
        # Processes with missing heartbeats, and the seconds since data last arrived from each.
        self._data_silences_s: dict[int, float] = {}
        self._registered: set[int] = set()  # numbers of all processes that have registered their node
        self.replaced: frozenset[int] = frozenset()  # those whose node has a later process
        self.processes: dict[int, Process] = {}  # the last one of each node, by number; replaced as a whole
        self.generation = Generation()
        self.requested_generation = 0  # the latest generation that a member has requested
        self.reason = ""  # of that request
        self.number = 0  # until it has registered
        store = meeting.connect()
        # Create the shared keys unless they exist, because reading a missing key would block.
        generation.initialize(store)
        store.compare_set("called", "", "0 ")
        store.compare_set("expelled", "", "{}")
        store.add("starts", 0)
        self._wait_until_free(store, node)
        self.history = history or self._inherit_history(store, node)
        self._stored_history = self.history
        self.number = store.add("starts", 1)
        store.set(f"history/{self.number}", self.history.to_text())
        store.set(f"final/{self.number}", "")
        store.set(f"ready/{self.number}", Ready().to_text())
        store.set(f"sign/{self.number}", "0 0 0")
        store.set(f"node/{self.number}", f"{node} {find_local_address(meeting.root)}")
        self._read(store)
        self._spare: Store | None = meeting.connect()
        self._heartbeat_thread = self._start_thread(partial(self._exchange_heartbeats, store))
        self._start_thread(self._watch_store)

    def _wait_until_free(self, store: Store, node: int) -> None:
        """Waits until the other processes of ``node`` are lost. Raises if one is alive."""
        heartbeats: dict[int, set[bytes]] = {}
        while True:
            self._read(store)
            rivals = {
                number: process
                for number, process in self.processes.items()
                if process.node == node and self._may_be_alive(store, number)
            }
            if not rivals:
                return
            for number, process in rivals.items():
                heartbeats.setdefault(number, set()).add(process.heartbeat)
                if len(heartbeats[number]) > _PROOF_OF_LIFE:
                    raise _make_rival_error(process)
            time.sleep(self._interval_s / 4.0)

    def _may_be_alive(self, store: Store, number: int) -> bool:
        process = self.processes[number]
        if process.has_left or process.silent_s >= self._timeout_s:
            return False
        key = f"last/{number}"
        return not (store.check([key]) and store.get(key) == process.heartbeat)

    def _inherit_history(self, store: Store, node: int) -> History:
        for number, process in self.processes.items():
            if process.node == node and process.ready is not None:
                final_text, text = store.multi_get([f"final/{number}", f"history/{number}"])
                return parse_history(final_text or text)
        return History()

    def record_closed(self, number: int) -> None:
        """Notes that the connection to a process has closed: it has ended, or the connection was reset."""
        if (process := self.processes.get(number)) is not None:
            process.closed_s = time.monotonic()
            process.heartbeats_since_close = 0
            self._hurried_s = process.closed_s + 2.0 * _DOUBT_S
            self.hurry()

    def describe_outage(self) -> str | None:
        """Returns a message that says how long the store has been silent; None while it answers."""
        if self._meeting.is_gone:  # the store has lost its keys
            return f"{self._meeting} was started again"
        silent_s = self._silent_s
        limit_s = max(self._timeout_s, self.patience_s)
        if silent_s < _CUT_OFF * limit_s:
            return None
        if silent_s < _LONG_CUT_OFF * limit_s and self._arrivals.without_packet_s() < self._timeout_s:
            return None  # on a slow link its answers wait behind messages
        return f"{self._meeting} has not answered for {silent_s:.1f} s"

    def is_in_contact(self) -> bool:
        """Returns whether this process has kept reading the store, or finding it ended, without a long gap.

        The others then cannot have dropped it unseen for its silence.
        """
        return time.monotonic() - self._contact_s < self._timeout_s

    def may_seem_ended(self, peer: Process) -> bool:
        """Returns whether ``peer`` had time to drop this process for a reset, before the store ended."""
        return peer.was_reset or peer.closed_s + _DOUBT_S < min(self._store_end_s, time.monotonic())

    def hurry(self) -> None:
        """Sends and reads heartbeats now instead of after the interval."""
        self._wake.set()

    def close(self) -> None:
        self._closed = True
        self._wake.set()
        self._has_left.wait(self._timeout_s)  # bounded, since the store's host may be gone

    def _start_thread(self, run: Callable[[], None]) -> threading.Thread:
        thread = threading.Thread(target=run, name="dance-members", daemon=True)
        thread.start()
        return thread

    def _exchange_heartbeats(self, store: Store | None = None) -> None:
        """Sends and reads heartbeats until `close`, or until another thread has taken over."""
        answer_s = 0.0
        while True:
            # On a slow link heartbeats leave room for messages.
            interval_s = _HURRIED_S if time.monotonic() < self._hurried_s else self._interval_s
            backoff_s = min(2.0 * answer_s, self._timeout_s / 4.0)
            self._wake.wait(max(interval_s, backoff_s))
            self._wake.clear()
            if self._closed:
                break
            start_s = time.monotonic()
            self._is_answered = False
            try:
                with without_store_logging():
                    # With `again`, a closed port fails at once, and so does a store that was restarted.
                    store = store or self._meeting.connect(again=True)
                    if self._closed:
                        break
                    self._send_heartbeat(store)
                    if threading.current_thread() is not self._heartbeat_thread:
                        return
                    request_sent_s = time.monotonic()
                    self._read(store)
            except RuntimeError as error:
                if isinstance(error, StoreEndedError) and not self._meeting.is_gone and self.is_in_contact():
                    self._contact_s = start_s
                    self._store_end_s = min(self._store_end_s, time.monotonic())
                if threading.current_thread() is not self._heartbeat_thread:
                    return
                if store is not None:  # it may only have been reset
                    self.hurry()
                store = None
                continue
            answer_s = time.monotonic() - request_sent_s
            self._is_answered = True
            self._store_end_s = math.inf
            self._contact_s = start_s
            self._on_change()
        self._leave(store)

    @without_store_logging()
    def _leave(self, store: Store | None) -> None:
        """Writes the final history and heartbeat, on a new connection if ``store`` was reset."""
        for connection in (store, None):
            with suppress(RuntimeError):
                connection = connection or self._meeting.connect(again=True)
                connection.set(f"final/{self.number}", self.history.to_text())
                connection.set(f"sign/{self.number}", "left")
                connection.check(["starts"])  # writes have no answer that would show their arrival
                break
        self._has_left.set()

    def _send_heartbeat(self, store: Store) -> None:
        if self.history != self._stored_history:
            store.set(f"history/{self.number}", self.history.to_text())
        self._count += 1
        words = [str(self._count), f"{self.patience_s:.1f}", f"{self.slow_s:.1f}"]
        words += [f"{number}:{silent_s:.1f}" for number, silent_s in self._data_silences_s.items()]
        store.set(f"sign/{self.number}", " ".join(words))

    def _watch_store(self) -> None:
        """Notices that the store does not answer, and opens another connection.

        After an outage TCP backs off exponentially, and a connection may never recover. In a star network all
        connections are tunnelled through one hub and fail together, so more of them would only slow it down.
        """
        min_retry_s = self._timeout_s / _CONNECTS_PER_TIMEOUT
        reconnect_after_s = min_retry_s
        while not self._has_left.wait(self._interval_s) and not self._closed:
            # Counted, not measured: time in which this process was suspended must not count.
            if not self._is_answered:
                self._silent_s += self._interval_s
            if self._silent_s > _SPARE_AFTER * self._interval_s:
                self._send_on_spare()
            if self._silent_s <= self._interval_s:
                reconnect_after_s = min_retry_s
            elif self._silent_s >= reconnect_after_s and not NETWORK.is_star:
                reconnect_after_s += min(max(min_retry_s, self._silent_s / 2.0), self._timeout_s)
                self._heartbeat_thread = self._start_thread(self._exchange_heartbeats)
            if self.describe_outage():
                self._on_change()

    def _send_on_spare(self) -> None:
        """Sends a heartbeat while the store's answer is late: a write does not wait for an answer."""
        try:
            if self._spare is not None and not self._closed:
                with without_store_logging():
                    self._send_heartbeat(self._spare)
        except RuntimeError:
            self._spare = None

    def _read(self, store: Store) -> None:
        """Reads the generation and the heartbeats of all processes.

        Silence counts only while this process reads: after it was suspended or disconnected for a while, it
        must not conclude that all others were silent.
        """
        for is_repeat in (False, True):  # no more often, or it would repeat for each node of a start
            processes = dict(self.processes)
            request_sent_s = time.monotonic()
            keys = ["starts", generation.KEY, "called"]
            for number in processes:
                keys += [f"sign/{number}", f"ready/{number}"]
            if self.number:  # a write on an abandoned connection may have arrived after a newer one
                keys.append(f"history/{self.number}")
            # A single request, because each round trip takes long on a slow link.
            values = dict(zip(keys, store.multi_get(keys), strict=True))
            if is_repeat or not self._add_started(store, int(values["starts"])):
                break
        self.generation = generation.parse(values[generation.KEY])
        if self.number:
            self._stored_history = parse_history(values[f"history/{self.number}"])
        called, _, self.reason = values["called"].decode().partition(" ")
        self.requested_generation = int(called)
        now_s = time.monotonic()
        elapsed_s = min(now_s - self._read_s, 2.0 * self._interval_s)
        self._read_s = now_s
        self._silent_s = 0.0
        new_heartbeats = []
        for number, process in processes.items():
            process.ready = parse_ready(values[f"ready/{number}"])
            heartbeat = values[f"sign/{number}"]
            if heartbeat == process.heartbeat:
                process.silent_s += elapsed_s
            else:
                new_heartbeats.append(heartbeat)
                process.record_heartbeat(heartbeat, request_sent_s)
        self._credit_data(processes, new_heartbeats)
        for number, process in processes.items():
            # With "last/N", the node's next process need not wait for a timeout in `_wait_until_free`.
            if process.has_ended and process.last_heartbeat != process.heartbeat:
                store.set(f"last/{number}", process.heartbeat.decode())
                process.last_heartbeat = process.heartbeat

    def _add_started(self, store: Store, starts: int) -> bool:
        """Adds processes that have started since; returns whether there are any."""
        keys = {number: f"node/{number}" for number in range(1, starts + 1) if number not in self._registered}
        # A process writes its key a round trip after it has drawn its number, unless it is killed before.
        num_tries = min(len(keys), _REGISTRATION_TRIES)
        if not any(store.check(list(keys.values())) for _ in range(num_tries)):
            keys = {number: key for number, key in keys.items() if store.check([key])}
        if not keys:
            return False
        for number, text in zip(keys, store.multi_get(list(keys.values())), strict=True):
            node, _, address = text.decode().partition(" ")
            self._add_process(number, Process(node=int(node), address=address))
        return True

    def _add_process(self, new_number: int, new_process: Process) -> None:
        """Registers a process. Of several processes of one node, only the latest stays."""
        processes = {**self.processes, new_number: new_process}
        numbers = sorted(number for number, process in processes.items() if process.node == new_process.node)
        for number in numbers[:-1]:
            del processes[number]
            self.replaced |= {number}
        self.processes = processes
        self._registered.add(new_number)

    def _credit_data(self, processes: dict[int, Process], heartbeats: list[bytes]) -> None:
        """Counts data from a silent node, received here or reported in ``heartbeats``, as a heartbeat."""
        self._data_silences_s = self._measure_data_silences(processes)
        silences = list(self._data_silences_s.items())
        for heartbeat in heartbeats:
            if heartbeat == b"left":
                continue
            _count, _patience_s, _slow_s, *reports = heartbeat.split()
            for report in reports:
                number_text, seconds_text = report.split(b":")
                silences.append((int(number_text), float(seconds_text)))
        for number, silent_s in silences:
            if number in processes:
                processes[number].silent_s = min(processes[number].silent_s, silent_s)

    def _measure_data_silences(self, processes: dict[int, Process]) -> dict[int, float]:
        """Returns the seconds since data last arrived from each process whose heartbeats are late.

        Not for processes that share a machine, because the sender of the data is then unknown.
        """
        late_s = _MAX_MISSED * self._interval_s
        late_numbers = [number for number, process in processes.items() if process.silent_s >= late_s]
        if not late_numbers:
            return {}
        addresses = [process.address for process in processes.values()]
        silence_by_address = self._arrivals.without_data_s()
        silences_s = {}
        for number in late_numbers:
            address = processes[number].address
            if address in silence_by_address and addresses.count(address) == 1:
                silences_s[number] = silence_by_address[address]
        return silences_s


def _make_rival_error(process: Process) -> ValueError:
    return ValueError(
        f"members: node {process.node} is running already, at {process.address or 'this machine'}; give "
        "this process another RANK, or stop that one first"
    )
