"""A message in flight: the parameters and buffers that a rank has sent, and when their means are due."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

import dance.distributed as dd
from dance.distributed.toolkit import capture_exception
from dance.errors import NonFiniteError
from dance.local_sgd.streamed import NotesDifferError
from dance.local_sgd.update import Update
from dance.local_sgd.vectors import Spans, Vector


@dataclass
class Message:
    """Pseudo-gradients of ``spans`` of the parameters, and buffers, which ``works`` average.

    Attributes:
        steps: Inner steps until it is applied.
        buffers: Copies of the buffers that were sent; ``buffer_means`` receives their means.
        frozen: Frozen parameters that changed, identically at all ranks unless the message is refused.
        is_new: Whether this process has sent it; otherwise it comes from a snapshot.
        failed: The error text, if weights were not finite; there are then no means.
        refused: Whether the ranks' notes, which describe what they send, differed; no means then either.
        rows: Measurements of all ranks after step ``at``, for automatic choices.
        seconds: Duration of the call, of which ``wire_s`` were on the wire (None: not known).
        work_s: Time of the arithmetic around the codec.
    """

    spans: Spans
    update: Update | None = None
    works: Sequence[dd.Work] = ()
    steps: int = 0
    buffers: dict[str, torch.Tensor] = field(default_factory=dict)
    buffer_means: Vector | None = None
    frozen: Sequence[str] = ()
    is_new: bool = False
    failed: str = ""
    refused: bool = False
    bytes_sent: int = 0
    raw_bytes: int = 0
    rows: torch.Tensor | None = None
    at: int = 0
    seconds: float = 0.0
    wire_s: float | None = None
    work_s: float = 0.0

    def wait(self) -> None:
        """Waits until the message has arrived, has failed or was refused."""
        for work in self.works:
            error = capture_exception(work.wait)
            if isinstance(error, NonFiniteError):
                self.failed = str(error)
            elif isinstance(error, NotesDifferError):
                self.refused = True
            elif error is not None:
                raise error
        for work in self.works:
            stats = work.stats()
            self.bytes_sent += stats.bytes_sent + stats.framing_bytes
            self.raw_bytes += 0 if self.failed or self.refused else stats.raw_bytes
            self.seconds, self.wire_s = stats.seconds, stats.wire_s  # the last work is the pseudo-gradients
        if self.works and self.update is not None:
            self.work_s = sum(self.update.seconds)
        self.works = ()
