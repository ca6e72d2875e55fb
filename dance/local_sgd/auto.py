"""`TunedRounds`: rounds that feed a `Tuner` with measurements and follow its choices (``every="auto"``).

Each rank's measurements form a row, and the rows of all ranks are gathered beside some messages. A row
includes a few sums of the rank's update, from which the tuner estimates how far the ranks diverge.

The ranks of a site divide a message among them, so bytes are counted for the busiest rank.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from functools import partial

import torch

import dance.distributed as dd
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.sparse import SPARSE
from dance.codecs.speed import CodecSpeeds
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.streams import keep_pace
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.settings_check import gather_nbytes
from dance.local_sgd.choice import Choice
from dance.local_sgd.limits import Limits
from dance.local_sgd.message import Message
from dance.local_sgd.rounds import Progress, Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.tuner import SKETCH_NUMEL, Tuner, average_sketches_by_site
from dance.local_sgd.tuner_state import load_choice, save_choice
from dance.local_sgd.vectors import Spans, count_elements, sample, view_spans

_FAR_SHORTER = 4  # an interval that is this many times shorter applies before the round has ended


def make_tuner(shared: SharedModel, codecs: Sequence[Codec], delay: int | None, limits: Limits) -> Tuner:
    """Returns a tuner that chooses among ``codecs``, and the delay if that is None; all ranks call it."""
    placement = shared.placement
    bytes_sent = placement.bytes_sent
    # All ranks must charge the same bytes to the budget. In a run that nodes may join (``members``), a new
    # node gets that count from the others instead.
    if limits.nbytes is not None and not shared.options.has_members:
        bytes_sent = int(placement.max_over_ranks(bytes_sent))
    speed_of = partial(CodecSpeeds().of, feedback=True, device=str(_find_coding_device(shared)))
    return Tuner(
        _count_sent_elements(shared),
        placement.num_senders(),
        codecs,
        delay,
        limits,
        time.time,
        speed_of=speed_of,
        sent=bytes_sent,
    )


def _find_coding_device(shared: SharedModel) -> torch.device:
    """Returns the device on which this rank encodes its messages."""
    placement = shared.placement
    _, group_state = get_group_and_state(placement.whole_group())
    device, over_gloo = group_state.choose_backend(shared.model.device)
    adds_within_site = placement.sites is not None and not placement.sharded  # over gloo, on the host
    if over_gloo and not adds_within_site:
        return coding_device(shared.model.device)  # the model's GPU, if this build has kernels for it
    return device


def _count_sent_elements(shared: SharedModel) -> list[int]:
    """Returns the elements of each parameter that the busiest rank sends."""
    share = shared.placement.sent_fraction()
    return [math.ceil(stop * share) for _, stop in shared.spans().values()]


class TunedRounds(Rounds):
    """Rounds whose codec, interval and delay are chosen by ``tuner``."""

    def __init__(self, schedule: Schedule, shared: SharedModel, tuner: Tuner) -> None:
        super().__init__(schedule, shared)
        self.warns_of_waiting = False  # the tuner has weighed the waits
        self.tuner = tuner

    def step(self) -> bool:
        """Takes a step of `Rounds`; the tuner times the training between two of them."""
        # Wait until a GPU has finished the previous step, or the clock would measure only kernel launches.
        keep_pace(self.shared.model.device)
        self.tuner.count_step()
        if self.tuner.limits_are_new:  # a snapshot was loaded
            self.receive()  # applies a pending message
            self.tuner.agree_on_limits(self.shared.placement.max_over_ranks)
            self.apply_choice()
        has_round_ended = super().step()
        self.tuner.start_step_timer()
        return has_round_ended

    def average(self, codec: Codec | None = None) -> None:
        """Averages the whole model, and restarts the timer of the next training step."""
        super().average(codec)
        self.tuner.start_step_timer()  # a sync does not count as training

    def send(self, part: Spans, *, buffers: bool, delay: int = 0, codec: Codec | None = None) -> Message:
        """Starts a message, and gathers the ranks' measurements with it when they are due."""
        if not part or not self.tuner.wants_row():
            return super().send(part, buffers=buffers, delay=delay, codec=codec)
        group, group_state = get_group_and_state(self.shared.placement.whole_group())
        world = group.size()
        row = self.tuner.make_row(self._sample_change(part)).to(group_state.device)
        rows = row.new_empty(world, len(row))
        gather_work = dd.all_gather_into_tensor(rows, row, group, async_op=True, hierarchical=False)
        assert gather_work is not None
        message = super().send(part, buffers=buffers, delay=delay, codec=codec)
        message.works = [gather_work, *message.works]
        message.rows = rows
        message.rows_step = self.tuner.steps
        message.cost.bytes_sent += gather_nbytes(0, world)  # only the overhead; the work counts the rows
        return message

    def _sample_change(self, part: Spans) -> torch.Tensor:
        """Returns some elements of the start minus this rank's weights in ``part``, on the CPU."""
        shared = self.shared
        # Use this rank's shards, without parameters whose shape or device has changed since the start.
        spans = shared.select_fitting(shared.to_shard_spans(part))
        start = sample(shared.start.pieces(spans), SKETCH_NUMEL)
        weights = sample(view_spans(shared.model.weights(), spans), SKETCH_NUMEL)
        return (start - weights).nan_to_num(0.0, 0.0, 0.0).cpu()

    def on_applied(self, message: Message) -> None:
        """Measures a completed message, and switches to the best choice when the round allows it."""
        placement = self.shared.placement
        rows = message.rows
        if rows is not None and self.tuner.fits(rows):  # those of a snapshot may be of other codecs
            levels = placement.levels()  # None unless the ranks are grouped into sites
            if levels is not None:
                rows = average_sketches_by_site(rows, levels.sites)
            self.tuner.merge_rows(rows, message.rows_step, is_sharded=placement.sharded)
        # A message in another codec is not timed; the tuner only counts its bytes.
        numel = count_elements(message.update.spans) if message.flush_codec is None else 0
        if not placement.sharded:
            numel = math.ceil(numel * placement.sent_fraction())
        codec = to_codec(self.shared.options.codec)
        self.tuner.measure_message(codec, numel, message.cost, placement.link().read())
        # Finish the round so that all parts are sent equally often, unless the new interval is far shorter.
        is_far_shorter = _FAR_SHORTER * self.tuner.choice.every <= self.schedule.every
        if is_far_shorter or not self._is_between_parts(message):
            self.apply_choice()

    def _is_between_parts(self, message: Message) -> bool:
        """Returns whether ``message`` was delayed, and this round has sent some parts but not all."""
        schedule = self.schedule
        if not message.is_delayed or not schedule.delay:
            return False
        num_parts = len(self.parts(schedule.num_slots()))
        num_sent = schedule.steps_in_round * num_parts // schedule.every
        return 0 < num_sent < num_parts

    def realign(self, codec: Codec | None) -> None:
        """Makes the ranks agree on a changed model, and tells the tuner its new sizes."""
        bytes_before = self.shared.placement.bytes_sent
        super().realign(codec)
        self.tuner.on_resize(
            _count_sent_elements(self.shared), self.shared.placement.bytes_sent - bytes_before
        )

    def apply_choice(self) -> None:
        """Starts a round with the tuner's choice if that is a new one; no message may be pending."""
        choice = self.tuner.choice
        schedule = self.schedule
        options = self.shared.options
        if (options.codec, schedule.every, schedule.delay) == (choice.codec, choice.every, choice.delay):
            return
        if isinstance(options.codec, SPARSE) and not isinstance(choice.codec, SPARSE):
            # A dense codec would apply a sparse codec's whole residual at once, which undoes progress.
            self._zero_residuals()
        self._set_choice(choice)
        schedule.steps_in_round = 0

    def _zero_residuals(self) -> None:
        """Drops the encoding errors that earlier messages have left."""
        feedback = self.shared.options.feedback
        if not feedback:
            return
        for name in self.shared.tensors:
            residual = feedback.residual(name)
            if residual is not None:
                residual.zero_()

    def _set_choice(self, choice: Choice) -> None:
        """Sets the codec, the interval and the delay of the following messages."""
        self.shared.options.codec = choice.codec
        self.schedule.every = choice.every
        self.schedule.delay = choice.delay

    def is_done(self) -> bool:
        """Returns whether the run has reached its deadline or its number of steps."""
        return self.tuner.is_over

    def needs_equal_steps(self) -> bool:
        """Returns True, because the tuner's choices depend on the step count."""
        return True

    def progress(self) -> Progress:
        """Adds the state of the tuner, and the choice in use, which may be older than its latest."""
        codec = to_codec(self.shared.options.codec)
        choice_in_use = Choice(codec=codec, every=self.schedule.every, delay=self.schedule.delay)
        tuner_state = self.tuner.state_dict()
        tuner_state["used"] = save_choice(choice_in_use)
        progress = super().progress()
        progress["learning"] = tuner_state
        return progress

    def resume(self, progress: Progress) -> None:
        """Continues from the `progress` in a snapshot, which has no tuner if its interval was fixed."""
        super().resume(progress)
        tuner_state = progress.get("learning")
        if tuner_state is not None:
            self.tuner.load_state_dict(tuner_state)
            self.tuner.sent += self.shared.placement.copied_nbytes  # the restart has copied the model again
            self._set_choice(load_choice(tuner_state["used"]))

    def catch_up(self, progress: Progress) -> None:
        """Continues from the `progress` of another node, including the last step that it has agreed on."""
        super().catch_up(progress)
        self.tuner.last = progress["learning"]["last"]
        self.tuner.limits_are_new = False

    def on_regroup(self, world: int) -> None:
        """Tells the tuner the new number of ranks, after nodes have left or joined."""
        self.tuner.on_regroup(world)
