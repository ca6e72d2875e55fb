"""The cases of `dance bench` for pytest-benchmark; a group is a codec and a size, with memcpy and peers.

    pytest benchmarks/kernels/bench_codecs.py --benchmark-group-by=group
    pytest benchmarks/kernels/bench_codecs.py -k "cuda and int8 and 16Mi" --benchmark-json=int8.json

DANCE_BENCH_NUMEL (say 64Ki,1Mi) chooses other sizes. Peers are the libraries of benchmarks/peers that are
installed. extra_info holds GB/s of float32 input, as `dance bench` counts it. pytest-benchmark runs one case
after another; ratios are better taken from `dance bench`, which takes turns.

The cases of the GPU are skipped without one. Their times include the launch and a wait for the GPU, and their
arrays may stay in its cache; `dance bench --device cuda` excludes both.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import cache, lru_cache
from typing import Any, Literal

import pytest

import dance
from dance.bench import Bed, BenchConfig, Case, CpuMachine, CudaMachine, cases, elements, load_peers, sized
from dance.bench.roofline import TimedCall
from dance.errors import UnavailableError

DEVICES: tuple[Literal["cpu", "cuda"], ...] = ("cpu", "cuda")
SIZES = tuple(os.environ.get("DANCE_BENCH_NUMEL", "64Ki,1Mi,16Mi").split(","))
CASES = [(device, case) for device in DEVICES for case in cases(BenchConfig(numel=SIZES, device=device))]


def peer_cases() -> list[tuple[str, str, Case]]:
    """Every peer by name, with the device and the case that it stands beside."""
    try:
        peers = load_peers()
    except UnavailableError:
        return []
    found = []
    for device, case in CASES:
        ours = case.codec.partition(":")[0], case.operation
        fit = [p for p in peers.PEERS if (p.codec, p.operation) == ours and device in p.devices]
        found += [(p.name, device, case) for p in fit]
    return found


@lru_cache(maxsize=1)
def bed_of(device: str, numel: int) -> Bed:
    """The arrays of one size at a time: four of 64 MiB each are enough."""
    return Bed(CpuMachine() if device == "cpu" else CudaMachine(), numel)


@cache
def find_gpu_problem() -> str:
    """Why the GPU cannot be measured, or an empty text once it is warm."""
    try:
        CudaMachine().warm_up()
    except UnavailableError as error:
        return str(error)
    return ""


def open_bed(benchmark: Any, device: str, codec: str, numel: int) -> Bed:
    """Puts the test into its group, or skips it."""
    if device == "cuda" and find_gpu_problem():
        pytest.skip(find_gpu_problem())
    benchmark.group = f"{device} {sized(numel)} {codec}"
    return bed_of(device, numel)


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    kept = dance.info()["threads"]
    dance.set_num_threads(1)
    yield
    dance.set_num_threads(kept)


def measure(benchmark: Any, bed: Bed, work: TimedCall) -> None:
    machine, numel = bed.machine, bed.numel

    def wait() -> None:
        if isinstance(machine, CudaMachine):
            machine.torch.cuda.synchronize()

    def set_up() -> None:
        """Returns nothing, because pytest-benchmark would take a result for the arguments of the call."""
        if work.before is not None:
            work.before()
        wait()

    def call_and_wait() -> None:
        work.call()
        wait()

    call = call_and_wait if isinstance(machine, CudaMachine) else work.call
    if work.before is not None or numel >= 1 << 20:
        benchmark.pedantic(call, setup=set_up, rounds=max(9, (1 << 22) // numel), warmup_rounds=2)
    else:
        benchmark(call)
    if benchmark.stats is not None:  # None with --benchmark-disable
        benchmark.extra_info["gb_s"] = 4e-9 * numel / benchmark.stats.stats.median


def name_of(value: object) -> str:
    if isinstance(value, Case):
        return f"{value.operation}-{value.codec}-{sized(value.numel)}"
    return str(value)


@pytest.mark.parametrize(("device", "case"), CASES, ids=name_of)
def test_codec(benchmark: Any, device: str, case: Case) -> None:
    bed = open_bed(benchmark, device, case.codec, case.numel)
    try:
        work = bed.work(case)
    except UnavailableError as error:
        pytest.skip(f"not built: {error}")
    measure(benchmark, bed, work)


@pytest.mark.parametrize(("peer", "device", "case"), peer_cases(), ids=name_of)
def test_peer(benchmark: Any, peer: str, device: str, case: Case) -> None:
    bed = open_bed(benchmark, device, case.codec, case.numel)
    peers = load_peers()
    peers.set_num_threads(1)
    for ready in peers.prepared(case.codec, case.operation, bed, device, only=peer):
        return measure(benchmark, bed, ready.work)
    pytest.skip(f"{peer} is not installed, does not work, or has no such size")


GROUPS = list(dict.fromkeys((device, case.codec, case.numel) for device, case in CASES))


@pytest.mark.parametrize(("device", "codec", "numel"), GROUPS, ids=str)
def test_memcpy(benchmark: Any, device: str, codec: str, numel: int) -> None:
    """A copy of the input, measured in every group, in the same run."""
    bed = open_bed(benchmark, device, codec, numel)
    measure(benchmark, bed, bed.memcpy())


def test_sizes_are_understood() -> None:
    assert [elements(size) for size in SIZES]
