"""`Board`: ranks exchange the data of a collective through the store, which needs no group of them.

The calls at one `Position` take *turns*. Each rank appends its entry to the key of the turn. A rank that
awaits no further entry closes the turn. The store orders these writes, so all ranks read the same outcome.

The turns before the loop stay in the store, where a returning machine reads them.
"""

from __future__ import annotations

import json
import logging
import threading
import time
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, TypeVar

from dance.distributed.members.presence import Presence, Verdict, parse_signs
from dance.distributed.members.progress import Position
from dance.distributed.torch_internals import Store

BARRIER = "barrier"
_LOG = logging.getLogger("dance.members")
_CHUNK_NBYTES = 1 << 22  # a TCPStore limits the size of a value
_KEPT_CALLS = 4  # of a group, whose data the other ranks may still be reading
_MIN_POLL_S = 0.001
_MAX_POLL_S = 0.5
_STALL_S = 1.0
_REPORT_S = 60.0
_T = TypeVar("_T")


class _Entry(NamedTuple):
    """A rank's call, whose data is under ``keys``. Without a name it closes the turn."""

    rank: int
    node: int
    name: str = ""
    keys: Sequence[str] = ()
    nodes: Sequence[int] = ()  # that train, as far as the rank knows


@dataclass(frozen=True)
class _Turn:
    """The ``entries`` of the call that has the turn, and whether a live rank has not made that call."""

    entries: Sequence[_Entry]
    is_skipped: bool = False

    @property
    def name(self) -> str:
        return self.entries[0].name if self.entries else ""


class Board:
    """Waits only for ranks that are alive, and have not gone past the call.

    Attributes:
        num_skipped: The calls of this rank that a live rank has not made.
        on_stall: Called during a long wait, since the awaited ranks may need this one to regroup.
        time_wait: Returns the context of each exchange.
    """

    def __init__(self, presence: Presence) -> None:
        self.presence = presence
        self.num_skipped = 0
        self.on_stall: Callable[[], None] = lambda: None
        self.time_wait: Callable[[], AbstractContextManager[None]] = nullcontext
        self._placement = presence.placement
        self._progress = presence.progress
        self._client = presence.make_client()
        self._lock = threading.Lock()
        self._position = Position()
        self._num_turns: Counter[str] = Counter()  # at that position, by series
        self._num_calls = 0
        self._kept_keys: defaultdict[str, deque[tuple[str, Sequence[str]]]] = defaultdict(deque)
        self._old_turn_keys: list[str] = []  # a late rank needs them until the others have moved
        self._warnings: set[str] = set()

    def exchange(self, name: str, ranks: Sequence[int], data: bytes) -> dict[int, bytes]:
        """Returns the data of those ``ranks`` that make the call ``name``; of one at least."""
        parts = {self._placement.rank: data}
        if len(ranks) == 1:
            return parts
        if self._progress.is_untracked and name != BARRIER:
            raise ValueError(
                f"members: once training has begun, {name.split()[0]} reaches the other machines only under "
                "dance.attach(model, optimizer, members=members); use that, or let each rank compute the "
                "value by itself"
            )
        with self._lock, self.time_wait():
            try:
                if not self._progress.has_left:
                    parts = self._exchange(name, ranks, data) or parts
            except _StoreError:
                self._warn_once("the store does not answer, so collectives have only the values of this rank")
        if missing := [rank for rank in ranks if rank not in parts]:
            self._warn_once(
                f"{name.split()[0]} goes on without ranks {missing}, which are absent or do not make this "
                "call; all ranks should make the same calls"
            )
        return parts

    def _exchange(self, name: str, ranks: Sequence[int], data: bytes) -> dict[int, bytes]:
        self.presence.await_launch()
        self._follow_position()
        is_world = len(ranks) == self._placement.world_size
        group = "all" if is_world else str(zlib.crc32(repr(sorted(ranks)).encode()))
        entry = self._upload(name, data)
        if self.presence.is_returning:
            siblings = [rank for rank in ranks if rank in self._placement.ranks]
            turn = self._take_turn(f"{group}-{self.presence.start_id}", siblings, entry)
            turn = self._find_recorded_turn(group, ranks, name) or turn
        else:
            turn = self._take_turn(group, ranks, entry)
        if turn.is_skipped:
            self.num_skipped += 1
            self._request(self.presence.hurry_all)
        parts = self._download([other for other in turn.entries if other != entry])
        return parts | {entry.rank: data} if entry in turn.entries else parts

    # ------------------------------------------------------------------------------------------------- turns

    def _follow_position(self) -> None:
        if self._position != self._progress.position:
            self._position = self._progress.position
            self._num_turns.clear()
            self.presence.garbage.extend(self._old_turn_keys)
            self._old_turn_keys.clear()

    def _make_turn_key(self, series: str, number: int) -> str:
        return "/".join(map(str, ("turn", self.presence.launch, *self._position, series, number)))

    def _take_turn(self, series: str, ranks: Collection[int], entry: _Entry) -> _Turn:
        """Enters turn after turn, until the call of ``entry`` has one."""
        while True:
            key = self._make_turn_key(series, self._num_turns[series])
            self._num_turns[series] += 1
            self._append(key, entry)
            turn = self._await_turn(key, ranks, entry.name)
            if turn is None:
                self._append(key, _Entry(entry.rank, entry.node))
                turn = self._await_turn(key, ranks, entry.name) or _Turn([entry])
            if turn.name == entry.name:
                self._keep(series, key, entry)
                return turn

    def _find_recorded_turn(self, series: str, ranks: Collection[int], name: str) -> _Turn | None:
        """Returns the next turn that the others had for ``name`` before their loop."""
        number = self._num_turns[series]
        while self._position.is_before_loop:
            key = self._make_turn_key(series, number)
            number += 1
            turn = self._await_turn(key, ranks, name, unawaited=self._placement.ranks)
            if turn is None:
                break
            if turn.name == name:
                self._num_turns[series] = number
                self._warn_once("collectives before the loop repeat their results from the start of the run")
                return _Turn(turn.entries)
        return None

    def _await_turn(
        self, key: str, ranks: Collection[int], name: str, unawaited: Collection[int] = ()
    ) -> _Turn | None:
        """Returns a turn that is complete or closed; None if it is neither, and no further rank will come."""
        start_s = time.monotonic()
        while True:
            text, *sign_texts = self._request(partial(_read, keys=[key], existing_keys=self.presence.keys))
            written = [_Entry(*json.loads(line)) for line in text.splitlines()]
            nodes = self._find_nodes(written)
            entries, is_closed = _select_entries(written, ranks, nodes)
            signs = parse_signs(sign_texts)
            # A rank that only reads the turn also waits for the others to close it.
            open_ranks = [rank for rank in ranks if rank not in (unawaited or entries)]
            verdicts = {rank: self.presence.judge(rank, signs, nodes) for rank in open_ranks}
            if is_closed or len(entries) == len(ranks):
                chosen = _choose_call(list(entries.values()))
                return _Turn(chosen, len(chosen) < len(entries) or Verdict.GONE_ON in verdicts.values())
            awaited = [rank for rank, verdict in verdicts.items() if verdict is Verdict.AWAITED]
            if not awaited:
                return None
            waited_s = time.monotonic() - start_s
            if waited_s > _STALL_S:
                self.on_stall()
            if waited_s > _REPORT_S:
                self._warn_once(f"{name.split()[0]} has waited a minute for ranks {awaited}")
            time.sleep(min(max(_MIN_POLL_S, waited_s / 10), _MAX_POLL_S))

    def _find_nodes(self, written: Sequence[_Entry]) -> set[int]:
        """Returns the nodes that train. Another may have admitted one since this rank began its step."""
        known_nodes = set(self._progress.nodes)
        return known_nodes.union(*(entry.nodes for entry in written if entry.node in known_nodes))

    def _keep(self, series: str, turn_key: str, entry: _Entry) -> None:
        """Deletes the keys of older calls, except of those before the loop."""
        if self._position.is_before_loop:
            return
        kept_keys = self._kept_keys[series]
        kept_keys.append((turn_key, entry.keys))
        if len(kept_keys) > _KEPT_CALLS:
            old_turn_key, old_data_keys = kept_keys.popleft()
            self._old_turn_keys.append(old_turn_key)
            self.presence.garbage.extend(old_data_keys)

    # ------------------------------------------------------------------------------------------------- store

    def _append(self, key: str, entry: _Entry) -> None:
        self._request(partial(_append_line, key=key, line=json.dumps(entry)))

    def _upload(self, name: str, data: bytes) -> _Entry:
        self._num_calls += 1
        prefix = f"data/{self.presence.start_id}/{self._placement.rank}/{self._num_calls}"
        starts = {f"{prefix}/{start}": start for start in range(0, len(data), _CHUNK_NBYTES)}

        def write(store: Store) -> None:
            for key, start in starts.items():
                store.set(key, data[start : start + _CHUNK_NBYTES])  # type: ignore[arg-type]
            store.check([prefix])  # writes have no answer that would show their arrival

        if data:
            self._request(write)
        nodes = sorted(self._progress.nodes)
        return _Entry(self._placement.rank, self._placement.node, name, list(starts), nodes)

    def _download(self, entries: Sequence[_Entry]) -> dict[int, bytes]:
        """Returns the data of ``entries`` by rank, except what has been deleted."""
        keys = [key for entry in entries for key in entry.keys]
        chunks = dict(zip(keys, self._request(partial(_read, keys=keys)), strict=True)) if keys else {}
        chunks_by_rank = {entry.rank: [chunks[key] for key in entry.keys] for entry in entries}
        return {rank: b"".join(parts) for rank, parts in chunks_by_rank.items() if all(parts)}

    def _request(self, request: Callable[[Store], _T]) -> _T:
        try:
            return self._client.call(request)
        except RuntimeError as error:
            raise _StoreError from error

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            _LOG.warning("dance: at rank %d, %s", self._placement.rank, text)


class _StoreError(Exception):
    """The store is gone."""


def _select_entries(
    written: Sequence[_Entry], ranks: Collection[int], nodes: Collection[int]
) -> tuple[dict[int, _Entry], bool]:
    """Returns the entries of a turn by rank, and whether it is closed. A dropped node has no say."""
    entries: dict[int, _Entry] = {}
    for entry in written:
        if entry.rank not in ranks or entry.node not in nodes:
            continue
        if not entry.name:
            return entries, True
        entries.setdefault(entry.rank, entry)
    return entries, False


def _choose_call(entries: Sequence[_Entry]) -> list[_Entry]:
    """Returns the entries of one call. If ranks differ, a barrier comes last, and the lowest rank first."""
    ordered = sorted(entries, key=lambda entry: (entry.name == BARRIER, entry.rank))
    return [entry for entry in ordered if entry.name == ordered[0].name]


def _append_line(store: Store, key: str, line: str) -> None:
    store.append(key, line + "\n")  # type: ignore[attr-defined]
    store.check([key])


def _read(store: Store, keys: Sequence[str], existing_keys: Sequence[str] = ()) -> list[bytes]:
    for key in keys:
        store.append(key, "")  # type: ignore[attr-defined]  # reading a missing key would block
    return store.multi_get([*keys, *existing_keys])
