"""`Work`, the handle of an asynchronous collective; the statistics of a call, and their totals."""

from __future__ import annotations

import copy
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any

import torch

from dance.codecs import Codec
from dance.distributed.streams import Download, Enqueued, Stopwatch
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.plan import direct_nbytes, plan


@dataclass(kw_only=True)
class CallStats:
    """Statistics of one collective at this rank.

    ``algorithm`` is "direct" (torch's own collective), "one-shot" or "two-shot" (`dance.plan`), or "mixed" in
    a coalesced call. ``reason`` says why a call went direct although a codec or policy was given: "policy",
    "under min_bytes", "one rank", "dtype" or "op". ``bytes_sent`` and ``bytes_received`` include headers;
    torch does not report them for direct collectives, so there they are computed (`dance.plan`).
    ``raw_bytes`` is the traffic of the same collective without compression. ``framing_bytes`` is gloo's
    overhead on the wire.

    ``seconds`` is the duration without time in a queue; ``encode_s`` and ``decode_s`` are parts of it, and
    ``check_s`` the part of those that went into headers, checksums and checks. ``wire_s`` is how long
    payloads were on their way to this rank (None for a direct call, and over NCCL). ``nonfinite``: whether
    any rank's input held NaN or infinity (None for a direct call, which is not checked). In local SGD,
    ``late_s`` is the wait for the other ranks to begin the call, most of it for ``late_rank``.

    Over NCCL the times and ``nonfinite`` are filled in after the GPU has done the call: see
    `found_nonfinite`. ``nonfinite_flag`` is a tensor of one element on the GPU, which is not 0 if so.
    """

    collective: str
    algorithm: str = ""
    codec: str = ""
    world: int
    numel: int
    reason: str = ""
    bytes_sent: int = 0
    bytes_received: int = 0
    raw_bytes: int = 0
    framing_bytes: int = 0
    seconds: float = 0.0
    encode_s: float = 0.0
    decode_s: float = 0.0
    check_s: float = 0.0
    wire_s: float | None = None
    late_s: float = field(default=0.0, repr=False)
    late_rank: int | None = field(default=None, repr=False)
    nonfinite: bool | None = None
    nonfinite_flag: torch.Tensor | None = field(default=None, repr=False, compare=False)
    enqueued: Enqueued | None = field(default=None, repr=False, compare=False)  # until the GPU is done
    mismatch: str = field(default="", repr=False)  # how the ranks' calls differed, as reported by the GPU

    def found_nonfinite(self) -> bool:
        """Returns `nonfinite`; waits until a GPU is done with the call. PeerError if the calls differed."""
        if self.enqueued is not None:
            self.enqueued.synchronize()
        if self.mismatch:
            raise PeerError(self.mismatch)
        return bool(self.nonfinite)

    def check_finite(self) -> None:
        """Raises NonFiniteError if `found_nonfinite`."""
        if self.found_nonfinite():
            raise NonFiniteError(
                f"{self.collective}: the input of some rank was NaN or infinite; its blocks counted as zero; "
                "fix the input or pass nonfinite='zero'"
            )

    def complete(self, watch: Stopwatch, findings: Download | None) -> None:
        """Fills in the timings and error flags of a call that a device has done.

        Wire time is not reported: a rank cannot distinguish it from waiting for ranks that started later.
        """
        stages = watch.seconds()
        self.seconds, self.enqueued = sum(stages), None
        if len(stages) > 1:
            self.encode_s, self.decode_s = stages[0], sum(stages[2::2])
        if findings is not None:
            self.nonfinite, differ = findings.wait().tolist()
            if differ:
                self.mismatch = (
                    f"{self.collective}: the ranks differ in collective, operation, source, key, codec or "
                    "seed; over NCCL pass the same at all ranks, which still draw different noise from "
                    "one seed"
                )

    def then(self, callback: Callable[[], None]) -> None:
        """Calls ``callback`` when the statistics of a call that has ended are complete."""
        if self.enqueued is None:
            callback()
        else:
            self.enqueued.callbacks.append(callback)

    def fill_nan_if_nonfinite(self, tensor: torch.Tensor) -> None:
        """Fills ``tensor`` with NaN if any rank's input was non-finite. Does not synchronise."""
        if self.nonfinite_flag is not None:
            if tensor.is_cuda:
                self.nonfinite_flag.record_stream(torch.cuda.current_stream(tensor.device))
            tensor.masked_fill_(self.nonfinite_flag != 0, torch.nan)
        elif self.nonfinite:
            tensor.fill_(torch.nan)

    spoil = fill_nan_if_nonfinite


@lru_cache(maxsize=1024)
def describe(
    collective: str, parts: tuple[tuple[Codec, int], ...], world: int, dtype: torch.dtype, two_hops: bool
) -> tuple[int, int, str, str]:
    """Returns elements, uncompressed bytes, codecs and algorithm of a call, given its codecs and sizes."""
    numel = sum(each for _, each in parts)
    raw_bytes = direct_nbytes(collective, numel * dtype.itemsize, world)
    algorithms = {"one-shot"}
    if collective == "all_reduce":
        algorithms = {plan(collective, *each, world, two_hops=two_hops).algorithm for each in parts}
    codecs = " + ".join(dict.fromkeys(str(codec) for codec, _ in parts))
    return numel, raw_bytes, codecs, algorithms.pop() if len(algorithms) == 1 else "mixed"


_BYTES = ("bytes_sent", "bytes_received", "raw_bytes")
_MEASURED = ("nonfinite", "seconds", "encode_s", "decode_s", "check_s", "wire_s")
_MAX_UNREAD = 32  # calls are added up in batches, which is several times faster than one by one


class Totals:
    """Sums of the statistics of many calls; thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        names = "calls", "compressed", "direct", "failed", *_BYTES, *_MEASURED, "agreements"
        self._totals: dict[str, Any] = dict.fromkeys(names, 0) | {"wire_s": 0.0}
        self._by: dict[str, dict[str, int]] = {"reason": {}, "codec": {}, "collective": {}}
        self._unread: deque[tuple[CallStats, bool, Sequence[str]]] = deque()

    def add(self, call: CallStats, *, failed: bool) -> None:
        """Adds a call that has ended. Its measurements are added when they are complete."""
        self._unread.append((call, failed, _BYTES if call.enqueued else _BYTES + _MEASURED))
        if call.enqueued is not None:
            call.then(partial(self._add_measured, call))
        if len(self._unread) >= _MAX_UNREAD:
            self._add_up()

    def _add_up(self) -> None:
        with self._lock:
            totals = self._totals
            while self._unread:
                call, failed, names = self._unread.popleft()
                totals["calls"] += 1
                totals["direct" if call.algorithm == "direct" else "compressed"] += 1
                totals["failed"] += failed
                for name in names:
                    totals[name] += getattr(call, name) or 0
                for name, calls in self._by.items():
                    if text := getattr(call, name):
                        calls[text] = calls.get(text, 0) + 1

    def _add_measured(self, call: CallStats) -> None:
        with self._lock:
            for name in _MEASURED:
                self._totals[name] += getattr(call, name) or 0

    def count_agreement(self) -> None:
        """Counts one all-reduce of the measurements of a policy."""
        with self._lock:
            self._totals["agreements"] += 1

    def read(self) -> dict[str, Any]:
        """Returns the totals under the names that `dance.distributed.stats` lists."""
        self._add_up()
        with self._lock:
            by = {f"by_{name}": dict(calls) for name, calls in self._by.items()}
            return {**self._totals, "under_min_bytes": by["by_reason"].get("under min_bytes", 0), **by}


class DirectCallTimer:
    """Durations of overlapping direct collectives, without the time that they spent queued; thread-safe.

    torch reports when a call ends, not when it leaves the queue, and gloo executes two at a time. So a call
    begins when it is enqueued or when the one before it ends, whichever is later. If it was enqueued before
    that end, the two share their time in proportion to their bytes: otherwise every second call would seem to
    take no time.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._start_s = self._end_s = 0.0  # of the call that ended last, by the clock of time.monotonic
        self._num_bytes = 0

    def duration_s(self, enqueued_s: float, ended_s: float, num_bytes: int) -> float:
        """Returns the duration of a call of ``num_bytes`` that has just ended."""
        with self._lock:
            seconds = ended_s - enqueued_s
            if enqueued_s < self._end_s and num_bytes + self._num_bytes > 0:
                both_s = ended_s - self._start_s
                seconds = min(seconds, both_s * num_bytes / (num_bytes + self._num_bytes))
            self._start_s = min(max(enqueued_s, self._end_s), ended_s)
            self._end_s, self._num_bytes = max(ended_s, self._end_s), num_bytes
            return seconds


class NonFiniteCalls:
    """Whether any of the calls that were added found NaN or infinity; asking waits for those on a GPU."""

    def __init__(self) -> None:
        self._calls: list[CallStats] = []

    def add(self, call: CallStats) -> None:
        if call.nonfinite or call.mismatch or call.enqueued is not None:
            self._calls.append(call)

    def __bool__(self) -> bool:
        while self._calls and not self._calls[-1].found_nonfinite():  # the others are done before the last
            self._calls.pop()
        return bool(self._calls)

    def clear(self) -> None:
        self._calls.clear()


class Work:
    """Handle of a collective, like torch's: call `wait` before using its tensors."""

    def __init__(self, stats: CallStats, tensors: Sequence[torch.Tensor]) -> None:
        self._stats = stats
        self._tensors = list(tensors)
        self._is_done = False
        self._done: threading.Event | None = None  # made by the first caller who has to wait
        self._error: BaseException | None = None
        self._lock = threading.Lock()
        self._future: torch.futures.Future[list[torch.Tensor]] | None = None
        self._event: torch.cuda.Event | Enqueued | None = None  # when results are on the GPU
        self.check: Callable[[], object] | None = None  # waits for the GPU, and raises errors found there
        self.codecs: Sequence[tuple[Sequence[Any], Any]] = ()  # of a compressed call: keys and their codec

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Waits until the collective is done and returns True; raises its error if it failed.

        After ``timeout`` it raises TimeoutError, but the collective continues. Without one the group's
        timeout applies. For CUDA tensors the current stream waits; the host only for ``nonfinite="raise"``.
        """
        if not self._is_done and not self._block(None if timeout is None else timeout.total_seconds()):
            raise TimeoutError(f"{self._stats.collective}: not done within {timeout}; wait again, or longer")
        self._order_stream()
        if (error := self._outcome()) is not None:
            raise copy_of(error)
        return True

    def _block(self, timeout_s: float | None) -> bool:
        with self._lock:
            if self._is_done:
                return True
            done = self._done = self._done or threading.Event()
        return done.wait(timeout_s)

    def _outcome(self) -> BaseException | None:
        """Returns the error of a collective that is done or enqueued, if it has one."""
        if self.check is not None:
            try:
                self.check()
            except DanceError as error:
                _forget_frames(error)
                self._error = self._error or error
            self.check = None
        return self._error

    def _order_stream(self) -> None:
        """Makes the current stream of the tensors' GPU wait for the results."""
        if self._event is not None:
            self._event.wait(torch.cuda.current_stream(self._tensors[0].device))

    def is_completed(self) -> bool:
        """Returns whether the collective is done or has failed."""
        return self._is_done and (self._event is None or self._event.query())

    def exception(self) -> BaseException | None:
        """Returns the error of the collective, or None."""
        return self._outcome() if self.is_completed() else self._error

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """Returns a future of the list of result tensors; always the same one."""
        with self._lock:
            late = self._future is None and self._is_done
            if self._future is None:
                devices: list[Any] = sorted({t.device.index for t in self._tensors if t.is_cuda})
                self._future = torch.futures.Future(devices=devices or None)
            future = self._future
        if late:
            self._complete(future)
        return future

    def stats(self) -> CallStats:
        """Returns the statistics of the call, complete when it is done."""
        return self._stats

    def finish(self, error: BaseException | None, event: torch.cuda.Event | Enqueued | None = None) -> None:
        """Marks the collective as done, or failed with ``error``; called by the code that executes it."""
        if isinstance(error, PeerError):  # other errors may be bugs, which need their traceback
            _forget_frames(error)
        with self._lock:
            self._error, self._event = error, event
            self._is_done = True  # before the future, whose callbacks may call `wait`
            if self._done is not None:
                self._done.set()
            future = self._future
        if future is not None:
            self._complete(future)

    def _complete(self, future: torch.futures.Future[list[torch.Tensor]]) -> None:
        if self._outcome() is not None:
            # The future lives in C++, where the garbage collector cannot find a reference cycle.
            torch._C.Future._set_unwrap_func(future, _raise_copy)
            future.set_result(self._error)  # type: ignore[arg-type]
            return
        self._order_stream()  # the future records an event of that stream
        future.set_result(self._tensors)


def copy_of(error: BaseException) -> BaseException:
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
    raise copy_of(error)


def _forget_frames(error: BaseException | None) -> None:
    while error is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__
