"""Tensors on an accelerator other than CUDA give the same bits as on the CPU.

The stand-in (tests/simulated_cuda) has the limits of Apple's GPUs: copies to the host that do not block are
late, there is no float64, and gloo cannot move its tensors. It computes with the CPU's operations.
"""

from __future__ import annotations

import traceback
from functools import partial

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import run_once
from torch import nn

import dance
import dance.distributed as dd
import dance.patches
from dance.distributed.exchange import Expected, Message, ProcessGroupExchange

pytestmark = [pytest.mark.processes, pytest.mark.slow]
WORLD, NUMEL = 4, 1 << 16
SITES = [[0, 1], [2, 3]]


def values(device, numel=NUMEL, dtype=torch.float32):
    return torch.randn(numel, generator=torch.Generator().manual_seed(dist.get_rank())).to(device, dtype)


def collective(device, name, *, dtype=torch.float32, async_op=False, **options):
    x, options = values(device, dtype=dtype), {**options, "async_op": async_op}
    if name in ("all_reduce", "broadcast"):
        out, work = x, getattr(dd, name)(x, dist.ReduceOp.AVG if name == "all_reduce" else 1, **options)
    elif name == "neighbor_exchange":
        out = torch.zeros_like(x)
        work = dd.neighbor_exchange([out], x, [dist.get_rank() ^ 1], **options)
    else:
        numel = {"all_gather_into_tensor": NUMEL * WORLD, "reduce_scatter_tensor": NUMEL // WORLD}
        out = x.new_zeros(numel.get(name, NUMEL))
        work = getattr(dd, name)(out, x, **options)
    if async_op:
        assert device.type == "cpu" or work.is_completed()  # no other thread may use the device from now on
        work.wait()
    return [out]


def with_feedback(device):
    feedback, found = dance.ErrorFeedback("int8"), []
    for codec in ("topk:ratio=0.1", "sign", "none", "int8"):
        found.append(values(device))
        dd.all_reduce(found[-1], codec=codec, feedback=feedback, key="x")
    return found


def network(device, *, seed=0, dtype=torch.float32):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 8))
    model.register_buffer("seen", torch.zeros(3))
    return model.to(device, dtype)


def train(model, after_step=lambda: None):
    optimizer, first = torch.optim.SGD(model.parameters(), 0.05, foreach=False), next(model.parameters())
    for batch in values(first.device, 6 * 4 * 64, first.dtype).view(6, 4, 64):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        after_step()
    return list(model.state_dict().values())


def local_sgd(device, dtype=torch.float32, **options):
    model = network(device, seed=dist.get_rank(), dtype=dtype)
    local = dance.local_sgd.LocalSGD(model, every=2, **options)
    found = train(model, lambda: (model.seen.add_(dist.get_rank()), local.step()))
    local.load_state_dict(local.state_dict())
    local.sync()
    return found


def classifier(device):
    layer = network(device)[2]
    labels = torch.arange(16, device=device) % 8
    dance.local_sgd.fit_classifier(layer, values(device, 16 * 512).view(16, 512), labels, steps=2)
    return [layer.weight]


def gossip(device):
    model = network(device, seed=dist.get_rank())
    model.seen.add_(dist.get_rank())
    return train(model, dance.ChocoGossip(model, dance.topology.ring(WORLD), "int8").step)


class OwnBackend(simulated_nccl.EnqueuingGroup):
    """The backend that DDP itself needs for the device, as XCCL is for Intel's GPUs."""

    def _enqueue(self, name, reads, writes, start):
        start(torch.ops.simulated.on_host).wait()
        done = torch.futures.Future()
        done.set_result(list(writes))
        return torch._C._distributed_c10d._create_work_from_future(done)


def hook(device, codec):
    if not hasattr(dist.Backend, "OWN"):
        dist.Backend.register_backend("own", OwnBackend, devices=["other"])
    group = dist.new_group(backend="own")
    group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, group._host)
    dist.distributed_c10d._world.pg_backend_config[group] = "cpu:gloo,other:own"
    model = nn.parallel.DistributedDataParallel(network(device), process_group=group)
    dance.ddp.attach(model, codec=codec, min_bytes=0)
    return train(model)


def exchange(device):
    x, own = values(device), dist.get_rank()
    if device.type != "cpu":
        with pytest.raises(dance.UnavailableError, match="device other:0; move the data to the CPU"):
            dance.encode(x, "int8")
    sent = Message(source=own, target=own ^ 1, kind="x", packet=dance.encode(x.cpu(), "int8"))
    expected = Expected(source=own ^ 1, target=own, kind="x", shape=(NUMEL,))
    [arrived] = ProcessGroupExchange().deliver([sent], [expected])
    if device.type != "cpu":
        with pytest.raises((dance.UnavailableError, ValueError), match="other:0"):
            dance.decode(arrived.packet, out=x)
    return [dance.decode(arrived.packet).to(device)]


def patches(device):
    old = {"w": values(device, dtype=torch.bfloat16), "t": values(device).view(256, -1).T}
    new = {"w": old["w"] * 1.01, "t": old["t"].relu(), "added": values(device, 5)}
    dance.patches.apply(old, dance.patches.diff(old, new).to_bytes())
    assert dance.patches.digest(old) == dance.patches.digest(new)
    return list(old.values())


NAMES = "all_reduce", "reduce_scatter_tensor", "all_gather_into_tensor", "broadcast", "all_to_all_single"
CASES = {
    f"{name} {codec}{' async' * later}": partial(collective, name=name, codec=codec, async_op=later)
    for name in (*NAMES, "neighbor_exchange")
    for codec in ("int8", "none")
    for later in (False, True)
} | {
    "bfloat16": partial(collective, name="all_reduce", codec="int4", dtype=torch.bfloat16),
    "two levels": partial(collective, name="all_reduce", codec="int8", group=SITES),
    "two levels, none": partial(collective, name="all_reduce", codec="none", group=SITES, async_op=True),
    "feedback": with_feedback,
    "local SGD": local_sgd,
    "local SGD, none": partial(local_sgd, codec="none"),
    "local SGD, delay": partial(local_sgd, delay=1, outer_optimizer=dance.local_sgd.diloco),
    "local SGD, low rank": partial(local_sgd, low_rank=2),
    "local SGD, low memory": partial(local_sgd, low_memory=True, dtype=torch.bfloat16),
    "local SGD, sites": partial(local_sgd, group=SITES),
    "classifier": classifier,
    "gossip": gossip,
    "hook, int8": partial(hook, codec="int8"),
    "hook, none": partial(hook, codec="none"),
    "hook, PowerSGD": partial(hook, codec="powersgd:rank=2"),
    "exchange": exchange,
    "patches": patches,
}


def run_cases(rank, world):
    """Returns for each case its error, or the results on the CPU and on the accelerator."""
    device, found = simulated_gpu.start_other(simulated_gpu.build(simulated_gpu.OTHER)), {}
    late = torch.zeros(4).copy_(torch.ones(4, device=device), non_blocking=True)
    assert not late.eq(1).any()
    for name, case in CASES.items():
        try:
            expected, results = case(torch.device("cpu")), case(device)
            assert {each.device for each in results} == {device}
            found[name] = [[each.detach().cpu() for each in some] for some in (expected, results)]
        except Exception:
            found[name] = traceback.format_exc()
    return found


@pytest.mark.parametrize("name", CASES)
def test_the_bits_are_those_of_the_cpu(name):
    simulated_gpu.require(simulated_gpu.OTHER)
    for found in run_once(run_cases, WORLD):
        assert not isinstance(found[name], str), found[name]
        expected, results = found[name]
        assert all(each.isfinite().all() for each in expected)
        torch.testing.assert_close(results, expected, rtol=0, atol=0)
