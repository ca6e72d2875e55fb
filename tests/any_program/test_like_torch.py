"""Each behaviour of a call with torch alone, under `compress_all`, and through `dance.distributed`.

A behaviour returns what it has observed, and torch's observation is the oracle. Ranks hold each other back
by messages in the default group, while the behaviour uses a group of its own.
"""

from __future__ import annotations

import gc
import subprocess
import sys
import tempfile
import threading
import time
import warnings
import weakref
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from processes import HANGS_S, run_once, wait_for

import dance.distributed as dd
from dance.distributed.groups.torch_internals import set_timeout
from dance.integrations import compress_all
from dance.integrations.any_program.operators import can_read_reduce_op

pytestmark = pytest.mark.slow

N = 1 << 16
LONG = (5 << 20) + 3  # elements of a message that is sent in pieces
BRIEFLY = timedelta(milliseconds=50)
RULES = {"always": {"always": True}, "default": {}}
COLLECTIVES = (
    "all_reduce",
    "broadcast",
    "all_gather_into_tensor",
    "reduce_scatter_tensor",
    "all_to_all_single",
)
LOSSLESS_API = SimpleNamespace(**{name: partial(getattr(dd, name), codec="lossless") for name in COLLECTIVES})
Behaviour = Callable[[Any, dist.ProcessGroup, int], object]
MODES: dict[Behaviour, tuple[str, ...]] = {}


def everywhere(behaviour: Behaviour) -> Behaviour:
    MODES[behaviour] = (*RULES, "dance.distributed")
    return behaviour


def under_compress_all(behaviour: Behaviour) -> Behaviour:
    """For the parts of torch.distributed that `dance.distributed` does not have."""
    MODES[behaviour] = tuple(RULES)
    return behaviour


def values(numel: int = N, seed: int = 0) -> torch.Tensor:
    generator = torch.Generator().manual_seed(dist.get_rank() + 2 * seed)
    block = torch.randn(min(numel, 100_003), generator=generator)
    return block.repeat(-(-numel // len(block)))[:numel]


def digest(*tensors: torch.Tensor) -> list[tuple[torch.Size, int]]:
    return [(tensor.shape, zlib.crc32(tensor.view(torch.uint8).numpy())) for tensor in tensors]


def outcome(function: Callable[..., object], *args: object) -> object:
    try:
        return function(*args)
    except RuntimeError:
        return "error"


@contextmanager
def rank_0_first() -> Iterator[None]:
    """Rank 1 enters the block when rank 0 has left it."""
    token = torch.zeros(1, dtype=torch.uint8)
    if dist.get_rank() == 1:
        dist.recv(token, 0)
    yield
    if dist.get_rank() == 0:
        dist.send(token, 1)


@everywhere
def members_of_a_handle(api, group, rank):
    observed = []
    for start in (api.all_reduce, partial(api.broadcast, src=1), partial(api.all_to_all_single, values())):
        work = start(values(), group=group, async_op=True)
        observed += [work.wait(), work.wait(timedelta(0)), work.is_completed(), work.is_success()]
        observed += [work.synchronize(), digest(*work.result()), digest(*work.get_future().value())]
    return observed


@under_compress_all
def result_of_a_gather(api, group, rank):
    work = api.all_gather_into_tensor(values(2 * N), values(), group=group, async_op=True)
    work.wait()
    return type(work).__name__, digest(*work.result())


@everywhere
def first_calls_do_not_wait_for_the_peer(api, group, rank):
    tensors = [values(seed=seed) for seed in range(4)]
    splits = [N // 2] * 2
    with rank_0_first():
        works = [
            api.broadcast(tensors[0], 0, group=group, async_op=True),
            api.all_reduce(tensors[1], group=group, async_op=True),
            api.all_to_all_single(tensors[2], values(), splits, splits, group=group, async_op=True),
        ]
        early = rank == 0 and (works[1].is_completed(), outcome(works[1].wait, BRIEFLY))
    for work in works:
        work.wait()
    api.all_reduce(tensors[3], group=group)
    return early, digest(*tensors)


@everywhere
def only_one_rank_is_asynchronous(api, group, rank):
    tensors = [values(seed=seed) for seed in range(4)]
    works = [api.all_reduce(tensor, group=group, async_op=rank == 0) for tensor in tensors]
    for work in filter(None, works):
        work.wait()
    return digest(*tensors)


@everywhere
def callbacks_run_before_wait_returns(api, group, rank):
    def halve_slowly(future):
        time.sleep(0.05)
        future.value()[0].div_(2)

    tensor = values()
    with rank_0_first():
        work = api.all_reduce(tensor, group=group, async_op=True)
        halved = work.get_future().then(halve_slowly)
    work.wait()
    return halved.done(), digest(tensor)


@under_compress_all
def an_asynchronous_barrier_covers_earlier_calls(api, group, rank):
    tensor = values(16 * N)
    with rank_0_first():
        api.all_reduce(tensor, group=group, async_op=True)
        barrier = dist.barrier(group, async_op=True)
    barrier.wait()
    return digest(tensor)


@everywhere
def calls_outlive_their_group(api, group, rank):
    short_lived = dist.new_group()
    tensors = [values(seed=seed) for seed in range(4)]
    works = [api.all_reduce(tensor, group=short_lived, async_op=True) for tensor in tensors]
    dist.destroy_process_group(short_lived)
    del short_lived
    return [work.wait() for work in works], digest(*tensors)


@under_compress_all
def a_timeout_fails_the_handle_and_its_future(api, group, rank):
    api.all_reduce(values(), group=group)
    dist.barrier()
    if rank == 1:
        return None
    options = dist.AllreduceOptions()
    options.timeout = BRIEFLY
    work = group.allreduce([values()], options)
    return outcome(work.get_future().wait), outcome(work.wait), work.is_completed(), work.is_success()


@everywhere
def a_changed_timeout_of_the_group_counts(api, group, rank):
    api.all_reduce(values(), group=group)
    dist.barrier()
    if rank == 1:
        return None
    set_timeout(group, BRIEFLY)
    work = api.all_reduce(values(), group=group, async_op=True)
    return outcome(work.wait), outcome(work.get_future().wait), work.is_completed(), work.is_success()


@everywhere
def inputs_may_be_read_only(api, group, rank):
    outputs = [values(), values(2 * N), values(N // 2), values()]
    with tempfile.NamedTemporaryFile(suffix=".npy") as file:
        np.save(file.name, values().numpy())
        mapped = torch.from_numpy(np.load(file.name, mmap_mode="r"))
        api.broadcast(outputs[0] if rank else mapped, 0, group=group)
        api.all_gather_into_tensor(outputs[1], mapped, group=group)
        api.reduce_scatter_tensor(outputs[2], mapped, group=group)
        api.all_to_all_single(outputs[3], mapped, group=group)
    return digest(*outputs)


@under_compress_all
def a_float16_mean_overflows(api, group, rank):
    tensor = (20_000 * values()).clamp(-65_000, 65_000).half()
    api.all_reduce(tensor, dist.ReduceOp.AVG, group=group)
    return digest(tensor)


@everywhere
def the_profiler_sees_the_wait(api, group, rank):
    """The event of the all-reduce must last until after rank 0 has let its peer begin."""
    with torch.autograd.profiler.profile() as profile:
        with rank_0_first():
            work = api.all_reduce(values(), group=group, async_op=True)
            with torch.profiler.record_function("started"):
                pass
        work.wait()
    ends_us = {event.name: event.time_range.end for event in profile.function_events}
    return rank == 1 or any(
        end_us > ends_us["started"] for name, end_us in ends_us.items() if "reduce" in name
    )


@under_compress_all
def handles_that_only_torch_holds(api, group, rank):
    tensors = [values(seed=seed) for seed in range(2)]
    with functional.allow_inflight_collective_as_graph_input_ctx():
        for tensor in tensors:
            api.all_reduce(tensor, group=group, async_op=True)
        return digest(*map(functional.wait_tensor, tensors))


@everywhere
def dropped_handles_free_their_tensors(api, group, rank):
    tensors = [values(), values()]
    storages = [weakref.ref(tensor.untyped_storage()) for tensor in tensors]
    gc.disable()
    api.all_reduce(tensors.pop(), group=group, async_op=True)
    group.allreduce(tensors.pop())
    dist.barrier(group)
    wait_for(lambda: all(storage() is None for storage in storages))
    gc.enable()


@under_compress_all
def one_thread_waits_and_another_polls(api, group, rank):
    tensor = values()
    work = dist.irecv(tensor, group=group) if rank else dist.isend(tensor, 1, group)
    thread = threading.Thread(target=work.wait)
    thread.start()
    wait_for(work.is_completed)
    observed = digest(tensor)
    thread.join()
    return observed, work.is_completed(), rank and work._source_rank(), outcome(work.get_future)


@under_compress_all
def a_receive_may_be_larger_than_its_message(api, group, rank):
    observed = []
    for numel in (LONG, 100, N):
        if rank == 0:
            dist.send(values(numel), 1, group)
        else:
            buffer = torch.zeros(numel + N)
            dist.recv(buffer, 0, group)
            observed += digest(buffer)
    return observed


@under_compress_all
def long_messages_cross_and_keep_their_order(api, group, rank):
    buffers = [torch.zeros(numel) for numel in (LONG, N, LONG)]
    receives = [dist.irecv(buffer, 1 - rank, group) for buffer in buffers]
    sends = [dist.isend(values(len(buffer), seed), 1 - rank, group) for seed, buffer in enumerate(buffers)]
    for work in sends + receives[::-1]:
        work.wait()
    return digest(*buffers)


@under_compress_all
def a_long_receive_times_out(api, group, rank):
    return rank == 0 and outcome(dist.irecv(torch.empty(LONG), 1, group).wait, BRIEFLY)


@under_compress_all
def the_compiler_sees_no_more_frames(api, group, rank):
    def step(tensor):
        (dist.recv if rank else dist.send)(tensor, 1 - rank, group)
        return tensor + 1

    torch.compiler.reset()
    torch._dynamo.utils.counters.clear()
    result = torch.compile(step, backend="eager")(values())
    return digest(result), torch._dynamo.utils.counters["frames"]["total"]


def resident_mb(field: str) -> float:
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) * 1024 / 1e6


@everywhere
def extra_memory_is_bounded(api, group, rank):
    if sys.platform != "linux":
        return None
    tensor = values(40_000_000)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before_mb = resident_mb("VmRSS")
    (dist.recv if rank else dist.send)(tensor, 1 - rank, group)
    pair_mb = resident_mb("VmHWM") - before_mb
    api.all_reduce(tensor, group=group)
    # A stream has at most three packets, in buffers of up to 16 MiB.
    return max(pair_mb, 51), max(resident_mb("VmHWM") - before_mb, 128)


def observe_all(rank: int, world: int) -> dict[tuple[str, str], object]:
    warnings.simplefilter("ignore")
    observations = {}
    runs = [(behaviour, "torch") for behaviour in MODES]  # first, because the kernels stay registered
    runs += [(behaviour, mode) for behaviour, modes in MODES.items() for mode in modes]
    for behaviour, mode in runs:
        api = LOSSLESS_API if mode == "dance.distributed" else dist
        with compress_all(**RULES[mode]) if mode in RULES else nullcontext():
            group = dist.new_group()
            dist.barrier()
            observations[behaviour.__name__, mode] = behaviour(api, group, rank)
            dist.barrier()
            dist.destroy_process_group(group)
    return observations


@pytest.mark.processes
@pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction")
@pytest.mark.parametrize(
    ("name", "mode"), [(behaviour.__name__, mode) for behaviour, modes in MODES.items() for mode in modes]
)
def test_a_call_behaves_as_in_torch(name: str, mode: str) -> None:
    for observations in run_once(observe_all, 2):
        assert observations[name, mode] == observations[name, "torch"]


# Its ranks are forked, so that torch is imported once; unlike those of multiprocessing they exit normally.
EXITS = """
import gc, os, signal, sys, torch, torch.distributed as dist
import dance.distributed as dd
from dance.integrations import compress_all

def main(mode, ending, rank):
    if mode == "compress_all":
        compress_all()
    store = dist.FileStore(f"{mode}-{ending}", 2)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    dist.barrier()
    tensor = torch.ones(1 << 20)
    if ending == "unawaited":
        if mode == "dance.distributed":
            work = dd.all_reduce(tensor, codec="lossless", async_op=True)
        else:
            work = dist.all_reduce(tensor, async_op=True)
        if rank == 1:
            work.wait()
            assert (tensor == 2).all()
        dist.destroy_process_group()
        return 0
    works = dist.isend(tensor, 1 - rank), dist.irecv(tensor.clone(), 1 - rank, tag=1)
    dist.barrier()
    if ending == "raises":
        raise KeyError
    return 3

gc.freeze()
for mode in ("torch", "compress_all", "dance.distributed"):
    for ending in ("unawaited", "raises", "exits"):
        pids = []
        for rank in range(2):
            pids.append(os.fork())
            if pids[-1] == 0:
                signal.alarm(int(sys.argv[1]))
                sys.exit(main(mode, ending, rank))
        print(*[os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids], flush=True)
"""


@pytest.mark.processes
def test_processes_exit_with_calls_in_flight_as_in_torch(tmp_path: Path) -> None:
    command = [sys.executable, "-c", EXITS, str(int(HANGS_S))]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["0 0", "1 1", "3 3"] * 3, done.stderr
