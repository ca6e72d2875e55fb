"""`TunedRounds`: rounds that feed a `Tuner` with measurements and follow its choices (``every="auto"``).

A *row* is a vector of one rank's measurements. The rows of all ranks are gathered beside some messages.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch

import dance.distributed as dd
from dance.codecs import SPARSE, Codec
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeeds
from dance.distributed.device_packets import coding_device
from dance.distributed.group import group_and_state
from dance.distributed.settings_check import gather_nbytes
from dance.distributed.streams import keep_pace
from dance.local_sgd.checks import Checks
from dance.local_sgd.choice import Choice
from dance.local_sgd.limits import Limits
from dance.local_sgd.message import Message
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.tuner import SKETCH_NUMEL, Tuner, as_list, average_sketches_by_site, from_list
from dance.local_sgd.vectors import Spans, count, pieces_of, sample


def make_tuner(
    shared: SharedModel,
    codecs: Sequence[Codec],
    delay: int | None,
    limits: Limits,
    clock: Callable[[], float],
) -> Tuner:
    """Returns a tuner that chooses among ``codecs``, and the delay if that is None; all ranks call it."""
    placement = shared.placement
    bytes_sent = placement.bytes_sent
    if limits.nbytes is not None and not shared.options.atomic:  # a node that joins takes the run's count
        bytes_sent = int(placement.max_over_ranks(bytes_sent))
    _, group_state = group_and_state(placement.whole_group())
    device, over_gloo = group_state.route(shared.model.device)
    if over_gloo and (placement.sites is None or placement.sharded):  # no sum within a site, on the host
        device = coding_device(shared.model.device)
    speed_of = partial(CodecSpeeds().of, feedback=True, device=str(device))
    return Tuner(
        _count_sent_elements(shared),
        placement.num_senders(),
        codecs,
        delay,
        limits,
        clock,
        copied_s=None,
        speed_of=speed_of,
        sent=bytes_sent,
    )


def _count_sent_elements(shared: SharedModel) -> list[int]:
    """Returns the elements of each parameter that the busiest rank sends."""
    share = shared.placement.sent_fraction()
    return [math.ceil(stop * share) for _, stop in shared.spans().values()]


class TunedRounds(Rounds):
    """Rounds whose codec, interval and delay are chosen by ``tuner``."""

    def __init__(self, schedule: Schedule, shared: SharedModel, checks: Checks, tuner: Tuner) -> None:
        super().__init__(schedule, shared, checks)
        self.tuner = tuner

    def step(self) -> bool:
        """Takes a step of `Rounds`; the tuner times the training between two of them."""
        keep_pace(self.shared.model.device)  # or the clock would measure only kernel launches
        self.tuner.entered()
        if self.tuner.limits_are_new:
            self.receive()
            self.tuner.agree_on_limits(self.shared.placement.max_over_ranks)
            self.apply_choice()
        ended = super().step()
        self.tuner.left()
        return ended

    def average(self, codec: Codec | None = None) -> None:
        super().average(codec)
        self.tuner.left()  # a sync does not count as training

    def send(self, part: Spans, *, buffers: bool, delay: int = 0, codec: Codec | None = None) -> Message:
        """Starts a message, and gathers the ranks' measurements with it when they are due."""
        if not part or not self.tuner.wants_row():
            return super().send(part, buffers=buffers, delay=delay, codec=codec)
        group, group_state = group_and_state(self.shared.placement.whole_group())
        world = group.size()
        row = self.tuner.row([self._sample_change(part)]).to(group_state.device)
        rows = row.new_empty(world, len(row))
        gathering = dd.all_gather_into_tensor(rows, row, group, async_op=True, hierarchical=False)
        assert gathering is not None
        message = super().send(part, buffers=buffers, delay=delay, codec=codec)
        message.works = [gathering, *message.works]
        message.rows = rows
        message.at = self.tuner.steps
        message.bytes_sent += gather_nbytes(0, world)
        return message

    def _sample_change(self, part: Spans) -> torch.Tensor:
        """Returns some elements of this rank's pseudo-gradient of ``part``, on the CPU."""
        shared = self.shared
        spans = shared.select_fitting(shared.to_shard_spans(part))
        start = sample(shared.start.pieces(spans), SKETCH_NUMEL)
        weights = sample(pieces_of(shared.model.weights(), spans), SKETCH_NUMEL)
        return (start - weights).nan_to_num(0.0, 0.0, 0.0)

    def arrived(self, message: Message, *, is_usual: bool) -> None:
        """Measures a completed message, and switches to the best choice when the round allows it."""
        placement = self.shared.placement
        rows = message.rows
        if rows is not None:
            levels = placement.levels()
            if levels is not None:
                rows = average_sketches_by_site(rows, levels.sites)
            self.tuner.learn(rows, message.at)
        numel = count(message.spans) if is_usual else 0  # of one in another codec only the bytes count
        if not placement.sharded:
            numel = math.ceil(numel * placement.sent_fraction())
        self.tuner.arrived(to_codec(self.shared.options.codec), numel, message)
        # Finish the round so that all parts are sent equally often, unless the new interval is far shorter.
        is_far_shorter = 4 * self.tuner.choice.every <= self.schedule.every
        if is_far_shorter or not self._is_between_parts(message):
            self.apply_choice()

    def _is_between_parts(self, message: Message) -> bool:
        """Returns whether ``message`` was delayed, and this round has sent some parts but not all."""
        schedule = self.schedule
        was_delayed = message.update is not None and message.update.before is not None
        if not was_delayed or not schedule.delay:
            return False
        num_parts = len(self.parts(schedule.slots()))
        num_sent = schedule.since * num_parts // schedule.every
        return 0 < num_sent < num_parts

    def realign(self, codec: Codec | None) -> None:
        """Makes the ranks agree on a changed model, and tells the tuner its new sizes."""
        bytes_before = self.shared.placement.bytes_sent
        super().realign(codec)
        self.tuner.resized(_count_sent_elements(self.shared), self.shared.placement.bytes_sent - bytes_before)

    def apply_choice(self) -> None:
        """Starts a round with the tuner's choice if that is a new one; no message may be pending."""
        choice = self.tuner.choice
        schedule = self.schedule
        options = self.shared.options
        if (options.codec, schedule.every, schedule.delay) == (choice.codec, choice.every, choice.delay):
            return
        if isinstance(options.codec, SPARSE) and not isinstance(choice.codec, SPARSE) and options.feedback:
            # A dense codec would apply a sparse codec's whole residual at once, which undoes progress.
            for name in self.shared.tensors:
                residual = options.feedback.residual(name)
                if residual is not None:
                    residual.zero_()
        self._use(choice)
        schedule.since = 0

    def _use(self, choice: Choice) -> None:
        self.shared.options.codec = choice.codec
        self.schedule.every = choice.every
        self.schedule.delay = choice.delay

    def is_done(self) -> bool:
        return self.tuner.is_over

    def needs_equal_steps(self) -> bool:
        return True

    def progress(self) -> dict[str, Any]:
        """Adds the state of the tuner, and the choice in use, which may be older than its latest."""
        schedule = self.schedule
        used = Choice(codec=to_codec(self.shared.options.codec), every=schedule.every, delay=schedule.delay)
        return super().progress() | {"learning": {**self.tuner.state_dict(), "used": as_list(used)}}

    def resume(self, progress: Mapping[str, Any]) -> None:
        """Continues from the `progress` in a snapshot, which has no tuner if its interval was fixed."""
        super().resume(progress)
        if "learning" in progress:
            self.tuner.load_state_dict(progress["learning"])
            self.tuner.sent += self.shared.placement.copied_nbytes
            self._use(from_list(progress["learning"]["used"]))

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Continues from the `progress` of another node, including the last step that it has agreed on."""
        state = progress["learning"]
        self.tuner.load_state_dict(state)
        self.tuner.last = state["last"]
        self.tuner.limits_are_new = False
        self._use(from_list(state["used"]))
        super().catch_up(progress)

    def regrouped(self, world: int) -> None:
        self.tuner.regrouped(world)
