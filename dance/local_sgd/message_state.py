"""Saves and loads the delayed message that is pending when a snapshot is taken.

It is saved after it has arrived, but before the rank's weights have followed it.
"""

from __future__ import annotations

from typing import TypedDict

import torch

from dance.codecs import codec as to_codec
from dance.local_sgd.message import Message
from dance.local_sgd.model import Tensors, strip_wrappers
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.vectors import Vector, clone_tensors, make_full_spans


class _SenderState(TypedDict, total=False):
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
    names: list[str]  # only in version 1: the parameters, which were sent whole
    codecs: list[tuple[list[str], str]]  # only in version 1: some of those, and their codec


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
    assert update is not None
    sender_state: _SenderState = {
        "steps": message.steps_left,
        "failed": message.nonfinite_error,
        "refused": message.is_refused,
        "bytes_sent": message.bytes_sent,
        "raw_bytes": message.raw_bytes,
        "at": message.rows_step,
        "seconds": message.seconds,
        "wire_s": message.wire_s,
        "work_s": message.work_s,
        "spans": {name: list(span) for name, span in message.spans.items()},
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
    if "spans" not in state["sent"]:
        state = _upgrade_message(state, shared)
    sender_state = state["sent"]
    device = shared.start.values.device
    spans = {name: (start, stop) for name, (start, stop) in sender_state["spans"].items()}
    update = shared.make_update()
    update.weights_copy = Vector.from_tensors(spans, sender_state["before"], device)
    update.means = Vector.from_tensors(spans, state["means"], device) if state["means"] else None
    update.has_infinities = sender_state["infinite"]
    buffers = {name: buffer.to(device, copy=True) for name, buffer in sender_state["buffers"].items()}
    buffer_means = (
        Vector.from_tensors(make_full_spans(buffers), state["buffers"], device) if buffers else None
    )
    if shared.options.feedback is not None:
        shared.options.feedback.begin_step()  # opens the undo log of the residuals, as sending does
    return Message(
        spans,
        update,
        steps_left=sender_state["steps"],
        buffers=buffers,
        buffer_means=buffer_means,
        nonfinite_error=sender_state["failed"],
        is_refused=sender_state["refused"],
        bytes_sent=sender_state["bytes_sent"],
        raw_bytes=sender_state["raw_bytes"],
        rows=sender_state["rows"],
        rows_step=sender_state["at"],
        seconds=sender_state["seconds"],
        wire_s=sender_state["wire_s"],
        work_s=sender_state["work_s"],
    )


def _upgrade_message(state: MessageState, shared: SharedModel) -> MessageState:
    """Returns a message of version 1 in the present form, and updates the residuals of ``shared``.

    Version 1 applied the outer learning rate and the decay of residuals when a message arrived, and counted
    encodes on sending. Its names of buffers included the prefixes of wrappers such as DDP.
    """
    feedback = shared.options.feedback
    sender_state = state["sent"].copy()
    means = dict(state["means"])
    if not sender_state["failed"]:
        for names, codec_name in sender_state["codecs"]:
            rate, decay = shared.choose_rate_and_decay(to_codec(codec_name))
            for name in names:
                means[name] = means[name] * rate
                if feedback is not None and feedback.residual(name) is not None:
                    feedback.residual(name).mul_(decay)
    if feedback is not None:
        feedback.count_all(sender_state["names"], more=-1)  # applying the message counts them again
    sender_state["spans"] = {name: [0, means[name].numel()] for name in sender_state["names"]}
    sender_state["buffers"] = {
        strip_wrappers(name): buffer for name, buffer in sender_state["buffers"].items()
    }
    sender_state.update({"rows": None, "infinite": False, "refused": False, "work_s": 0.0})
    buffer_means = {strip_wrappers(name): mean for name, mean in state["buffers"].items()}
    return MessageState(sent=sender_state, means=means, buffers=buffer_means)
