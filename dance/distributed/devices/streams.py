"""GPU work that overlaps with compute: a group's side stream, and non-blocking transfers and timers."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise

import torch

from dance.errors import UnavailableError

_PACE: dict[torch.device, torch.cuda.Event] = {}  # the event of the latest call of `keep_pace`


def record_event(device: torch.device, *, timed: bool = False) -> torch.cuda.Event:
    """Returns an event recorded after all work enqueued in the current stream of ``device``."""
    # Without `blocking`, a thread that waits for it would spin on a core.
    event = torch.cuda.Event(enable_timing=timed, blocking=True)  # type: ignore[no-untyped-call]
    event.record(torch.cuda.current_stream(device))
    return event


def is_capturing(device: torch.device) -> bool:
    """Returns whether ``device`` is a GPU, and the current stream is being captured into a CUDA graph."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def refuse_capture(device: torch.device) -> None:
    """Raises UnavailableError during a capture, before a wait or a query of an event would invalidate it."""
    if is_capturing(device):
        raise UnavailableError(
            "dance's communication cannot be captured in a CUDA graph, because the host takes part in every "
            "call; make this call outside of torch.cuda.graph, or capture torch.distributed's own"
        )


def wait_for_event(event: torch.cuda.Event | None) -> None:
    """Returns when the GPU has passed ``event``."""
    if event is not None and not event.query():  # type: ignore[no-untyped-call]
        event.synchronize()


def keep_pace(device: torch.device) -> None:
    """Waits until ``device``, if it is a GPU, has finished the work enqueued before the previous call."""
    if device.type == "cuda":
        refuse_capture(device)
        wait_for_event(_PACE.get(device))
        _PACE[device] = record_event(device)


def upload(values: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Returns a CPU tensor on ``device``; unlike `torch.Tensor.to` it does not wait for the stream."""
    if device.type != "cuda":
        return values.to(device)
    pinned = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
    return pinned.copy_(values).to(device, non_blocking=True)


def start_download(values: torch.Tensor) -> torch.Tensor:
    """Enqueues a copy of a CUDA tensor to pinned memory, and returns that; read it after an event."""
    pinned = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
    return pinned.copy_(values, non_blocking=True)


@contextmanager
def use_stream(stream: torch.cuda.Stream) -> Iterator[None]:
    """Makes ``stream`` and its GPU current. A new thread would otherwise take half a gigabyte of GPU 0."""
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        yield


class Download:
    """An asynchronous copy of a small tensor to the host, in the current stream."""

    def __init__(self, values: torch.Tensor) -> None:
        self._values = values
        self._event = None
        if values.is_cuda:
            self._values = start_download(values)
            self._event = record_event(values.device)

    def wait(self) -> torch.Tensor:
        """Returns the tensor on the CPU; waits only if it has not arrived yet."""
        wait_for_event(self._event)
        return self._values


class Stopwatch:
    """Times the stages of a call from now on: on a GPU by events, which exclude work queued earlier."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._events: list[torch.cuda.Event] = []
        self._times_s: list[float] = []
        self.lap()

    def lap(self) -> None:
        """Ends a stage."""
        if self._device.type == "cuda":
            self._events.append(record_event(self._device, timed=True))
        else:
            self._times_s.append(time.monotonic())

    def wait(self) -> None:
        """Returns when a GPU has passed the last stage."""
        wait_for_event(self._events[-1] if self._events else None)

    def seconds(self) -> list[float]:
        """Returns the durations of the stages; a GPU must have passed the last one."""
        if self._device.type == "cuda":
            return [start.elapsed_time(end) / 1e3 for start, end in pairwise(self._events)]
        return [end - start for start, end in pairwise(self._times_s)]


class Enqueued:
    """The work enqueued so far in the current stream of ``device``.

    ``held`` is kept alive until that is done or another stream waits for it. Otherwise torch could reuse its
    memory too early; `torch.Tensor.record_stream` would keep it for as long as the host is ahead.
    """

    def __init__(self, device: torch.device, held: object) -> None:
        self._stream = torch.cuda.current_stream(device)
        self._event = record_event(device)
        self._held = held
        self.callbacks: deque[Callable[[], None]] = deque()
        """Called in order by `synchronize`."""

    def wait(self, stream: torch.cuda.Stream) -> None:
        """Makes ``stream`` wait, as an event does."""
        if stream != self._stream:
            self._event.wait(stream)
            self._held = None

    def query(self) -> bool:
        """Returns whether the GPU is done with it."""
        return bool(self._event.query())  # type: ignore[no-untyped-call]

    def synchronize(self) -> None:
        """Waits until the GPU is done with it, and calls the callbacks."""
        wait_for_event(self._event)
        self._held = None
        while self.callbacks:
            self.callbacks.popleft()()


class SideStream:
    """The stream in which a group's calls run, one for each GPU, and the calls in flight there."""

    def __init__(self) -> None:
        self._streams: dict[torch.device, torch.cuda.Stream] = {}
        self._underway: deque[Enqueued] = deque()

    @contextmanager
    def run_after_current(self, device: torch.device) -> Iterator[None]:
        """Enqueues its block in the stream of ``device``, after all work in the current stream."""
        refuse_capture(device)
        self.collect()
        stream = self.get_stream(device)
        stream.wait_stream(torch.cuda.current_stream(device))
        with use_stream(stream):
            yield

    @contextmanager
    def run_to_completion(self, device: torch.device) -> Iterator[None]:
        """Enqueues its block in the stream of ``device``, after nothing else, and waits until it is done."""
        with use_stream(self.get_stream(device)):
            try:
                yield
            finally:
                wait_for_event(record_event(device))

    def get_stream(self, device: torch.device) -> torch.cuda.Stream:
        if device not in self._streams:
            # A high priority, because the network waits for its short kernels.
            self._streams[device] = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        return self._streams[device]

    def mark_end(self, device: torch.device, held: object) -> Enqueued:
        """Returns a marker of the end of a call, which `collect` completes unless it is awaited first."""
        enqueued = Enqueued(device, held)
        self._underway.append(enqueued)
        return enqueued

    def collect(self) -> None:
        """Completes the calls that the GPU is done with; does not wait."""
        while self._underway and self._underway[0].query():
            self._underway.popleft().synchronize()
