"""Shows compressed calls in torch's profiler, from their start until another thread ends them."""

from __future__ import annotations

import torch
from torch.autograd import profiler


def is_profiling() -> bool:
    return profiler._is_profiler_enabled


def begin_event(name: str) -> torch.futures.Future[None]:
    """Begins an event of the profiler, which ends when the returned future is given a result."""
    end: torch.futures.Future[None] = torch.futures.Future()
    with profiler.record_function(name) as event:
        event._call_end_callbacks_on_future(end)
    return end
