"""Times the cases of `dance bench`, each beside its bare pass and its peers."""

from __future__ import annotations

import importlib.util
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import dance
from dance.cli.bench import gpu
from dance.cli.bench.bed import Bed
from dance.cli.bench.config import BenchConfig, Case, cases
from dance.cli.bench.results import Measurement, Measurements
from dance.cli.roofline import CpuMachine, CudaMachine, Machine, TimedCall
from dance.codecs import _native
from dance.errors import UnavailableError

# The minimum duration of one timing: several calls are timed together where one is too short for the clock.
_MIN_TIMING_S = 1e-3
_CACHES = 4  # on a GPU, calls cycle through this many times its L2 cache
_MOST_CACHES = 96  # the memory of such a cycle; packets of varying size allocate far more than they touch
_MOST_TURNS = 2048  # sets of arrays in such a cycle; each is a few nodes of a CUDA graph


@dataclass(frozen=True)
class _Row:
    """A measurement, and the calls that it times."""

    result: Measurement
    memcpy: TimedCall
    bare: TimedCall
    work: TimedCall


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
    wanted = cases(config) if chosen is None else list(chosen)
    machine: Machine = CudaMachine() if config.device == "cuda" else CpuMachine(config.threads)
    peers = load_peers() if config.peers else None
    run = Measurements(peak_gb_s=machine.peak_gb_s)
    try:
        with _native.num_threads(config.threads):
            if peers is not None:
                peers.set_num_threads(config.threads)
            for numel in dict.fromkeys(case.numel for case in wanted):
                sized_cases = [case for case in wanted if case.numel == numel]
                _measure_size(machine, config, sized_cases, peers, run=run, on_case=on_case)
    finally:
        machine.close()
    if not run.results:
        _, reason = [*run.failed, *run.not_built][0]
        raise UnavailableError(f"bench: nothing could be measured; the first reason: {reason}")
    if isinstance(machine, CudaMachine):
        return replace(run, gpu=gpu.describe(machine.torch))
    return run


def _measure_size(
    machine: Machine,
    config: BenchConfig,
    sized_cases: Sequence[Case],
    peers: Any,
    *,
    run: Measurements,
    on_case: Callable[[Case], None] | None,
) -> None:
    """Adds cases of one size to ``run``. On a GPU, a case that fails does not end the others."""
    bed = None
    cpu_rows: list[_Row] = []
    for case in sized_cases:
        if on_case is not None:
            on_case(case)
        try:
            if bed is None:
                bed = Bed(machine, case.numel, config.dtype)
            if isinstance(machine, CudaMachine):
                run.results.extend(_measure_on_gpu(machine, bed, case, peers, config.repetitions))
            else:
                cpu_rows += _rows([bed], case, peers, "cpu")
        except UnavailableError as error:
            run.not_built.append((case, str(error)))
        except (RuntimeError, MemoryError) as error:
            if not isinstance(machine, CudaMachine):
                raise
            reason = str(error).partition("\n")[0]
            if isinstance(error, (MemoryError, machine.torch.OutOfMemoryError)):
                reason = "out of memory; pass a smaller --numel, or end other programs on this GPU"
            run.failed.append((case, reason))
    _time(machine, cpu_rows, config.repetitions)
    run.results.extend(row.result for row in cpu_rows)


def _measure_on_gpu(machine: CudaMachine, bed: Bed, case: Case, peers: Any, rounds: int) -> list[Measurement]:
    """Measures a case on so many sets of arrays that the L2 cache holds none, if they fit into memory."""
    touched_nbytes = bed.twin(own_arrays=False).touched_nbytes(case)
    beds = _make_cycle(machine, bed, case)
    rows = _rows(beds, case, peers, "cuda")
    machine.warm_up()
    _time(machine, rows, rounds)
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
    budget_nbytes = min(free_nbytes // 2, _MOST_CACHES * machine.l2_nbytes) - packets_nbytes
    wanted_turns = math.ceil(_CACHES * machine.l2_nbytes / bed.input_nbytes)
    affordable_turns = 1 + budget_nbytes // (packets_nbytes + bed.arrays_nbytes)
    turns = min(wanted_turns, affordable_turns, _MOST_TURNS)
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


def _rows(beds: Sequence[Bed], case: Case, peers: Any, device: str) -> list[_Row]:
    """Returns the row of the case and those of its peers, without times; calls use ``beds`` in turn."""
    work = TimedCall.in_turn([bed.work(case) for bed in beds])
    passes = [bed.bare_pass(case) for bed in beds]
    bare = TimedCall.in_turn([call for call, _ in passes])
    memcpy = TimedCall.in_turn([bed.memcpy() for bed in beds])
    bed = beds[0]
    moved = passes[0][1] / bed.numel
    new = partial(Measurement, case=case, input_nbytes=bed.input_nbytes, bytes_moved=moved)
    measurement = new()
    rows = [_Row(measurement, memcpy, bare, work)]
    if case.operation != "mix":
        (packet,) = bed.packets(case.codec, 1)
        measurement.bytes_per_element = packet.nbytes / bed.numel
        if case.operation == "encode":
            measurement.relative_error = bed.relative_error(bed.machine.host(dance.decode(packet)))
    for peer in [] if peers is None else peers.prepared(case.codec, case.operation, bed, device):
        prepare = partial(peers.prepared, case.codec, case.operation, device=device, only=peer.name)
        others = [ready.work for twin in beds[1:] for ready in prepare(twin)]
        if len(others) < len(beds) - 1:  # it ran out of memory; `peers.FAILURES` says so
            continue
        result = new(peer=peer.name, bytes_per_element=peer.nbytes and peer.nbytes / bed.numel)
        if case.operation == "encode" and peer.decoded is not None:
            peer.work.call()
            result.relative_error = bed.relative_error(peer.decoded())
        rows.append(_Row(result, memcpy, bare, TimedCall.in_turn([peer.work, *others])))
    return rows


def _time(machine: Machine, rows: Sequence[_Row], rounds: int) -> None:
    """Times all calls in turn, round after round: the speed of a machine changes within seconds."""
    timers: list[tuple[list[float], Callable[[], float]]] = []
    for row in rows:
        result = row.result
        for seconds, work in (
            (result.copies_s, row.memcpy),
            (result.bare_s, row.bare),
            (result.rounds_s, row.work),
        ):
            calls = _calls(machine, work)
            eager = partial(machine.seconds, work, calls)
            recorded = machine.recorded(work, calls) if isinstance(machine, CudaMachine) else None
            timers.append((seconds, recorded or eager))
        if isinstance(machine, CudaMachine):  # `eager` and `recorded` are now those of the row's own work
            result.timing = "graph" if recorded else "eager"
            timers.append((result.eager_s, eager))
    for _ in range(rounds):
        for seconds, timer in timers:
            seconds.append(timer())


def _calls(machine: Machine, work: TimedCall) -> int:
    """Returns how many calls one timing needs; also the warm-up."""
    machine.seconds(work, 1)
    once = machine.seconds(work, 1)
    if once * work.turns < _MIN_TIMING_S:
        once = max(machine.seconds(work, 3), 1e-8)
    return max(1, min(10_000, int(_MIN_TIMING_S / (once * work.turns))))


@lru_cache(maxsize=1)
def load_peers() -> Any:
    """Returns the package benchmarks/peers of the source tree; UnavailableError where there is none."""
    places = [Path.cwd(), Path(__file__).resolve().parents[3]]
    for folder in (place / "benchmarks" / "peers" for place in places):
        # Loaded by path: other distributions also install a module named benchmarks.
        init = folder / "__init__.py"
        if init.is_file():
            spec = importlib.util.spec_from_file_location(
                "dance_peers", init, submodule_search_locations=[str(folder)]
            )
            assert spec is not None
            assert spec.loader is not None
            module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
            return module
    raise UnavailableError(
        f"bench: --peers: no benchmarks/peers in {places[0]}; run from the source tree, or without --peers"
    )
