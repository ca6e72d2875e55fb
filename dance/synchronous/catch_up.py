"""Lets a node copy the state of a run while the others train on.

One node of the group *feeds* it: a thread sends a snapshot, and then the journal since that snapshot.
Only when the new node is a few steps behind does it ask to join. Those steps, its `Tail`, travel while the
nodes regroup, so that the new group has little to transfer.

Nothing depends on this for correctness: that regrouping compares all tensors, and sends those that differ.
"""

from __future__ import annotations

import logging
import math
import threading
import time
import uuid
from collections.abc import Collection
from contextlib import suppress
from typing import TypedDict, cast

from dance.distributed.members import Members, Notes
from dance.distributed.recovery import compress_state, decompress_state
from dance.errors import PeerError
from dance.synchronous.journal import Entry, Mark, Part, make_mark, replay
from dance.synchronous.pipe import Pipe
from dance.synchronous.state_transfer import collect_state, copy_to_cpu, count_nbytes, iterate_state
from dance.synchronous.training_state import Snapshot, TrainingState

_LOG = logging.getLogger("dance.synchronous")
_POLL_S = 0.25
_ANSWER_S = 10.0  # after which a node concludes that the others have not begun to train
_MAX_TRIES = 3
_REPORT_S = 5.0
_MAX_OVERHEAD_NBYTES = 1 << 29  # of a part of the journal, beyond the size of a state
_MISFITS = (AttributeError, KeyError, RuntimeError, TypeError, ValueError)  # of another model's state
_SHRINKING = 0.7  # while each part of the journal is at most this share of the last, waiting pays


class Rest(TypedDict):
    """The steps that a node still lacks when it is in the group."""

    follows_tail: bool
    part: Part | None


def _make_request_key(node: int) -> str:
    return f"catch-up/{node}"


class _Feed:
    """Feeds one node, in a thread.

    Attributes:
        is_recording: Whether the journal has all entries since the snapshot that were not sent.
    """

    def __init__(self, pipe: Pipe, node: int, journal_nbytes: int) -> None:
        self.is_recording = False
        self.has_sent_all = False
        self._node = node
        self._pipe = pipe
        self._lock = threading.Lock()
        self._snapshot: Snapshot | None = None
        self._has_begun = threading.Event()
        self._tail: Part | None = None
        self._has_tail = threading.Event()
        self._part: Part | None = None  # that the next message has
        self._step_entries: list[Entry] = []  # since its mark
        self._backlog_nbytes = 0
        self._max_backlog_nbytes = journal_nbytes

    @property
    def awaits_snapshot(self) -> bool:
        return not self._has_begun.is_set()

    def begin(self, snapshot: Snapshot, part: Part) -> None:
        """Starts to send ``snapshot``, which ``part`` continues. Other feeds may send the same."""
        with self._lock:
            if self.awaits_snapshot:
                self._snapshot = snapshot
                self._max_backlog_nbytes = max(self._max_backlog_nbytes, count_nbytes(snapshot))
                self._part = part
                self._backlog_nbytes = count_nbytes(part["entries"])
                self.is_recording = True
                self._has_begun.set()

    def share_snapshot(self) -> tuple[Snapshot, Part] | None:
        """Returns the arguments of `begin` for another feed, while this one is sending its snapshot."""
        with self._lock:
            if self._snapshot is None or self._part is None:
                return None
            return self._snapshot, {**self._part, "entries": list(self._part["entries"])}

    def mark(self, mark: Mark) -> None:
        """Ends a step of the journal."""
        with self._lock:
            if self._part is not None:
                self._part["entries"] += self._step_entries
                self._part["mark"] = mark
                self._step_entries = []

    def record(self, entry: Entry) -> None:
        with self._lock:
            self._backlog_nbytes += count_nbytes(entry)
            self._step_entries.append(entry)
        if self._backlog_nbytes > self._max_backlog_nbytes:
            _LOG.warning("dance: node %d cannot keep up; the others will wait while it joins", self._node)
            self.stop()

    def take_part(self) -> Part | None:
        """Returns the steps since the last part; None if the journal has ended."""
        with self._lock:
            part = self._part
            if part is not None:
                mark = part["mark"]
                self._part = Part(first_rounds=mark["counters"]["rounds"], entries=[], mark=mark)
                self._backlog_nbytes = 0
        return part

    def send_tail(self) -> None:
        if self.has_sent_all and not self._has_tail.is_set():
            self._tail = self.take_part()
            self._has_tail.set()

    def take_rest(self) -> Rest:
        return Rest(follows_tail=self._has_tail.is_set(), part=self.take_part())

    def stop(self) -> None:
        with self._lock:
            self.is_recording = False
            self._part = None
            self._step_entries = []
            self._has_begun.set()
            self._has_tail.set()

    def run(self) -> None:
        try:
            self._has_begun.wait()
            self._send_snapshot()
            self._send_journal()
            self._has_tail.wait()
            self._pipe.send(compress_state(self._tail))
        except Exception as error:  # whatever it is, the other node must not wait for this thread
            _LOG.info("dance: node %d no longer copies the state: %s", self._node, error)
            self.stop()
            self._pipe.abort()

    def _send_snapshot(self) -> None:
        try:
            for message in iterate_state(self._snapshot):
                self._pipe.send(compress_state(message))
        finally:
            with self._lock:
                self._snapshot = None

    def _send_journal(self) -> None:
        """Sends parts as long as they get shorter. The rest follows when the node joins."""
        last_length = math.inf
        while not self.has_sent_all:
            part = self.take_part()
            length = 0 if part is None else len(part["entries"])
            self.has_sent_all = not 0 < length <= _SHRINKING * last_length
            self._pipe.send(compress_state((part, self.has_sent_all)))
            last_length = length


class Feeder:
    """Answers the nodes that ask for the state, while it ``is_in_charge``."""

    def __init__(self, members: Members, state: TrainingState) -> None:
        self.is_in_charge = False
        self._members = members
        self._state = state
        self._feeds: dict[int, _Feed] = {}  # replaced as a whole, since a thread adds to it
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._listen, name="dance-feeder", daemon=True)
        self._thread.start()

    @property
    def is_recording(self) -> bool:
        return any(feed.is_recording for feed in self._feeds.values())

    @property
    def fed_nodes(self) -> list[int]:
        """The nodes that lack only their tail and the result of `take_rests`."""
        return [node for node, feed in self._feeds.items() if feed.has_sent_all and feed.is_recording]

    @property
    def has_requests(self) -> bool:
        return any(feed.awaits_snapshot for feed in self._feeds.values())

    def mark_step(self) -> None:
        """Ends a step of the journals. Call it between two steps."""
        if not self._feeds:
            return
        alive = self._members.alive()
        mark = make_mark(self._state)
        for node, feed in self._feeds.items():
            if node in alive:
                feed.mark(mark)
            else:
                self.forget(node)

    def begin_feeds(self) -> None:
        """Serves the nodes that have asked, all from one snapshot. Call it after `mark_step`."""
        feeds = self._feeds.values()
        for feed in feeds:
            if feed.awaits_snapshot:
                shared = next(filter(None, (other.share_snapshot() for other in feeds)), None)
                feed.begin(*shared or self._take_snapshot())

    def _take_snapshot(self) -> tuple[Snapshot, Part]:
        state = self._state
        snapshot = copy_to_cpu(state.snapshot(only_trained=True))
        return snapshot, Part(first_rounds=state.rounds, entries=[], mark=make_mark(state))

    def record(self, entry: Entry) -> None:
        for feed in self._feeds.values():
            if feed.is_recording:
                feed.record(entry)

    def send_tails(self) -> None:
        """Call it between two steps, before the regrouping that admits nodes."""
        self.mark_step()
        for feed in self._feeds.values():
            feed.send_tail()

    def take_rests(self, nodes: Collection[int]) -> dict[int, Rest]:
        """Returns what those of ``nodes`` lack that were fed. Call it between two steps."""
        self.mark_step()
        feeds = self._feeds
        return {node: feeds[node].take_rest() for node in nodes if node in feeds and feeds[node].has_sent_all}

    def forget(self, node: int) -> None:
        self._replace_feed(node, None)

    def resign(self) -> None:
        self.is_in_charge = False
        for node in self._feeds:
            self.forget(node)

    def close(self) -> None:
        self._is_closed.set()
        self.resign()
        self._thread.join(_ANSWER_S)

    def _replace_feed(self, node: int, feed: _Feed | None) -> None:
        with self._lock:
            feeds = dict(self._feeds)
            if node in feeds:
                feeds.pop(node).stop()
            if feed is not None:
                feeds[node] = feed
            self._feeds = feeds

    def _listen(self) -> None:
        members = self._members
        notes = members.notes()
        while not self._is_closed.wait(_POLL_S):
            if not self.is_in_charge:
                continue
            try:
                # This node may have been dropped since it was in charge, and then asks for the state itself.
                for node in set(members.alive()).difference(members.training(), [members.node]):
                    self._answer(notes, node)
            except RuntimeError:  # the store is gone, and the nodes may meet at a new one
                notes = members.notes()

    def _answer(self, notes: Notes, node: int) -> None:
        request = notes.take(_make_request_key(node))
        if request is None:
            return
        name = request.decode()

        def is_open() -> bool:
            return self._feeds.get(node) is feed

        feed = _Feed(Pipe(self._members.notes(), name, is_open), node, self._state.journal_nbytes)
        self._replace_feed(node, feed)
        threading.Thread(target=feed.run, name="dance-feed", daemon=True).start()
        notes.set(name, str(self._members.node))


class Tail:
    """Receives the last part of a feed in a thread."""

    def __init__(self, pipe: Pipe, most_nbytes: int) -> None:
        self._pipe = pipe
        self._part: Part | None = None
        self._thread = threading.Thread(
            target=self._receive, args=(most_nbytes,), name="dance-tail", daemon=True
        )
        self._thread.start()

    def _receive(self, most_nbytes: int) -> None:
        with suppress(PeerError):
            data = self._pipe.receive(most_nbytes, lambda *_: None)
            self._part = cast("Part | None", decompress_state(data, most_nbytes))

    def wait(self) -> Part | None:
        """Returns the part; None if the feed has failed."""
        self._thread.join()
        return self._part

    def close(self) -> None:
        self._pipe.is_closed = True


def catch_up(members: Members, state: TrainingState) -> Tail | None:
    """Brings ``state`` close to that of a run in progress, if this node is outside of one.

    It leaves a state alone that is newer than the run's.
    """
    notes = members.notes()
    for _ in range(_MAX_TRIES):
        training = members.training()
        if not training or members.node in training:
            return None
        name = f"catch-up/{uuid.uuid4().hex[:12]}"
        feeder = _ask_for_feed(members, notes, name)
        if feeder is None:
            return None
        try:
            return _follow_feed(members, notes, name, feeder, state)
        except PeerError as error:
            _LOG.warning(
                "dance: node %d could not copy the state of node %d: %s", members.node, feeder, error
            )
    return None


def _ask_for_feed(members: Members, notes: Notes, name: str) -> int | None:
    """Returns the node that will send the stream ``name``, or None if none answers."""
    deadline_s = time.monotonic() + _ANSWER_S
    with suppress(RuntimeError):
        notes.set(_make_request_key(members.node), name)
        while time.monotonic() < deadline_s and members.training():
            answer = notes.take(name)
            if answer is not None:
                return int(answer)
            time.sleep(_POLL_S / 4)
        notes.take(_make_request_key(members.node))
    return None


def _follow_feed(members: Members, notes: Notes, name: str, feeder: int, state: TrainingState) -> Tail | None:
    pipe = Pipe(notes, name, lambda: feeder in members.training())
    node = members.node
    most_nbytes = state.bound_nbytes() + _MAX_OVERHEAD_NBYTES
    start_s = time.monotonic()
    reported_s = start_s
    received_nbytes = 0

    def report(nbytes: int) -> None:
        nonlocal reported_s
        if time.monotonic() >= reported_s + _REPORT_S:
            reported_s = time.monotonic()
            _LOG.warning("dance: node %d has received %.1f MB", node, (received_nbytes + nbytes) / 1e6)

    def receive() -> object:
        nonlocal received_nbytes
        data = pipe.receive(most_nbytes, report)
        received_nbytes += len(data)
        return decompress_state(data, most_nbytes)

    _LOG.warning("dance: node %d copies the state of node %d, while the others train", node, feeder)
    snapshot = cast("Snapshot | None", collect_state(receive, most_nbytes))
    if snapshot is None:
        raise PeerError("it has stopped before it took a snapshot")
    if snapshot["method"]["step"] < state.step:
        return None
    try:
        state.load(snapshot)
    except _MISFITS:  # the regrouping says which setting differs
        return None
    del snapshot
    first_step = state.step
    is_last = False
    while not is_last:
        part, is_last = cast("tuple[Part | None, bool]", receive())
        if part is not None:
            replay(state, part)
        _LOG.warning(
            "dance: node %d has the state of step %d after %.0f s; it has replayed %d steps",
            node,
            state.step,
            time.monotonic() - start_s,
            state.step - first_step,
        )
    return Tail(pipe, most_nbytes)
