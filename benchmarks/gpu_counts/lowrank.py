"""What a step of the DDP hook with "lowrank" asks of a GPU, on two ranks, for a bucket of 24 matrices."""

from __future__ import annotations

from unittest import mock

import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from pcie import count_copies
from processes import run_ranks

import dance.ddp
from benchmarks.gpu_counts.count import Count

_GPU = torch.device("cuda", 0)
_STEPS = 2


def measure() -> list[Count]:
    return run_ranks(_measure_at_rank, 2)[0]


def _measure_at_rank(rank: int) -> list[Count]:
    simulated_gpu.start(simulated_gpu.build())
    return count_steps("NCCL", simulated_nccl.new_group(), 24) + count_steps("gloo", dist.group.WORLD, 24)


def count_steps(backend: str, group: dist.ProcessGroup, num_layers: int) -> list[Count]:
    model = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(num_layers))).to(_GPU)
    # The simulated gloo takes no CUDA tensors in DDP's own collectives, so DDP starts in another group.
    ddp = torch.nn.parallel.DistributedDataParallel(
        model, process_group=simulated_nccl.new_group(), bucket_cap_mb=99
    )
    ddp.process_group = group
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    state = dance.ddp.attach(ddp, "lowrank:bits=0.25", optimizer=optimizer)
    inputs = torch.randn(8, 256).to(_GPU)

    def train(steps: int) -> None:
        for _ in range(steps):
            optimizer.zero_grad()
            ddp(inputs).square().mean().backward()
            optimizer.step()

    train(4)
    bytes_before = state.stats()["bytes_sent"]
    waits_before = simulated_gpu.host_waits()
    with (
        count_copies(_GPU) as copies,
        mock.patch.object(simulated_gpu, "_launch", wraps=simulated_gpu._launch) as launch,
    ):
        train(_STEPS)
    num_waits = simulated_gpu.host_waits() - waits_before
    network_nbytes = 2 * (state.stats()["bytes_sent"] - bytes_before)  # the peer sends as much
    subject = f"`lowrank` over {backend}"
    return [
        Count(subject, "PCIe bytes per network byte", sum(copies.sizes) / network_nbytes),
        Count(subject, "host waits per step", num_waits / _STEPS),
        Count(subject, "launches of dance's kernels per step", launch.call_count / _STEPS),
    ]
