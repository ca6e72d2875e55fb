"""`Averaging`: when the ranks of a trainer average their models outside of the schedule of local SGD.

They do so before they evaluate or save, with two exceptions. Swapped weights are used as they are. And in an
emergency a rank uses its own model.

The argument ``call`` names a call of the program, such as "save_model", for notices.
"""

from __future__ import annotations

import atexit
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import torch
import torch.distributed as dist

from dance.integrations import report, sharded
from dance.integrations.agreement import Meetings
from dance.local_sgd import LocalSGD
from dance.local_sgd.emergency import GRACE_S, EmergencyDetector

_MAX_LAG_S = 300.0
_MESSAGE_WAIT_S = 10.0  # beyond the lag
_MAX_STEP_TIMES = 1024


class Averaging:
    """Averages ``models`` on demand. Without any, as with compressed gradients, its methods send nothing.

    Args:
        gather: Returns a JSON value of each rank.

    Attributes:
        optimizers: Those that train the models.
        moved: The states whose models have changed, at all ranks, since their latest step.
        meetings: Tells whether all ranks make a call; None with ``members``.
        is_alone: Whether Ctrl-C has ended training, or a rank has not answered a request to stop or save.
    """

    def __init__(self, gather: Callable[[list[bool]], list[list[bool]]], notices: report.Notices) -> None:
        self._gather = gather
        self._notices = notices
        self.clear()

    def clear(self) -> None:
        """Forgets all models."""
        self.models: dict[LocalSGD, torch.nn.Module] = {}
        self.optimizers: list[torch.optim.Optimizer] = []
        self.moved: set[LocalSGD] = set()
        self.meetings: Meetings | None = None
        self.is_alone = False
        self.emergencies = EmergencyDetector()
        self._swapped: set[LocalSGD] = set()  # averaged with swapped weights, which may be swapped back
        self._step_times_s: deque[float] = deque(maxlen=_MAX_STEP_TIMES)
        self._steps = 0
        self._num_syncs = 0

    def __getstate__(self) -> dict[str, object]:
        """Leaves out the meetings, whose store cannot be pickled."""
        return vars(self) | {"meetings": None}

    def count_step(self) -> None:
        """Counts a step that all ranks take."""
        self._steps += 1
        self._step_times_s.append(time.monotonic())

    def forget_changes(self, local: LocalSGD) -> None:
        """Notes that a step or a checkpoint now accounts for all changes to the model of ``local``."""
        self.moved.discard(local)
        self._swapped.discard(local)

    @property
    def in_sync(self) -> bool:
        """Whether all that the ranks have learned is averaged; the same at all ranks."""
        return not any(self._has_learned(local) for local in self.models)

    def _has_learned(self, local: LocalSGD) -> bool:
        """Returns whether the model of ``local`` was trained since it was last averaged."""
        return local in self.moved or not local.in_sync

    def may_differ(self, local: LocalSGD) -> bool:
        """Returns whether the ranks may hold different trained weights; the same at all ranks."""
        return self._has_learned(local) or local in self._swapped

    def is_emergency(self) -> bool:
        """Returns whether the caller must not count on its peers."""
        return self.is_alone or self.emergencies.is_emergency()

    def find_swaps(self) -> list[bool]:
        """Returns for each model whether this rank has swapped its weights.

        The call also makes `LocalSGD` note the swap, so that such weights are averaged uncompressed.
        """
        return [local.has_swapped_weights() for local in self.models]

    def sync(self) -> None:
        """Leaves all ranks with the same weights, also if they are swapped; all ranks call it."""
        unequal_sgds = [local for local in self.models if self.may_differ(local)]
        self._average(unequal_sgds)
        if self.meetings is not None and self._steps > 0:
            swapped_sgds = self._gather_swaps()
            self._average([local for local in swapped_sgds if local not in unequal_sgds])
            self._swapped.update(swapped_sgds)

    def sync_unless_emergency(self) -> None:
        """Runs `sync`, unless the other ranks may be at other steps or gone."""
        if not self.is_emergency():
            self.sync()

    def sync_learned(self, call: str) -> None:
        """Averages the models that no rank has swapped, except in an emergency; all make this ``call``."""
        unequal_sgds = [local for local in self.models if self.may_differ(local)]
        if not unequal_sgds:
            return
        if self.is_emergency():
            self._report_lone_call(call)
            return
        swapped_sgds = self._gather_swaps()
        self._average([local for local in unequal_sgds if local not in swapped_sgds])

    def sync_if_all(self, call: str) -> None:
        """Runs `sync_learned` if all ranks make this ``call``, which a program may make at one rank alone."""
        swaps = dict(zip(self.models, self.find_swaps(), strict=True))
        is_needed = any(self.may_differ(local) and not swaps[local] for local in self.models)
        if is_needed and self._all_take_part(call):
            self.sync_learned(call)

    def sync_after_optimizer_eval(self) -> None:
        """Averages the weights that ``optimizer.eval()`` has swapped in, if all ranks have called it."""
        if self._all_take_part("optimizer.eval()"):
            self.sync()

    def _all_take_part(self, call: str) -> bool:
        """Returns whether all ranks make this ``call`` now, and says so if not; False with members."""
        if self.meetings is None:
            return False
        if not self.is_emergency():
            self.check_not_late(call)
            if self.all_ranks_arrive(call, f"sync {self._num_syncs}"):
                return True
        self._report_lone_call(call)
        return False

    def _report_lone_call(self, call: str) -> None:
        """Says, once per ``call``, that it uses this rank's model instead of the average."""
        if self._notices.is_first(call):
            report.say(
                f"not all ranks take part in {call}, so it uses the model of rank {dist.get_rank()}, which "
                "lacks what the others have learned in this round"
            )

    def check_not_late(self, call: str) -> None:
        """Raises ValueError if a ``call`` that needs all ranks follows an extra step."""
        if any(local.is_late for local in self.models):
            raise ValueError(
                f"attach: {call} needs all ranks, but this one is taking extra steps; skip it, and count no "
                "step, while the attachment's is_late is True, or leave extra_steps out"
            )

    def all_ranks_arrive(self, call: str, purpose: str) -> bool:
        """Returns whether all ranks make a ``call`` for this ``purpose`` after this step.

        It waits for slower ranks for a limited time, and uses the store instead of a collective.
        """
        assert self.meetings is not None
        try:
            return self.meetings.all_ranks_arrive(call, f"{self._steps}/{purpose}", self._estimate_lag_s())
        except RuntimeError:  # the rank that served the store has ended
            return False

    def _estimate_lag_s(self) -> float:
        """Returns the duration of the latest round, which is the most that another rank can be behind."""
        if not self._step_times_s:
            return 0.0
        steps_per_round = max(local.every for local in self.models)
        first_index = max(0, len(self._step_times_s) - 1 - steps_per_round)
        round_s = self._step_times_s[-1] - self._step_times_s[first_index]
        return min(round_s, _MAX_LAG_S)

    def message_timeout_s(self) -> float | None:
        """Returns how long a checkpoint waits for a delayed message; None with members, who regroup."""
        if self.is_emergency():
            return GRACE_S
        if self.meetings is None:
            return None
        return self._estimate_lag_s() + _MESSAGE_WAIT_S

    def linger_at_exit(self) -> None:
        """Gives the other ranks a few seconds to save before this one ends and a launcher kills them."""
        meetings = self.meetings
        if meetings is None:
            return

        @atexit.register
        def linger() -> None:
            with suppress(RuntimeError):  # the store is gone
                meetings.all_ranks_arrive("exit", "exit", lag_s=0.0)

    def _average(self, local_sgds: list[LocalSGD]) -> None:
        """Averages the models of ``local_sgds`` now; all ranks call it with the same ones."""
        if not local_sgds:
            return
        # If this block fails at this rank alone, later calls count as an emergency.
        with self.emergencies.communicating():
            for local in local_sgds:
                sharded.reshard(self.models[local])  # under FSDP, returns from whole parameters to shards
                self.forget_changes(local)
                self._num_syncs += 1
                local.sync()

    def _gather_swaps(self) -> list[LocalSGD]:
        """Returns the states whose weights some rank has swapped."""
        swaps_by_model = zip(*self._gather(self.find_swaps()), strict=True)
        return [local for local, swaps in zip(self.models, swaps_by_model, strict=True) if any(swaps)]
