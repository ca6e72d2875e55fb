"""Messages of an evaluation through the run's store, which no rank awaits from a peer that will not send.

Each rank posts its *milestone*: the epoch, and a count of its entries into and exits from evaluations.
A peer at a later milestone has gone on, and so is not awaited.
"""

from __future__ import annotations

import json
import logging
import math
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from dance.base.outbox import note_sent
from dance.base.packing import pack, unpack
from dance.distributed.members import Members, Notes

_CHUNK_NBYTES = 1 << 16  # a request must end within the store's timeout, also on a slow link
_MAX_CHUNKS = 1 << 14
_FIRST_POLL_S = 0.02
_LAST_POLL_S = 1.0
_GRACE_S = 10.0  # for a peer that may be stuck in regrouping, where it waits for this rank
_REMINDER_S = 60.0
_TIMEOUT_S = 1800.0
_RETRIES = round(_TIMEOUT_S / _LAST_POLL_S)


class Board:
    def __init__(self, rank: int, notes: Notes, members: Members | None, patience_s: float | None) -> None:
        self._rank = rank
        self._notes = notes
        self._members = members
        self._patience_s = math.inf if patience_s is None else patience_s
        self._milestone: list[float] = []
        self._lock = threading.Lock()
        self._is_used = False
        self._caller = ""  # the method of the script, for messages
        self._reminder_s = _REMINDER_S
        self._start_s = 0.0
        self._absent_peers: set[int] = set()
        self._post([])  # an earlier process of this rank may have used the store

    def pass_epoch(self, epoch: float) -> None:
        """Tells the peers that this rank evaluates no more before ``epoch``, if they may expect it to."""
        if self._is_used or not self._milestone:
            self._post([epoch, math.inf])

    @contextmanager
    def meet(self, epoch: int, caller: str, reminder_s: float = _REMINDER_S) -> Iterator[None]:
        """Lets the block send and receive the messages of the next evaluation before ``epoch``."""
        count = self._milestone[1] + 1 if self._milestone[:1] == [epoch] else 0
        self._is_used = True
        self._caller = caller
        self._reminder_s = reminder_s
        self._start_s = time.monotonic()
        self._absent_peers.clear()
        self._post([epoch, count])
        try:
            yield
        finally:
            self._post([epoch, count + 1])

    def _post(self, milestone: list[float]) -> None:
        self._milestone = milestone
        self._write_milestone(_RETRIES)

    def _write_milestone(self, retries: int) -> None:
        """Tries again later, since the peers would await this rank while it awaits them in the training."""
        with self._lock, suppress(RuntimeError):  # training does not depend on the store
            if not self._is_cut_off():
                if self._is_used:  # only a read notices a broken connection; a write would be lost
                    self._notes.get_all([f"milestone/{self._rank}"])
                self._notes.set(f"milestone/{self._rank}", json.dumps(self._milestone))
                return
        is_closed = self._milestone[:1] == [math.inf]
        if self._is_used and retries and not is_closed:
            timer = threading.Timer(_LAST_POLL_S, self._write_milestone, [retries - 1])
            timer.daemon = True
            timer.start()

    def _is_cut_off(self) -> bool:
        return self._members is not None and self._members.is_cut_off()

    def send(self, peer: int, topic: str, message: object) -> None:
        data = pack(message, f"attach: the {topic} of {self._caller}")
        if peer in self._absent_peers or self._is_cut_off():
            return
        key = f"{topic}/{self._milestone}/{self._rank}/{peer}"
        note_sent("receipt" if message is None else topic, peer, len(data))
        starts = range(0, len(data), _CHUNK_NBYTES)
        with suppress(RuntimeError):
            for index, start in enumerate(starts):
                self._notes.set(f"{key}/{index}", data[start : start + _CHUNK_NBYTES])
            self._notes.set(key, str(len(starts)))

    def receive(
        self, peers: Sequence[int], topic: str, max_nbytes: int | None = None
    ) -> Iterator[tuple[int, Any]]:
        """Yields each peer with its message as it arrives, until the remaining peers are absent.

        Raises ValueError for a message of more than ``max_nbytes``.
        """
        awaited = [peer for peer in peers if peer not in self._absent_peers]
        poll_s = _FIRST_POLL_S
        reminder_s = time.monotonic() + self._reminder_s
        while awaited and not self._is_cut_off():
            for peer in list(awaited):
                try:
                    is_absent = self._is_absent(peer)  # first, since a peer sends before it leaves
                    data = self._take(f"{topic}/{self._milestone}/{peer}/{self._rank}", max_nbytes)
                except RuntimeError:
                    self._absent_peers.update(awaited)
                    return
                if data is not None:
                    awaited.remove(peer)
                    yield peer, unpack(data)
                elif is_absent:
                    awaited.remove(peer)
                    self._absent_peers.add(peer)
            if awaited and time.monotonic() > reminder_s:
                reminder_s = math.inf
                logging.getLogger("dance.gan").warning(
                    f"dance.gan: {self._caller} waits for nodes {awaited}, "
                    "which are busy or have not called it"
                )
            if awaited:
                time.sleep(poll_s)
                poll_s = min(1.3 * poll_s, _LAST_POLL_S)

    def _take(self, key: str, max_nbytes: int | None) -> bytearray | None:
        count = self._notes.take(key)
        if count is None:
            return None
        data = bytearray()
        for index in range(min(int(count), _MAX_CHUNKS)):
            chunk = self._notes.take(f"{key}/{index}")
            if chunk is None:
                raise RuntimeError("the store has lost a part of a message")
            data += chunk
            if max_nbytes is not None and len(data) > max_nbytes:
                raise ValueError(
                    f"attach: a message of {self._caller} has more than the {max_nbytes:,} bytes that this "
                    "rank accepts; run the same program and version at all ranks"
                )
        return data

    def _is_absent(self, peer: int) -> bool:
        members = self._members
        if members is not None and (peer in members.lost() or peer not in members.training()):
            return True
        [text] = self._notes.get_all([f"milestone/{peer}"]) or ["[]"]
        milestone: list[float] = json.loads(text)
        limit_s = _TIMEOUT_S
        if milestone < self._milestone:
            is_regrouping = members is not None and (members.is_called() or bool(members.lost()))
            limit_s = min(self._patience_s, _GRACE_S if is_regrouping else _TIMEOUT_S)
        return milestone > self._milestone or time.monotonic() - self._start_s > limit_s
