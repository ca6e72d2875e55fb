"""Two simulated CUDA devices for machines without a GPU (tests/simulated_cuda says what they do).

`start` makes this process use them until it ends: call it in a process of its own. `faults` then says where
a GPU could run operations in another order than the tests saw.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import hashlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import simulated_patches
import torch
from filelock import FileLock

from dance.errors import FrameError

ROOT = Path(__file__).parents[2]
SOURCES = ROOT / "tests" / "simulated_cuda"
OTHER = "-DSIMULATED_OTHER"
_SIZES = (4, 2, 2)  # bytes of an element, by number of dtype
_SCRATCH = 64
_POLLS = 64
_TILE_FIELDS = 28  # TileRecord in csrc/lowrank/message.h
_MESSAGE_ARRAYS = (
    "verdicts",
    "reports",
    "scales",
    "row_peaks",
    "bases",
    "local_factors",
    "mean_factors",
    "errors",
)
_LATE_ARRAYS = ("reports", "verdicts", "local_factors", "mean_factors", "late_scales", "late_bases")
L2_NBYTES = 1 << 16
MEMORY_NBYTES = 1 << 34
WAITS_FOR_EVENTS = {"asleep": 0, "spinning": 0}
_CLOCK = SimpleNamespace(spent_s=0.0, is_read=False)


def missing() -> str:
    """Why the devices cannot be simulated here; empty if they can."""
    if torch.__version__ < "2.7":
        return "the simulated GPU does not compile with the headers of torch 2.6"
    if torch.version.hip or Path("/dev/nvidiactl").exists():
        return "this machine has GPUs of its own"
    return "" if shutil.which("c++") else "no C++ compiler (c++) on PATH"


def build(*flags: str) -> Path:
    """The library of the simulated device, compiled once for each source and version of torch."""
    key = hashlib.sha256(" ".join((torch.__version__, *flags)).encode())
    for path in sorted(SOURCES.iterdir()):
        key.update(path.read_bytes())
    made = ROOT / "build" / "simulated_cuda" / f"{key.hexdigest()[:16]}.so"
    made.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(made.with_suffix(".lock")):  # other workers wait, instead of compiling it too
        if made.exists():
            return made
        home = Path(torch.__file__).parent
        unfinished = made.with_suffix(f".{os.getpid()}")
        includes = [f"-I{home / 'include'}", f"-I{home / 'include/torch/csrc/api/include'}"]
        command = ["c++", "-std=c++20", "-O0", "-fPIC", "-shared", *includes, str(SOURCES / "device.cpp")]
        command += ["-fno-access-control", *flags]
        command += [f"-L{home / 'lib'}", "-lc10", "-ltorch_cpu", "-o", str(unfinished)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr
        unfinished.replace(made)
    return made


def require(*flags: str) -> Path:
    """Does `build`, or skips the test that calls it."""
    import pytest

    if reason := missing():
        pytest.skip(reason)
    return build(*flags)


def start(library: Path) -> None:
    """Gives this process the simulated devices, with `torch.cuda` and the kernels of dance."""
    torch.ops.load_library(library)
    atexit.register(torch.ops.simulated.restore_kernels)
    _replace_torch_cuda()
    _replace_kernels()


def start_other(library: Path) -> torch.device:
    """Gives this process an accelerator that is not CUDA; ``library`` was built with `OTHER`."""
    torch.ops.load_library(library)
    torch.utils.rename_privateuse1_backend("other")
    module = SimpleNamespace(
        is_available=lambda: True,
        is_initialized=lambda: True,
        device_count=lambda: 2,
        current_device=lambda: 0,
        manual_seed_all=lambda seed: None,
        _is_in_bad_fork=lambda: False,
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
    )
    torch._register_device_module("other", module)
    torch.UntypedStorage.clone = lambda self: _bytes_of(self).clone().untyped_storage()  # for deepcopy
    return torch.device("other", 0)


def faults() -> list[str]:
    """Accesses to device memory since the last call that no event orders, each as a sentence."""
    return list(torch.ops.simulated.take_faults())


def spend(seconds: float) -> None:
    """Lets what was enqueued last take ``seconds`` more on the clock of events."""
    _CLOCK.spent_s += seconds


def host_waits() -> int:
    """How often the host has waited for a device."""
    return int(torch.ops.simulated.host_waits())


# ------------------------------------------------------------------------------------------------ torch.cuda


class Stream(torch.Stream):
    """As `torch.cuda.Stream`."""

    def __new__(cls, device: Any = None, priority: int = 0, **place: int) -> Stream:
        if place:
            return super().__new__(cls, **place)  # type: ignore[call-overload, no-any-return]
        return super().__new__(cls, _device(device), priority=priority)  # type: ignore[no-any-return, call-overload]

    @property
    def cuda_stream(self) -> int:
        return self.stream_id


class Event(torch.Event):
    """As `torch.cuda.Event`. It is reached only when the host waits for it, or has asked `_POLLS` times.

    Its time is that of the host after all that is enqueued, plus what the devices were told to `spend`.
    """

    polls = 0
    is_blocking = False

    def record(self, stream: Any = None) -> None:
        _CLOCK.is_read = True
        torch.cuda.synchronize()  # takes the time that a wrapper of it models, but is no wait
        _CLOCK.is_read = False
        self.at_s = time.perf_counter() + _CLOCK.spent_s
        super().record(stream)

    def query(self) -> bool:
        if CAPTURES.is_underway:
            raise RuntimeError("operation not permitted when stream is capturing")
        self.polls += 1
        if self.polls > _POLLS and not super().query():
            self.synchronize()
        return super().query()

    def elapsed_time(self, end: Any) -> float:
        if not (torch.Event.query(self) and torch.Event.query(end)):
            raise RuntimeError("CUDA error: device not ready")
        return 1e3 * float(end.at_s - self.at_s)

    def __new__(
        cls, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False
    ) -> Event:
        event = super().__new__(cls, "cuda", enable_timing=enable_timing)  # type: ignore[call-overload]
        event.is_blocking = blocking
        return event  # type: ignore[no-any-return]

    def synchronize(self) -> None:
        WAITS_FOR_EVENTS["asleep" if self.is_blocking else "spinning"] += 1
        super().synchronize()


def _device(device: Any) -> torch.device:
    if isinstance(device, int):
        return torch.device("cuda", device)
    device = torch.device("cuda" if device is None else device)
    return device if device.index is not None else torch.device("cuda", torch.cuda.current_device())


def _current_stream(device: Any = None) -> Stream:
    index = _device(device).index
    number = torch.ops.simulated.current_stream(index)
    return Stream(stream_id=number, device_index=index, device_type=1)


# Devices that were made current: a real one then takes half a gigabyte.
CONTEXTS: set[int] = set()


class _UsingDevice:
    """As `torch.cuda.device`."""

    def __init__(self, device: Any) -> None:
        self._index = _device(device).index

    def __enter__(self) -> None:
        CONTEXTS.add(self._index)
        self._before = torch.ops.simulated.set_device(self._index)

    def __exit__(self, *_: object) -> None:
        torch.ops.simulated.set_device(self._before)


@contextmanager
def _using_stream(stream: Stream) -> Iterator[None]:
    index = stream.device_index
    with _UsingDevice(index):
        before = torch.ops.simulated.set_stream(index, stream.stream_id)
        try:
            yield
        finally:
            torch.ops.simulated.set_stream(index, before)
    CONTEXTS.add(torch.cuda.current_device())  # whose stream is restored, too


class _Graph:
    """As `torch.cuda.CUDAGraph`; a replay takes the time of the capture and does nothing."""

    seconds = 0.0

    def replay(self) -> None:
        time.sleep(self.seconds)


CAPTURES = SimpleNamespace(failed=0, waits=0, is_underway=False)


def _set_sync_debug_mode(mode: Any) -> None:
    """As `torch.cuda.set_sync_debug_mode`, but a wait raises only when the mode "error" ends."""
    if mode != "error" and host_waits() > CAPTURES.waits:
        raise RuntimeError("called a synchronizing CUDA operation")
    CAPTURES.waits = host_waits()


@contextmanager
def _capture(graph: _Graph, pool: Any = None, stream: Any = None, **_: str) -> Iterator[None]:
    _synchronize()  # as torch does
    waits, start_s = host_waits(), time.perf_counter()
    CAPTURES.is_underway = True
    try:
        with _using_stream(stream or Stream()):
            yield
    finally:
        CAPTURES.is_underway = False
    if host_waits() > waits:
        CAPTURES.failed += 1
        raise RuntimeError("operation not permitted when stream is capturing")
    graph.seconds = time.perf_counter() - start_s
    _synchronize()  # nothing has run on a real device


def _synchronize(device: Any = None) -> None:
    if not _CLOCK.is_read:
        torch.accelerator.synchronize(_device(device))


def _count_allocated_nbytes(device: Any = None) -> int:
    """The memory of the device tensors that Python holds."""
    tensors = [value for value in gc.get_objects() if type(value) is torch.Tensor and value.is_cuda]
    storages = [tensor.untyped_storage() for tensor in tensors]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


def _bytes_of(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(
        storage, 0, (storage.nbytes(),), (1,)
    )


def _resize_storage(storage: torch.UntypedStorage, num_bytes: int) -> torch.UntypedStorage:
    if storage.device.type == "cpu":
        return _resize_on_cpu(storage, num_bytes)
    torch.ops.simulated.resize_storage(_bytes_of(storage), num_bytes)
    return storage


def _storage_to(storage: torch.UntypedStorage, *, device: Any, non_blocking: bool = False) -> Any:
    return _bytes_of(storage).to(device).untyped_storage()


_resize_on_cpu: Any = torch.UntypedStorage.resize_


def _replace_torch_cuda() -> None:
    cuda: Any = torch.cuda
    cuda._initialized = True
    cuda._is_in_bad_fork = lambda: False  # the parent may have looked for a real GPU
    cuda.Stream, cuda.Event = Stream, Event
    cuda.device, cuda.stream, cuda.current_stream = _UsingDevice, _using_stream, _current_stream
    torch.UntypedStorage.resize_ = _resize_storage  # type: ignore[assignment, method-assign]
    storage: Any = torch.UntypedStorage  # as torch.save, torch.load and deepcopy use it
    storage.to, storage.cpu = _storage_to, lambda self: _storage_to(self, device="cpu")
    storage.clone = lambda self: _bytes_of(self).clone().untyped_storage()
    cuda.is_available, cuda.device_count = lambda: True, lambda: 2
    cuda.current_device = lambda: int(torch.ops.simulated.current_device())
    cuda.set_device = lambda device: torch.ops.simulated.set_device(_device(device).index)
    cuda.synchronize = _synchronize
    cuda.get_device_capability = lambda device=None: (9, 0)
    cuda.get_device_properties = lambda device=None: SimpleNamespace(
        name="simulated",
        uuid=f"0000-{_device(device).index}",
        major=9,
        minor=0,
        total_memory=MEMORY_NBYTES,
        L2_cache_size=L2_NBYTES,
        memory_clock_rate=1_000_000,
        memory_bus_width=512,
    )
    cuda.CUDAGraph, cuda.graph, cuda.graph_pool_handle = _Graph, _capture, lambda: None
    cuda.get_sync_debug_mode, cuda.set_sync_debug_mode = lambda: 0, _set_sync_debug_mode
    cuda.get_rng_state = lambda device=None: torch.get_rng_state()  # the CPU's generator draws for it
    cuda.get_rng_state_all = lambda: [torch.get_rng_state()]
    for name in ("set_rng_state", "set_rng_state_all", "manual_seed_all", "empty_cache"):
        setattr(cuda, name, lambda *_: None)  # one each: torch.compile tells functions apart by identity
    for name in ("get_rng_state", "get_rng_state_all", "set_rng_state", "set_rng_state_all"):
        setattr(cuda.random, name, getattr(cuda, name))
    cuda.default_stream = lambda device=None: Stream(
        stream_id=0, device_index=_device(device).index, device_type=1
    )
    cuda.memory_allocated = _count_allocated_nbytes
    for name in ("memory_reserved", "max_memory_allocated"):  # it has no cache, and keeps no peak
        setattr(cuda, name, lambda device=None: _count_allocated_nbytes())
    cuda.mem_get_info = lambda device=None: (MEMORY_NBYTES - _count_allocated_nbytes(), MEMORY_NBYTES)
    cuda.get_device_name = lambda device=None: "simulated"
    cuda.is_current_stream_capturing = lambda: CAPTURES.is_underway


# --------------------------------------------------------------------------------------------------- kernels


def _launch(name: str, device: int, stream: int, reads: Any, writes: Any) -> None:
    spans = [number for span in [*reads, *writes] for number in span]
    torch.ops.simulated.use_addresses(spans, len(reads), device, stream, name)


def _report(flags: int, found: tuple[int, int], numel: int) -> None:
    if flags and numel:  # no kernel runs for an empty array
        bad, count = found
        place = (ctypes.c_int64 * 2).from_address(flags)
        place[0], place[1] = (place[0] if bad < 0 else bad), count


def _replace_kernels() -> None:
    """The CPU's kernels work on device memory, in the current stream.

    As on a GPU, an invalid payload raises nothing and has an unspecified result.
    """
    from dance.codecs import _native

    core = SimpleNamespace(encode=_native.encode, decode=_native.decode, mix=_native.mix)

    def encode(*given: Any) -> tuple[int, int]:
        x, dtype, state, state_dtype, numel, _, to, num_bytes, device, stream, flags, scratch = given[2:14]
        if device >= 0:
            reads = [(x, numel * _SIZES[dtype])]
            writes = [(state, numel * _SIZES[state_dtype] if state else 0), (to, num_bytes)]
            writes += [(flags, 16 if flags else 0), (scratch, _SCRATCH)]
            _launch("encode", device, stream, reads, writes)
        found = core.encode(*given[:10], -1, 0, 0, 0, given[14])
        if device < 0:
            return found  # type: ignore[no-any-return]
        _report(flags, found, numel)
        return -1, 0

    def decode(*given: Any) -> None:
        _, _, _, payload, num_bytes, out, dtype, numel, _, _, device, stream, scratch = given
        if device >= 0:
            writes = [(out, numel * _SIZES[dtype]), (scratch, _SCRATCH)]
            _launch("decode", device, stream, [(payload, num_bytes)], writes)
        with suppress(FrameError) if device >= 0 else nullcontext():
            core.decode(*given[:10], -1, 0, 0)

    def mix(*given: Any) -> None:
        x, neighbours, reference, dtype, _, numel, device, stream = given
        if device >= 0:
            size = numel * _SIZES[dtype]
            _launch("mix", device, stream, [(neighbours, size), (reference, size)], [(x, size)])
        core.mix(*given[:6], -1, 0)

    run_image_pass_on_cpu = _native.run_image_pass

    def run_image_pass(*given: Any) -> None:
        number, (values, *_), constants, _, _, codes, device, stream = given
        if device >= 0:
            source, target = [(values, codes), (codes, values), (values, values)][number]
            _launch("images", device, stream, [(constants, 4), (source, 2)], [(target, 2)])
        run_image_pass_on_cpu(*given[:6], -1, 0)

    native: Any = _native
    native.run_image_pass = run_image_pass
    native.LowRankPasses = _low_rank_passes(native.LowRankPasses)
    there = {"cuda_available": lambda: True, "cuda_built": lambda: True, "cuda_problem": lambda: ""}
    there["cuda_launch_problem"] = lambda: ""
    native._core = SimpleNamespace(**{**vars(native._core), **there})  # for dance.info
    native.encode, native.decode, native.mix, native.Reduction = (
        encode,
        decode,
        mix,
        _reduction(_native.Reduction),
    )
    native.cuda_available = native.cuda_built = lambda: True
    native.cuda_problem = lambda: ""
    simulated_patches.replace_kernels(_launch)
    native.cuda_scratch_nbytes = lambda *_: _SCRATCH


def _low_rank_passes(kind: Any) -> Any:
    class LowRankPasses:
        """Each pass counts as a write to all arrays that any pass of its kind uses."""

        def __init__(self, *, device: int, stream: int, **fields: Any) -> None:
            self._core = kind(device=-1, stream=0, **fields)
            self._place, self._fields = (device, stream), fields

        def __getattr__(self, name: str) -> Any:
            return partial(self._run, name)

        def _run(self, name: str, *given: Any) -> None:
            fields = self._fields
            if self._place[0] >= 0:
                table = (ctypes.c_uint64 * (_TILE_FIELDS * fields["num_tiles"])).from_address(fields["tiles"])
                buckets, residuals, histories = (table[column::_TILE_FIELDS] for column in (5, 9, 10))
                arrays = [fields.get(array) for array in _LATE_ARRAYS] + [*residuals, *histories, *given[2:]]
                reads = [(fields["tiles"], 8)]
                if name in ("report", "accept_late"):
                    arrays += [fields.get("late_factors"), fields.get("late_errors")]
                if name not in ("accept_late", "deduct"):  # these run after the rest was freed
                    arrays += [fields[array] for array in _MESSAGE_ARRAYS]
                    arrays += (ctypes.c_uint64 * (max(buckets) + 1)).from_address(fields["grads"])
                    reads.append((fields["grads"], 8))
                _launch("lowrank", *self._place, reads, [(array, 2) for array in arrays if array])
            getattr(self._core, name)(*given)

    return LowRankPasses


def _reduction(kind: Any) -> Any:
    class Reduction:
        def __init__(self, numel: int, weight: float, device: int, stream: int) -> None:
            self._core = kind(numel, weight, -1, 0)
            self._numel, self._place, self._flags = numel, (device, stream), 0
            self._reads: list[tuple[int, int]] = []
            self._writes: list[tuple[int, int]] = []

        def add(self, spec: Any, dtype: int, seed: int, address: int, num_bytes: int, numel: int) -> None:
            self._reads.append((address, num_bytes))
            self._core.add(spec, dtype, seed, address, num_bytes, numel)

        def store(self, address: int, dtype: int) -> None:
            self._writes.append((address, self._numel * _SIZES[dtype]))
            self._core.store(address, dtype)

        def encode(self, *given: Any) -> None:
            _, _, residual, dtype, _, address, num_bytes, self._flags, reports_overflow = given
            self._writes += [(address, num_bytes), (self._flags, 16 if self._flags else 0)]
            self._writes.append((residual, self._numel * _SIZES[dtype] if residual else 0))
            self._core.encode(*given[:7], 0, reports_overflow)

        def scratch_nbytes(self) -> int:
            return _SCRATCH

        def run(self, scratch: int) -> tuple[int, int]:
            device, stream = self._place
            if device < 0:
                return self._core.run(0)  # type: ignore[no-any-return]
            _launch("reduce", device, stream, self._reads, [*self._writes, (scratch, _SCRATCH)])
            with suppress(FrameError):
                _report(self._flags, self._core.run(0), self._numel)
            return -1, 0

    return Reduction
