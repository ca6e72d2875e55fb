"""`Siblings`: what the ranks of one machine know of each other without the store.

They share a file without a name, in which each rank has a slot. A rank locks its slot, and the system
releases that lock when the process ends.

The number of a process would not tell, since it still exists until its parent has reaped the process.
"""

from __future__ import annotations

import fcntl
import os
import struct

from dance.distributed.members.progress import Position

_FIELD = struct.Struct("4q")  # a position and a number
_POSITION, _BARRIER, _DEPARTURE = _FIELDS = range(3)


class Siblings:
    """All ``ranks`` must have made theirs before one asks about another."""

    def __init__(self, descriptor: int, rank: int, ranks: range) -> None:
        self._descriptor = descriptor
        self._rank = rank
        self._ranks = ranks
        self._process = os.getpid()
        fcntl.lockf(descriptor, fcntl.LOCK_EX, 1, self._locate(rank, _POSITION))
        for field in _FIELDS:
            self._write(field, Position(), 0)

    def tell_position(self, position: Position) -> None:
        self._write(_POSITION, position, 0)

    def enter_barrier(self, position: Position) -> None:
        last_position, count = self._read(self._rank, _BARRIER)
        self._write(_BARRIER, position, count + 1 if position == last_position else 1)

    def leave(self) -> None:
        """Tells that this rank makes no further call, and has not failed."""
        if os.getpid() == self._process:  # a forked child also runs the handlers at exit
            self._write(_DEPARTURE, Position(), 1)

    def has_entered(self, rank: int) -> bool:
        """Returns whether ``rank`` has reached this rank's latest barrier, or a later one."""
        return self._read(rank, _BARRIER) >= self._read(self._rank, _BARRIER)

    def has_gone_past(self, rank: int, position: Position) -> bool:
        other_position, _ = self._read(rank, _POSITION)
        _, has_left = self._read(rank, _DEPARTURE)
        return bool(has_left) or other_position > position

    def is_alive(self, rank: int) -> bool:
        if rank == self._rank:
            return True
        try:
            fcntl.lockf(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, self._locate(rank, _POSITION))
        except (BlockingIOError, PermissionError):
            return True
        return False

    def _locate(self, rank: int, field: int) -> int:
        return (self._ranks.index(rank) * len(_FIELDS) + field) * _FIELD.size

    def _write(self, field: int, position: Position, number: int) -> None:
        os.pwrite(self._descriptor, _FIELD.pack(*position, number), self._locate(self._rank, field))

    def _read(self, rank: int, field: int) -> tuple[Position, int]:
        *position, number = _FIELD.unpack(os.pread(self._descriptor, _FIELD.size, self._locate(rank, field)))
        return Position(*position), number
