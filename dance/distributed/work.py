"""`Work`, the handle of an asynchronous collective."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Protocol

import torch

from dance.codecs import Codec
from dance.distributed.devices.streams import Enqueued
from dance.distributed.engine.call_stats import CallStats
from dance.errors import DanceError, PeerError


class Waitable(Protocol):
    """A `Work`, of dance or torch, or a future."""

    def wait(self) -> object: ...


class Pending(Waitable, Protocol):
    """A `Work`, of dance or torch."""

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]: ...


class WaitTimeoutError(TimeoutError, RuntimeError):
    """`Work.wait` has timed out. It is a RuntimeError too, as in torch."""


class Work:
    """Handle of a collective, like torch's: call `wait` before using its tensors."""

    def __init__(self, stats: CallStats, tensors: Sequence[torch.Tensor]) -> None:
        self._stats = stats
        self._tensors = list(tensors)
        self._is_done = False  # and the callbacks of the future have run
        self._finishing_thread: int | None = None  # which runs those callbacks
        self._running = threading.Lock()  # held until then; an Event takes many times as long
        self._running.acquire()
        self._error: BaseException | None = None
        self._lock = threading.Lock()
        self._future: torch.futures.Future[list[torch.Tensor]] | None = None
        # It completes when the results are ready on the GPU; an `Enqueued` is used like an event.
        self._event: torch.cuda.Event | Enqueued | None = None
        self.check: Callable[[], object] | None = None  # waits for the GPU, and raises errors found there
        self.codecs: Sequence[tuple[Sequence[str | None], Codec]] = ()  # keys and their codec

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Waits until the collective is done and returns True; raises its error if it failed.

        After ``timeout`` it raises TimeoutError, but the collective continues. Without one the group's
        timeout applies. For CUDA tensors the current stream waits; the host only for ``nonfinite="raise"``.
        """
        timeout_s = timeout.total_seconds() if timeout else None  # as in torch, zero means none
        if not self._has_ended() and not self._wait_until_done(timeout_s):
            collective = self._stats.collective
            raise WaitTimeoutError(f"{collective}: not done within {timeout}; wait again, or longer")
        self._make_stream_wait()
        if (error := self._find_error()) is not None:
            raise copy_error(error)
        return True

    def _has_ended(self) -> bool:
        """Returns whether it is done; already True in the future's callbacks, which may call `wait`."""
        return self._is_done or self._finishing_thread == threading.get_ident()

    def _wait_until_done(self, timeout_s: float | None) -> bool:
        if not self._running.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s)):
            return False
        self._running.release()  # for other threads that wait
        return True

    def _find_error(self) -> BaseException | None:
        """Returns the error of a collective that is done or enqueued, if it has one."""
        if self.check is not None:
            try:
                self.check()
            except DanceError as error:
                _forget_frames(error)
                self._error = self._error or error
            self.check = None
        return self._error

    def _make_stream_wait(self) -> None:
        """Makes the current stream of the tensors' GPU wait for the results."""
        if self._event is not None:
            self._event.wait(torch.cuda.current_stream(self._tensors[0].device))

    def is_completed(self) -> bool:
        """Returns whether the collective is done or has failed."""
        return self._has_ended() and (self._event is None or self._event.query())

    def is_success(self) -> bool:
        """Returns whether the collective has not failed so far."""
        return self.exception() is None

    def result(self) -> list[torch.Tensor]:
        """Returns the result tensors. Raises RuntimeError before the collective is done."""
        if self._finishing_thread is None:  # the future wakes its waiters before its callbacks have run
            raise RuntimeError(
                f"{self._stats.collective}: result() needs a completed Work; call wait() first"
            )
        return list(self._tensors)

    def synchronize(self) -> None:
        """Makes the current CUDA stream wait for a collective that is done or enqueued."""
        self._make_stream_wait()

    def exception(self) -> BaseException | None:
        """Returns the error of the collective, or None."""
        return self._find_error() if self.is_completed() else self._error

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """Returns a future of the list of result tensors; always the same one."""
        with self._lock:
            # `finish` completes only a future that exists by then.
            has_missed_finish = self._future is None and self._finishing_thread is not None
            if self._future is None:
                devices: list[Any] = sorted(
                    {tensor.device.index for tensor in self._tensors if tensor.is_cuda}
                )
                self._future = torch.futures.Future(devices=devices or None)
            future = self._future
        if has_missed_finish:
            self._complete_future(future)
        return future

    def stats(self) -> CallStats:
        """Returns the statistics of the call, complete when it is done."""
        return self._stats

    def finish(self, error: BaseException | None, event: torch.cuda.Event | Enqueued | None = None) -> None:
        """Marks the collective as done, or failed with ``error``; called by the code that executes it."""
        if isinstance(error, PeerError):  # other errors may be bugs, which need their traceback
            _forget_frames(error)
        with self._lock:
            self._error = error
            self._event = event
            self._finishing_thread = threading.get_ident()
            future = self._future
        try:
            if future is not None:
                self._complete_future(future)
        finally:
            self._is_done = True
            self._running.release()

    def _complete_future(self, future: torch.futures.Future[list[torch.Tensor]]) -> None:
        if self._find_error() is not None:
            # This is `set_exception`, except that a copy is raised. A traceback on the stored error would
            # form a reference cycle through C++, where the garbage collector cannot find it.
            torch._C.Future._set_unwrap_func(future, _raise_copy)
            future.set_result(self._error)  # type: ignore[arg-type]
            return
        self._make_stream_wait()  # the future records an event of that stream
        future.set_result(self._tensors)


def call_when_done(pending: Pending, callback: Callable[[Waitable], None]) -> None:
    """Passes ``callback`` something to wait for: when that is done, or at once if it has no future."""
    try:
        future = pending.get_future()
    except RuntimeError:  # gloo's reduce_scatter
        callback(pending)
    else:
        future.add_done_callback(callback)


def copy_error(error: BaseException) -> BaseException:
    """Returns a copy of a stored error, to be raised in its place.

    The traceback of a raised error refers to its frames, and these to the process group. Storing it would
    keep the group alive, with its threads and connections.
    """
    copied = copy.copy(error)
    copied.__cause__ = error.__cause__
    return copied


def capture_exception(body: Callable[[], object]) -> BaseException | None:
    """Calls ``body`` and returns the exception that it raised, or None."""
    try:
        body()
    except BaseException as error:
        return error
    return None


def _raise_copy(error: BaseException) -> None:
    raise copy_error(error)


def _forget_frames(error: BaseException | None) -> None:
    """Drops the tracebacks of an error and its causes, which would keep the process group alive."""
    while error is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__
