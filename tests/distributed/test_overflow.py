"""An overflow of float16 reaches all ranks as infinity or as a report, and leaves no excess in a residual."""

from __future__ import annotations

from functools import partial

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import run_once, run_ranks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import dance
import dance.distributed as dd
from dance.distributed.engine.group import get_group_and_state
from dance.errors import NonFiniteError

pytestmark = pytest.mark.processes
NUMEL = 3 << 14
CODECS = ["int8", "int16", "bf16", "fp16", "topk:ratio=0.1", "topk:ratio=0.1,values=int8"]
TRANSPORTS = [
    "gloo",
    "device",
    pytest.param("gloo with a GPU", marks=pytest.mark.slow),
    pytest.param("NCCL", marks=pytest.mark.slow),
]


def reduce(value, dtype, codec, device, group, op=dist.ReduceOp.SUM, scatters=False):
    """Returns the last element of a sum in which all others are 1, its flag, and the largest residual."""
    x = torch.ones(NUMEL, dtype=dtype)
    x.view(group.size(), -1)[:, -1] = value
    out = x = x.to(device)
    feedback = dance.ErrorFeedback(codec)
    options = {"feedback": feedback, "key": "x", "group": group, "nonfinite": "zero", "async_op": True}
    if scatters:
        out = x.new_empty(NUMEL // group.size())
        work = dd.reduce_scatter_tensor(out, x, op, min_bytes=0, **options)
    else:
        work = dd.all_reduce(x, op, min_bytes=0, **options)
    work.wait()
    return float(out[-1]), work.stats().found_nonfinite(), float(feedback.residual("x").abs().max())


def reduce_all(rank, world, transport):
    device, group = "cpu", dist.new_group()
    if transport in ("gloo with a GPU", "NCCL"):
        simulated_gpu.start(simulated_gpu.build())
        device = "cuda"
    if transport == "NCCL":
        group = simulated_nccl.new_group()
    if transport == "device":
        get_group_and_state(group)[1].has_gloo = False
    found = {}
    for codec in CODECS:
        run = partial(reduce, codec=codec, device=device, group=group)
        found[codec] = {
            "sum": run(-40_000, torch.float16),
            "scattered": run(40_000, torch.float16, scatters=True),
            "fitting": run(16_384, torch.float16),
            "mean": run(65_504, torch.float16, op=dist.ReduceOp.AVG),
            "input": run(131_072 if rank == 1 else 1, torch.float32, op=dist.ReduceOp.AVG),
        }
    return found


JOBS = {name: partial(reduce_all, transport=name) for name in ("gloo", "device", "gloo with a GPU", "NCCL")}


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("world", [2, 3])
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_an_overflow_is_seen_at_all_ranks(transport, world, codec):
    if transport in ("gloo with a GPU", "NCCL"):
        simulated_gpu.require()
    for by_codec in run_once(JOBS[transport], world):
        found = by_codec[codec]
        total, is_reported, _ = found["sum"]
        assert total == -torch.inf or is_reported
        assert found["scattered"][:2] == (torch.inf, False)
        assert found["fitting"][:2] == (pytest.approx(16_384 * world, rel=2**-8), False)
        assert found["mean"][:2] == (pytest.approx(65_504, rel=2**-8), False)
        assert found["input"][1] == (codec == "fp16")
        # bfloat16 rounds most: by at most 2^-8 of a sum.
        assert max(residual for _, _, residual in found.values()) <= 2**-8 * 65_536 * world


def repeat_and_raise(rank):
    totals = []
    for _ in range(4):  # later calls repeat the first
        x = torch.full((4096,), 40_000.0, dtype=torch.float16)
        dd.all_reduce(x, codec="int8", min_bytes=0)
        totals.append(float(x[0]))
        with pytest.raises(NonFiniteError, match=r"65,504.*bf16"):
            dd.all_reduce(torch.full((4096,), 65_520.0 * rank), codec="fp16", min_bytes=0)
        x = torch.full((4096,), 65_519.0 * rank)
        dd.all_reduce(x, codec="fp16", min_bytes=0)
        totals.append(float(x[0]))
    return totals


def test_repeated_calls_overflow_from_where_float16_does():
    assert run_ranks(repeat_and_raise, 2) == [[torch.inf, 65_504.0] * 4] * 2


def move_masked_logits(rank):
    logits = torch.full((4096,), -1e9)
    gathered = torch.empty(2 * 4096)
    dd.all_gather_into_tensor(gathered, logits, codec="fp16", min_bytes=0)
    dd.broadcast(logits, 0, codec="fp16", min_bytes=0)
    return float(gathered.max()), float(logits.max())


def test_collectives_that_add_nothing_only_clip():
    assert run_ranks(move_masked_logits, 2) == [(-65_504, -65_504)] * 2


def train_with_a_scaler(rank, wrapper):
    """Each step has a gradient of 4, which the first scales push beyond float16."""
    model = torch.nn.Linear(4096, 2, bias=False)
    torch.nn.init.zeros_(model.weight)
    if wrapper == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        dance.fsdp.attach(model, "fp16", min_bytes=0)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
        if wrapper == "torch":
            from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

            model.register_comm_hook(None, fp16_compress_hook)
        else:
            dance.ddp.attach(model, "fp16", min_bytes=0)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**15)
    for _ in range(5):
        optimizer.zero_grad()
        scaler.scale(model(torch.full((1, 4096), 4.0)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    [weight] = model.parameters()
    weight = weight.full_tensor() if wrapper == "fsdp" else weight
    return weight.unique().tolist(), scaler.get_scale()


def train_all(rank):
    return [train_with_a_scaler(rank, wrapper) for wrapper in ("torch", "ddp", "fsdp")]


def test_a_scaler_skips_each_step_that_overflows():
    """Under DDP dance divides before it rounds, so one more step fits than under torch's hook."""
    two_skipped, one_skipped = ([-12.0], 2.0**13), ([-16.0], 2.0**14)
    assert run_ranks(train_all, 2) == [[two_skipped, one_skipped, two_skipped]] * 2
