"""``codec="lossless"`` in collectives, FSDP2 and the start of local SGD: the same bits in fewer bytes."""

from __future__ import annotations

from typing import Any

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import run_ranks
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import dance.distributed as dd
import dance.fsdp
import dance.local_sgd

NUMEL = 600_001  # two packets


def weights(rank: int, dtype: torch.dtype = torch.bfloat16) -> torch.Tensor:
    x = torch.randn(NUMEL, generator=torch.Generator().manual_seed(rank)).to(dtype)
    x[:3] = torch.tensor([torch.nan, -0.0, torch.inf])
    return x


def same(a: torch.Tensor, b: torch.Tensor) -> bool:
    return torch.equal(a.cpu().view(torch.uint8), b.view(torch.uint8))


def collectives(rank: int, world: int, device: str = "cpu", group: Any = None) -> None:
    options: dict[str, Any] = {"codec": "lossless", "group": group}
    for dtype, share in ((torch.bfloat16, 0.68), (torch.float16, 0.87), (torch.float32, 0.84)):
        x = weights(rank, dtype).to(device)
        gather_settings = torch.cat([weights(each, dtype) for each in range(world)])
        out = torch.empty_like(gather_settings, device=device)
        work = dd.all_gather_into_tensor(out, x, async_op=True, **options)
        work.wait()
        assert same(out, gather_settings)
        assert work.stats().bytes_sent < share * (world - 1) * x.nbytes
        dd.all_gather(outs := [torch.empty_like(x) for _ in range(world)], x, **options)
        assert same(torch.cat(outs), gather_settings)
        dd.all_to_all_single(out.zero_(), x.repeat(world), **options)
        assert same(out, gather_settings)
        dd.neighbor_exchange(outs[:1], x, [(rank + 1) % world], sources=[(rank - 1) % world], **options)
        assert same(outs[0], weights((rank - 1) % world, dtype))
        dd.broadcast(x, 1, **options)
        assert same(x, weights(1, dtype))
    dd.broadcast(counts := torch.full((NUMEL,), rank, device=device), 1, **options)
    assert (counts == 1).all()
    with pytest.raises(ValueError, match="for exact sums pass 'none'"):
        dd.all_reduce(x, **options)


def sharded(device: str = "cpu", group: Any = None) -> None:
    outputs, mesh = [], DeviceMesh.from_group(group or dist.group.WORLD, device)
    for codec in (None, "lossless"):
        torch.manual_seed(0)
        policy = MixedPrecisionPolicy(torch.bfloat16)
        model = fully_shard(torch.nn.Linear(512, 500).to(device), mesh=mesh, mp_policy=policy)
        compression = dance.fsdp.attach(model, "none", gather_codec=codec)
        outputs.append(model(torch.ones(1, 512, device=device)))
    assert torch.equal(*outputs)
    assert 0 < compression.bytes_sent["parameters"] < 0.68 * compression.raw_bytes["parameters"]


def started(rank: int, world: int) -> None:
    torch.manual_seed(rank)
    model = torch.nn.Linear(512, 500, dtype=torch.bfloat16)
    local = dance.local_sgd.LocalSGD(model, every=5)
    torch.manual_seed(0)
    assert same(model.weight.data, torch.nn.Linear(512, 500, dtype=torch.bfloat16).weight.data)
    assert local.bytes_sent < 0.68 * (world - 1) * model.weight.nbytes


def work(rank: int) -> None:
    collectives(rank, dist.get_world_size())
    started(rank, dist.get_world_size())
    if hasattr(torch.distributed.fsdp.FSDPModule, "set_custom_all_gather"):
        sharded()


@pytest.mark.processes
def test_three_ranks_get_every_bit_in_fewer_bytes() -> None:
    run_ranks(work, 3)


def on_gpus(rank: int) -> None:
    simulated_gpu.start(simulated_gpu.build())
    for with_gloo in (False, True):
        group = simulated_nccl.new_group(with_gloo=with_gloo)
        collectives(rank, dist.get_world_size(), "cuda", group)
        if hasattr(torch.distributed.fsdp.FSDPModule, "set_custom_all_gather"):
            sharded("cuda", group)
    assert simulated_gpu.faults() == []


@pytest.mark.processes
@pytest.mark.slow
def test_so_do_simulated_gpus_with_and_without_gloo() -> None:
    simulated_gpu.require()
    run_ranks(on_gpus, 3)
