"""Over NCCL, on simulated GPUs: messages travel beside the computing, and ranks are checked as over gloo.

Each scenario runs at three real ranks and makes its own assertions. None may access memory in an order that
a GPU could change (`simulated_gpu.faults`).
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from unittest import mock

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import run_once
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd
from dance.codecs import _native, fallback
from dance.errors import NonFiniteError, PeerError
from dance.local_sgd import LocalSGD, diloco

pytestmark = [pytest.mark.processes, pytest.mark.slow]

GPU = torch.device("cuda", 1)
NUMEL = 1 << 15


def layers(device: Any = GPU) -> torch.nn.Sequential:
    torch.manual_seed(0)
    return torch.nn.Sequential(*(torch.nn.Linear(60, 60) for _ in range(4))).to(device)


def attached(group: Any, codec: Any, device: Any = GPU, **options: Any) -> tuple[Any, Any]:
    ddp = DistributedDataParallel(layers(device), process_group=group, bucket_cap_mb=0.01)
    return ddp, codec and dance.ddp.attach(ddp, codec, min_bytes=0, **options)


def sharded(group: Any, device: Any = GPU, **options: Any) -> tuple[Any, Any]:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    model, mesh = layers(device), DeviceMesh.from_group(group or dist.group.WORLD, torch.device(device).type)
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    return model, dance.fsdp.attach(model, min_bytes=0, **options)


@contextmanager
def before_messages(group: Any, note: Callable[[torch.Tensor], None]) -> Iterator[None]:
    """Calls ``note`` with the output of each of the group's collectives on a GPU, in NCCL's stream."""
    enqueue = group._enqueue

    def noted(name: str, reads: Any, writes: Any, start: Any) -> Any:
        def begin(host: Any) -> Any:
            if writes[0].is_cuda:
                note((reads or writes)[0])
            return start(host)

        return enqueue(name, reads, writes, begin)

    with mock.patch.object(group, "_enqueue", noted):
        yield


def overlap(rank: int, group: Any) -> None:
    """The stream that computes is not ordered behind a message until it needs the result."""
    mark = torch.zeros(1, device=GPU)

    def is_held() -> bool:
        assert [each for each in simulated_gpu.faults() if "probe" not in each] == []
        torch.ops.simulated.use([mark], [], GPU.index, "probe")
        return not simulated_gpu.faults()

    with before_messages(group, lambda _: torch.ops.simulated.use([], [mark], GPU.index, "message")):
        for codec in (None, "none", "int8", "topk:ratio=0.1", "powersgd:rank=2"):
            ddp, held = attached(group, codec)[0], []
            ddp.module[0].weight.register_hook(lambda _, held=held: held.append(is_held()))
            for _ in range(2):  # the first step has one bucket
                ddp(torch.ones(4, 60, device=GPU)).sum().backward()
            assert (held[-1], is_held()) == (False, True), codec
        for codec in ("none", "int8"):
            work = dd.all_reduce(torch.ones(NUMEL, device=GPU), group=group, codec=codec, async_op=True)
            assert not is_held()
            assert not work.is_completed()
            work.wait()
            assert is_held()
        local = LocalSGD(layers(), every=2, delay=2, group=group)
        for _ in range(2):
            local.step()
        assert not is_held()
        local.sync()
        assert is_held()


def host_waits(rank: int, group: Any) -> None:
    """On a GPU that is as slow as can be, the host waits only to stay within a step of it.

    The choices of "auto" follow the clock, but no choice may wait: `Fickle` makes every change of codec.
    """

    class Fickle(dance.policy.Fixed):
        def choose(self, send: Any) -> Any:
            return dance.codec(("none", "int8", "none", "int4", "bf16")[send.round % 5])

    x = torch.ones(4, 60, device=GPU)
    makers = [
        partial(attached, group, codec) for codec in ("int8", Fickle("int8"), "auto", "powersgd:rank=2")
    ]
    for make in (*makers, partial(sharded, group, gather_codec="int8")):
        model, _ = make()
        for step in range(12):
            if step == 6:
                before = simulated_gpu.host_waits()
            model.zero_grad()
            model(x).sum().backward()
        assert simulated_gpu.host_waits() - before <= 6, make
    before = simulated_gpu.host_waits()
    for codec in ("none", "int8", "eden:bits=2"):
        dd.all_reduce(torch.ones(NUMEL, device=GPU), group=group, codec=codec, nonfinite="zero")
    assert simulated_gpu.host_waits() == before


def delayed_waits(rank: int, group: Any) -> None:
    """Once messages repeat, local SGD with a delay waits only for one that lands, not when it sends."""
    for options in ({}, {"codec": "topk:ratio=0.1"}, {"low_rank": 2}, {"outer_optimizer": diloco}):
        for delay, expected in ((3, [0, 0, 1, 0]), (2, [0, 1, 0, 1])):
            local, waits = LocalSGD(layers(), every=4, delay=delay, group=group, **options), []
            for _ in range(12):
                before = simulated_gpu.host_waits()
                local.step()
                waits.append(simulated_gpu.host_waits() - before)
            assert waits[-4:] == expected, (options, waits)
            local.sync()


def extra_steps(rank: int, group: Any) -> None:
    """Ranks that stop after different numbers of steps, some of them extra, end with one model."""
    model = layers()
    local = LocalSGD(model, every=2, delay=1, extra_steps=2, group=group)
    for _ in range(12 + rank):
        model[0].weight.data.add_(0.01 * rank)
        local.step()
    local.sync()
    weight = model[0].weight.detach().cpu()
    largest = weight.clone()
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    assert torch.equal(weight, largest)


def busy_gpu(rank: int, group: Any) -> None:
    """A policy is told the time of the call, not of what the GPU had to do before it."""
    seconds = []

    class Told(dance.policy.Fixed):
        def observe(self, send: Any, codec: Any, outcome: Any) -> None:
            seconds.append(outcome.seconds)

    # Times are made up, and far above those of any machine.
    with before_messages(group, lambda sent: simulated_gpu.spend(1e4 * (sent.nbytes > 1000))):
        for codec, messages in (("none", 1), ("int8", 2)):
            simulated_gpu.spend(1e6)
            x = torch.ones(16 * NUMEL, device=GPU)  # enough for two shots
            work = dd.all_reduce(x, group=group, codec=Told(codec), nonfinite="zero", async_op=True)
            work.wait()
            assert seconds == []
            assert not work.stats().found_nonfinite()
            assert round(seconds.pop(), -4) == round(work.stats().seconds, -4) == 1e4 * messages


def nan(rank: int, group: Any) -> None:
    """NaN is raised in its own call, and in its own round."""
    for bad in (True, False):
        x = torch.full((NUMEL,), torch.nan if bad and rank else 1.0, device=GPU)
        work = dd.all_reduce(x, group=group, codec="int8", async_op=True)
        for wait in (work.get_future().wait, work.wait):
            with pytest.raises(NonFiniteError) if bad else nullcontext():
                wait()
        assert work.stats().nonfinite is bad
    assert dd.stats(group)["nonfinite"] == 1
    model = layers()
    local = LocalSGD(model, every=1, group=group)
    model[0].bias.data[0] = torch.nan if rank else 0.0
    with pytest.raises(NonFiniteError):
        local.step()
    model[0].bias.data[0] = 0.0
    assert local.step()


def forgotten_step(rank: int, group: Any) -> None:
    """A step with NaN in one bucket leaves no trace in the residuals of the others."""
    makers = [partial(attached, group, codec) for codec in ("topk:ratio=0.1", "powersgd:rank=2")]
    for make in (*makers, partial(sharded, group, codec="sign")):
        found = []
        for steps in ((1, 2, 4), (1, 2, 3, 4)):
            model, _state = make()
            for step in steps:
                torch.manual_seed(10 * step + rank)
                x = torch.randn(4, 60).to(GPU)
                model.zero_grad()
                first = getattr(model, "module", model)[0]
                spoil = torch.nan if (step, rank) == (3, 1) else 1.0

                def hook(module: Any, given: Any, out: Any, spoil: float = spoil) -> None:
                    out.register_hook(lambda gradient: gradient * spoil)

                with first.register_forward_hook(hook):
                    model(x).square().sum().backward()
            found.append([getattr(each.grad, "_local_tensor", each.grad) for each in model.parameters()])
        assert all(map(torch.equal, *found)), make


def settings(rank: int, group: Any) -> None:
    """Constructors name what differs, and bare calls that differ raise at all ranks."""
    for make, name in (
        (partial(attached, group, "int4" if rank else "int8"), "codec"),
        (partial(sharded, group, codec="int4" if rank else "int8"), "codec"),
        (partial(LocalSGD, layers(), every=1 + rank, group=group), "every"),
    ):
        with pytest.raises(ValueError, match=f"ranks differ in {name}"):
            make()
    x = torch.ones(NUMEL, device=GPU)
    for options in ({"codec": "eden:bits=4", "seed": rank}, {"key": str(rank)}):
        with pytest.raises(PeerError, match="the ranks differ"):
            dd.all_reduce(x, group=group, **options)
    dd.all_reduce(x, group=group, codec="int4:rounding=stochastic", seed=rank)  # receivers need no seed


def seeds(rank: int, group: Any) -> None:
    """A seed for each rank does no harm to a codec whose receivers need the sender's."""
    x, found = torch.linspace(-1, 1, 240).view(4, 60).to(GPU), []
    for ddp, _ in (attached(group, None), attached(group, "eden:bits=4", seed=rank)):
        ddp(x).square().sum().backward()
        found.append(ddp.module[0].weight.grad)
    # Two hops of a codec whose error is 0.1; another rotation would give 1 or more.
    assert (found[1] - found[0]).norm() < 0.25 * found[0].norm()


def sparse_bytes(rank: int, group: Any) -> None:
    """Owners add up sparse packets, as over gloo."""
    found = []
    for device, of in (("cpu", None), (GPU, group)):
        torch.manual_seed(rank)
        model = torch.nn.Linear(400, 400, bias=False).to(device)
        local = LocalSGD(model, every=1, codec="topk:ratio=0.1", group=of)
        model.weight.data.add_(torch.randn(400, 400).to(device))
        before = local.bytes_sent
        local.step()
        found.append((local.bytes_sent - before, model.weight.detach().cpu()))
    assert 0 <= found[0][0] - found[1][0] <= 2 * 1024  # headers and framing of three messages to each peer
    assert torch.equal(found[0][1], found[1][1])


def automatic_rounds(rank: int, group: Any) -> None:
    """With every="auto" all ranks choose alike and end with one model."""
    model = layers()
    local = LocalSGD(model, every="auto", codec="auto", steps=12, group=group)
    while not local.done:
        model[0].weight.data.add_(0.01 * (rank + 1))
        local.step()
    local.sync()
    every: list[Any] = [None] * 3
    dist.all_gather_object(every, (local.round, local.every, model[0].weight.detach().cpu().tolist()))
    assert every[0] == every[1] == every[2]
    assert local._rounds.tuner.link is not None


def paths(rank: int, group: Any) -> None:
    """The tensor and the codec choose the path, also from one call of a key to the next."""
    feedback, mixed = dance.ErrorFeedback("int8"), "cpu:" in dist.get_backend_config(group)
    call = partial(dd.all_reduce, group=group, feedback=feedback, key="x", async_op=True)
    if not mixed:
        with pytest.raises(ValueError, match="its size varies"):
            call(torch.ones(NUMEL, device=GPU), codec="dgc")
        return
    torch.manual_seed(rank)
    due, got = torch.zeros(NUMEL), torch.zeros(NUMEL)
    for device, codec, place in (
        (GPU, "int8", GPU),
        (GPU, "dgc", GPU),
        (GPU, "sign", GPU),
        ("cpu", None, "cpu"),
    ):
        due += (x := torch.randn(NUMEL))
        call(x := x.to(device), codec=codec).wait()
        got += x.cpu()
        assert feedback.residual("x").device == torch.device(place)
    dist.all_reduce(due := due - feedback.residual("x"))
    torch.testing.assert_close(got, due, atol=1e-4, rtol=0)  # some tens of roundings of sums below 32


def without_kernels(rank: int, group: Any) -> None:
    """If one rank's kernels are unusable its CPU encodes, with the same bits, and one line says why."""
    found = []
    logger, problem = logging.getLogger("dance.distributed"), "old driver" if rank == 1 else ""
    with (
        mock.patch.object(_native, "cuda_problem", return_value=problem),
        mock.patch.object(fallback, "_has_warned", False),
        mock.patch.object(logger, "warning") as said,
    ):
        for device, of in (("cpu", None), (GPU, group)):
            ddp, state = attached(of, "topk:ratio=0.1", device)
            local = LocalSGD(model := layers(device), every=1, delay=1, group=of)
            for _ in range(2):
                ddp(torch.full((4, 60), rank + 1.0, device=device)).sum().backward()
                model[0].weight.data.mul_(rank + 1.0)
                local.step()
            local.sync()
            uses_gpu = device == GPU and rank != 1 and "cpu:" in dist.get_backend_config(group)
            assert state.residuals.residual("0.weight").is_cuda == uses_gpu
            found.append([ddp.module[0].weight.grad.cpu(), model[0].weight.detach().cpu()])
        for _ in range(4):
            dd.all_reduce(torch.ones(NUMEL, device=GPU), group=group, codec="auto")
    assert all(map(torch.equal, *found))
    assert [each.args[1].removeprefix("rank 1: ") for each in said.call_args_list] == ["old driver"]


SCENARIOS = (overlap, host_waits, delayed_waits, busy_gpu, nan, forgotten_step, settings, seeds)
SCENARIOS += (extra_steps, sparse_bytes, automatic_rounds, paths, without_kernels)
WITH_GLOO = (overlap, delayed_waits, extra_steps, nan, seeds, automatic_rounds, paths, without_kernels)
CASES = [(each.__name__, False) for each in SCENARIOS] + [(each.__name__, True) for each in WITH_GLOO]


def work(rank: int, world: int) -> dict[tuple[str, bool], list[str]]:
    simulated_gpu.start(simulated_gpu.build())
    torch.cuda.set_device(GPU)
    found = {}
    for name, with_gloo in CASES:
        group = simulated_nccl.new_group(with_gloo=with_gloo, timeout_s=60.0)  # a failed rank leaves it
        try:
            globals()[name](rank, group)
            found[name, with_gloo] = simulated_gpu.faults()
        except (Exception, pytest.fail.Exception):
            found[name, with_gloo] = [traceback.format_exc(), *simulated_gpu.faults()]
    return found


@pytest.mark.parametrize(("name", "with_gloo"), CASES)
def test_over_nccl(name: str, with_gloo: bool) -> None:
    simulated_gpu.require()
    for found in run_once(work, 3):
        assert not found[name, with_gloo], "\n".join(found[name, with_gloo][:5])
