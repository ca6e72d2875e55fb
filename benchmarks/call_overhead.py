"""The time of a compressed all-reduce over loopback, in times that of torch's own.

    python -m benchmarks.call_overhead [--codec int8] [--ranks 2] [--seconds 30]

Loopback costs almost nothing, so this is what dance adds to a call. The calls alternate in the same
processes. Gloo's threads make the times of small calls scatter widely, so both the median and the lower
quartile are shown, and the CPU time of a rank.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import tempfile
import time
from functools import partial

import torch
import torch.distributed as dist

import dance.distributed as dd

SIZES_KIB = (64, 256, 1024, 4096, 16384, 65536)
_WARM_UP, _LEAST_ROUNDS = 3, 7


def measure(kib: int, codec: str, seconds: float) -> torch.Tensor:
    """Returns seconds of shape (rounds, torch or dance, wall or CPU), as the mean over the ranks."""
    source = torch.randn(kib * 256)
    x, goes_on = torch.empty_like(source), torch.ones(1)
    calls = partial(dist.all_reduce, x), partial(dd.all_reduce, x, codec=codec)
    rounds, end_s = [], time.monotonic() + seconds
    while goes_on:
        times = [(0.0, 0.0)] * 2
        for k in (len(rounds) % 2, 1 - len(rounds) % 2):
            x.copy_(source)
            dist.barrier()
            wall_s, cpu_s = time.perf_counter(), time.process_time()
            calls[k]()
            times[k] = time.perf_counter() - wall_s, time.process_time() - cpu_s
        rounds.append(times)
        goes_on.fill_(len(rounds) < _WARM_UP + _LEAST_ROUNDS or time.monotonic() < end_s)
        dist.broadcast(goes_on, 0)
    found = torch.tensor(rounds[_WARM_UP:], dtype=torch.float64)
    dist.all_reduce(found)
    return found / dist.get_world_size()


def at_rank(rank: int, folder: str, arguments: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=arguments.ranks)
    sizes = [measure(kib, arguments.codec, arguments.seconds / len(SIZES_KIB)) for kib in SIZES_KIB]
    dist.destroy_process_group()
    if rank:
        return
    medians, quartiles = (torch.stack([each.quantile(q, dim=0) for each in sizes]) for q in (0.5, 0.25))
    rows = {
        "PyTorch, median ms": 1e3 * medians[:, 0, 0],
        f"`{arguments.codec}`, median ms": 1e3 * medians[:, 1, 0],
        "ratio of medians": medians[:, 1, 0] / medians[:, 0, 0],
        "ratio of lower quartiles": quartiles[:, 1, 0] / quartiles[:, 0, 0],
        "ratio of CPU times": medians[:, 1, 1] / medians[:, 0, 1],
    }
    print("| |", *(f"{kib} KiB |" if kib < 1024 else f"{kib >> 10} MiB |" for kib in SIZES_KIB))
    print("|---|" + "--:|" * len(SIZES_KIB))
    for name, values in rows.items():
        print(f"| {name} |", *(f"{each:.2f} |" for each in values.tolist()))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--codec", default="int8")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=30.0, help="for all sizes together")
    arguments, fork = parser.parse_args(), multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder:
        processes = [
            fork.Process(target=at_rank, args=(k, folder, arguments)) for k in range(arguments.ranks)
        ]
        for each in processes:
            each.start()
        for each in processes:
            each.join()
    return int(any(each.exitcode for each in processes))


if __name__ == "__main__":
    sys.exit(main())
