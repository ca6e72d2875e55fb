"""What crosses PCIe when CUDA tensors are all-reduced over gloo, on two ranks."""

from __future__ import annotations

import simulated_gpu
import torch
from pcie import count_copies
from processes import run_ranks

import dance.distributed as dd
from benchmarks.gpu_counts.count import Count

_GPU = torch.device("cuda", 0)
_NUMEL = 1 << 21


def measure() -> list[Count]:
    return run_ranks(_measure_at_rank, 2)[0]


def _measure_at_rank(rank: int) -> list[Count]:
    simulated_gpu.start(simulated_gpu.build())
    counts = []
    for codec in ("int8", "lossless"):
        grad = torch.randn(_NUMEL).to(_GPU)
        with count_copies(_GPU) as copies:
            work = dd.all_reduce(grad, codec=codec, async_op=True)
            work.wait()
        network_nbytes = work.stats().bytes_sent + work.stats().bytes_received
        ratio = sum(copies.sizes) / network_nbytes
        counts.append(Count(f"`all_reduce` over gloo, `{codec}`", "PCIe bytes per network byte", ratio))
    return counts
