"""`TunedRounds`: rounds that feed a `Tuner` with measurements and follow its choices (``every="auto"``)."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch.distributed as dist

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
from dance.local_sgd.tuner import SKETCH_NUMEL, Tuner, as_list, by_site, from_list
from dance.local_sgd.vectors import Spans, count, pieces_of, sample


def tuner_for(
    shared: SharedModel,
    codecs: Sequence[Codec],
    delay: int | None,
    limits: Limits,
    clock: Callable[[], float],
) -> Tuner:
    """Returns a tuner that chooses among ``codecs``, and the delay if that is None; all ranks call it."""
    placement = shared.placement
    sent = placement.bytes_sent
    if limits.nbytes is not None and not shared.options.atomic:  # a node that joins takes the run's count
        sent = int(placement.most(sent))
    _, group_state = group_and_state(placement.everyone())
    device, over_gloo = group_state.route(shared.model.device)
    if over_gloo and (placement.sites is None or placement.sharded):  # no sum within a site, on the host
        device = coding_device(shared.model.device)
    speed_of = partial(CodecSpeeds().of, feedback=True, device=str(device))
    return Tuner(_sizes(shared), placement.senders(), codecs, delay, limits, clock, None, speed_of, sent)


def _sizes(shared: SharedModel) -> list[int]:
    """Returns the elements of each parameter that the busiest rank sends."""
    share = shared.placement.share()
    return [math.ceil(stop * share) for _, stop in shared.spans().values()]


class TunedRounds(Rounds):
    """Rounds whose codec, interval and delay are chosen by ``tuner``."""

    def __init__(self, schedule: Schedule, shared: SharedModel, checks: Checks, tuner: Tuner) -> None:
        super().__init__(schedule, shared, checks)
        self.tuner = tuner

    def step(self) -> bool:
        keep_pace(self.shared.model.device)  # or the clock would measure only kernel launches
        self.tuner.entered()
        if self.tuner.limits_are_new:
            self.receive()
            self.tuner.agree_on_limits(self.shared.placement.most)
            self.follow()
        ended = super().step()
        self.tuner.left()
        return ended

    def average(self, codec: Codec | None = None) -> None:
        super().average(codec)
        self.tuner.left()

    def send(self, part: Spans, *, buffers: bool, delay: int = 0, codec: Codec | None = None) -> Message:
        """Starts a message, and gathers the ranks' measurements with it when they are due."""
        if not part or not self.tuner.wants_row():
            return super().send(part, buffers=buffers, delay=delay, codec=codec)
        shared, group = self.shared, self.shared.placement.everyone()
        known, world = shared.fitting(shared.own(part)), dist.get_world_size(group)
        start = sample(shared.start.pieces(known), SKETCH_NUMEL)
        change = start - sample(pieces_of(shared.model.weights(), known), SKETCH_NUMEL)
        row = self.tuner.row([change.nan_to_num_(0.0, 0.0, 0.0)]).to(group_and_state(group)[1].device)
        rows = row.new_empty(world, len(row))
        gathering = dd.all_gather_into_tensor(rows, row, group, async_op=True, hierarchical=False)
        assert gathering is not None
        message = super().send(part, buffers=buffers, delay=delay, codec=codec)
        message.works, message.rows, message.at = [gathering, *message.works], rows, self.tuner.steps
        message.bytes_sent += gather_nbytes(0, world)
        return message

    def arrived(self, message: Message, *, is_usual: bool) -> None:
        """Measures a completed message, and switches to the best choice when the round allows it."""
        tuner, schedule, placement = self.tuner, self.schedule, self.shared.placement
        if message.rows is not None:
            levels = placement.levels()
            tuner.learn(message.rows if levels is None else by_site(message.rows, levels.sites), message.at)
        numel = math.ceil(count(message.spans) * (1.0 if placement.sharded else placement.share()))
        tuner.arrived(to_codec(self.shared.options.codec), numel if is_usual else 0, message)
        # Finish the round so that all parts are sent equally often, unless the new interval is far shorter.
        late = message.update is not None and message.update.before is not None and schedule.delay > 0
        parts = len(self.parts(schedule.slots())) if late else 0
        if (
            not 0 < schedule.since * parts // schedule.every < parts
            or 4 * tuner.choice.every <= schedule.every
        ):
            self.follow()

    def realign(self, codec: Codec | None) -> None:
        before = self.shared.placement.bytes_sent
        super().realign(codec)
        self.tuner.resized(_sizes(self.shared), self.shared.placement.bytes_sent - before)

    def follow(self) -> None:
        """Starts a round with the tuner's choice if that is a new one; no message may be pending."""
        choice, schedule, options = self.tuner.choice, self.schedule, self.shared.options
        if (options.codec, schedule.every, schedule.delay) == (choice.codec, choice.every, choice.delay):
            return
        if isinstance(options.codec, SPARSE) and not isinstance(choice.codec, SPARSE) and options.feedback:
            # A dense codec would apply a sparse codec's whole residual at once, which undoes progress.
            for name in self.shared.tensors:
                if (residual := options.feedback.residual(name)) is not None:
                    residual.zero_()
        self._use(choice)
        schedule.since = 0

    def _use(self, choice: Choice) -> None:
        self.shared.options.codec = choice.codec
        self.schedule.every, self.schedule.delay = choice.every, choice.delay

    def is_done(self) -> bool:
        return self.tuner.is_over

    def needs_equal_steps(self) -> bool:
        return True

    def progress(self) -> dict[str, Any]:
        schedule = self.schedule
        used = Choice(codec=to_codec(self.shared.options.codec), every=schedule.every, delay=schedule.delay)
        return super().progress() | {"learning": {**self.tuner.state_dict(), "used": as_list(used)}}

    def resume(self, progress: Mapping[str, Any]) -> None:
        super().resume(progress)
        if "learning" in progress:
            self.tuner.load_state_dict(progress["learning"])
            self.tuner.sent += self.shared.placement.copied_nbytes
            self._use(from_list(progress["learning"]["used"]))

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        state = progress["learning"]
        self.tuner.load_state_dict(state)
        self.tuner.last, self.tuner.limits_are_new = state["last"], False
        self._use(from_list(state["used"]))
        super().catch_up(progress)

    def regrouped(self, world: int) -> None:
        self.tuner.regrouped(world)
