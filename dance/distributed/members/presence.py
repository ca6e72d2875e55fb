"""`Presence`: tells through the store which ranks may still make a collective call.

Unlike the heartbeats of the members, it covers every rank, from the start of its script to the end.

A *launch* lasts until all machines have ended. A machine that starts again within a launch is *returning*,
until its first step.
"""

from __future__ import annotations

import atexit
import json
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from dance.distributed.groups.store_logging import without_store_logging
from dance.distributed.groups.torch_internals import Store
from dance.distributed.members.connection import Meeting
from dance.distributed.members.machine import Placement
from dance.distributed.members.progress import Position, Progress
from dance.distributed.members.pulse import Pulse
from dance.distributed.members.siblings import Siblings

BEATS_KEY = "ranks/beats"
_LAUNCH_KEY = "ranks/launch"
_HURRY_KEY = "ranks/hurry"
_BEATS_PER_TIMEOUT = 5
_MAX_INTERVAL_S = 1.0
_POLL_S = 0.02
_START_S = 600.0  # for a machine to start; both limits are those of the members
_RESTART_TIMEOUTS = 12.0


class Verdict(Enum):
    """What to expect of a rank that has not made a call."""

    AWAITED = auto()
    ABSENT = auto()
    GONE_ON = auto()


class Sign(NamedTuple):
    """What a rank writes about itself. ``start_id`` and ``ranks`` are those of its machine.

    ``pulse`` has a key of its own. The other fields must stay as they are, so that unequal versions get as
    far as `dance.attach`, which compares them.
    """

    launch: int
    node: int
    start_id: str
    ranks: Sequence[int]
    beat: int
    position: Position
    is_returning: bool
    has_left: bool
    pulse: str = ""


class Client:
    """One thread's connection to the store, at which the ``keys`` exist. It follows a restarted store."""

    def __init__(self, meeting: Meeting, keys: Sequence[str]) -> None:
        self.meeting = meeting
        self._keys = keys
        self._store: Store | None = None

    def call[T](self, request: Callable[[Store], T]) -> T:
        """Tries ``request`` on a new connection if the old one fails. Raises RuntimeError if both do."""
        with without_store_logging():
            if self._store is not None:
                with suppress(RuntimeError):
                    return request(self._store)
            self._store = None
            if self.meeting.is_gone:
                self.meeting = self.meeting.reopen()
            self._store = self.meeting.connect(again=True)
            for key in self._keys:
                self._store.append(key, "")  # type: ignore[attr-defined]
            return request(self._store)


class _Silences:
    """For how long each rank has shown the same beat."""

    def __init__(self) -> None:
        self._last_seen: dict[int, tuple[object, float]] = {}

    def measure_s(self, rank: int, beat: object) -> float:
        now_s = time.monotonic()
        if rank not in self._last_seen or self._last_seen[rank][0] != beat:
            self._last_seen[rank] = (beat, now_s)
        return now_s - self._last_seen[rank][1]

    def forget(self, rank: int) -> None:
        self._last_seen.pop(rank, None)


class Presence:
    """Writes the sign of this rank in a thread, and judges those of the others.

    Attributes:
        keys: Those of the signs by rank, and then those of the pulses.
        garbage: Keys that the thread deletes, since each takes a round trip.
    """

    def __init__(
        self,
        store: Store,
        placement: Placement,
        progress: Progress,
        siblings: Siblings,
        *,
        start_id: str,
        timeout_s: float,
    ) -> None:
        self.placement = placement
        self.progress = progress
        self.siblings = siblings
        self.start_id = start_id
        self.launch = 1
        self.keys = [f"{kind}/{rank}" for kind in ("ranks", "pulse") for rank in range(placement.world_size)]
        self.garbage: deque[str] = deque()
        self._meeting = Meeting(store, timeout_s)
        self._timeout_s = timeout_s
        self._interval_s = min(timeout_s / _BEATS_PER_TIMEOUT, _MAX_INTERVAL_S)
        self._has_restarted = False
        self._is_hurried = False
        self._beat = 0
        self._silences = _Silences()
        self._thread_silences = _Silences()  # which a pulse does not end
        self._first_outside_beats: dict[tuple[int, str], int] = {}  # by rank and start
        self._pulse = Pulse(start_id, self._interval_s)
        self._send_pulse(self._meeting)
        self._is_ready = threading.Event()
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_signing, name="dance-presence", daemon=True)
        self._thread.start()
        atexit.register(self.close)

    @property
    def is_returning(self) -> bool:
        return self._has_restarted and not self.progress.has_stepped

    def make_client(self) -> Client:
        return Client(self._meeting, [*self.keys, _LAUNCH_KEY, _HURRY_KEY])

    def await_launch(self) -> None:
        """Returns once `launch` and `is_returning` are known."""
        self._is_ready.wait()

    def hurry_all(self, store: Store) -> None:
        """Makes all ranks tell each new position at once, for a script that leaves out calls."""
        store.set(_HURRY_KEY, str(self.launch))

    def close(self) -> None:
        atexit.unregister(self.close)
        if not hasattr(sys, "last_exc"):  # an uncaught exception sets it
            self.siblings.leave()
        self.progress.has_left = True
        self._is_closed.set()
        self._thread.join(self._timeout_s)

    # ----------------------------------------------------------------------------------------------- judging

    def judge(self, rank: int, signs: Mapping[int, Sign], nodes: Collection[int]) -> Verdict:
        """Only the ranks of ``nodes`` can be awaited."""
        position = self.progress.position
        if not self.is_expected(rank, signs, nodes):
            self._silences.forget(rank)
            return Verdict.ABSENT
        sign = signs.get(rank)
        if rank in self.placement.ranks:
            return self._judge_sibling(rank, sign)
        if sign is None:
            return self._judge_silence(rank, None, _START_S if position.is_before_loop else self._timeout_s)
        if sign.launch != self.launch:
            return self._judge_silence(rank, sign.start_id, _RESTART_TIMEOUTS * self._timeout_s)
        if sign.has_left or sign.position > position:
            return Verdict.GONE_ON
        if position.is_before_loop and sign.is_returning:
            return Verdict.ABSENT
        # Either that sign is about to be replaced, or the rank waits to be admitted to the run.
        is_outside = sign.is_returning or (sign.position.is_before_loop and not position.is_before_loop)
        beat: object = (sign.beat, sign.pulse)
        if is_outside and self._first_outside_beats.setdefault((rank, sign.start_id), sign.beat) != sign.beat:
            beat = None
        return self._judge_silence(rank, (sign.start_id, beat), self._timeout_s)

    def _judge_sibling(self, rank: int, sign: Sign | None) -> Verdict:
        has_left = sign is not None and sign.start_id == self.start_id and sign.has_left
        if has_left or self.siblings.has_gone_past(rank, self.progress.position):
            return Verdict.GONE_ON
        return Verdict.AWAITED if self.siblings.is_alive(rank) else Verdict.ABSENT

    def is_expected(self, rank: int, signs: Mapping[int, Sign], nodes: Collection[int]) -> bool:
        """Returns whether ``rank`` may belong to one of ``nodes``. Old ``signs`` will do."""
        unseen_nodes = set(nodes)
        for sign in signs.values():
            if sign.launch == self.launch:
                if rank in sign.ranks:
                    return sign.node in nodes
                unseen_nodes.discard(sign.node)
        return bool(unseen_nodes)  # it may belong to a machine that has not started yet

    def _judge_silence(self, rank: int, beat: object, limit_s: float) -> Verdict:
        return Verdict.AWAITED if self._silences.measure_s(rank, beat) < limit_s else Verdict.ABSENT

    def is_busy(self, rank: int, signs: Mapping[int, Sign]) -> bool:
        """Returns whether the threads of an awaited rank are silent, so that a new group might lack it."""
        if rank not in signs or rank in self.placement.ranks:
            return False
        return self._thread_silences.measure_s(rank, signs[rank].beat) > 2.0 * self._interval_s

    # ----------------------------------------------------------------------------------------------- signing

    def _keep_signing(self) -> None:
        client = self.make_client()
        with suppress(RuntimeError):
            client.call(self._join_launch)
            client.call(self._sign)
        self._is_ready.set()
        has_left = False
        while not has_left:
            position = self.progress.position
            has_left = self.progress.has_left
            self.siblings.tell_position(position)
            with suppress(RuntimeError):
                client.call(self._sign)
            self._send_pulse(client.meeting)
            self._pause(client, position)

    def _send_pulse(self, meeting: Meeting) -> None:
        is_needed = len(self.placement.ranks) < self.placement.world_size and not self.progress.has_left
        self._pulse.send_to(meeting.locate(f"pulse/{self.placement.rank}") if is_needed else None)

    def _pause(self, client: Client, signed_position: Position) -> None:
        due_s = time.monotonic() + self._interval_s
        while (left_s := due_s - time.monotonic()) > 0.0 and not self.progress.has_left:
            if self._is_hurried and self.progress.position != signed_position:
                return
            if not self.garbage:
                self._is_closed.wait(_POLL_S if self._is_hurried else left_s)
                continue
            with suppress(RuntimeError):
                client.call(lambda store: store.delete_key(self.garbage[0]))
            self.garbage.popleft()

    def _join_launch(self, store: Store) -> None:
        """Joins the latest launch, or begins the next if the store has outlived all its machines."""
        self.launch = int(store.compare_set(_LAUNCH_KEY, "", "1"))
        first_signs = self._read_launch(store)
        is_late = any(not sign.position.is_before_loop for sign in first_signs.values())
        if self.placement.rank not in first_signs and not is_late:
            return
        signs = first_signs
        deadline_s = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline_s and (ranks := self._list_running_ranks(signs)):
            if any(_has_moved(signs[rank], first_signs.get(rank)) for rank in ranks):
                self._has_restarted = True
                return
            if self._is_closed.wait(self._interval_s / _BEATS_PER_TIMEOUT):
                return
            signs = self._read_launch(store)
        self.launch = int(store.compare_set(_LAUNCH_KEY, str(self.launch), str(self.launch + 1)))

    def _read_launch(self, store: Store) -> dict[int, Sign]:
        """Returns the signs of `launch`; none if another launch has begun."""
        launch, *texts = store.multi_get([_LAUNCH_KEY, *self.keys])
        signs = parse_signs(texts)
        return {rank: sign for rank, sign in signs.items() if sign.launch == self.launch == int(launch)}

    def _list_running_ranks(self, signs: Mapping[int, Sign]) -> list[int]:
        return [
            rank
            for rank, sign in signs.items()
            if rank not in self.placement.ranks
            and not (sign.has_left or sign.is_returning or sign.position.is_closed)
        ]

    def _sign(self, store: Store) -> None:
        self._beat += 1
        sign = Sign(
            launch=self.launch,
            node=self.placement.node,
            start_id=self.start_id,
            ranks=list(self.placement.ranks),
            beat=self._beat,
            position=self.progress.position,
            is_returning=self.is_returning,
            has_left=self.progress.has_left,
        )
        text = json.dumps(sign[:-1], separators=(",", ":"))
        store.set(self.keys[self.placement.rank], text)
        store.set(BEATS_KEY, f"{self.start_id} {self._beat}")
        launch, hurried_launch = store.multi_get([_LAUNCH_KEY, _HURRY_KEY])
        self.launch = int(launch or store.compare_set(_LAUNCH_KEY, "", str(self.launch)))
        self._is_hurried = hurried_launch == launch


def _has_moved(sign: Sign, earlier: Sign | None) -> bool:
    """The sign of a dead rank loses its pulse when that rank starts again, which shows no life."""
    return earlier is None or sign not in (earlier, earlier._replace(pulse=""))


def parse_signs(texts: Sequence[bytes]) -> dict[int, Sign]:
    """Returns the signs in the values of `Presence.keys`, by rank."""
    world_size = len(texts) // 2
    signs = {}
    for rank, text in enumerate(texts[:world_size]):
        if text:
            sign = Sign(*json.loads(text))
            pulse = texts[world_size + rank].decode()
            is_same_start = pulse.startswith(sign.start_id)
            signs[rank] = sign._replace(
                position=Position(*sign.position), pulse=pulse if is_same_start else ""
            )
    return signs
