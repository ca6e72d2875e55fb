"""Two levels on simulated GPUs: the bits of the CPU, in any order of the streams."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from processes import run_once
from test_hierarchy import MACHINES, WORLD, on_machines
from test_simulated_gpu import CPU, GPU, Found, bad_gradient, chosen, collectives, ddp, local_sgd, upset
from torch.distributed.device_mesh import DeviceMesh

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def sharded(rank: int, device: torch.device, group: Any, *, replicated: bool, codec: str = "int8") -> Found:
    """Shards after HSDP, or after local SGD between sharded sites."""
    from torch.distributed.fsdp import fully_shard

    import dance

    torch.manual_seed(0)
    model = torch.nn.Linear(40, 61).to(device)
    backend = dist.get_backend(group)
    between = [dist.new_group(ranks, backend=backend) for ranks in ([0, 2], [1, 3])][rank % 2]
    within = [dist.new_group(ranks, backend=backend) for ranks in MACHINES][rank // 2]
    mesh = DeviceMesh.from_group(
        [between, within], device.type, MACHINES, mesh_dim_names=("between", "within")
    )
    if not replicated:
        return upset(rank, device, between, mesh["within"])
    model = torch.nn.Sequential(torch.nn.Linear(40, 40), torch.nn.Linear(40, 40), model).to(device)
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    flat = dance.fsdp.attach(model, "int8", min_bytes=0, hierarchical=False)
    model(torch.randn(8, 40).to(device)).square().mean().backward()
    flat.detach()  # its residuals cover the shards of other ranks too
    dance.fsdp.attach(model, codec, min_bytes=0).load_state_dict(flat.state_dict())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    torch.manual_seed(rank + 1)
    for _ in range(3):
        model(torch.randn(8, 40).to(device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return [each.to_local().detach().clone().cpu() for each in model.parameters()]  # type: ignore[attr-defined]


def beside_the_host(rank: int, device: torch.device, group: Any) -> Found:
    """Sums on the GPU while one on the CPU is still running, in a group with gloo and NCCL."""
    import simulated_nccl

    import dance.distributed as dd
    from dance.distributed.transports.hierarchy import get_hierarchy

    if device == GPU:
        group = simulated_nccl.new_group(with_gloo=True)
        levels = get_hierarchy(group, device)
        assert levels is not None
        for each in (levels.site_group, *levels.lanes.values()):
            simulated_nccl.add_gloo(each)
    torch.manual_seed(rank)
    found = [torch.randn(1 << 16).to(each) for each in (device, CPU, device)]
    for work in [dd.all_reduce(each, group=group, async_op=True) for each in found]:
        assert work is not None
        work.wait()
    return [each.cpu() for each in found]


JOBS: dict[str, Any] = {
    **{
        f"collectives {codec}": partial(collectives, codec=codec) for codec in ("none", "int8", "eden:bits=4")
    },
    **{f"ddp {codec}": partial(ddp, codec=codec) for codec in ("topk:ratio=0.1", "powersgd:rank=2")},
    "ddp with a bad gradient": bad_gradient,
    "a policy": chosen,
    "local SGD with a delay": partial(local_sgd, delay=1),
    "local SGD of low rank": partial(local_sgd, low_rank=2),
    "local SGD upset": partial(upset, codec="topk:ratio=0.1"),
    "beside the host": beside_the_host,
    "hsdp": partial(sharded, replicated=True),
    "hsdp with headroom": partial(sharded, replicated=True, codec="fp16"),
    "local SGD of shards": partial(sharded, replicated=False),
}


def _both(rank: int, world: int) -> dict[str, Any]:
    import simulated_nccl

    simulated_gpu.start(simulated_gpu.build())
    on_machines(rank, [[0], [1, 2, 3]])
    expected = {name: [each.numpy() for each in job(rank, CPU, None)] for name, job in JOBS.items()}
    torch.cuda.set_device(GPU)
    group = simulated_nccl.new_group()
    return {
        name: (expected[name], [each.numpy() for each in job(rank, GPU, group)], simulated_gpu.faults())
        for name, job in JOBS.items()
    }


@pytest.mark.parametrize("name", JOBS)
def test_a_gpu_gives_the_results_of_the_cpu(name: str) -> None:
    simulated_gpu.require()
    for found in run_once(_both, WORLD):
        expected, got, faults = found[name]
        assert faults == []
        for one, other in zip(expected, got, strict=True):
            if "eden" in name:  # its seeds differ between the two ways; it loses 10 % of each site's sum
                assert np.linalg.norm(one - other) <= 0.3 * np.linalg.norm(one) or one.size == 1
            else:
                np.testing.assert_array_equal(one, other)
