"""`compress_all` on simulated GPUs, whose faults say if any access to memory is not ordered by an event."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks

import dance.distributed as dd
from dance.errors import UnavailableError
from dance.integrations import compress_all
from dance.integrations.any_program.operators import can_read_reduce_op

N = 1 << 16
GPU = torch.device("cuda", 1)
KEPT: list[Any] = []


class Nccl:
    """Executes torch's operators for CUDA tensors, which `simulated_nccl.EnqueuingGroup` alone would bypass.

    As with NCCL, the messages of a batch are launched at its end, and only that has a handle.
    """

    def __init__(self) -> None:
        store = dist.PrefixStore("nccl", dist.distributed_c10d._get_default_store())
        self._group = group = simulated_nccl.EnqueuingGroup(store, dist.get_rank(), 2, timedelta(0, HANGS_S))
        self._batch: list[Callable[[], Any]] | None = None
        self.bytes_given = 0
        self.delay_s = 0.0
        dist.distributed_c10d._world.pg_backend_config[dist.group.WORLD] = "cpu:gloo,cuda:nccl"
        dist.ProcessGroup._start_coalescing = lambda *_: setattr(self, "_batch", [])
        dist.ProcessGroup._end_coalescing = lambda *_: self._launch()
        kernels = {
            "allreduce_": lambda xs, _, op, *__: (xs, self._done(group.allreduce(xs, options(op)), xs[0])),
            "_allgather_base_": lambda out, x, *_: (out, self._done(group.all_gather_single(out, x), x)),
            "alltoall_base_": lambda out, x, _, to, of, *__: self._done(
                group.alltoall_base(out, x, to, of), x
            ),
            "send": partial(self._message, "send"),
            "recv_": partial(self._message, "recv"),
        }
        self._library = torch.library.Library("c10d", "IMPL")
        for name, kernel in kernels.items():
            self._library.impl(name, kernel, "CUDA")

    def _done(self, work: Any, given: torch.Tensor) -> Any:
        self.bytes_given += given.nbytes
        time.sleep(self.delay_s)
        KEPT.append(work)
        return work.boxed()

    def _message(self, what: str, xs: Any, _: Any, peer: int, tag: int) -> Any:
        group = self._group
        start = partial(
            group._enqueue, what, [], xs, lambda host: getattr(group._host, what)([host(xs[0])], peer, 0)
        )
        if self._batch is None:
            return self._done(start(), xs[0])
        self._batch.append(start)
        return self._done(dist.Work(), xs[0])

    def _launch(self) -> Any:
        batch, self._batch = self._batch, None
        return [start() for start in batch][-1]


def options(op: Any) -> Any:
    made = dist.AllreduceOptions()
    made.reduceOp = dist.ReduceOp(dist.ReduceOp.RedOpType(op.op()))
    return made


def values(rank: int) -> torch.Tensor:
    return torch.randn(N, generator=torch.Generator().manual_seed(rank))


def traffic(rank: int, bad: float = 0.0) -> list[torch.Tensor]:
    """Returns the results of a sum, an all-to-all, a message, and a message in a batch."""
    x, peer = values(rank).to(GPU), 1 - rank
    x[N // 2 * peer] += bad
    total, parts, single, batched = x.clone(), *(torch.zeros_like(x) for _ in range(3))
    work = dist.all_reduce(total, async_op=True)
    with torch.cuda.stream(torch.cuda.Stream(GPU)):
        work.wait()
        first = total.cpu()
    dist.all_to_all_single(parts, x)
    for call, tensor in [(dist.send, x), (dist.recv, single)][:: 1 - 2 * rank]:
        call(tensor, peer)
    with dist._coalescing_manager(None, GPU, async_ops=True) as batch:  # as batch_isend_irecv does
        for call, tensor in [(dist.isend, x), (dist.irecv, batched)][:: 1 - 2 * rank]:
            call(tensor, peer)
    batch.wait()
    return [first, parts.cpu(), single.cpu(), batched.cpu()]


def on_gpus(rank: int) -> None:
    simulated_gpu.start(simulated_gpu.build())
    torch.cuda.set_device(GPU)
    nccl, other = Nccl(), values(1 - rank)
    exact = [values(rank) + other, torch.cat([values(k).chunk(2)[rank] for k in range(2)]), other, other]
    with compress_all(always=True) as compression:
        assert all(map(torch.equal, traffic(rank), exact))
    assert [kind.compressed for kind in compression.stats().values()] == [1, 1, 0]
    assert "4 calls of send or receive over NCCL" in compression.summary()
    nccl.bytes_given = 0
    traffic(rank)
    raw_bytes, nccl.bytes_given = nccl.bytes_given, 0
    with compress_all(sums="int8", pairs="int8") as compression:
        for result, expected in zip(traffic(rank), exact, strict=True):
            assert 0 < (result - expected).norm() < 0.01 * expected.norm()  # int8 errs by 0.7 %
        assert nccl.bytes_given < 0.27 * raw_bytes
        assert [each.compressed for each in compression.stats().values()] == [1, 5, 0]
        assert not any(each.isfinite().all() for each in traffic(rank, torch.inf))
        x, waits = torch.ones(N, device=GPU), simulated_gpu.host_waits()
        future = dist.all_reduce(x, async_op=True).get_future()
        dist.all_gather_into_tensor(x.new_empty(2 * N), future.wait()[0])
        assert simulated_gpu.host_waits() == waits
    nccl.delay_s = 0.05  # the probe finds at most 670 Mbit/s
    with compress_all() as compression:
        for repeats in (1, 16):
            dist.all_reduce(total := values(rank).repeat(repeats).to(GPU))
            assert torch.equal(total.cpu(), exact[0].repeat(repeats))
    assert compression.stats()["sums"].compressed == 1
    assert "1 call under 4 MiB" in compression.summary()
    assert simulated_gpu.faults() == []
    assert simulated_gpu.WAITS_FOR_EVENTS["asleep"] > simulated_gpu.WAITS_FOR_EVENTS["spinning"] == 0


def capturing(rank: int) -> None:
    """The simulated device executes what it captures, and refuses queries of events meanwhile."""
    simulated_gpu.start(simulated_gpu.build())
    torch.cuda.set_device(GPU)
    Nccl()
    total = values(rank).to(GPU)
    with compress_all(sums="int8", pairs="int8") as compression:
        dist.all_reduce(total.clone())  # a warm-up, as before any capture
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            dist.all_reduce(total)
            with pytest.raises(UnavailableError, match=r"int8.* cannot be captured in a CUDA graph"):
                dist.send(total, 1 - rank)
            with pytest.raises(UnavailableError, match="cannot be captured in a CUDA graph"):
                dd.all_reduce(total, codec="int8")
        assert torch.equal(total.cpu(), values(0) + values(1))
        dist.all_reduce(total)
    assert compression.stats()["sums"].compressed == 2
    assert "1 call captured in a CUDA graph" in compression.summary()


def over_gloo(rank: int) -> list[torch.Tensor]:
    """Only rank 0 has a GPU."""
    if rank == 0:
        simulated_gpu.start(simulated_gpu.build())
    device = "cpu" if rank else GPU
    totals = []
    for sums in ("lossless", "int8"):
        with compress_all(sums=sums, always=True) as compression:
            future = dist.all_reduce(values(rank).to(device), async_op=True).get_future()
            totals.append(future.then(lambda done: done.value()[0] * 1).wait().cpu())
            overflowing = torch.full((N,), 40_000.0, dtype=torch.float16).to(device)
            dist.all_reduce(overflowing)
            assert overflowing.cpu().isinf().all()
        assert compression.stats()["sums"].compressed == 2
    assert rank or simulated_gpu.faults() == []
    assert rank or simulated_gpu.WAITS_FOR_EVENTS["asleep"] > simulated_gpu.WAITS_FOR_EVENTS["spinning"] == 0
    return totals


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction")
def test_ranks_with_and_without_a_gpu_get_equal_bits_over_gloo() -> None:
    simulated_gpu.require()
    on_gpu, on_cpu = run_ranks(over_gloo, 2)
    exact = values(0) + values(1)
    assert all(map(torch.equal, on_gpu, on_cpu))
    assert torch.equal(on_gpu[0], exact)
    assert 0 < (on_gpu[1] - exact).norm() < 0.01 * exact.norm()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction")
def test_all_rules_use_the_kernels_over_nccl() -> None:
    simulated_gpu.require()
    run_ranks(on_gpus, 2)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction")
def test_a_call_in_a_cuda_graph_is_left_to_torch_or_refused() -> None:
    simulated_gpu.require()
    run_ranks(capturing, 2)
