"""A round of averaging that runs in a thread, while the script takes extra steps instead of waiting.

The thread averages a flat copy of the weights (the shared state), so the networks themselves can train on.
When the round has ended, the change from the extra steps is added on top of the average.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext

import torch

from dance.distributed.pcie import are_finite
from dance.distributed.streams import use_stream
from dance.gan.attached import weights
from dance.gan.attached.averager import RESIDUAL_WARNING, Averager


class BackgroundRound:
    """Starts to average the shared state of ``averager``, and remembers the networks as they are now."""

    def __init__(self, averager: Averager) -> None:
        self.extra_steps = 0
        """The number of batches that the script has begun during this round."""
        self._averager = averager
        device = averager.shared_state.weights.device
        self._start_weights = weights.flatten(averager.models.trained_parameters(), device)
        self._start_statistics = weights.flatten(averager.get_statistics(), device)
        # `sync` warns if compression leaves a part of the change unsent, but the next round sends that.
        # The filter is permanent, because `warnings.catch_warnings` is not thread-safe.
        warnings.filterwarnings("ignore", RESIDUAL_WARNING, module=__name__)
        self.future = _run_in_thread(averager.local_sgd.sync, device)

    def wait(self) -> None:
        """Blocks until the round has ended, and raises its error if it has failed."""
        with self._averager.record_round():  # notes the wait, and the round's codec and ranks
            self.future.result()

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
            weights.assign(parameters, averager.shared_state.weights.data + weight_change)
        else:
            weights.reset_after_nan(averager.models, averager.rank)


def _run_in_thread(action: Callable[[], None], device: torch.device) -> Future[None]:
    """Starts ``action`` in a new thread, on the caller's CUDA stream of ``device``.

    Unlike the thread of an executor, this one does not keep a failed script from ending.
    """
    future: Future[None] = Future()
    stream_context = use_stream(torch.cuda.current_stream(device)) if device.type == "cuda" else nullcontext()

    def run() -> None:
        try:
            with stream_context:
                action()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="dance-gan-round", daemon=True).start()
    return future
