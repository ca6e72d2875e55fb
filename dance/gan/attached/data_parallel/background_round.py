"""A round of averaging that runs in a thread, while the script takes extra steps instead of waiting.

The thread averages the shared state, so the networks themselves can train on. When the round has ended, the
change from the extra steps is added on top of the average.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from dance.distributed.pcie import are_finite
from dance.gan.attached.base import weights
from dance.gan.attached.data_parallel.averager import Averager


class BackgroundRound:
    """Starts to average the shared state of ``averager``, and remembers the networks as they are now."""

    def __init__(self, averager: Averager) -> None:
        self.extra_steps = 0
        """The number of batches that the script has begun during this round."""
        self._averager = averager
        device = averager.shared_state.vector.device
        self._start_weights = weights.flatten(averager.models.trained_parameters(), device)
        self._start_statistics = weights.flatten(averager.get_statistics(), device)
        self.future = averager.start_round()

    def wait(self) -> None:
        """Blocks until the round has ended, and raises its error if it has failed."""
        self._averager.wait_for_round(self.future)

    @contextmanager
    def keep_extra_progress(self) -> Iterator[None]:
        """Carries the change from the extra steps over a block that writes the average into the networks."""
        averager = self._averager
        parameters = averager.models.trained_parameters()
        weight_change = weights.compute_change(parameters, self._start_weights)
        statistics_change = weights.compute_change(averager.get_statistics(), self._start_statistics)
        yield
        if are_finite([weight_change, statistics_change]):
            # Running statistics stay at the average: with their change added, a variance could be negative.
            weights.assign(parameters, averager.shared_state.vector + weight_change)
        else:
            weights.reset_after_nan(averager.models, averager.rank)
