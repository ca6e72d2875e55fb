"""Saves and loads the delayed message that is pending when a snapshot is taken.

It is saved after it has arrived, but before the rank's weights have followed it.
"""

from __future__ import annotations

from typing import TypedDict

import torch

from dance.local_sgd.message import Cost, Message
from dance.local_sgd.model import Tensors
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.vectors import Vector, clone_tensors, make_full_spans


class _SenderState(TypedDict):
    """This rank's side of a message."""

    steps: int  # inner steps until it is applied
    failed: str  # the error text, if weights were not finite
    refused: bool  # whether the ranks disagreed on what they send
    bytes_sent: int
    raw_bytes: int  # without compression
    at: int  # the step after which the rows were measured
    seconds: float  # the duration of the call
    wire_s: float | None  # the part of it on the wire, if known
    work_s: float  # the time of the arithmetic around the codec
    spans: dict[str, list[int]]
    infinite: bool  # whether some weights are infinite constants
    rows: torch.Tensor | None  # the measurements of all ranks, for automatic choices
    before: Tensors  # the weights as they were sent
    buffers: Tensors  # the model's buffers as they were sent


class MessageState(TypedDict):
    """A message in a snapshot."""

    sent: _SenderState
    means: Tensors  # the mean updates, unless the outer step was already taken with them
    buffers: Tensors  # the means of the model's buffers


def save_message(message: Message | None) -> MessageState | None:
    """Waits for a pending message and returns it, with the means that are not applied yet."""
    if message is None:
        return None
    message.wait()
    update = message.update
    sender_state: _SenderState = {
        "steps": message.steps_left,
        "failed": message.nonfinite_error,
        "refused": message.is_refused,
        "bytes_sent": message.cost.bytes_sent,
        "raw_bytes": message.cost.raw_bytes,
        "at": message.rows_step,
        "seconds": message.cost.seconds,
        "wire_s": message.cost.wire_s,
        "work_s": sum(update.seconds),
        "spans": {name: list(span) for name, span in update.spans.items()},
        "infinite": update.has_infinities,
        "rows": None if message.rows is None else message.rows.clone(),
        "before": _save_vector(update.weights_copy),
        "buffers": clone_tensors(message.buffers),
    }
    return MessageState(
        sent=sender_state, means=_save_vector(update.means), buffers=_save_vector(message.buffer_means)
    )


def _save_vector(vector: Vector | None) -> Tensors:
    """Returns a copy of each span of ``vector``, by name."""
    return {} if vector is None else clone_tensors(vector.by_name())


def load_message(state: MessageState | None, shared: SharedModel) -> Message | None:
    """Returns the pending message of ``shared`` from the result of `save_message`."""
    if state is None:
        return None
    sender_state = state["sent"]
    device = shared.start.values.device
    spans = {name: (start, stop) for name, (start, stop) in sender_state["spans"].items()}
    update = shared.make_update(spans)
    update.weights_copy = Vector.from_tensors(spans, sender_state["before"], device)
    update.means = Vector.from_tensors(spans, state["means"], device) if state["means"] else None
    update.has_infinities = sender_state["infinite"]
    update.seconds = [sender_state["work_s"]]
    buffers = {name: buffer.to(device, copy=True) for name, buffer in sender_state["buffers"].items()}
    buffer_means = (
        Vector.from_tensors(make_full_spans(buffers), state["buffers"], device) if buffers else None
    )
    if shared.options.feedback is not None:
        shared.options.feedback.begin_step()  # opens the undo log of the residuals, as sending does
    cost = Cost(
        bytes_sent=sender_state["bytes_sent"],
        raw_bytes=sender_state["raw_bytes"],
        seconds=sender_state["seconds"],
        wire_s=sender_state["wire_s"],
    )
    return Message(
        update=update,
        steps_left=sender_state["steps"],
        buffers=buffers,
        buffer_means=buffer_means,
        nonfinite_error=sender_state["failed"],
        is_refused=sender_state["refused"],
        rows=sender_state["rows"],
        rows_step=sender_state["at"],
        cost=cost,
    )
