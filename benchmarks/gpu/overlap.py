"""Checks on two GPUs that messages travel beside the computing over NCCL; exits with 1 if they do not.

    torchrun --standalone --nproc-per-node 2 -m benchmarks.gpu.overlap

Rank 1 keeps its GPU busy for about a second, so no message can arrive before. Meanwhile the GPU of rank 0
must do all the computing that does not need the result.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist

import dance
import dance.distributed as dd

_BUSY_CYCLES = 1 << 31
_SIDE = 1024  # of a layer, which is a bucket
_WARM_UP = 3  # the first steps allocate memory and load kernels, which waits for the whole GPU
Step = Callable[[Callable[[], None]], None]  # calls its argument when its computing is enqueued


def all_reduce(codec: str) -> Step:
    x, y = torch.randn(16 * _SIDE**2, device="cuda"), torch.randn(_SIDE, _SIDE, device="cuda")

    def step(computed: Callable[[], None]) -> None:
        work = dd.all_reduce(x, dist.ReduceOp.AVG, codec=codec, async_op=True)
        assert work is not None
        torch.mm(y, y)
        computed()
        work.wait()

    return step


def backward_pass(codec: str) -> Step:
    model = torch.nn.Sequential(*(torch.nn.Linear(_SIDE, _SIDE) for _ in range(4))).cuda()
    ddp = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=4 * _SIDE**2 / 2**20)
    dance.ddp.attach(ddp, codec)

    def step(computed: Callable[[], None]) -> None:
        with model[0].weight.register_hook(lambda _: computed()):  # the last gradient
            ddp(torch.randn(64, _SIDE, device="cuda")).square().mean().backward()

    return step


def overlaps(name: str, step: Step) -> bool:
    """Returns whether rank 0 has computed in less than half of the time that the result took."""
    for _ in range(_WARM_UP):
        step(lambda: None)
    torch.cuda.synchronize()
    start, computed, arrived = (torch.cuda.Event(enable_timing=True) for _ in range(3))
    if dist.get_rank():
        torch.cuda._sleep(_BUSY_CYCLES)
    start.record()
    step(computed.record)
    arrived.record()
    torch.cuda.synchronize()
    if dist.get_rank():
        return True
    computed_ms, arrived_ms = start.elapsed_time(computed), start.elapsed_time(arrived)
    print(f"{name:<24} computed after {computed_ms:7.1f} ms, result after {arrived_ms:7.1f} ms", flush=True)
    return 2 * computed_ms < arrived_ms


def main() -> bool:
    """Returns whether all cases overlap."""
    cases = {f"async_op {codec}": partial(all_reduce, codec) for codec in ("none", "int8")}
    cases |= {f"DDP {c}": partial(backward_pass, c) for c in ("none", "int8", "topk:ratio=0.01", "powersgd")}
    results = [overlaps(name, make()) for name, make in cases.items()]
    return all(results)


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("cpu:gloo,cuda:nccl")
    passed = main()
    dist.destroy_process_group()
    sys.exit(not passed)
