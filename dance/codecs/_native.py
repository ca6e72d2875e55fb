"""The functions of the extension ``dance._core``, which only this module imports, and their threads."""

from __future__ import annotations

import _thread
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from operator import index
from pathlib import Path
from types import ModuleType
from typing import Any

from dance.base.threads import read_cpu_quota

try:
    import dance._core as _core
except ImportError as error:
    # The usual cause is a source tree in the current folder, which hides the installed package.
    raise ImportError(
        f"dance._core cannot be imported ({error}): {Path(__file__).parent} is not built. "
        "If dance is installed, run Python in another folder; else `pip install -e .` in the source tree"
    ) from error

Spec = _core.Spec
LowRankTiling = _core.LowRankTiling
LowRankSource = _core.LowRankSource
LowRankLayout = _core.LowRankLayout
LowRankPasses = _core.LowRankPasses
choose_prompt_rank = _core.choose_prompt_rank
CallCoder = _core.CallCoder
copy_strided = _core.copy_strided
Reduction = _core.Reduction
Meter = _core.Meter
codecs = _core.codecs
address = _core.address
new_bytes = _core.new_bytes
readable_floats = _core.readable_floats
writable_floats = _core.writable_floats
tensor_floats = _core.tensor_floats
payload_nbytes = _core.payload_nbytes
payload_bound = _core.payload_bound
num_values = _core.num_values
encode = _core.encode
decode = _core.decode
encode_tensors = _core.encode_tensors
decode_tensors = _core.decode_tensors
encode_images = _core.encode_images
decode_images = _core.decode_images
read_image_rounding = _core.read_image_rounding
make_image_constants = _core.make_image_constants
count_image_codes = _core.count_image_codes
run_image_pass = _core.run_image_pass
Filter = _core.Filter
judge_maps = _core.judge_maps
normalize_maps = _core.normalize_maps
find_norm_grads = _core.find_norm_grads
indices = _core.indices
mix = _core.mix
encode_update = _core.encode_update
outer_step = _core.outer_step
cuda_scratch_nbytes = _core.cuda_scratch_nbytes
cuda_built = _core.cuda_built
header_write = _core.header_write
header_parse = _core.header_parse
payload_check = _core.payload_check
crc32c = _core.crc32c
lossless_digest = _core.lossless_digest
lossless_encode = _core.lossless_encode
lossless_decode = _core.lossless_decode
lossless_check = _core.lossless_check
lossless_sum = _core.lossless_sum
lossless_apply = _core.lossless_apply
lossless_cuda_encode = _core.lossless_cuda_encode
lossless_cuda_decode = _core.lossless_cuda_decode
lossless_cuda_encode_packet = _core.lossless_cuda_encode_packet
lossless_cuda_decode_packet = _core.lossless_cuda_decode_packet
lossless_cuda_packet_scratch_nbytes = _core.lossless_cuda_packet_scratch_nbytes
lossless_cuda_scratch_nbytes = _core.lossless_cuda_scratch_nbytes
version = _core.version

# With fewer elements (in a reduce: times packets) the core uses one thread, however many are allowed.
# These are half of kGrain, and half of kValueGrain for sparse codecs (csrc/cpu/parallel.h).
PARALLEL_NUMEL = 1 << 17
PARALLEL_SPARSE_NUMEL = 1 << 13

_MAX_THREADS = 256  # csrc/cpu/parallel.h: kMaxThreads
_MIN_DRIVERS = {"12": 525, "13": 580}  # by major version of CUDA
_syncs_with_torch = True


def _find_thread_limit() -> int:
    """Returns this process's share of a container's CPU quota, unless the user has set the threads."""
    quota = read_cpu_quota()
    if quota is None or {"DANCE_NUM_THREADS", "OMP_NUM_THREADS"} & os.environ.keys():
        return _MAX_THREADS
    num_processes = os.environ.get("LOCAL_WORLD_SIZE", "")
    return max(1, quota // max(1, int(num_processes) if num_processes.isdecimal() else 1))


_THREAD_LIMIT = min(_find_thread_limit(), _MAX_THREADS)
if _THREAD_LIMIT < _MAX_THREADS:
    _core.set_num_threads(min(_core.get_num_threads(), _THREAD_LIMIT))


def cuda_problem() -> str:
    """Returns why this process cannot use CUDA memory, and the remedy; "" if it can."""
    torch_version = getattr(sys.modules.get("torch"), "version", None)
    if getattr(torch_version, "hip", None):  # its tensors claim CUDA
        return (
            "PyTorch is built for AMD GPUs (ROCm), for which dance has no kernels; use the collectives, "
            "hooks and patches, which encode on the CPU"
        )
    if not _core.cuda_built():
        return (
            "this build of dance has no CUDA code; install nvcc 12 or newer, add its folder to PATH, and run "
            "`pip install . --config-settings cmake.define.DANCE_CUDA=ON` in a clone of dance"
        )
    return _core.cuda_problem()


def set_num_threads(num_threads: int) -> None:
    """Sets the number of CPU threads of the codecs; results do not depend on it.

    The default is PyTorch's number if it is imported, else ``DANCE_NUM_THREADS``, ``OMP_NUM_THREADS``, or the
    available CPUs divided by ``LOCAL_WORLD_SIZE``. Without those variables it stays within a container's CPU
    quota.

    Args:
        num_threads: 1 to 256.

    Raises:
        ValueError: The number is out of range.
    """
    global _syncs_with_torch
    try:
        count = index(num_threads)
    except TypeError:
        count = 0
    if count < 1:
        raise ValueError(f"set_num_threads: expected an integer of at least 1, got {num_threads!r}")
    if count > _MAX_THREADS:
        raise ValueError(f"set_num_threads: expected 1 to {_MAX_THREADS}, got {num_threads!r}")
    _core.set_num_threads(count)
    _syncs_with_torch = False


def sync_threads_with_torch(numel: int = PARALLEL_NUMEL) -> None:
    """Sets the core's number of threads to torch's, unless the user has set one or `num_threads` is active.

    Outside the main thread, where asking torch takes 0.1 ms, it does nothing if ``numel``, the number of
    elements to be coded, is small.
    """
    if not _syncs_with_torch:
        return
    torch = sys.modules.get("torch")
    if torch is None or getattr(_local, "is_synced_by_callers", False):
        return
    if threading.get_ident() == threading.main_thread().ident:
        count = torch.get_num_threads()
    elif numel < PARALLEL_NUMEL:
        return
    else:
        count = _read_torch_threads(torch)
    _core.set_num_threads(min(count, _THREAD_LIMIT))


_local = threading.local()  # is_synced_by_callers: see `leave_threads_to_others`


def leave_threads_to_others() -> None:
    """Turns `sync_threads_with_torch` off in this thread, whose callers do it before they hand over work."""
    _local.is_synced_by_callers = True


def _read_torch_threads(torch: ModuleType) -> int:
    """Returns the argument of the latest `torch.set_num_threads`, called in any thread.

    torch caches the number per thread on first use, so a new thread is started to read it. That takes
    0.1 ms, the time to encode about 2^17 elements.
    """
    thread_counts: list[int] = []
    reader_lock = _thread.allocate_lock()
    reader_lock.acquire()

    def read_count() -> None:
        try:
            thread_counts.append(torch.get_num_threads())
        finally:
            reader_lock.release()

    try:
        _thread.start_new_thread(read_count, ())
    except RuntimeError:  # the process is ending, or has too many threads
        return int(torch.get_num_threads())
    reader_lock.acquire()  # blocks until the thread has released it
    return thread_counts[0]


@contextmanager
def num_threads(count: int) -> Iterator[None]:
    """Makes the core use ``count`` threads within the block, and restores the former setting after it."""
    global _syncs_with_torch
    previous_count = _core.get_num_threads()
    was_syncing = _syncs_with_torch
    set_num_threads(count)
    try:
        yield
    finally:
        _core.set_num_threads(previous_count)
        _syncs_with_torch = was_syncing


def info(*, launch: bool = False) -> dict[str, Any]:
    """Returns the features of this build and this machine.

    Keys: version, cpu_targets (built in), cpu_target (active; ``DANCE_CPU`` forces one), threads, cuda_built,
    cuda_available, cuda_problem (the cause and remedy), cuda_architectures, cuda_version (of the build),
    cuda_least_driver (the oldest NVIDIA driver that runs it; None if that is unknown).

    Args:
        launch: Also launch a kernel on the current GPU, as `dance info` does. Only that shows whether this
            build has code for it, but it creates a CUDA context, which takes memory and rules out `fork`.
    """
    sync_threads_with_torch()
    problem = cuda_problem()
    cuda_version = getattr(_core, "cuda_version", "")
    cuda_major, _, _ = cuda_version.partition(".")
    if launch and not problem:
        problem = _core.cuda_launch_problem()
    return {
        "version": _core.version,
        "cpu_targets": list(_core.cpu_targets()),
        "cpu_target": _core.cpu_target(),
        "threads": _core.get_num_threads(),
        "cuda_built": _core.cuda_built(),
        "cuda_available": not problem,
        "cuda_problem": problem,
        "cuda_architectures": list(_core.cuda_architectures()),
        "cuda_version": cuda_version,
        "cuda_least_driver": _MIN_DRIVERS.get(cuda_major),
    }
