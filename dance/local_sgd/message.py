"""A message in flight: the parameters and buffers that a rank has sent, and when their means are due."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

import dance.distributed as dd
from dance.distributed.toolkit import capture_exception
from dance.errors import NonFiniteError
from dance.local_sgd.streamed import NotesDifferError
from dance.local_sgd.update import Update
from dance.local_sgd.vectors import Spans, Vector, whole

_NUMBERS = ("steps", "failed", "refused", "bytes_sent", "raw_bytes", "at", "seconds", "wire_s", "work_s")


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

    def state_dict(self) -> dict[str, Any]:
        """Waits for the message and returns it, with the means that are not applied yet."""
        self.wait()
        assert self.update is not None
        sent = {
            **{name: getattr(self, name) for name in _NUMBERS},
            "spans": {name: list(span) for name, span in self.spans.items()},
            "infinite": self.update.infinite,
            "rows": None if self.rows is None else self.rows.clone(),
            "before": _copies(self.update.before),
            "buffers": {name: each.clone() for name, each in self.buffers.items()},
        }
        return {"sent": sent, "means": _copies(self.update.means), "buffers": _copies(self.buffer_means)}

    @classmethod
    def of(cls, state: Mapping[str, Any], update: Update) -> Message:
        """Restores a message from its `state_dict`, and sets the vectors of ``update``."""
        sent, device = state["sent"], update.start.values.device
        spans = {name: (start, stop) for name, (start, stop) in sent["spans"].items()}
        update.before = Vector.of(spans, sent["before"], device)
        update.means = Vector.of(spans, state["means"], device) if state["means"] else None
        update.infinite = sent["infinite"]
        buffers = {name: each.to(device, copy=True) for name, each in sent["buffers"].items()}
        means = Vector.of(whole(buffers), state["buffers"], device) if buffers else None
        numbers = {name: sent[name] for name in _NUMBERS}
        return cls(spans, update, buffers=buffers, buffer_means=means, rows=sent["rows"], **numbers)


def _copies(vector: Vector | None) -> dict[str, torch.Tensor]:
    return {} if vector is None else {name: each.clone() for name, each in vector.by_name().items()}
