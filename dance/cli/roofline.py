"""Arrays and timers of `dance bench`, and its baseline: a bare pass, which only reads and writes memory.

`CpuMachine` times work with the monotonic clock, `CudaMachine` with events around replays of a CUDA graph.
"""

from __future__ import annotations

import ctypes
import statistics
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import numpy as np

import dance
from dance.codecs import DTYPES
from dance.errors import UnavailableError

REDUCED = 4  # packets in one `reduce`
_LINE_NBYTES = 64
_PARTS = 5
_THREAD_NBYTES = 1 << 20  # the minimum work per thread, as in the codecs
_FILLER = 0x3C003C00  # a normal number in every dtype
_WARM_UP_S = 0.5  # an idle GPU runs at a fraction of its clock
_REWARM_S = 0.02  # after the pause in which a case was prepared
_GRAPH_CALLS = 100  # at most in one graph, unless one call has more turns


@dataclass(frozen=True, kw_only=True)
class TimedCall:
    """A call to time, and what runs before every call without being timed.

    ``turns`` is the number of operations in one call; times are those of one operation.
    """

    call: Callable[[], object]
    before: Callable[[], object] | None = None
    turns: int = 1

    @staticmethod
    def in_turn(works: Sequence[TimedCall]) -> TimedCall:
        """Returns one call of all ``works``. All their `before` steps come first, so none warms a cache."""
        if len(works) == 1:
            return works[0]
        befores = [each.before for each in works if each.before is not None]
        return TimedCall(
            call=partial(_call_all, [each.call for each in works]),
            before=partial(_call_all, befores) if befores else None,
            turns=len(works),
        )


def _call_all(calls: Sequence[Callable[[], object]]) -> None:
    for call in calls:
        call()


class CpuMachine:
    """NumPy arrays (torch tensors for bfloat16), the monotonic clock, libc's memcpy into touched memory."""

    peak_gb_s = None

    def __init__(self, threads: int = 1) -> None:
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads)

    def array(self, values: Any, dtype: str = "float32") -> Any:
        """Returns a copy of float32 values, of that dtype, on the machine."""
        if dtype == "bfloat16":  # NumPy has none
            try:
                import torch
            except ImportError as error:
                raise UnavailableError(
                    "bench: --dtype bfloat16 needs torch, since NumPy has no such type; "
                    "pip install 'dance-gan[torch]' or use --dtype float16"
                ) from error
            return torch.from_numpy(values).to(torch.bfloat16)
        # At the start of a cache line, as torch's tensors are.
        raw = np.empty(values.size * element_nbytes(dtype) + _LINE_NBYTES, np.uint8)
        start = -raw.ctypes.data % _LINE_NBYTES
        array = raw[start : raw.size - _LINE_NBYTES + start].view(dtype)
        array[:] = values
        return array

    def zeros(self, numel: int) -> Any:
        """Returns a new array of float32 whose memory has been touched."""
        return self.array(np.zeros(numel, np.float32))

    def host(self, values: Any) -> Any:
        """Returns the values as a float32 NumPy array."""
        if isinstance(values, np.ndarray):
            return values.astype(np.float32)
        return values.float().numpy()

    def copy(self, source: Any, target: Any) -> Callable[[], object]:
        """Returns a call that copies the bytes of source to target, as libc or the driver does it."""
        to, of, num_bytes = _address(target), _address(source), int(source.nbytes)
        return lambda: ctypes.memmove(to, of, num_bytes)

    def seconds(self, work: TimedCall, calls: int) -> float:
        """Returns the seconds per call over about `calls` calls; before several, one more runs untimed."""
        call, before = work.call, work.before
        if calls > 1:
            call()
        # The median of parts: this discards parts that the operating system interrupted. Work with
        # a `before` step is timed call by call.
        parts = calls if before is not None else min(calls, _PARTS)
        each = calls // parts
        found = []
        for _ in range(parts):
            if before is not None:
                before()
            start = time.perf_counter()
            for _ in range(each):
                call()
            found.append((time.perf_counter() - start) / each)
        return statistics.median(found) / work.turns

    def bare_pass(self, read: Sequence[Any], written: Any, *, update: bool) -> Callable[[], object]:
        """Returns a call that reads the arrays ``read`` once, and overwrites or updates ``written`` once."""
        arrays = [_words(array) for array in (written, *read)]
        threads = max(1, min(self._threads, max(array.nbytes for array in arrays) // _THREAD_NBYTES))
        parts = list(zip(*(np.array_split(array, threads) for array in arrays), strict=True))
        if threads == 1:
            return lambda: _touch(np, arrays, update)
        return lambda: list(self._pool.map(lambda part: _touch(np, part, update), parts))

    def close(self) -> None:
        """Ends the threads of the bare pass."""
        self._pool.shutdown()


class CudaMachine:
    """torch tensors on the current GPU with the methods of CpuMachine.

    `seconds` includes the host's launch overhead, and `recorded` times the GPU alone: a small kernel
    finishes before the host has launched the next one.
    """

    def __init__(self) -> None:
        self.torch = torch_with_gpu("bench")
        self._side = self.torch.cuda.Stream()
        self._warm_up_s = _WARM_UP_S
        device = self.torch.cuda.get_device_properties(self.torch.cuda.current_device())
        clock_khz, bits = (getattr(device, name, 0) for name in ("memory_clock_rate", "memory_bus_width"))
        self.peak_gb_s = 2e-6 * clock_khz * bits / 8 or None  # of its memory: two transfers a cycle
        self.l2_nbytes: int = device.L2_cache_size

    def array(self, values: Any, dtype: str = "float32") -> Any:
        return self.torch.from_numpy(values).cuda().to(getattr(self.torch, dtype), copy=True)

    def zeros(self, numel: int) -> Any:
        return self.torch.zeros(numel, dtype=self.torch.float32, device="cuda")

    def host(self, values: Any) -> Any:
        return values.float().cpu().numpy()

    def copy(self, source: Any, target: Any) -> Callable[[], object]:
        return lambda: target.copy_(source)

    def seconds(self, work: TimedCall, calls: int) -> float:
        event = self.torch.cuda.Event
        if calls > 1:
            if work.before is not None:
                work.before()
            work.call()
        # With an untimed `before` step, every call needs its own pair of events.
        timed = calls if work.before is not None else 1
        pairs = [(event(enable_timing=True), event(enable_timing=True)) for _ in range(timed)]
        for start, end in pairs:
            if work.before is not None:
                work.before()
            start.record()
            for _ in range(calls // timed):
                work.call()
            end.record()
        pairs[-1][1].synchronize()
        return float(sum(start.elapsed_time(end) for start, end in pairs)) / 1e3 / (calls * work.turns)

    def warm_up(self) -> None:
        """Keeps the GPU busy until its clock is up; after the first time that takes less long."""
        x, end_s = self.torch.ones(1 << 22, device="cuda"), time.monotonic() + self._warm_up_s
        self._warm_up_s = _REWARM_S
        while time.monotonic() < end_s:
            x.neg_()
            self.torch.cuda.synchronize()

    def recorded(self, work: TimedCall, calls: int) -> Callable[[], float] | None:
        """Returns a function that replays up to ``calls`` calls from a CUDA graph: the seconds per call.

        The `before` step is also replayed alone, and subtracted. None if the work cannot be captured because
        it synchronizes with the GPU.
        """
        calls = max(1, min(calls, _GRAPH_CALLS // work.turns))
        steps = [work.call] if work.before is None else [work.before, work.call]
        try:
            self._run_without_waiting(steps)
            graphs = [self._record(steps * calls)]
            if work.before is not None:
                graphs.append(self._record([work.before] * calls))
        except Exception:  # each library raises its own
            return None

        def seconds() -> float:
            whole, *before = map(self._replay_s, graphs)
            rest = whole - sum(before)  # if noise makes it negative, `whole` is an upper bound
            return (rest if rest > 0.0 else whole) / (calls * work.turns)

        return seconds

    def _run_without_waiting(self, steps: Sequence[Callable[[], object]]) -> None:
        """Raises if torch waits for the GPU in ``steps``; a capture that fails can damage its allocator."""
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Synchronization debug mode")
            mode = self.torch.cuda.get_sync_debug_mode()
            self.torch.cuda.set_sync_debug_mode("error")
            try:
                _call_all(steps)
            finally:
                self.torch.cuda.set_sync_debug_mode(mode)

    def _record(self, steps: Sequence[Callable[[], object]]) -> Any:
        graph = self.torch.cuda.CUDAGraph()
        cupy = sys.modules.get("cupy")
        on_side = nullcontext() if cupy is None else cupy.cuda.ExternalStream(self._side.cuda_stream)
        self._side.wait_stream(self.torch.cuda.current_stream())
        with on_side, self.torch.cuda.stream(self._side):  # a failed capture would not restore the stream
            for step in dict.fromkeys(steps):  # warm-up: libraries initialise on a stream's first call
                step()
            with self.torch.cuda.graph(graph, stream=self._side):
                for step in steps:
                    step()
        graph.replay()
        return graph

    def _replay_s(self, graph: Any) -> float:
        start, end = (self.torch.cuda.Event(enable_timing=True) for _ in range(2))
        start.record()
        graph.replay()
        end.record()
        end.synchronize()
        return float(start.elapsed_time(end)) / 1e3

    def bare_pass(self, read: Sequence[Any], written: Any, *, update: bool) -> Callable[[], object]:
        arrays = [_words(array) for array in (written, *read)]
        return lambda: _touch(self.torch, arrays, update)

    def close(self) -> None:
        pass


Machine: TypeAlias = CpuMachine | CudaMachine


def torch_with_gpu(command: str) -> Any:
    """Returns torch if it and this build can use a GPU; else raises UnavailableError naming ``command``."""
    with suppress(ImportError):
        import torch  # first, because the reason depends on its build
    if reason := dance.info(launch=True)["cuda_problem"]:
        raise UnavailableError(f"{command}: --device cuda: no GPU can be used: {reason}, or use --device cpu")
    try:
        import torch
    except ImportError as error:
        raise UnavailableError(
            f"{command}: --device cuda needs torch; pip install 'dance-gan[torch]'"
        ) from error
    if not torch.cuda.is_available():
        raise UnavailableError(
            f"{command}: --device cuda: torch {torch.__version__} sees no GPU; "
            "install a CUDA build of torch, or use --device cpu"
        )
    return torch


def element_nbytes(dtype: str) -> int:
    """Returns 4, or 2 for float16 and bfloat16; ValueError for a dtype that packets do not support."""
    if dtype not in DTYPES:
        raise ValueError(f"bench: --dtype: expected one of {', '.join(DTYPES)}, got {dtype!r}")
    return 4 if dtype == "float32" else 2


def _words(array: Any) -> Any:
    """Returns the memory of a flat array as int32; a NumPy array unless it is on a GPU."""
    array = array[: array.nbytes // 4 * 4 // array.itemsize]
    if isinstance(array, np.ndarray):
        return array.view(np.int32)
    words = array.view(sys.modules["torch"].int32)
    return words if words.is_cuda else words.numpy()


def _touch(library: Any, arrays: Sequence[Any], update: bool) -> None:
    """Writes the first array and reads the others, with the cheapest loops that NumPy and torch have."""
    written, *read = arrays
    if update:  # in one loop with an input, if their sizes are equal
        other = read.pop(0) if len(read[0]) == len(written) else written
        library.maximum(written, other, out=written)
    else:
        written[:] = _FILLER
    for array in read:
        if len(array):
            array.max()


def _address(array: Any) -> int:
    return int(array.ctypes.data) if isinstance(array, np.ndarray) else int(array.data_ptr())
