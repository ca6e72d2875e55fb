"""Training on simulated GPUs: real processes, and torch's own futures, autograd, DDP and FSDP.

The results equal those of CPU tensors to the bit, and no access to memory is one that a GPU could make in
another order (`simulated_gpu.faults`).
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import Any
from unittest import mock

import numpy as np
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from processes import run_ranks
from torch.utils._pytree import tree_map_only

from dance.local_sgd import diloco

pytestmark = [pytest.mark.processes, pytest.mark.slow]

CPU, GPU = torch.device("cpu"), torch.device("cuda", 1)  # not the device that is current at first
CODECS = ("none", "int8", "topk:ratio=0.1", "powersgd:rank=2", "int4:rounding=stochastic")
Found = list[torch.Tensor]


def ddp(rank: int, device: torch.device, group: Any, codec: str) -> Found:
    """Parameters after three steps, then after two more of a second module that resumes them."""
    import dance

    torch.manual_seed(0)
    layers = [torch.nn.Linear(40, 60), torch.nn.ReLU(), torch.nn.Linear(60, 30), torch.nn.Linear(30, 50)]
    model = torch.nn.Sequential(*layers).to(device)
    state, found = None, []
    for steps in (3, 2):
        parallel = torch.nn.parallel.DistributedDataParallel(model, process_group=group, bucket_cap_mb=0.01)
        given: dict[str, Any] = {"codec": codec, "min_bytes": 0} if state is None else {"state": state}
        state = dance.ddp.attach(parallel, **given)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        torch.manual_seed(rank + 1)
        for _ in range(steps):
            parallel(torch.randn(8, 40).to(device)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        found += [each.detach().clone().cpu() for each in model.parameters()]
    return found


def bad_gradient(rank: int, device: torch.device, group: Any) -> Found:
    """A gradient that is not finite at one rank becomes NaN at both, before the optimizer reads it."""
    import dance

    torch.manual_seed(0)
    model = torch.nn.Linear(40, 60).to(device)
    parallel = torch.nn.parallel.DistributedDataParallel(model, process_group=group)
    dance.ddp.attach(parallel, codec="int8", min_bytes=0)
    parallel(torch.full((8, 40), torch.inf if rank else 1.0).to(device)).sum().backward()
    assert model.weight.grad is not None
    return [model.weight.grad.isnan().cpu()]


def collectives(rank: int, device: torch.device, group: Any, codec: str) -> Found:
    """What each collective returns."""
    import dance.distributed as dd
    from dance import ErrorFeedback

    torch.manual_seed(rank)
    options: dict[str, Any] = {"codec": codec, "min_bytes": 0, "group": group}
    feedback, world = ErrorFeedback(codec), dist.get_world_size(group)
    found = []
    for numel in (2777, 2777, 1):
        x = torch.randn(numel).to(device)
        work = dd.all_reduce(x, feedback=feedback, key=str(numel), async_op=True, **options)
        assert work is not None
        work.wait()
        found.append(x * 2)
    y, wide = torch.randn(2777).to(device), torch.randn(world * 2777).to(device)
    gathered, share, traded = wide.clone(), y.clone(), wide.clone()
    dd.all_gather_into_tensor(gathered, y, **options)
    dd.reduce_scatter_tensor(share, wide, **options)
    dd.all_to_all_single(traded, wide, **options)
    dd.broadcast(y, group_src=1, **options)
    return [each.cpu() for each in (*found, gathered, share, traded, y)]


def local_sgd(rank: int, device: torch.device, group: Any, **options: Any) -> Found:
    """The model after a run in which a layer is unfrozen, and which resumes from a snapshot on the CPU."""
    from dance.local_sgd import LocalSGD

    torch.manual_seed(rank)
    model = torch.nn.Sequential(torch.nn.Linear(40, 60), torch.nn.BatchNorm1d(60).requires_grad_(False))
    model.to(device)
    local = LocalSGD(model, every=2, group=group, **options)
    for step in range(7):
        if step == 1:
            model.requires_grad_(True)
        if step == 5:
            state = tree_map_only(torch.Tensor, torch.Tensor.cpu, local.state_dict())
            local.load_state_dict(state)
        for each in (*model.parameters(), model[1].running_mean):
            each.detach().add_(0.01 * torch.randn(each.shape).to(device))
        local.step()
    local.sync()
    return [each.detach().clone().cpu() for each in model.state_dict().values()]


def upset(rank: int, device: torch.device, group: Any, mesh: Any = None, **options: Any) -> Found:
    """Models and residuals of a run with a delay, in which the last rank surprises those that go ahead."""
    from torch.distributed.fsdp import fully_shard

    from dance.errors import NonFiniteError
    from dance.local_sgd import LocalSGD

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(40, 60), torch.nn.Linear(60, 40)).to(device)
    if mesh is not None:
        fully_shard(model, mesh=mesh)
    local, is_last = (
        LocalSGD(model, every=2, delay=1, group=group, **options),
        rank == dist.get_world_size() - 1,
    )
    weights = [getattr(each.detach(), "_local_tensor", each.detach()) for each in model.parameters()]
    found, failed = [], []
    torch.manual_seed(rank)
    for step in range(20):
        model[0].bias.requires_grad_(not (is_last and step in (12, 13)))  # a shorter message at step 13
        for each, parameter in zip(weights, model.parameters(), strict=True):
            each.add_(0.01 * torch.randn(each.shape).to(device) * parameter.requires_grad)
        if is_last and step == 13:
            weights[1].copy_(local.state_dict()["start"]["0.bias"])
        if is_last and step in (6, 7):
            weights[0][0, 0] = torch.nan if step == 6 else 0.0
        try:
            local.step()
        except NonFiniteError:
            failed.append(step)
        if step in (7, 13, 19):
            state = local.state_dict()
            found += [*state["start"].values(), *(state["feedback"] or {}).get("residuals", {}).values()]
    local.sync()
    assert failed == [7]
    return [each.to("cpu", torch.float32, copy=True) for each in (*found, *weights)]


def chosen(rank: int, device: torch.device, group: Any) -> Found:
    """Sums with codecs that a policy chooses by its measurements."""
    import dance.distributed as dd

    found = []
    for _ in range(6):
        x = torch.ones(1 << 16, device=device)
        dd.all_reduce(x, codec="auto", min_bytes=0, group=group)
        found.append(x.round())  # without the error of the codec
    return [each.cpu() for each in found]


def packets(rank: int, device: torch.device, group: Any) -> Found:
    """What was encoded on one stream and decoded on another, which nobody has ordered."""
    import dance
    from dance.codecs.arrays import kind_of

    torch.manual_seed(rank)
    found = []
    for codec in ("int8", "topk:ratio=0.1", "dgc:ratio=0.1"):
        x = torch.randn(5000).to(device)
        if dance.codec(codec).fixed_size:  # nobody asks for a report
            with mock.patch.object(kind_of(x, "x"), "new_flags", side_effect=AssertionError):
                packet = dance.encode(x, codec, nonfinite="zero")
        else:
            packet = dance.encode(x, codec)
        on_side = torch.cuda.stream(side := torch.cuda.Stream(device)) if device == GPU else nullcontext()
        with on_side:
            found += [dance.decode(packet), dance.reduce([packet, packet])]
        del packet
        x = torch.ones(5000, device=device) + 1  # may get the packet's memory
        if device == GPU:
            torch.cuda.current_stream(device).wait_stream(side)
    return [each.cpu() for each in found]


def fsdp(rank: int, device: torch.device, group: Any) -> Found:
    """Parameters after three steps with compressed gradients and weights."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    import dance

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(40, 61), torch.nn.ReLU(), torch.nn.Linear(61, 30)).to(device)
    mesh = DeviceMesh.from_group(group or dist.group.WORLD, device.type)
    for module in (model[0], model[2], model):
        fully_shard(module, mesh=mesh)
    dance.fsdp.attach(model, "int8", gather_codec="bf16", min_bytes=0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    torch.manual_seed(rank + 1)
    for _ in range(3):
        model(torch.randn(8, 40).to(device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return [each.to_local().detach().clone().cpu() for each in model.parameters()]


JOBS: dict[str, Callable[[int, torch.device, Any], Found]] = {
    **{f"ddp {codec}": partial(ddp, codec=codec) for codec in CODECS},
    "ddp with a bad gradient": bad_gradient,
    **{
        f"collectives {codec}": partial(collectives, codec=codec)
        for codec in ("none", "int8", "topk:ratio=0.1")
    },
    **{
        f"local SGD {options}{where}": partial(local_sgd, **options)
        for options in (
            {"codec": "none"},
            {},
            {"delay": 1},
            {"delay": 1, "low_memory": True},
            {"low_rank": 2},
        )
        for where in ("", " over the host")
    },
    **{
        f"local SGD upset {name}": partial(upset, **options)
        for name, options in {
            "int8": {},
            "topk": {"codec": "topk:ratio=0.1"},
            "lossless": {"codec": "lossless"},
            "low memory": {"low_memory": True},
            "diloco": {"outer_optimizer": diloco},
            "torch's optimizer": {"outer_optimizer": partial(torch.optim.SGD, lr=1.0)},
        }.items()
    },
    "collectives int8 over the host": partial(collectives, codec="int8"),
    "codecs that a policy chooses": chosen,
    "fsdp": fsdp,
    "packets on two streams": packets,
}


def work(rank: int, library: str) -> dict[str, Any]:
    """For each job: the results on the CPU and on a simulated GPU, and the faults."""
    import simulated_nccl

    from dance.distributed.engine.group import get_group_and_state

    simulated_gpu.start(library)
    device, host = simulated_nccl.new_group(), dist.new_group(backend="gloo")
    get_group_and_state(None)[1].has_gloo = False  # CPU tensors take the way of GPUs
    found = {}
    for name, job in JOBS.items():
        group = host if "over the host" in name else device
        expected = [each.numpy() for each in job(rank, CPU, None)]
        simulated_gpu.faults()
        simulated_gpu.CONTEXTS.clear()
        got = [each.numpy() for each in job(rank, GPU, group)]
        found[name] = expected, got, simulated_gpu.faults()
        if group is host and simulated_gpu.CONTEXTS - {GPU.index}:
            found[name][2].append("a thread makes GPU 0 current")
    return found


@cache
def ran() -> list[dict[str, Any]]:
    return run_ranks(work, 2, str(simulated_gpu.require()))


TESTS = """
import sys
sys.path.insert(0, "tests/support")
import pytest, simulated_gpu
simulated_gpu.start(simulated_gpu.build())
failed = pytest.main(["-q", "-p", "no:cacheprovider", *sys.argv[1:]])
print(*simulated_gpu.faults(), sep="\\n")
sys.exit(failed)
"""


@pytest.mark.exhaustive
def test_the_tests_of_cuda_arrays_pass() -> None:
    """All but the kernels, whose place the CPU's take: memory, reports, sizes that only a GPU knows."""
    simulated_gpu.require()
    chosen = "small and (dgc or threshold or int8) or sums and dgc or slices or travel or non_finite or mix"
    files = ["tests/codecs/test_cuda.py", "tests/cli/test_bench.py::test_cuda"]
    command = [sys.executable, "-c", TESTS, *files, "-k", f"{chosen} or test_bench"]
    ran = subprocess.run(command, cwd=simulated_gpu.ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert " passed" in ran.stdout
    assert "skipped" not in ran.stdout
    assert "another stream" not in ran.stdout, ran.stdout


@pytest.mark.parametrize("name", JOBS)
def test_a_gpu_gives_the_bits_of_the_cpu_in_any_order_of_its_streams(name: str) -> None:
    for found in ran():
        expected, got, faults = found[name]
        assert faults == []
        for k, (one, other) in enumerate(zip(expected, got, strict=True)):
            np.testing.assert_array_equal(one, other, err_msg=f"result {k}")
    if "ddp" in name:
        for one, other in zip(*(found[name][1] for found in ran()), strict=True):
            np.testing.assert_array_equal(one, other)
    if "bad" in name:
        assert got[0].all()
