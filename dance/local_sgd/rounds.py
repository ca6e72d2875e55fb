"""`Rounds`: the loop of local SGD, which sends and applies the messages that the schedule says are due.

Without a delay a round ends with one message that holds the whole model. With a delay it is divided into
slots; each sends one part of the model, whose mean is applied ``delay`` steps later. After a refused message
the ranks compare their models (`realign`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypedDict

import torch

from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.distributed.groups.model_tensors import digest
from dance.local_sgd.emergency import EmergencyDetector
from dance.local_sgd.message import Costs, Message
from dance.local_sgd.realign import realign
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.swaps import SwapWatcher
from dance.local_sgd.tuner_state import TunerState
from dance.local_sgd.vectors import Spans
from dance.local_sgd.waiting import check_waiting

_PATIENCE_S = 10.0  # a rank that has waited less in all gets no warning about it


class Progress(TypedDict, total=False):
    """The counters of a run, as snapshots store them and nodes exchange them."""

    round: int
    since: int  # inner steps in this round
    steps: int  # inner steps in the whole run
    syncs: int  # completed calls of `sync`; only with ``extra_steps``
    learning: TunerState  # only with ``every="auto"``


def check_own_weights(weights: Iterable[torch.Tensor], foreign_digests: Sequence[set[int]]) -> None:
    """Raises ValueError if a rank is about to resume from the ``weights`` that another one has saved."""
    if foreign_digests and set(map(digest, weights)) in foreign_digests:
        raise ValueError(
            "local_sgd: this rank has loaded another rank's model, but the state was saved while their "
            "models differed; save each rank's model, or call sync() before you save one. To continue "
            "without what this rank had learned, load only the model, before you make LocalSGD"
        )


class Rounds:
    """Runs rounds with fixed settings. To change them, a subclass extends `send`, `on_applied` and `realign`.

    Attributes:
        has_stepped: Whether a step has followed the constructor, or the loading of a snapshot.
        saved_digests: Until that step, the digests of the weights with which the snapshot was saved.
        foreign_digests: Likewise those of other ranks' different weights, if it was a full state.
        pending: The delayed message that is not applied yet.
        after_round: Is called when the last message of a round was applied.
    """

    foreign_digests: Sequence[set[int]] = ()

    def __init__(self, schedule: Schedule, shared: SharedModel) -> None:
        self.schedule = schedule
        self.shared = shared
        self.has_stepped = False
        self.saved_digests: dict[str, int] | None = None
        self.warns_of_waiting = True
        self.swaps = SwapWatcher(shared.model)
        self.emergencies = EmergencyDetector()
        self.pending: Message | None = None
        self.after_round: Callable[[], None] | None = None
        self.costs = Costs(first_step=schedule.steps)

    def step(self) -> bool:
        """Counts an inner step, and sends and applies what is due; returns whether the round has ended."""
        schedule = self.schedule
        self._note_step()
        if self.pending is not None:
            self.pending.steps_left -= 1
            if self.pending.steps_left <= 0:
                self.receive()
        schedule.steps_in_round += 1
        schedule.steps += 1
        if schedule.delay:
            self._send_part()
        if not schedule.is_over():
            return False
        if schedule.delay:
            schedule.end_round()
        else:
            self.average()
        if self.warns_of_waiting and self.costs.waits.seconds > _PATIENCE_S:
            self.warns_of_waiting = not check_waiting(schedule, self.shared.placement, self.costs)
        return True

    def average(self, codec: Codec | None = None) -> None:
        """Sends the whole model, with ``codec`` if one is given, waits for it and ends the round."""
        self.receive()
        with self.shared.model.inference_mode():
            message = self.send(self.shared.spans(), buffers=True, codec=codec)
        self._complete(message)
        self.schedule.end_round()

    def receive(self) -> None:
        """Completes the pending message, if there is one."""
        message = self.pending
        if message is not None:
            self.wait_for_senders()
            self.pending = None
            self._complete(message)

    def _complete(self, message: Message) -> None:
        """Waits for ``message`` and takes its outer step; if it is refused, the ranks realign instead."""
        with self.shared.model.inference_mode():
            self._apply(message)
            if message.is_refused:
                self.realign(message.flush_codec)
            else:
                self.on_applied(message)

    def _send_part(self) -> None:
        """Starts the delayed message of the slot that ends with this step, if one does."""
        slot = self.schedule.find_due_slot()  # counted from 1
        if slot == 0:
            return
        num_slots = self.schedule.num_slots()
        sends_buffers = slot == num_slots
        if slot > len(self.parts(num_slots)) and not sends_buffers:
            return
        self.receive()  # a message is still pending if every or delay was reduced
        parts = self.parts(num_slots)  # receiving may have changed them
        part = parts[slot - 1] if slot <= len(parts) else {}
        with self.shared.model.inference_mode():
            self.pending = self.send(part, buffers=sends_buffers, delay=self.schedule.delay)

    def parts(self, slots: int) -> list[Spans]:
        """Returns the parts of the model for a round of ``slots`` slots."""
        # An outer optimizer that does not treat each element separately needs whole tensors.
        may_split_tensors = self.shared.is_elementwise()
        return self.schedule.parts(self.shared.spans(), slots, may_split_tensors=may_split_tensors)

    def sync(self) -> None:
        """Ends the round now, with a codec that leaves all ranks with the same model."""
        self._note_step()
        shared = self.shared
        options = shared.options
        codec = options.sync_codec
        if codec is None and options.folds_errors:
            # With low_memory no residual keeps the error of this message, so it must be small.
            codec = to_codec(options.codec if shared.is_exact() else "int8")
        if codec is not None and options.feedback is not None:
            # This message also delivers the residuals of parameters that have not changed.
            self.receive()
            shared.model.touched.update(filter(options.feedback.has_residual, shared.tensors))
        self.average(codec)

    def _apply(self, message: Message) -> None:
        """Waits for ``message``, takes its outer step unless it is refused, and records what it has cost."""
        self.shared.apply(message)
        cost = message.cost
        self.costs.waits.add(cost.waits)
        if message.is_refused:
            return
        if cost.samples:  # an empty message has none
            if cost.wire_s is None:  # NCCL has moved it, so the link's meters have not seen it
                self.shared.placement.link().observe_call(cost.bytes_sent, cost.seconds - cost.work_s)
            is_part = self.schedule.delay > 0 and message.update.spans != self.shared.start.spans
            messages_per_round = self.schedule.num_slots() if is_part else 1
            self.costs.recent_messages = [*self.costs.recent_messages, cost][-messages_per_round:]
        if message.ends_round and self.after_round is not None:
            self.after_round()

    def _note_step(self) -> None:
        """Records which parameters may have changed; the first call also starts the clock."""
        self.shared.model.note_step()
        if not self.has_stepped:
            self.has_stepped = True
            self.costs = Costs(first_step=self.schedule.steps)
            self._inspect_first_weights()

    def _inspect_first_weights(self) -> None:
        """Finds out whether the ranks must agree on weights that the program has put in before its loop."""
        shared = self.shared
        model = shared.model
        saved_digests = self.saved_digests
        self.saved_digests = None
        if saved_digests is not None:  # the weights of the snapshot need no agreement
            check_own_weights(model.loaded.values(), self.foreign_digests)
            for name, weight in list(model.loaded.items()):
                if name not in saved_digests or saved_digests[name] == digest(weight):
                    del model.loaded[name]
        elif self.schedule.round == self.schedule.steps_in_round == 0 and not model.loaded:
            model.is_replaced |= not shared.is_exact() and shared.is_far_from_start()

    def send(self, part: Spans, *, buffers: bool, delay: int = 0, codec: Codec | None = None) -> Message:
        """Calls `SharedModel.send`; a subclass adds its own numbers to the message."""
        return self.shared.send(part, self.schedule, buffers=buffers, delay=delay, codec=codec)

    def realign(self, codec: Codec | None) -> None:
        """After a refused message, makes the ranks agree on the model and averages all of it."""
        realign(self.shared, self.schedule)
        message = self.shared.send(self.shared.spans(), self.schedule, buffers=True, codec=codec)
        self._apply(message)
        if message.is_refused:
            raise ValueError(
                "local_sgd: the ranks are about to send with different codecs; set codec, every and delay "
                "alike at all ranks, and call step and sync at all of them"
            )

    def connect(self) -> None:
        """Lets a subclass make the groups that it needs; all ranks call it."""

    def wait_for_senders(self) -> None:
        """Lets a subclass watch over the wait until all ranks have begun the pending message."""

    def on_applied(self, message: Message) -> None:
        """Lets a subclass act on an applied ``message``."""

    def is_idle(self) -> bool:
        """Returns whether a round has just ended, and no message is pending."""
        return self.schedule.steps_in_round == 0 and self.pending is None

    def is_late(self) -> bool:
        """Returns whether the latest step was not counted, because the pending message has not arrived."""
        return False

    def sync_count(self) -> int:
        """Returns a counter that rises when a `sync` completes.

        After a failure it shows whether the other ranks have completed the sync that this one had begun.
        """
        return self.schedule.round

    def is_done(self) -> bool:
        """Returns whether the run has reached its limits."""
        return False

    def needs_equal_steps(self) -> bool:
        """Returns whether the step count decides what is sent, so that it must be equal at all ranks."""
        return bool(self.schedule.delay)

    def progress(self) -> Progress:
        """Returns how far the run has come, as JSON."""
        schedule = self.schedule
        return {"round": schedule.round, "since": schedule.steps_in_round, "steps": schedule.steps}

    def resume(self, progress: Progress) -> None:
        """Continues from the `progress` in a snapshot."""
        self.schedule.round = int(progress["round"])
        self.schedule.steps_in_round = int(progress["since"])
        self.schedule.steps = int(progress["steps"])

    def catch_up(self, progress: Progress) -> None:
        """Continues from the `progress` of another rank in this run."""
        self.resume(progress)
        if self.schedule.delay and self.schedule.is_over():
            self.schedule.end_round()

    def on_regroup(self, world: int) -> None:
        """Lets a subclass adapt to a new group of ``world`` ranks, after nodes have left or joined."""
