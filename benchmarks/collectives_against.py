"""The time of calls on one machine, in times that of an earlier commit, interleaved in the same processes.

    python -m benchmarks.collectives_against COMMIT [RANKS]

The commit's Python files run on today's native core, so this compares what Python adds to a call.
"""

from __future__ import annotations

import importlib
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch._dynamo  # DDP imports it: once, not in each rank
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

_ROUNDS = 200


def imported(folder: str | None) -> Any:
    """Returns a new copy of the package, from ``folder`` if one is given."""
    for name in [name for name in sys.modules if name.split(".")[0] == "dance" and name != "dance._core"]:
        del sys.modules[name]
    sys.meta_path[:] = [each for each in sys.meta_path if not type(each).__module__.startswith("dance")]
    sys.path[:0] = [folder] if folder else []
    core = sys.modules.get("dance._core")
    package: Any = importlib.import_module("dance")
    package._core = core or package._core
    for name in ("distributed", "ddp", "local_sgd"):
        importlib.import_module(f"dance.{name}")
    return package


def calls(dance: Any) -> dict[str, Callable[[], object]]:
    group, dd = dist.new_group(), dance.distributed
    small, medium, large = (torch.zeros(1 << bits) for bits in (4, 15, 20))
    layer, other = torch.nn.Linear(512, 512), torch.nn.Linear(512, 512)
    ddp = DistributedDataParallel(layer, process_group=group)
    dance.ddp.attach(ddp, "int8")
    local = dance.local_sgd.LocalSGD(other, every=1, group=group)
    return {
        "all_reduce of 16, none": partial(dd.all_reduce, small, group=group, codec="none"),
        "all_reduce of 2^15, int8": partial(dd.all_reduce, medium.normal_(), dist.ReduceOp.AVG, group),
        "all_reduce of 2^20, int8": partial(dd.all_reduce, large.normal_(), dist.ReduceOp.AVG, group),
        "broadcast of 2^20, int8": partial(dd.broadcast, large, 0, group),
        "DDP step, int8": lambda: ddp(torch.ones(2, 512)).sum().backward(),
        "LocalSGD round, int8": local.step,
    }


def at_rank(rank: int, world: int, folder: str, packages: list[Any]) -> None:
    os.environ.update(LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE=str(world), GROUP_RANK="0")
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=world)
    both = [calls(each) for each in packages]
    for name in both[0]:
        seconds = torch.zeros(1 + _ROUNDS, 2)
        for number, row in enumerate(seconds):
            for k in (number % 2, 1 - number % 2):
                dist.barrier()
                start_s = time.perf_counter()
                for _ in range(3):
                    both[k][name]()
                row[k] = (time.perf_counter() - start_s) / 3
        dist.all_reduce(seconds, dist.ReduceOp.MAX)
        now, then = seconds[1:].T
        low, middle, high = (now / then).quantile(torch.tensor([0.25, 0.5, 0.75])).tolist()
        if rank == 0:
            ratio = f"{middle:.2f} times that (quartiles {low:.2f}, {high:.2f})"
            print(f"{name}: {1e3 * then.median():.2f} ms then, now {ratio}")
    dist.destroy_process_group()


def main(commit: str, ranks: str = "2") -> int:
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.run(["git", "archive", commit, "dance"], capture_output=True, check=True).stdout
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        packages, fork = [imported(None), imported(folder)], multiprocessing.get_context("fork")
        assert packages[1].__file__.startswith(folder)
        world = int(ranks)
        processes = [fork.Process(target=at_rank, args=(k, world, folder, packages)) for k in range(world)]
        for each in processes:
            each.start()
        for each in processes:
            each.join()
    return int(any(each.exitcode for each in processes))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 1 and not sys.argv[1].startswith("-") else __doc__)
