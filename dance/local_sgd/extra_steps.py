"""`ExtraStepRounds`: a rank whose message is late trains on instead of waiting (``extra_steps``).

The schedule does not count those steps, so all ranks still send the same parts in the same order. A row of
four numbers travels beside each message. It tells the rank's pace, from which the weights of the mean follow,
and whether the rank has called `sync`.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import NamedTuple

import torch
import torch.distributed as dist

import dance.distributed as dd
from dance.codecs import Codec
from dance.distributed.devices.staging import working_device
from dance.distributed.devices.streams import keep_pace, upload
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.settings_check import gather_nbytes, has_gloo, has_nccl
from dance.distributed.groups.twins import get_twin
from dance.local_sgd.message import Message
from dance.local_sgd.rounds import Progress, Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.script_calls import DeadlockGuard, get_guard
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.sites import find_model_groups
from dance.local_sgd.vectors import Spans


class _Row(NamedTuple):
    """The numbers that a rank sends beside each message."""

    pace: float  # steps taken per counted step, over the latest round
    wants_sync: float  # 1 if the rank has called `sync`
    steps_in_round: float  # counted steps in this round
    steps: float  # counted steps in the whole run


class _StepCounts(NamedTuple):
    """The counted and the extra steps that this rank had taken when it sent a message."""

    steps: int
    extra_steps: int


def weigh_by_pace(paces: Sequence[float]) -> list[float]:
    """Returns a factor for each rank's change, with a mean of 1, so that fast ranks do not count more.

    A change grows with the steps that it holds, so it is divided by them (Wang et al. 2020, FedNova).
    """
    shares = [1.0 / pace for pace in paces]
    mean_share = sum(shares) / len(shares)
    return [share / mean_share for share in shares]


class ExtraStepRounds(Rounds):
    """Rounds in which a rank takes up to ``schedule.extra_steps`` uncounted steps for each message."""

    def __init__(self, schedule: Schedule, shared: SharedModel) -> None:
        super().__init__(schedule, shared)
        self._extra_streak = 0  # uncounted steps since the last counted one
        self._calls_when_late = 0  # the result of `_count_calls` after the latest extra step
        self._counts: deque[_StepCounts] = deque()  # at the latest messages
        self._pace = 1.0
        self._rows: torch.Tensor | None = None  # of the latest message
        self._has_gathered = False  # whether `sync` has exchanged the rows of the next message
        self._num_syncs = 0
        self._has_warned = False
        self._row_group: dist.ProcessGroup | None = None  # None until `connect`
        self._guard: DeadlockGuard | None = None

    def connect(self) -> None:
        """Moves the messages out of the script's group, where their order would differ between ranks.

        Over NCCL they stay, since two communicators that are used in different orders can deadlock too.
        """
        placement = self.shared.placement
        group, _ = get_group_and_state(placement.whole_group())
        self._row_group = group
        if placement.user_group is not None and self.shared.options.has_members:
            self._guard = get_guard(placement.user_group, group)
        elif has_gloo(group) and not (self.shared.model.device.type == "cuda" and has_nccl(group)):
            self._row_group = get_twin(group)
            self._guard = get_guard(group, self._row_group)
            if placement.sites is None:  # sites have groups of their own
                placement.group = self._row_group

    def _outside_script(self) -> AbstractContextManager[None]:
        """Returns the context of a step or a sync."""
        if self._row_group is None:  # in a copy
            self.connect()
        return nullcontext() if self._guard is None else self._guard.outside_script()

    def wait_for_senders(self) -> None:
        """Waits for the rows of the pending message. Raises ValueError if a rank cannot send its own."""
        message = self.pending
        if self._guard is None or message is None or not message.works:
            return
        row_work = message.works[0]
        if not row_work.is_completed():
            with message.cost.waits.measure(self.shared.model.device):
                self._guard.wait_until(row_work.is_completed)

    def is_late(self) -> bool:
        """Returns whether the latest step was an extra one."""
        return self._extra_streak > 0

    def step(self) -> bool:
        """Takes a counted step of `Rounds`, or an extra one if that would have to wait.

        Returns whether a round has ended.
        """
        # Wait for the GPU's previous step: to a host far ahead of its GPU every message would seem late.
        keep_pace(self.shared.model.device)
        self._check_no_other_calls()
        with self._outside_script():
            if not self._should_train_on():
                self._extra_streak = 0
                return super().step()
        self._note_step()  # records which parameters may have changed
        self._extra_streak += 1
        self.schedule.extra_steps_taken += 1
        self._calls_when_late = self._count_calls()
        return False

    def _should_train_on(self) -> bool:
        """Returns whether a message is due in this step but has not arrived, and extra steps are left."""
        message = self.pending
        if message is None or message.steps_left > 1 or self._extra_streak >= self.schedule.extra_steps:
            return False
        is_late = not all(work.is_completed() for work in message.works)
        for group in self._site_groups:  # ranks that share a model must take the same steps
            flag = torch.tensor([is_late], dtype=torch.int32, device=working_device(self.shared.model.device))
            dist.all_reduce(flag, dist.ReduceOp.MAX, group)
            is_late = bool(flag)
        return is_late

    @cached_property
    def _site_groups(self) -> list[dist.ProcessGroup]:
        """The groups of the model's DDP or sharding. Raises ValueError if their ranks form no site."""
        groups = find_model_groups(self.shared.model)
        if groups and self.shared.placement.sites is None:
            raise ValueError(
                "local_sgd: with extra_steps, ranks that train one model by DDP or sharding must form a "
                "site; make LocalSGD at all of them after wrapping the model, without hierarchical=False "
                "and members, or leave extra_steps out"
            )
        return groups

    def _count_calls(self) -> int:
        """Returns how many compressed collectives the group has started."""
        placement = self.shared.placement
        levels = placement.levels()
        _, group_state = get_group_and_state(placement.whole_group())
        if levels is None:
            return group_state.calls
        return group_state.calls + levels.state.calls  # those between sites are counted separately

    def _check_no_other_calls(self) -> None:
        """Raises ValueError if the program has started a compressed collective after an extra step."""
        if self.is_late() and self._count_calls() != self._calls_when_late:
            raise ValueError(
                "local_sgd: the group was used in an extra step, which other ranks do not take; skip "
                "collectives while local.is_late, and give several models to one LocalSGD, as a ModuleList"
            )

    def send(self, part: Spans, *, buffers: bool, delay: int = 0, codec: Codec | None = None) -> Message:
        """Starts a message, and gathers the rows with it unless `sync` has done that."""
        if self._has_gathered:
            self._has_gathered = False
            return super().send(part, buffers=buffers, delay=delay, codec=codec)
        self._measure_pace()
        gather_work = self._gather_rows(wants_sync=False)
        message = super().send(part, buffers=buffers, delay=delay, codec=codec)
        message.works = [gather_work, *message.works]
        return message

    def _measure_pace(self) -> None:
        """Sets the pace: all steps divided by the counted ones, over about the latest round."""
        schedule = self.schedule
        self._counts.append(_StepCounts(schedule.steps, schedule.extra_steps_taken))
        window_start = schedule.steps - schedule.every
        while len(self._counts) > 2 and self._counts[0].steps < window_start:
            self._counts.popleft()
        oldest_counts = self._counts[0]
        extra_steps = schedule.extra_steps_taken - oldest_counts.extra_steps
        counted_steps = max(1, schedule.steps - oldest_counts.steps)
        self._pace = 1.0 + extra_steps / counted_steps

    def _gather_rows(self, *, wants_sync: bool) -> dd.Work:
        """Starts to gather the `_Row` of every rank."""
        placement = self.shared.placement
        group, state = get_group_and_state(self._row_group)
        row = _Row(self._pace, wants_sync, self.schedule.steps_in_round, self.schedule.steps)
        numbers = upload(torch.tensor(row, dtype=torch.float64, device="cpu"), state.device)
        self._rows = numbers.new_empty(state.world, len(row))
        work = dd.all_gather_into_tensor(
            self._rows, numbers, group, async_op=True, codec="none", hierarchical=False
        )
        assert work is not None
        placement.bytes_sent += gather_nbytes(0, state.world)  # the framing; the work counts the rest
        return work

    def _read_rows(self) -> list[_Row]:
        """Returns the row of each rank; the work of `_gather_rows` must be complete."""
        assert self._rows is not None
        return [_Row(*numbers) for numbers in self._rows.tolist()]

    def on_applied(self, message: Message) -> None:
        """Sets this rank's weight in the next mean from the paces that came with ``message``."""
        if message.is_new:  # one that was restored from a snapshot has no rows
            weights = weigh_by_pace([row.pace for row in self._read_rows()])
            self.shared.weight = weights[dist.get_rank(self.shared.placement.whole_group())]

    def sync(self) -> None:
        """Takes part in the messages of ranks that still train, and ends the round once all have stopped."""
        with self._outside_script():
            self._follow_until_all_stop()
            super().sync()
        self._num_syncs += 1

    def _follow_until_all_stop(self) -> None:
        """Sends the messages that other ranks send, until all have called `sync`; takes the latest step."""
        self._extra_streak = 0
        first_step = self.schedule.steps
        rows = self._ask_for_sync()
        while not all(row.wants_sync for row in rows):
            while self._has_gathered:  # counts idle steps until the next message is sent
                super().step()
            self._warn_if_far_ahead(self.schedule.steps - first_step)
            rows = self._ask_for_sync()
        self.schedule.steps_in_round = int(max(row.steps_in_round for row in rows))
        self.schedule.steps = int(max(row.steps for row in rows))

    def _ask_for_sync(self) -> list[_Row]:
        """Tells the others that this rank wants to sync; returns their rows for the next message."""
        self.receive()
        with self.costs.waits.measure(self.shared.model.device):
            work = self._gather_rows(wants_sync=True)
            if self._guard is not None:
                self._guard.wait_until(work.is_completed)
            work.wait()
        self.shared.placement.bytes_sent += work.stats().bytes_sent
        self._has_gathered = True
        return self._read_rows()

    def _warn_if_far_ahead(self, idle_steps: int) -> None:
        """Warns once if the others have trained for more than a round since this rank called `sync`."""
        if idle_steps > self.schedule.every and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "local_sgd: this rank has stopped to average, while others train on with their data alone. "
                "With extra_steps, let your loop count only the steps after which is_late is False",
                stacklevel=1,
            )

    def sync_count(self) -> int:
        """Returns the number of completed syncs; unlike in `Rounds`, rounds may end while one waits."""
        return self._num_syncs

    def progress(self) -> Progress:
        """Adds the number of syncs, which a node that joins must take over."""
        progress = super().progress()
        progress["syncs"] = self._num_syncs
        return progress

    def resume(self, progress: Progress) -> None:
        """Continues from the `progress` in a snapshot, and measures the paces anew."""
        super().resume(progress)
        self._reset_paces()

    def catch_up(self, progress: Progress) -> None:
        """Continues from the `progress` of another node in this run."""
        super().catch_up(progress)
        self._num_syncs = progress["syncs"]

    def on_regroup(self, world: int) -> None:
        """Measures the paces anew, after nodes have left or joined."""
        self.connect()
        self._reset_paces()

    def _reset_paces(self) -> None:
        """Forgets the paces, since the ranks or their machines may be others now."""
        self._extra_streak = 0
        self._has_gathered = False
        self._counts.clear()
        self._pace = 1.0
        self.shared.weight = 1.0
