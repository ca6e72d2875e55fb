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
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

import dance
from dance.errors import UnavailableError
from dance.gan.common.devices import explain_missing_gpu

REDUCED = 4  # packets in one `reduce`
_CACHE_LINE_NBYTES = 64
_NUM_SAMPLES = 5
_THREAD_NBYTES = 1 << 20  # the minimum work per thread, as in the codecs
_FILLER = 0x3C003C00  # a normal number in every dtype
_WARM_UP_S = 0.5  # an idle GPU runs at a fraction of its clock
_REWARM_S = 0.02  # after the pause in which a case was prepared
_GRAPH_CALLS = 100  # at most in one graph, unless one call has more turns


@dataclass(frozen=True, kw_only=True)
class TimedCall:
    """A call to time, and what runs before every call without being timed.

    ``turns`` is the number of operations in one call; times are those of one operation. A call that
    allocates pinned memory must not be captured: up to torch 2.10 that fails, and damages the allocator.
    Nor must one that ``waits`` for the GPU in another library, which torch cannot detect.
    """

    call: Callable[[], object]
    before: Callable[[], object] | None = None
    turns: int = 1
    pins_memory: bool = False
    waits: bool = False

    @staticmethod
    def in_turn(works: Sequence[TimedCall]) -> TimedCall:
        """Returns one call of all ``works``. All their `before` steps come first, so none warms a cache."""
        if len(works) == 1:
            return works[0]
        before_steps = [work.before for work in works if work.before is not None]
        return TimedCall(
            call=partial(_call_all, [work.call for work in works]),
            before=partial(_call_all, before_steps) if before_steps else None,
            turns=len(works),
            pins_memory=any(work.pins_memory for work in works),
            waits=any(work.waits for work in works),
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
                    "pip install torch, or use --dtype float16"
                ) from error
            return torch.from_numpy(values).to(torch.bfloat16)
        # The array starts at a cache line, as torch's tensors do.
        nbytes = values.size * element_nbytes(dtype)
        buffer = np.empty(nbytes + _CACHE_LINE_NBYTES, np.uint8)
        start = -buffer.ctypes.data % _CACHE_LINE_NBYTES
        array = buffer[start : start + nbytes].view(dtype)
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
        target_address = _get_address(target)
        source_address = _get_address(source)
        nbytes = int(source.nbytes)
        return lambda: ctypes.memmove(target_address, source_address, nbytes)

    def seconds(self, work: TimedCall, calls: int) -> float:
        """Returns the seconds per call over about `calls` calls; before several, one more runs untimed."""
        call = work.call
        if calls > 1:
            call()
        # The median over several samples discards those that the operating system interrupted. Work with a
        # `before` step is timed call by call.
        num_samples = calls if work.before is not None else min(calls, _NUM_SAMPLES)
        calls_per_sample = calls // num_samples
        samples_s = []
        for _ in range(num_samples):
            if work.before is not None:
                work.before()
            start = time.perf_counter()
            for _ in range(calls_per_sample):
                call()
            samples_s.append((time.perf_counter() - start) / calls_per_sample)
        return statistics.median(samples_s) / work.turns

    def bare_pass(self, inputs: Sequence[Any], output: Any, *, update: bool) -> Callable[[], object]:
        """Returns a call that reads ``inputs`` once, and overwrites or updates ``output`` once."""
        arrays = [_view_as_int32(array) for array in (output, *inputs)]
        max_nbytes = max(array.nbytes for array in arrays)
        threads = min(self._threads, max_nbytes // _THREAD_NBYTES)
        if threads <= 1:
            return lambda: _touch(np, arrays, update)
        chunks_by_array = [np.array_split(array, threads) for array in arrays]
        chunks_by_thread = list(zip(*chunks_by_array, strict=True))
        return lambda: list(self._pool.map(lambda chunks: _touch(np, chunks, update), chunks_by_thread))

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
        self._side_stream = self.torch.cuda.Stream()
        self._warm_up_s = _WARM_UP_S
        device = self.torch.cuda.get_device_properties(self.torch.cuda.current_device())
        clock_khz = getattr(device, "memory_clock_rate", 0)
        bus_bits = getattr(device, "memory_bus_width", 0)
        self.peak_gb_s: float | None = None  # the memory's bandwidth, if torch reports its clock and width
        if clock_khz and bus_bits:
            self.peak_gb_s = 2e-6 * clock_khz * bus_bits / 8  # two transfers per cycle
        self.l2_nbytes: int = device.L2_cache_size
        self.capture_problem: str | None = None  # why the last call of `recorded` returned None

    def array(self, values: Any, dtype: str = "float32") -> Any:
        return self.torch.from_numpy(values).cuda().to(getattr(self.torch, dtype), copy=True)

    def zeros(self, numel: int) -> Any:
        return self.torch.zeros(numel, dtype=self.torch.float32, device="cuda")

    def host(self, values: Any) -> Any:
        return values.float().cpu().numpy()

    def copy(self, source: Any, target: Any) -> Callable[[], object]:
        return lambda: target.copy_(source)

    def seconds(self, work: TimedCall, calls: int) -> float:
        """Returns the mean seconds per operation, by CUDA events; before several calls, one runs untimed."""
        event = self.torch.cuda.Event
        if calls > 1:
            if work.before is not None:
                work.before()
            work.call()
        # With an untimed `before` step, every call needs its own pair of events.
        num_samples = calls if work.before is not None else 1
        event_pairs = [(event(enable_timing=True), event(enable_timing=True)) for _ in range(num_samples)]
        for start, end in event_pairs:
            if work.before is not None:
                work.before()
            start.record()
            for _ in range(calls // num_samples):
                work.call()
            end.record()
        _, last_event = event_pairs[-1]
        last_event.synchronize()
        total_ms = float(sum(start.elapsed_time(end) for start, end in event_pairs))
        return total_ms / 1e3 / (calls * work.turns)

    def warm_up(self) -> None:
        """Keeps the GPU busy until its clock is up; after the first time that takes less long."""
        x = self.torch.ones(1 << 22, device="cuda")
        end_s = time.monotonic() + self._warm_up_s
        self._warm_up_s = _REWARM_S
        while time.monotonic() < end_s:
            x.neg_()
            self.torch.cuda.synchronize()

    def recorded(self, work: TimedCall, calls: int) -> Callable[[], float] | None:
        """Returns a function that replays up to ``calls`` calls from a CUDA graph: the seconds per call.

        The `before` step is also replayed alone, and subtracted. None if the work cannot be captured.
        """
        self.capture_problem = None
        if work.pins_memory or work.waits:
            self.capture_problem = "it waits for the GPU" if work.waits else "it pins memory"
            return None
        calls = max(1, min(calls, _GRAPH_CALLS // work.turns))
        steps = [work.call] if work.before is None else [work.before, work.call]
        try:
            self._run_without_waiting(steps)
            graph = self._capture_graph(steps * calls)
            before_graph = None if work.before is None else self._capture_graph([work.before] * calls)
        except Exception as error:  # Each library raises its own errors.
            self.capture_problem = str(error).partition("\n")[0] or repr(error)
            return None

        def measure_seconds() -> float:
            total_s = self._time_replay(graph)
            if before_graph is not None:
                before_s = self._time_replay(before_graph)
                if before_s < total_s:  # Otherwise noise dominates, and the total is an upper bound.
                    total_s -= before_s
            return total_s / (calls * work.turns)

        return measure_seconds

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

    def _capture_graph(self, steps: Sequence[Callable[[], object]]) -> Any:
        """Captures the steps in a CUDA graph on a side stream, also those of CuPy, and replays it once."""
        graph = self.torch.cuda.CUDAGraph()
        self._side_stream.wait_stream(self.torch.cuda.current_stream())
        # The stream is set here as well, because a failed capture would not restore it.
        with _use_in_cupy(self._side_stream), self.torch.cuda.stream(self._side_stream):
            try:
                # Libraries initialise in a stream's first call, and the second allocates beside its result.
                _call_all(2 * list(dict.fromkeys(steps)))
                # The default mode forbids the cudaMalloc with which CuPy fills its pool.
                with self.torch.cuda.graph(graph, stream=self._side_stream, capture_error_mode="relaxed"):
                    _call_all(steps)
            finally:
                self._side_stream.synchronize()  # after a failure, eager calls use the same arrays
        graph.replay()
        return graph

    def _time_replay(self, graph: Any) -> float:
        """Replays a graph, and returns the seconds that the GPU took."""
        start = self.torch.cuda.Event(enable_timing=True)
        end = self.torch.cuda.Event(enable_timing=True)
        start.record()
        graph.replay()
        end.record()
        end.synchronize()
        return float(start.elapsed_time(end)) / 1e3

    def bare_pass(self, inputs: Sequence[Any], output: Any, *, update: bool) -> Callable[[], object]:
        arrays = [_view_as_int32(array) for array in (output, *inputs)]
        return lambda: _touch(self.torch, arrays, update)

    def close(self) -> None:
        pass


type Machine = CpuMachine | CudaMachine


def _use_in_cupy(stream: Any) -> Any:
    """Returns a context in which CuPy, if it is loaded, works in torch's ``stream``."""
    cupy = sys.modules.get("cupy")
    if cupy is None:
        return nullcontext()
    if not hasattr(cupy.cuda.Stream, "from_external"):  # before CuPy 14
        return cupy.cuda.ExternalStream(stream.cuda_stream)
    return cupy.cuda.Stream.from_external(_ForeignStream(stream.cuda_stream))


@dataclass(frozen=True)
class _ForeignStream:
    """A stream in the CUDA stream protocol, which older versions of torch lack."""

    cuda_stream: int

    def __cuda_stream__(self) -> tuple[int, int]:
        return 0, self.cuda_stream  # 0 is the version of the protocol


def torch_with_gpu(command: str) -> Any:
    """Returns torch if it and this build can use a GPU; else raises UnavailableError naming ``command``."""
    try:
        import torch

        has_gpu = torch.cuda.is_available()
    except ImportError:
        has_gpu = False
    reason = dance.info(launch=True)["cuda_problem"] if has_gpu else explain_missing_gpu()
    if reason:
        raise UnavailableError(f"{command}: --device cuda: {reason}; or use --device cpu")
    return torch


def element_nbytes(dtype: str) -> int:
    return 4 if dtype == "float32" else 2


def _view_as_int32(array: Any) -> Any:
    """Returns the memory of a flat array as int32; a NumPy array unless it is on a GPU."""
    nbytes = array.nbytes - array.nbytes % 4  # without a last incomplete int32
    array = array[: nbytes // array.itemsize]
    if isinstance(array, np.ndarray):
        return array.view(np.int32)
    words = array.view(sys.modules["torch"].int32)
    return words if words.is_cuda else words.numpy()


def _touch(library: Any, arrays: Sequence[Any], update: bool) -> None:
    """Writes the first array and reads the others, with the cheapest loops that NumPy and torch have."""
    output, *inputs = arrays
    if not update:
        output[:] = _FILLER
    elif len(inputs[0]) == len(output):  # One loop then updates the output and reads this input.
        library.maximum(output, inputs.pop(0), out=output)
    else:
        library.maximum(output, output, out=output)
    for array in inputs:
        if len(array):
            array.max()


def _get_address(array: Any) -> int:
    return int(array.ctypes.data) if isinstance(array, np.ndarray) else int(array.data_ptr())
