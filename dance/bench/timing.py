"""Times the cases of `dance bench`, each beside its bare pass and its peers.

`peers` is the package benchmarks/peers, or None. On a GPU the calls cycle through several beds, one turn
each, to defeat the cache.
"""

from __future__ import annotations

import importlib.util
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

import dance
from dance.bench import gpu
from dance.bench.bed import Bed
from dance.bench.config import STEP, BenchConfig, Case, cases
from dance.bench.results import Measurement, Measurements
from dance.bench.roofline import CpuMachine, CudaMachine, Machine, TimedCall
from dance.bench.tensor_files import as_float32, read_floats
from dance.codecs import Like, _native
from dance.codecs.base import DTYPES, dtype_number
from dance.errors import UnavailableError

if TYPE_CHECKING:
    from dance.bench.llama import StepTimes

# The minimum duration of one timing: several calls are timed together where one is too short for the clock.
_MIN_TIMING_S = 1e-3
_MIN_CALL_S = 1e-8
_MAX_CALLS_PER_TIMING = 10_000
# A single call on arrays that fit into a CPU's cache would depend on what the previous case has left there.
_CACHED_INPUT_NBYTES = 8 << 20
_MIN_CACHED_CALLS = 3
_SLOW_CALL_S = 0.02  # a cold cache adds little to such a call
_CACHES = 4  # on a GPU, calls cycle through this many times its L2 cache
_MAX_CACHES = 96  # the memory of such a cycle; packets of varying size allocate far more than they touch
_MAX_TURNS = 2048  # sets of arrays in such a cycle; each is a few nodes of a CUDA graph


@dataclass(frozen=True)
class _Row:
    """A measurement, and the calls that it times."""

    result: Measurement
    memcpy: TimedCall
    bare: TimedCall
    work: TimedCall
    read: TimedCall | None  # for an encode on the CPU


def run(
    codec: Like | Sequence[Like] = (),
    *,
    numel: int | Sequence[int] = 1 << 20,
    operation: str | Sequence[str] = ("encode", "encode_feedback", "decode", "reduce"),
    device: object = "cpu",
    dtype: object = "float32",
    data: str | Path | Sequence[str | Path] = (),
    threads: int = 1,
    repetitions: int = 9,
) -> Measurements:
    """Measures the speed, the size and the error of codecs on this machine.

    Args:
        codec: One or several codecs or their texts, also your own; by default all built-in ones.
        numel: One or several numbers of elements.
        operation: One or several of encode, encode_feedback, encode_difference, decode, decode_add, reduce,
            reduce_scatter and mix.
        device: "cpu", or "cuda" for the current GPU.
        dtype: That of the input: float32, float16 or bfloat16, by name or of torch.
        data: Files whose tensors replace the Gaussian input; they are cut or repeated to each size.
        threads: Of the CPU.
        repetitions: Rounds over all cases; the median counts.

    Returns:
        The results, which print as a table.

    Raises:
        ValueError: An argument is invalid.
        UnavailableError: The GPU cannot be used; the message says why.

    Example:
        >>> result = dance.bench.run(["int8", "sign"], numel=1 << 16)
        >>> fastest = max(result.rows, key=lambda row: row["gb_s"])
    """
    options: dict[str, Any] = {"codec": codec, "numel": numel, "operation": operation, "data": data}
    options |= {"device": str(device), "dtype": DTYPES[dtype_number("bench", dtype)]}
    return measure(BenchConfig(**options, threads=threads, repetitions=repetitions))


def measure(
    config: BenchConfig,
    on_case: Callable[[Case], None] | None = None,
    *,
    chosen: Sequence[Case] | None = None,
) -> Measurements:
    """Measures every case (or those chosen) and its bare pass, in rounds.

    On the CPU a round has all cases of a size. On a GPU it has one case with its peers, because each case
    takes several times the L2 cache in memory.
    """
    all_cases = cases(config) if chosen is None else list(chosen)
    machine: Machine = CudaMachine() if config.device == "cuda" else CpuMachine(config.threads)
    peers = load_peers() if config.peers else None
    data = as_float32(read_floats(config.data, partial(print, file=sys.stderr))) if config.data else None
    measurements = Measurements(peak_gb_s=machine.peak_gb_s)
    try:
        with _native.num_threads(config.threads):
            if peers is not None:
                peers.set_num_threads(config.threads)
            for numel in dict.fromkeys(case.numel for case in all_cases):
                sized_cases = [case for case in all_cases if case.numel == numel]
                _measure_size(
                    machine, config, sized_cases, peers, data=data, measurements=measurements, on_case=on_case
                )
    finally:
        machine.close()
    if not measurements.results:
        _, reason = [*measurements.failed, *measurements.not_built][0]
        raise UnavailableError(f"bench: nothing could be measured; the first reason: {reason}")
    if isinstance(machine, CudaMachine):
        return replace(measurements, gpu=gpu.describe(machine.torch))
    return measurements


def measure_llama(config: BenchConfig) -> StepTimes:
    """Times a step of "lowrank" on a Llama's shapes, or on the part of them that the GPU can hold."""
    cases(config)  # raises for invalid flags
    CudaMachine().warm_up()  # raises without a usable GPU
    from dance.bench import llama  # it needs torch

    return llama.measure_step(llama.LLAMA_1B, config.repetitions)


def _measure_size(
    machine: Machine,
    config: BenchConfig,
    sized_cases: Sequence[Case],
    peers: Any,
    *,
    data: NDArray[np.float32] | None,
    measurements: Measurements,
    on_case: Callable[[Case], None] | None,
) -> None:
    """Adds the cases of one size. On a GPU, a case that fails does not end the others."""
    bed = None
    cpu_rows: list[_Row] = []
    for case in sized_cases:
        if on_case is not None:
            on_case(case)
        try:
            if bed is None:
                bed = Bed(machine, case.numel, config.dtype, data=data)
            if isinstance(machine, CudaMachine):
                measurements.results.extend(_measure_on_gpu(machine, bed, case, peers, config.repetitions))
            else:
                cpu_rows += _prepare_rows([bed], case, peers, "cpu")
        except UnavailableError as error:
            measurements.not_built.append((case, str(error)))
        except Exception as error:  # a faulty kernel can cause any error
            if not isinstance(machine, CudaMachine):
                raise
            reason = str(error).partition("\n")[0] or repr(error)
            if isinstance(error, (MemoryError, machine.torch.OutOfMemoryError)):
                reason = "out of memory; pass a smaller --numel, or end other programs on this GPU"
            measurements.failed.append((case, reason))
    _time_rows(machine, cpu_rows, config.repetitions)
    measurements.results.extend(row.result for row in cpu_rows)


def _measure_on_gpu(machine: CudaMachine, bed: Bed, case: Case, peers: Any, rounds: int) -> list[Measurement]:
    """Measures a case on so many sets of arrays that the L2 cache holds none, if they fit into memory."""
    if peers is not None:
        peers.release_gpu_memory()
    touched_nbytes = bed.twin(own_arrays=False).touched_nbytes(case)
    beds = _make_cycle(machine, bed, case)
    rows = _prepare_rows(beds, case, peers, "cuda")
    machine.warm_up()
    _time_rows(machine, rows, rounds)
    clocks = gpu.clocks(machine.torch, rows[0].work.call)
    for row in rows:
        row.result.cycled_nbytes = len(beds) * touched_nbytes
        row.result.may_be_cached = row.result.cycled_nbytes < _CACHES * machine.l2_nbytes
        row.result.clocks = clocks
    return [row.result for row in rows]


def _make_cycle(machine: CudaMachine, bed: Bed, case: Case) -> list[Bed]:
    """Returns the beds that calls use in turn. Half of the free memory is left to peers and CUDA graphs."""
    packets_nbytes = _weigh_packets(machine, bed, case)
    machine.torch.cuda.empty_cache()
    free_nbytes, _ = machine.torch.cuda.mem_get_info()
    budget_nbytes = min(free_nbytes // 2, _MAX_CACHES * machine.l2_nbytes) - packets_nbytes
    wanted_turns = math.ceil(_CACHES * machine.l2_nbytes / bed.input_nbytes)
    affordable_turns = 1 + budget_nbytes // (packets_nbytes + bed.arrays_nbytes)
    turns = min(wanted_turns, affordable_turns, _MAX_TURNS)
    copies = [bed.twin(own_arrays=True) for _ in range(turns - 1)]
    return [bed.twin(own_arrays=False), *copies]


def _weigh_packets(machine: CudaMachine, bed: Bed, case: Case) -> int:
    """Returns the memory that one turn of a case keeps beside the arrays of its bed."""
    before_nbytes: int = machine.torch.cuda.memory_allocated()
    trial_bed = bed.twin(own_arrays=False)
    calls = trial_bed.work(case), trial_bed.bare_pass(case)
    after_nbytes: int = machine.torch.cuda.memory_allocated()
    del calls
    return max(0, after_nbytes - before_nbytes)


def _prepare_rows(beds: Sequence[Bed], case: Case, peers: Any, device: str) -> list[_Row]:
    """Returns the row of the case and those of its peers, without times; calls use ``beds`` in turn."""
    row = _prepare_dance_row(beds, case)
    if peers is None or case.operation == STEP:
        return [row]
    rows = [row]
    first_bed, *other_beds = beds
    for peer in peers.prepared(case.codec, case.operation, first_bed, device):
        calls = [peer.work]
        for bed in other_beds:
            instances = peers.prepared(case.codec, case.operation, bed, device=device, only=peer.name)
            calls += [instance.work for instance in instances]
        if len(calls) < len(beds):  # The peer ran out of memory; `peers.FAILURES` says so.
            continue
        result = Measurement(
            case=case, input_nbytes=first_bed.input_nbytes, bytes_moved=row.result.bytes_moved, peer=peer.name
        )
        if peer.nbytes is not None:
            result.bytes_per_element = peer.nbytes / first_bed.numel
        if case.operation == "encode" and peer.decoded is not None:
            peer.work.call()
            result.relative_error = first_bed.relative_error(peer.decoded())
        rows.append(replace(row, result=result, work=TimedCall.in_turn(calls)))
    return rows


def _prepare_dance_row(beds: Sequence[Bed], case: Case) -> _Row:
    """Returns the row of dance's own operation, with its packet size and error but no times yet."""
    work = TimedCall.in_turn([bed.work(case) for bed in beds])
    passes = [bed.bare_pass(case) for bed in beds]
    bare_pass = TimedCall.in_turn([call for call, _ in passes])
    memcpy = TimedCall.in_turn([bed.memcpy() for bed in beds])
    bed = beds[0]
    _, moved_nbytes = passes[0]
    result = Measurement(case=case, input_nbytes=bed.input_nbytes, bytes_moved=moved_nbytes / bed.numel)
    if case.operation != "mix":
        result.bytes_per_element = bed.packet_nbytes(case) / bed.numel
        if case.operation == "encode":
            (packet,) = bed.packets(case.codec, 1)
            result.relative_error = bed.relative_error(bed.machine.host(dance.decode(packet)))
    has_read = case.operation == "encode" and isinstance(bed.machine, CpuMachine)
    return _Row(result, memcpy, bare_pass, work, bed.read() if has_read else None)


def _time_rows(machine: Machine, rows: Sequence[_Row], rounds: int) -> None:
    """Times all calls in turn, round after round, because the speed of a machine changes within seconds."""
    schedule: list[tuple[list[float], Callable[[], float]]] = []  # a list of times, and its timer
    for row in rows:
        result = row.result
        is_cached = isinstance(machine, CpuMachine) and result.input_nbytes <= _CACHED_INPUT_NBYTES
        min_calls = _MIN_CACHED_CALLS if is_cached else 1
        schedule.append((result.copies_s, _Timer(machine, row.memcpy, min_calls).measure))
        schedule.append((result.bare_s, _Timer(machine, row.bare, min_calls).measure))
        if row.read is not None:
            schedule.append((result.reads_s, _Timer(machine, row.read, min_calls).measure))
        timer = _Timer(machine, row.work, min_calls)
        schedule.append((result.rounds_s, timer.measure))
        if isinstance(machine, CudaMachine):
            result.timing = "eager" if timer.measure_graph is None else "graph"
            result.eager_reason = machine.capture_problem
            schedule.append((result.eager_s, timer.measure_eager))
    for _ in range(rounds):
        for times_s, measure_seconds in schedule:
            times_s.append(measure_seconds())


class _Timer:
    """Measures the seconds per operation of one call: eagerly, or on a GPU also from a CUDA graph."""

    def __init__(self, machine: Machine, work: TimedCall, min_calls: int) -> None:
        num_calls = _choose_num_calls(machine, work, min_calls)
        self.measure_eager = partial(machine.seconds, work, num_calls)
        self.measure_graph = machine.recorded(work, num_calls) if isinstance(machine, CudaMachine) else None

    def measure(self) -> float:
        """Uses the CUDA graph if there is one."""
        return self.measure_eager() if self.measure_graph is None else self.measure_graph()


def _choose_num_calls(machine: Machine, work: TimedCall, min_calls: int) -> int:
    """Warms the call up, and returns how often it must be repeated to last `_MIN_TIMING_S`."""
    machine.seconds(work, 1)
    operation_s = machine.seconds(work, 1)
    if operation_s > _SLOW_CALL_S:
        return 1
    if operation_s * work.turns < _MIN_TIMING_S:
        operation_s = max(machine.seconds(work, 3), _MIN_CALL_S)
    num_calls = int(_MIN_TIMING_S / (operation_s * work.turns))
    return max(min_calls, min(_MAX_CALLS_PER_TIMING, num_calls))


@lru_cache(maxsize=1)
def load_peers() -> Any:
    """Returns the package benchmarks/peers of the source tree; UnavailableError where there is none."""
    roots = [Path.cwd(), Path(__file__).resolve().parents[2]]
    for folder in (root / "benchmarks" / "peers" for root in roots):
        # Loaded by path: other distributions also install a module named benchmarks.
        init = folder / "__init__.py"
        if init.is_file():
            spec = importlib.util.spec_from_file_location(
                "dance_peers", init, submodule_search_locations=[str(folder)]
            )
            assert spec is not None
            assert spec.loader is not None
            module = importlib.util.module_from_spec(spec)
            sys.modules[spec.name] = module
            spec.loader.exec_module(module)
            return module
    raise UnavailableError(
        f"bench: --peers: no benchmarks/peers in {roots[0]}; run from the source tree, or without --peers"
    )
