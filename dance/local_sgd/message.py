"""`Message`: one all-reduce of the ranks' updates, from its start until it is applied, and its cost."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

import dance.distributed as dd
from dance.codecs import Codec
from dance.distributed.work import capture_exception
from dance.errors import DanceError, NonFiniteError
from dance.local_sgd.update import Update
from dance.local_sgd.vectors import Vector
from dance.local_sgd.wait_timer import WaitTimer

# Notes that end a call even if all ranks send them.
NOT_READY = 0
NOT_FINITE = 1
_ORDINARY_BIT = 2  # set in all other notes


class NotesDifferError(DanceError):
    """The ranks of a `StreamedMean` were about to send different things; all of them raise it."""


@dataclass(frozen=True)
class Note:
    """Describes the message in which a rank is about to send ``update``. Its tuples are only hashed.

    Attributes:
        kind: Everything that the sizes of the packets depend on.
        position: Everything that must be equal at all ranks; None if this rank is not ready to send.
    """

    update: Update
    kind: tuple[object, ...]
    position: tuple[object, ...] | None

    def to_number(self, *, check_finite: bool = True) -> int:
        """Returns the 64-bit value that the ranks compare; ``check_finite`` may wait for the GPU."""
        if check_finite and not self.update.is_finite():
            return NOT_FINITE
        if self.position is None:
            return NOT_READY
        return compute_digest(self.position) | _ORDINARY_BIT


def compute_digest(value: object) -> int:
    """Returns a number of 56 bits that is the same at all ranks for equal values."""
    return int.from_bytes(hashlib.sha256(repr(value).encode()).digest()[:7], "little")


@dataclass(kw_only=True)
class Cost:
    """The figures of one message, which outlive its vectors.

    Attributes:
        seconds: Duration of the call, of which ``wire_s`` were on the wire (None: not known).
        late_s: The part of it spent waiting for the others' notes, longest for that of ``late_rank``.
        work_s: Time of the arithmetic around the codec.
        waits: The time for which sending and awaiting it have held up the training.
        samples: The same few elements of the weights as sent, and of the start before and after the message.
    """

    bytes_sent: int = 0
    raw_bytes: int = 0
    seconds: float = 0.0
    wire_s: float | None = None
    late_s: float = 0.0
    late_rank: int | None = None
    work_s: float = 0.0
    waits: WaitTimer = field(default_factory=WaitTimer)
    codec: str = ""
    samples: tuple[torch.Tensor, ...] = ()


@dataclass(kw_only=True)
class Message:
    """The pseudo-gradients of an ``update``, and buffers, which ``works`` average.

    Attributes:
        steps_left: Inner steps until it is applied.
        flush_codec: The codec that replaces the usual one, if it flushes.
        buffers: Copies of the buffers that were sent; ``buffer_means`` receives their means.
        frozen_names: Frozen parameters that changed, identically at all ranks unless the message is refused.
        is_new: Whether this process has sent it; otherwise it comes from a snapshot.
        ends_round: Whether this process has sent it as the last message of a round.
        nonfinite_error: The error text, if weights were not finite; there are then no means.
        is_refused: Whether the ranks' notes, which describe what they send, differed; no means then either.
        rows: Measurements of all ranks after step ``rows_step``, for automatic choices.
    """

    update: Update
    works: Sequence[dd.Work] = ()
    steps_left: int = 0
    flush_codec: Codec | None = None
    buffers: dict[str, torch.Tensor] = field(default_factory=dict)
    buffer_means: Vector | None = None
    frozen_names: Sequence[str] = ()
    is_new: bool = False
    ends_round: bool = False
    nonfinite_error: str = ""
    is_refused: bool = False
    rows: torch.Tensor | None = None
    rows_step: int = 0
    cost: Cost = field(default_factory=Cost)

    @property
    def is_delayed(self) -> bool:
        """Whether the ranks train on while it is pending."""
        return self.update.weights_copy is not None

    def arrives_within(self, timeout_s: float) -> bool:
        """Returns whether, after at most ``timeout_s``, `wait` would neither block nor raise."""
        deadline_s = time.monotonic() + timeout_s
        while not all(work.is_completed() for work in self.works):
            if time.monotonic() >= deadline_s:
                return False
            # Poll, because a signal handler may call this while the interrupted code holds a lock.
            time.sleep(0.001)
        errors = [work.exception() for work in self.works]
        return all(error is None or isinstance(error, (NonFiniteError, NotesDifferError)) for error in errors)

    def wait(self) -> None:
        """Waits until the message has arrived, has failed or was refused."""
        if not self.works:
            return
        with self.cost.waits.measure(self.update.start.values.device):
            self._wait_for_works()
        self._read_stats()
        self.works = ()

    def _wait_for_works(self) -> None:
        """Waits for all works. Records the two errors that all ranks get alike, and raises any other."""
        for work in self.works:
            error = capture_exception(work.wait)
            if isinstance(error, NonFiniteError):
                self.nonfinite_error = str(error)
            elif isinstance(error, NotesDifferError):
                self.is_refused = True
            elif error is not None:
                raise error

    def _read_stats(self) -> None:
        """Adds up the bytes of the completed works, and takes the timings of the last one."""
        cost = self.cost
        for work in self.works:
            stats = work.stats()
            cost.bytes_sent += stats.bytes_sent + stats.framing_bytes
            if not self.nonfinite_error and not self.is_refused:
                cost.raw_bytes += stats.raw_bytes
            # The last work sends the pseudo-gradients.
            cost.seconds = stats.seconds
            cost.wire_s = stats.wire_s
            cost.codec = stats.codec
            cost.late_s = stats.late_s
            cost.late_rank = stats.late_rank


@dataclass(kw_only=True)
class Costs:
    """The cost of this process's messages since step ``first_step`` of the run, at the time ``began_s``.

    Attributes:
        recent_messages: The costs of the latest messages, a round's worth.
        last_slow_round: The latest round in which this rank was found to wait much of the time.
    """

    first_step: int
    began_s: float = field(default_factory=time.monotonic)
    waits: WaitTimer = field(default_factory=WaitTimer)
    recent_messages: list[Cost] = field(default_factory=list)
    last_slow_round: int | None = None
