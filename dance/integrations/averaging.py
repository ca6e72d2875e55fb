"""`Averaging`: when the ranks of a trainer average their models outside of the schedule of local SGD.

They do so before they evaluate or save, with two exceptions. Weights that the program has *swapped* in, such
as a moving average, are used as they are. And in an *emergency*, after an exception or a signal, the peers
may be at other steps or gone, so a rank uses its own model.
"""

from __future__ import annotations

import atexit
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from dance.integrations import report, sharded
from dance.integrations.agreement import Meetings
from dance.local_sgd import LocalSGD
from dance.local_sgd.emergency import GRACE_S, EmergencyDetector

_MAX_LAG_S = 300.0
_MESSAGE_WAIT_S = 10.0  # beyond the lag
_SHORT_ROUNDS_IN_A_ROW = 4  # until a warning
_MAX_RATE_RATIO = 1.5  # between ranks; a step that one of them skips shifts its schedule by less


class Averaging:
    """Averages ``models`` on demand. Without any, as with compressed gradients, its methods send nothing.

    Args:
        gather: Returns a JSON value of each rank.
        after_sync: Is called after the collectives of an average.

    Attributes:
        optimizers: Those that train the models.
        moved: The states whose models have changed, at all ranks, since their latest step.
        meetings: Tells whether all ranks make a call; None with ``members``.
        is_alone: Whether Ctrl-C has ended training, or a rank has not answered a request to stop or save.
    """

    def __init__(
        self, gather: Callable[[Any], list[Any]], notices: report.Notices, after_sync: Callable[[], None]
    ) -> None:
        self._gather = gather
        self._notices = notices
        self._after_sync = after_sync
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
        self._step_times_s: deque[float] = deque(maxlen=1024)
        self._steps = 0
        self._num_syncs = 0
        self._synced_step = 0
        self._short_rounds = 0

    def __getstate__(self) -> dict[str, Any]:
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
        return local in self.moved or not local.in_sync

    def may_differ(self, local: LocalSGD) -> bool:
        """Returns whether the ranks may hold different trained weights; the same at all ranks."""
        return self._has_learned(local) or local in self._swapped

    def is_emergency(self) -> bool:
        """Returns whether the caller must not count on its peers."""
        return self.is_alone or self.emergencies.is_emergency()

    def find_swaps(self) -> list[bool]:
        """Returns for each model whether this rank has swapped weights, which no codec gets from now on."""
        return [local.has_swapped_weights() for local in self.models]

    def sync(self, call: str) -> None:
        """Leaves all ranks with the same weights, also if they are swapped; all ranks make this ``call``."""
        differing = [local for local in self.models if self.may_differ(local)]
        self._average(differing, call)
        if self.meetings is not None and self._steps > 0:
            swapped = self._compare_ranks()
            self._average([local for local in swapped if local not in differing], call)
            self._swapped.update(swapped)

    def sync_unless_emergency(self, call: str) -> None:
        if not self.is_emergency():
            self.sync(call)

    def sync_learned(self, call: str) -> None:
        """Averages the models that no rank has swapped, except in an emergency; all make this ``call``."""
        differing = [local for local in self.models if self.may_differ(local)]
        if not differing:
            return
        if self.is_emergency():
            self._tell_alone(call)
            return
        swapped = self._compare_ranks()
        self._average([local for local in differing if local not in swapped], call)

    def sync_if_all(self, call: str) -> None:
        """Runs `sync_learned` if all ranks make this ``call``, which a program may make at one rank alone."""
        swaps = dict(zip(self.models, self.find_swaps(), strict=True))
        is_needed = any(self.may_differ(local) and not swaps[local] for local in self.models)
        if is_needed and self._all_take_part(call):
            self.sync_learned(call)

    def sync_after_optimizer_eval(self) -> None:
        """Averages the weights that ``optimizer.eval()`` has swapped in, if all ranks have called it."""
        if self._all_take_part("optimizer.eval()"):
            self.sync("optimizer.eval()")

    def _all_take_part(self, call: str) -> bool:
        if self.meetings is None:
            return False
        if not self.is_emergency():
            self.check_not_late(call)
            if self.all_come(call, f"sync {self._num_syncs}"):
                return True
        self._tell_alone(call)
        return False

    def _tell_alone(self, call: str) -> None:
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

    def all_come(self, call: str, purpose: str) -> bool:
        """Returns whether all ranks make a ``call`` for this ``purpose`` after this step."""
        assert self.meetings is not None
        try:
            return self.meetings.all_come(call, f"{self._steps}/{purpose}", self._estimate_lag_s())
        except RuntimeError:  # the rank that served the store has ended
            return False

    def _estimate_lag_s(self) -> float:
        """Returns the duration of the latest round, which is the most that another rank can be behind."""
        if not self._step_times_s:
            return 0.0
        steps_per_round = max(local.every for local in self.models)
        times_s = list(self._step_times_s)[-1 - steps_per_round :]
        return min(times_s[-1] - times_s[0], _MAX_LAG_S)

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
                meetings.all_come("exit", "exit", lag_s=0.0)

    def _average(self, local_sgds: list[LocalSGD], call: str) -> None:
        if not local_sgds:
            return
        with self.emergencies.communicating():
            for local in local_sgds:
                sharded.reshard(self.models[local])
                self.forget_changes(local)
                self._num_syncs += 1
                local.sync()
        self._after_sync()
        self._warn_if_frequent(call, local_sgds[0].every)

    def _warn_if_frequent(self, call: str, every: int) -> None:
        """Warns if averages on demand keep ending rounds in their first half."""
        interval = self._steps - self._synced_step
        self._synced_step = self._steps
        if interval > every / 2:
            self._short_rounds = 0
        elif interval > 0:
            self._short_rounds += 1
        if self._short_rounds >= _SHORT_ROUNDS_IN_A_ROW:
            self._notices.warn_once(
                f"{call} makes the ranks wait for an average of the whole model after every {interval} of "
                f"the {every} steps of a round, which undoes local SGD; call it less often",
                topic="short rounds",
            )

    def _compare_ranks(self) -> list[LocalSGD]:
        """Returns the states whose weights some rank has swapped, and compares the ranks' learning rates."""
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        rate = max((float(group.get("lr") or 0.0) for group in groups), default=0.0)
        rows = self._gather({"swaps": self.find_swaps(), "rate": rate})
        self._after_sync()
        self._warn_if_rates_differ(row["rate"] for row in rows)
        return [local for index, local in enumerate(self.models) if any(row["swaps"][index] for row in rows)]

    def _warn_if_rates_differ(self, rates: Iterable[float]) -> None:
        ascending = sorted(rates)
        if ascending[-1] > _MAX_RATE_RATIO * ascending[0] > 0.0:
            self._notices.warn_once(
                f"the ranks' learning rates range from {ascending[0]:g} to {ascending[-1]:g}. If a loss sets "
                "them, use its mean over all ranks, since each has a model of its own between rounds",
                topic="rates",
            )
