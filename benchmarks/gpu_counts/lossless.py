"""Counts of ``lossless`` on GPUs: the instructions of its kernels, and the host waits of its collectives.

PyTorch and dance are imported late, because the interpreter of PTX must replace the core first.
"""

from __future__ import annotations

from functools import partial

from benchmarks.gpu_counts.count import Count
from benchmarks.gpu_counts.kernels import Counter, measure_in_process, print_counts

_KERNEL_NUMEL = 1 << 18
_COLLECTIVE_NUMEL = 3 << 18


def measure() -> list[Count]:
    return measure_kernels() + measure_host_waits(2) + measure_host_waits(3)


def measure_kernels() -> list[Count]:
    return measure_in_process("benchmarks.gpu_counts.lossless")


def measure_host_waits(world: int) -> list[Count]:
    from processes import run_ranks

    return run_ranks(_count_host_waits, world, world)[0]


def _count_host_waits(rank: int, world: int) -> list[Count]:
    import simulated_gpu
    import simulated_nccl
    import torch

    import dance.distributed as dd

    simulated_gpu.start(simulated_gpu.build())
    group = simulated_nccl.new_group(with_gloo=False)
    grad = torch.randn(_COLLECTIVE_NUMEL).bfloat16().cuda()
    shard = grad.new_empty(_COLLECTIVE_NUMEL // world)
    collectives = {
        "all_reduce": partial(dd.all_reduce, grad),
        "reduce_scatter": partial(dd.reduce_scatter_tensor, shard, grad),
        "all_gather": partial(dd.all_gather_into_tensor, grad, shard),
        "all_to_all": partial(dd.all_to_all_single, torch.empty_like(grad), grad),
        "broadcast": partial(dd.broadcast, grad, 0),
    }
    dd.all_reduce(grad, codec="lossless", group=group)  # the first call sets up the group
    counts = []
    for name, collective in collectives.items():
        waits_before = simulated_gpu.host_waits()
        collective(codec="lossless", group=group)
        waits = simulated_gpu.host_waits() - waits_before
        counts.append(Count(f"lossless over NCCL, {world} ranks", f"{name}: host waits", waits))
    return counts


def _count_kernels(counter: Counter) -> list[Count]:
    import dance

    counts = []
    for dtype in ("bfloat16", "float32"):
        values = counter.draw_normal(dtype, _KERNEL_NUMEL)
        packet = dance.encode(values, "lossless")
        calls = {
            "encode": partial(dance.encode, values, "lossless"),
            "decode": partial(dance.decode, packet, out=values),
        }
        for name, call in calls.items():
            cost = counter.count(call, _KERNEL_NUMEL)
            counts.append(Count(f"lossless, {dtype}", f"{name}: instructions per element", cost.instructions))
    counts.append(Count("lossless", "most registers of a kernel", counter.count_registers("plain_chunks")))
    return counts


if __name__ == "__main__":
    print_counts(_count_kernels(Counter()))
