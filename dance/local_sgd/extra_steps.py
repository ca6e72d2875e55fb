"""`ExtraStepRounds`: a rank whose message is late trains on instead of waiting (``extra_steps``).

The schedule does not count those steps, so all ranks still send the same parts in the same order. A row of
four numbers travels beside each message. It tells the rank's pace, from which the weights of the mean follow,
and whether the rank has called `sync`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

import dance.distributed as dd
from dance.codecs import Codec
from dance.distributed.group import group_and_state
from dance.distributed.settings_check import gather_nbytes
from dance.distributed.staging import working_device
from dance.distributed.streams import keep_pace, upload
from dance.local_sgd.checks import Checks
from dance.local_sgd.message import Message
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.sites import groups_of_model
from dance.local_sgd.vectors import Spans
from dance.local_sgd.warning import warn


class _Row(NamedTuple):
    pace: float
    """Steps taken for each counted one, over the latest round."""
    wants_sync: float
    since: float
    steps: float


def weigh_by_pace(paces: Sequence[float]) -> list[float]:
    """Returns a factor for each rank's change, with a mean of 1, so that fast ranks do not count more.

    A change grows with the steps that it holds, so it is divided by them (Wang et al. 2020, FedNova).
    """
    shares = [1.0 / pace for pace in paces]
    mean_share = sum(shares) / len(shares)
    return [share / mean_share for share in shares]


class ExtraStepRounds(Rounds):
    """Rounds in which a rank takes up to ``schedule.extra_steps`` uncounted steps for each message."""

    def __init__(self, schedule: Schedule, shared: SharedModel, checks: Checks) -> None:
        super().__init__(schedule, shared, checks)
        self._extra_streak = 0  # uncounted steps since the last counted one
        self._calls_when_late = 0
        self._counts: deque[tuple[int, int]] = deque()  # counted and extra steps at the latest messages
        self._pace = 1.0
        self._rows: torch.Tensor | None = None  # of the latest message
        self._has_gathered = False  # whether `sync` has exchanged the rows of the next message
        self._syncs = 0
        self._has_warned = False

    def is_late(self) -> bool:
        return self._extra_streak > 0

    def step(self) -> bool:
        """Takes a counted step of `Rounds`, or an extra one if that would have to wait."""
        keep_pace(self.shared.model.device)  # to a host far ahead of its GPU every message would seem late
        self._check_no_other_calls()
        if not self._should_train_on():
            self._extra_streak = 0
            return super().step()
        self._note_step()
        self._extra_streak += 1
        self.schedule.extra_taken += 1
        self._calls_when_late = self._count_calls()
        return False

    def _should_train_on(self) -> bool:
        """Returns whether a message is due in this step but has not arrived, and extra steps are left."""
        message = self.pending
        if message is None or message.steps > 1 or self._extra_streak >= self.schedule.extra_steps:
            return False
        is_late = not all(work.is_completed() for work in message.works)
        for group in self._site_groups:  # ranks that share a model must take the same steps
            flag = torch.tensor([is_late], dtype=torch.int32, device=working_device(self.shared.model.device))
            dist.all_reduce(flag, dist.ReduceOp.MAX, group)
            is_late = bool(flag)
        return is_late

    @cached_property
    def _site_groups(self) -> list[dist.ProcessGroup]:
        groups = groups_of_model(self.shared.model)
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
        calls = group_and_state(placement.whole_group())[1].calls
        return calls if levels is None else calls + levels.state.calls

    def _check_no_other_calls(self) -> None:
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
        gathering = self._gather_rows(wants_sync=False)
        message = super().send(part, buffers=buffers, delay=delay, codec=codec)
        message.works = [gathering, *message.works]
        return message

    def _measure_pace(self) -> None:
        """Sets the pace: all steps divided by the counted ones, over about the latest round."""
        schedule = self.schedule
        self._counts.append((schedule.steps, schedule.extra_taken))
        while len(self._counts) > 2 and self._counts[0][0] < schedule.steps - schedule.every:
            self._counts.popleft()
        steps_before, extra_before = self._counts[0]
        self._pace = 1.0 + (schedule.extra_taken - extra_before) / max(1, schedule.steps - steps_before)

    def _gather_rows(self, *, wants_sync: bool) -> dd.Work:
        """Starts to gather the `_Row` of every rank."""
        placement = self.shared.placement
        group, state = group_and_state(placement.whole_group())
        row = _Row(self._pace, wants_sync, self.schedule.since, self.schedule.steps)
        numbers = upload(torch.tensor(row, dtype=torch.float64, device="cpu"), state.device)
        self._rows = numbers.new_empty(state.world, len(row))
        work = dd.all_gather_into_tensor(
            self._rows, numbers, group, async_op=True, codec="none", hierarchical=False
        )
        assert work is not None
        placement.bytes_sent += gather_nbytes(0, state.world)  # the framing; the work counts the rest
        return work

    def _read_rows(self) -> list[_Row]:
        assert self._rows is not None
        return [_Row(*numbers) for numbers in self._rows.tolist()]

    def arrived(self, message: Message, *, is_usual: bool) -> None:
        """Sets this rank's weight in the next mean from the paces that came with ``message``."""
        if message.is_new:
            weights = weigh_by_pace([row.pace for row in self._read_rows()])
            self.shared.weight = weights[dist.get_rank(self.shared.placement.whole_group())]

    def sync(self) -> None:
        """Takes part in the messages of ranks that still train, and ends the round once all have stopped."""
        self._extra_streak = 0
        first_step = self.schedule.steps
        rows = self._ask_for_sync()
        while not all(row.wants_sync for row in rows):
            while self._has_gathered:  # counts idle steps until the next message is sent
                super().step()
            self._warn_if_far_ahead(self.schedule.steps - first_step)
            rows = self._ask_for_sync()
        self.schedule.since = int(max(row.since for row in rows))
        self.schedule.steps = int(max(row.steps for row in rows))
        super().sync()
        self._syncs += 1

    def _ask_for_sync(self) -> list[_Row]:
        """Tells the others that this rank wants to sync; returns their rows for the next message."""
        self.receive()
        with self.costs.waits.measure(self.shared.model.device):
            work = self._gather_rows(wants_sync=True)
            work.wait()
        self.shared.placement.bytes_sent += work.stats().bytes_sent
        self._has_gathered = True
        return self._read_rows()

    def _warn_if_far_ahead(self, idle_steps: int) -> None:
        if idle_steps > self.schedule.every and not self._has_warned:
            self._has_warned = True
            warn(
                "this rank has stopped to average, while others train on with their data alone. With "
                "extra_steps, let your loop count only the steps after which is_late is False"
            )

    def sync_count(self) -> int:
        return self._syncs

    def progress(self) -> dict[str, Any]:
        return super().progress() | {"steps": self.schedule.steps, "syncs": self._syncs}

    def resume(self, progress: Mapping[str, Any]) -> None:
        super().resume(progress)
        self._start_anew()

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        super().catch_up(progress)
        self.schedule.steps = progress["steps"]
        self._syncs = progress["syncs"]

    def regrouped(self, world: int) -> None:
        self._start_anew()

    def _start_anew(self) -> None:
        """Forgets the paces, since the ranks or their machines may be others now."""
        self._extra_streak = 0
        self._has_gathered = False
        self._counts.clear()
        self._pace = 1.0
        self.shared.weight = 1.0
