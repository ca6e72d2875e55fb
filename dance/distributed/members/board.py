"""`Board`: ranks exchange the data of a collective through the store, which needs no group of them.

The calls at one `Position` take *turns*. Each rank appends its entry to the key of the turn. A rank that
awaits no further entry closes the turn. The store orders these writes, so all ranks read the same outcome.

The turns before the loop stay in the store, where a returning machine reads them. Their format must stay
as it is, because the versions of dance are compared only afterwards.
"""

from __future__ import annotations

import json
import logging
import threading
import time
import zlib
from base64 import b64decode, b64encode
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from dance.distributed.groups.backends import read_appended
from dance.distributed.groups.torch_internals import Store
from dance.distributed.members.presence import Presence, Sign, Verdict, parse_signs
from dance.distributed.members.progress import Position
from dance.errors import PeerError

BARRIER = "barrier"
_LOG = logging.getLogger("dance.members")
_CHUNK_NBYTES = 1 << 22  # a TCPStore limits the size of a value
_INLINE_NBYTES = 1 << 12
_QUICK_POLLS = 3  # of a turn alone, before each read of the signs, which takes two round trips
_KEPT_CALLS = 4  # of a group, whose data the other ranks may still be reading
_MIN_POLL_S = 0.001
_MAX_POLL_S = 0.25
_STALL_S = 1.0
_REPORT_S = 60.0


class _Entry(NamedTuple):
    """A rank's call, whose data is ``inline`` or under ``keys``. Without a name it closes the turn."""

    rank: int
    node: int
    name: str = ""
    keys: Sequence[str] = ()
    nodes: Sequence[int] = ()  # that train, as far as the rank knows
    inline: str = ""  # in Base64

    def to_line(self) -> str:
        return json.dumps(self if self.inline else self[:-1]) + "\n"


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
        needs_siblings: Whether a barrier raises PeerError if another rank of this machine has failed.
        on_stall: Called during a long wait, since the awaited ranks may need this one to regroup.
        time_wait: Returns the context of each exchange.
    """

    def __init__(self, presence: Presence) -> None:
        self.presence = presence
        self.num_skipped = 0
        self.needs_siblings = True
        self.on_stall: Callable[[], None] = lambda: None
        self.time_wait: Callable[[], AbstractContextManager[None]] = nullcontext
        self._placement = presence.placement
        self._progress = presence.progress
        self._client = presence.make_client()
        self._lock = threading.Lock()
        self._position = Position()
        self._num_turns: Counter[str] = Counter()  # at that position, by series
        self._num_calls = 0
        self._signs: Mapping[int, Sign] = {}  # as last read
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
        holds_machine = name == BARRIER and set(ranks).issuperset(self._placement.ranks)
        with self._lock, self.time_wait():
            if holds_machine:
                self.presence.siblings.enter_barrier(self._progress.position)
            try:
                if not self._progress.has_left:
                    parts = self._exchange(name, ranks, data) or parts
            except _StoreError:
                self._warn_once("the store does not answer, so collectives have only the values of this rank")
            if holds_machine:  # the store may be gone, or other machines may have closed the turn
                for rank in self._placement.ranks:
                    if rank not in parts and self._await_sibling(rank):
                        parts[rank] = b""
        if missing := [rank for rank in ranks if rank not in parts]:
            self._warn_once(
                f"{name.split()[0]} goes on without ranks {missing}, which are absent or do not make this "
                "call; all ranks should make the same calls"
            )
        return parts

    def _await_sibling(self, rank: int) -> bool:
        """Returns whether a rank of this machine has entered the barrier, once it has or never will."""
        siblings = self.presence.siblings
        start_s = time.monotonic()
        while True:
            is_alive = siblings.is_alive(rank)
            has_gone_on = siblings.has_gone_past(rank, self._progress.position)
            if siblings.has_entered(rank):
                return True
            if has_gone_on or not (is_alive or self.needs_siblings):
                return False
            if not is_alive:
                raise PeerError(
                    f"members: rank {rank} of this machine has failed before the barrier; start all ranks "
                    "of the machine again"
                )
            self._pause(start_s, BARRIER, [rank])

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
            turn = self._await_turn(key, ranks, entry.name, line=entry.to_line())
            if turn is None:
                closing_line = _Entry(entry.rank, entry.node).to_line()
                turn = self._await_turn(key, ranks, entry.name, line=closing_line) or _Turn([entry])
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
        self, key: str, ranks: Collection[int], name: str, *, line: str = "", unawaited: Collection[int] = ()
    ) -> _Turn | None:
        """Appends ``line``, and returns the turn once it is complete or closed; None if no rank will come."""
        start_s = time.monotonic()
        text = self._request(partial(_append_and_read, key=key, line=line))
        num_quick_polls = 1
        while True:
            written = [_Entry(*json.loads(entry_text)) for entry_text in text.splitlines()]
            nodes = self._find_nodes(written)
            entries, is_closed = _select_entries(written, ranks, nodes)
            is_over = is_closed or len(entries) == len(ranks)
            # A rank that only reads the turn also waits for the others to close it.
            open_ranks = [rank for rank in ranks if rank not in (unawaited or entries)]
            awaited = [rank for rank in open_ranks if self.presence.is_expected(rank, self._signs, nodes)]
            if num_quick_polls == 0 or not awaited:  # the signs are fresh, or do not matter
                verdicts = {rank: self.presence.judge(rank, self._signs, nodes) for rank in open_ranks}
                if is_over:
                    chosen = _choose_call(list(entries.values()))
                    return _Turn(chosen, len(chosen) < len(entries) or Verdict.GONE_ON in verdicts.values())
                awaited = [rank for rank, verdict in verdicts.items() if verdict is Verdict.AWAITED]
                if not awaited:
                    return None
            self._pause(start_s, name, awaited)
            if is_over or num_quick_polls == _QUICK_POLLS:
                text, *sign_texts = self._request(
                    partial(_read, keys=[key], existing_keys=self.presence.keys)
                )
                self._signs = parse_signs(sign_texts)
                num_quick_polls = 0
            else:
                text = self._request(partial(read_appended, key=key))
                num_quick_polls += 1

    def _pause(self, start_s: float, name: str, awaited: Sequence[int]) -> None:
        waited_s = time.monotonic() - start_s
        busy_ranks = [rank for rank in awaited if self.presence.is_busy(rank, self._signs)]
        if waited_s > _STALL_S and not busy_ranks:
            self.on_stall()
        if waited_s > _REPORT_S:
            self._warn_once(f"{name.split()[0]} has waited a minute for ranks {awaited}")
        time.sleep(min(max(_MIN_POLL_S, waited_s / 20), _MAX_POLL_S))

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

    def _upload(self, name: str, data: bytes) -> _Entry:
        entry = _Entry(self._placement.rank, self._placement.node, name, [], sorted(self._progress.nodes))
        if not data or (len(data) <= _INLINE_NBYTES and not self._position.is_before_loop):
            return entry._replace(inline=b64encode(data).decode())
        self._num_calls += 1
        prefix = f"data/{self.presence.start_id}/{self._placement.rank}/{self._num_calls}"
        starts = {f"{prefix}/{start}": start for start in range(0, len(data), _CHUNK_NBYTES)}

        def write(store: Store) -> None:
            for key, start in starts.items():
                store.set(key, data[start : start + _CHUNK_NBYTES])  # type: ignore[arg-type]
            store.check([prefix])  # writes have no answer that would show their arrival

        self._request(write)
        return entry._replace(keys=list(starts))

    def _download(self, entries: Sequence[_Entry]) -> dict[int, bytes]:
        """Returns the data of ``entries`` by rank, except what has been deleted."""
        keys = [key for entry in entries for key in entry.keys]
        chunks = dict(zip(keys, self._request(partial(_read, keys=keys)), strict=True)) if keys else {}
        chunks_by_rank = {entry.rank: [chunks[key] for key in entry.keys] for entry in entries}
        chunks_by_rank |= {entry.rank: [b64decode(entry.inline)] for entry in entries if entry.inline}
        return {rank: b"".join(parts) for rank, parts in chunks_by_rank.items() if all(parts)}

    def _request[T](self, request: Callable[[Store], T]) -> T:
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


def _append_and_read(store: Store, key: str, line: str) -> bytes:
    """Takes one round trip."""
    store.append(key, line)  # type: ignore[attr-defined]
    return read_appended(store, key)


def _read(store: Store, keys: Sequence[str], existing_keys: Sequence[str] = ()) -> list[bytes]:
    for key in keys:
        store.append(key, "")  # type: ignore[attr-defined]  # reading a missing key would block
    return store.multi_get([*keys, *existing_keys])
