"""Lets a node copy the state of a run while the others train on.

The first node of the group *feeds* it: a thread sends a snapshot, and then the journal since that snapshot.
Only when the new node is a few steps behind does it ask to join. The regrouping then has little to transfer.

Nothing depends on this for correctness: that regrouping compares all tensors, and sends those that differ.
"""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import TypedDict, cast

from dance.distributed.members import Members, Notes
from dance.distributed.recovery import compress_state, decompress_state
from dance.errors import PeerError
from dance.synchronous.journal import Entry, replay
from dance.synchronous.pipe import Pipe
from dance.synchronous.state_transfer import list_tensors, map_tensors
from dance.synchronous.training_state import Snapshot, TrainingState

_LOG = logging.getLogger("dance.synchronous")
_POLL_S = 0.25
_ANSWER_S = 10.0  # after which a node concludes that the others have not begun to train
_MAX_TRIES = 3
_REPORT_S = 5.0
_MIN_BACKLOG_NBYTES = 1 << 28  # a journal may grow to this, or to the size of the snapshot
_SHRINKING = 0.7  # while each part of the journal is at most this share of the last, waiting pays


class _Part(TypedDict):
    """A message after the snapshot."""

    entries: list[Entry]
    is_last: bool


def _make_request_key(node: int) -> str:
    return f"catch-up/{node}"


class _Feed:
    """Feeds one node, in a thread."""

    def __init__(self, pipe: Pipe, node: int) -> None:
        self.is_valid = True  # whether the journal has all entries since the snapshot that were not sent
        self.is_recording = False
        self.has_sent_all = False
        self._node = node
        self._pipe = pipe
        self._lock = threading.Lock()
        self._snapshot: Snapshot | None = None
        self._has_snapshot = threading.Event()
        self._entries: list[Entry] = []
        self._backlog_nbytes = 0
        self._max_backlog_nbytes = _MIN_BACKLOG_NBYTES

    def begin(self, state: TrainingState) -> None:
        """Takes the snapshot, between two steps."""
        snapshot = map_tensors(
            state.snapshot(only_trained=True), lambda _, tensor: tensor.to("cpu", copy=True)
        )
        self._max_backlog_nbytes = max(_MIN_BACKLOG_NBYTES, _count_nbytes(snapshot))
        self._snapshot = cast(Snapshot, snapshot)
        self.is_recording = True
        self._has_snapshot.set()

    def record(self, entry: Entry) -> None:
        with self._lock:
            self._backlog_nbytes += _count_nbytes(entry)
            self._entries.append(entry)
        if self._backlog_nbytes > self._max_backlog_nbytes:
            self.stop()

    def take_entries(self) -> list[Entry]:
        with self._lock:
            entries = self._entries
            self._entries = []
            self._backlog_nbytes = 0
        return entries

    def stop(self) -> None:
        self.is_valid = False
        self.take_entries()
        self._has_snapshot.set()

    def run(self) -> None:
        try:
            self._has_snapshot.wait()
            data = compress_state(self._snapshot)
            self._snapshot = None
            self._pipe.send(data)
            self._send_journal()
        except (PeerError, ValueError) as error:
            _LOG.info("dance: node %d no longer copies the state: %s", self._node, error)
            self.stop()

    def _send_journal(self) -> None:
        """Sends parts as long as they get shorter. The rest follows when the node joins."""
        last_length = None
        while not self.has_sent_all:
            entries = self.take_entries()
            has_shrunk = last_length is None or len(entries) <= _SHRINKING * last_length
            self.has_sent_all = not (entries and has_shrunk and self.is_valid)
            self._pipe.send(compress_state(_Part(entries=entries, is_last=self.has_sent_all)))
            last_length = len(entries)


class Feeder:
    """Answers the nodes that ask for the state, while this one is the first of its group."""

    def __init__(self, members: Members, state: TrainingState) -> None:
        self._members = members
        self._state = state
        self._feeds: dict[int, _Feed] = {}  # replaced as a whole, since a thread adds to it
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._listen, name="dance-feeder", daemon=True)
        self._thread.start()

    @property
    def is_recording(self) -> bool:
        return any(feed.is_recording and feed.is_valid for feed in self._feeds.values())

    @property
    def fed_nodes(self) -> list[int]:
        """The nodes that lack only the entries of `take_rest`."""
        return [node for node, feed in self._feeds.items() if feed.has_sent_all and feed.is_valid]

    def take_snapshots(self) -> None:
        """Serves the nodes that have asked. Call it between two steps."""
        alive = self._members.alive() if self._feeds else ()
        for node, feed in self._feeds.items():
            if node not in alive:
                self.forget(node)
            elif feed.is_valid and not feed.is_recording:
                feed.begin(self._state)

    def record(self, entry: Entry) -> None:
        for feed in self._feeds.values():
            if feed.is_recording and feed.is_valid:
                feed.record(entry)

    def take_rest(self, node: int) -> list[Entry]:
        """Returns the entries that ``node`` lacks, and ends its feed."""
        entries = self._feeds[node].take_entries() if node in self.fed_nodes else []
        self.forget(node)
        return entries

    def forget(self, node: int) -> None:
        self._replace_feed(node, None)

    def forget_all(self) -> None:
        for node in self._feeds:
            self.forget(node)

    def close(self) -> None:
        self._is_closed.set()
        self.forget_all()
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
            training = members.training()
            if training[:1] == (members.node,):
                for node in set(members.alive()).difference(training):
                    with suppress(RuntimeError):  # the store is gone, which the next regrouping handles
                        self._answer(notes, node)

    def _answer(self, notes: Notes, node: int) -> None:
        request = notes.take(_make_request_key(node))
        if request is None:
            return
        name = request.decode()

        def is_open() -> bool:
            return self._feeds.get(node) is feed

        feed = _Feed(Pipe(self._members.notes(), name, is_open), node)
        self._replace_feed(node, feed)
        threading.Thread(target=feed.run, name="dance-feed", daemon=True).start()
        notes.set(name, str(self._members.node))


def catch_up(members: Members, state: TrainingState) -> None:
    """Brings ``state`` close to that of a run in progress, if this node is outside of one."""
    notes = members.notes()
    for _ in range(_MAX_TRIES):
        training = members.training()
        if not training or members.node in training:
            return
        name = f"catch-up/{uuid.uuid4().hex[:12]}"
        feeder = _ask_for_feed(members, notes, name)
        if feeder is None:
            return
        try:
            _follow_feed(members, Pipe(notes, name, _make_liveness_check(members, feeder)), feeder, state)
        except PeerError as error:
            _LOG.warning(
                "dance: node %d could not copy the state of node %d: %s", members.node, feeder, error
            )
        else:
            return


def _make_liveness_check(members: Members, node: int) -> Callable[[], bool]:
    return lambda: node in members.training()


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


def _follow_feed(members: Members, pipe: Pipe, feeder: int, state: TrainingState) -> None:
    node = members.node
    most_nbytes = state.bound_nbytes() + 2 * _MIN_BACKLOG_NBYTES
    start_s = time.monotonic()
    reported_s = start_s

    def report(nbytes: int, total_nbytes: int) -> None:
        nonlocal reported_s
        if time.monotonic() >= reported_s + _REPORT_S:
            reported_s = time.monotonic()
            _LOG.warning("dance: node %d has %.1f of %.1f MB", node, nbytes / 1e6, total_nbytes / 1e6)

    _LOG.warning("dance: node %d copies the state of node %d, while the others train", node, feeder)
    snapshot = cast(Snapshot, decompress_state(pipe.receive(most_nbytes, report), most_nbytes))
    try:
        state.load(snapshot)
    except (KeyError, RuntimeError, TypeError, ValueError):  # the regrouping says which setting differs
        return
    del snapshot
    first_step = state.step
    is_last = False
    while not is_last:
        part = cast(_Part, decompress_state(pipe.receive(most_nbytes, report), most_nbytes))
        is_last = part["is_last"]
        for entry in part["entries"]:
            replay(state, entry)
        _LOG.warning(
            "dance: node %d has the state of step %d after %.0f s; it has replayed %d steps",
            node,
            state.step,
            time.monotonic() - start_s,
            state.step - first_step,
        )


def _count_nbytes(tree: object) -> int:
    return sum(tensor.nbytes for tensor in list_tensors(tree).values())
