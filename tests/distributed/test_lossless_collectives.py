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
from dance.errors import NonFiniteError, PeerError
from dance.policy import Auto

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


def equal(a: torch.Tensor, b: torch.Tensor) -> bool:
    return torch.allclose(a.cpu(), b, rtol=0.0, atol=0.0, equal_nan=True)


def sums(rank: int, sites: list[list[int]], device: str = "cpu", group: Any = None) -> None:
    """Sums are those of float32 in order of rank, rounded once within a site and once between sites."""
    world = sum(map(len, sites))
    for dtype, share, numel in (
        (torch.bfloat16, 0.7, 3 * NUMEL * 2),
        (torch.float16, 0.88, 60_000),
        (torch.float32, 0.86, 60_000),
        (torch.bfloat16, 9.0, 12),  # some ranks own no shard
    ):
        xs = [torch.randn(numel, generator=torch.Generator().manual_seed(k)).to(dtype) for k in range(world)]
        for k, x in enumerate(xs):
            x[[0, -1]] = torch.finfo(dtype).max  # overflows
            x[k + 1 :: numel // 2], x[5] = -torch.inf, torch.nan if k else 1.0
        total = sum(sum(xs[k].float() for k in site).to(dtype).float() for site in sites).to(dtype)
        options: dict[str, Any] = {"codec": "lossless", "group": group, "min_bytes": 0}
        work = dd.all_reduce(x := xs[rank].to(device, copy=True), async_op=True, **options)
        work.wait()
        assert equal(x, total)
        assert work.stats().bytes_sent <= share * work.stats().raw_bytes or numel == 12
        dd.reduce_scatter_tensor(out := x[: numel // world].clone(), xs[rank].to(device), **options)
        assert equal(out, total.chunk(world)[rank])
        for _ in range(2):  # the second is a repeated call
            dd.all_reduce(x := xs[rank][6:].clamp(-4, 4).to(device), dist.ReduceOp.AVG, **options)
            mean = sum(each[6:].clamp(-4, 4).double() for each in xs) / world
            assert (x.cpu() - mean).abs().max() <= 3 * 4 * torch.finfo(dtype).eps / 2  # three roundings


def trained(rank: int, world: int) -> None:
    model = torch.nn.Linear(512, 500, bias=False)
    local = dance.local_sgd.LocalSGD(model, every=1, codec="lossless")
    before = model.weight.detach().clone()
    model.weight.data += rank
    local.step()
    torch.testing.assert_close(model.weight.data, before + (world - 1) / 2)


def chosen() -> None:
    policy = Auto(max_error=0.0)
    policy.believe(rate_mbps=10.0)
    work = dd.all_gather_into_tensor(
        out := torch.empty(3 * NUMEL), x := torch.randn(NUMEL), None, True, codec=policy
    )
    work.wait()
    assert work.stats().codec == "lossless"
    assert torch.equal(out.chunk(3)[dist.get_rank()], x)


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
    sums(rank, [[0], [1], [2]])
    sums(rank, [[0, 1], [2]], group=[[0, 1], [2]])
    if (pair := dist.new_group([0, 1])) != dist.GroupMember.NON_GROUP_MEMBER:
        sums(rank, [[0], [1]], group=pair)
    chosen()
    started(rank, dist.get_world_size())
    trained(rank, dist.get_world_size())
    if hasattr(torch.distributed.fsdp.FSDPModule, "set_custom_all_gather"):
        sharded()


@pytest.mark.processes
def test_three_ranks_get_every_bit_in_fewer_bytes() -> None:
    run_ranks(work, 3)


def check_host_waits(rank: int, group: dist.ProcessGroup) -> None:
    """The host waits once per hop, for the sizes."""
    shard = weights(rank).cuda()
    whole = shard.repeat(3)
    for collective, arguments, hops in (
        (dd.all_gather_into_tensor, (whole, shard), 1),
        (dd.reduce_scatter_tensor, (shard, whole), 1),
        (dd.all_to_all_single, (whole.clone(), whole), 1),
        (dd.broadcast, (shard, 1), 1),
        (dd.all_reduce, (shard[:1000],), 1),
        (dd.all_reduce, (whole,), 2),
    ):
        waits_before = simulated_gpu.host_waits()
        collective(*arguments, codec="lossless", group=group, min_bytes=0)
        assert simulated_gpu.host_waits() - waits_before == hops, collective


def check_inputs_are_only_read(rank: int, group: dist.ProcessGroup) -> None:
    """A write would race with the read in the caller's stream, which the simulated device reports."""
    options: dict[str, Any] = {"codec": "lossless", "group": group, "async_op": True}
    whole = weights(rank).repeat(3).cuda()
    shard = whole.chunk(3)[rank]
    work = dd.all_gather_into_tensor(whole, shard, **options)
    shard.clone()
    work.wait()
    work = dd.broadcast(shard, 1, **options)
    if rank == 1:
        shard.clone()
    work.wait()
    assert simulated_gpu.faults() == []


def check_errors(rank: int, group: dist.ProcessGroup) -> None:
    options: dict[str, Any] = {"codec": "lossless", "group": group, "min_bytes": 0}
    ones = torch.ones(300).cuda()
    for unequal in (ones[: 100 + rank // 2], ones.half() if rank == 2 else ones.bfloat16()):
        with pytest.raises(PeerError, match="dtype or size"):
            dd.all_reduce(unequal, **options)
    with pytest.raises(PeerError, match="source"):
        dd.broadcast(ones, rank, **options)
    if rank == 0:
        with pytest.raises(PeerError, match=r"they sent \[0, 100, 100\]"):
            dd.all_to_all_single(ones.clone(), ones, [100, 99, 101], [100] * 3, **options)
    else:
        dd.all_to_all_single(ones.clone(), ones, [100] * 3, [100] * 3, **options)
    with pytest.raises(NonFiniteError):
        dd.all_reduce(ones / rank, feedback=dance.ErrorFeedback("lossless"), key="grad", **options)
    dd.all_reduce(ones, **options)
    assert (ones == 3).all()


def on_gpus(rank: int) -> None:
    simulated_gpu.start(simulated_gpu.build())
    for with_gloo in (False, True):
        group = simulated_nccl.new_group(with_gloo=with_gloo)
        collectives(rank, dist.get_world_size(), "cuda", group)
        sums(rank, [[0], [1], [2]], "cuda", group)
        if hasattr(torch.distributed.fsdp.FSDPModule, "set_custom_all_gather"):
            sharded("cuda", group)
        check_host_waits(rank, group)
        check_inputs_are_only_read(rank, group)
        check_errors(rank, group)
    assert simulated_gpu.faults() == []


@pytest.mark.processes
@pytest.mark.slow
def test_so_do_simulated_gpus_with_and_without_gloo() -> None:
    simulated_gpu.require()
    run_ranks(on_gpus, 3)
