"""Over gloo a CUDA tensor is encoded on its GPU. Ranks with a GPU, without one and without kernels mix."""

from __future__ import annotations

from functools import partial

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from pcie import count_copies
from processes import run_once

import dance
import dance.distributed as dd
from dance.codecs import _native
from dance.distributed.groups.torch_internals import get_store
from dance.errors import NonFiniteError
from dance.plan import CHUNK_NUMEL

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CPU = torch.device("cpu")
GPU = torch.device("cuda", 1)
CODECS = ("int8", "eden:bits=1", "int4:rounding=stochastic", "topk:ratio=0.1", "dgc:ratio=0.1", "lossless")


def every_collective(to_device, group, codec, dtype=torch.float32, numel=60_000):
    world = group.size()
    options = {"codec": codec, "group": group, "min_bytes": 0}
    mean, shard, source, received = (to_device(torch.randn(numel).to(dtype)) for _ in range(4))
    wide, gathered, traded = (to_device(torch.randn(world * numel).to(dtype)) for _ in range(3))
    yield
    dd.all_reduce(mean, dist.ReduceOp.AVG, async_op=True, **options).wait()
    dd.all_gather_into_tensor(gathered, shard, **options)
    dd.reduce_scatter_tensor(shard, wide, dist.ReduceOp.AVG, **options)
    dd.all_to_all_single(traded, wide, **options)
    ring = {"neighbors": [(group.rank() + 1) % world], "sources": [(group.rank() - 1) % world]}
    dd.neighbor_exchange([received], source, codec=codec, group=group, **ring)
    dd.broadcast(source, group_src=0, **options)
    yield [mean, gathered, shard, traded, received, source]


def resumed_feedback(to_device, group):
    grads = [to_device(torch.randn(300, 200)).T for _ in range(3)]
    feedback = dance.ErrorFeedback("sign")
    dd.all_reduce(grads[0], feedback=feedback, key="", group=group)
    resumed = dance.ErrorFeedback("sign")
    resumed.load_state_dict(feedback.state_dict())
    dd.all_reduce(grads[0], feedback=resumed, key="", group=group)
    yield
    for work in [dd.all_reduce(grad, feedback=resumed, key="", group=group, async_op=True) for grad in grads]:
        work.wait()
    yield grads


def nonfinite_input(to_device, group, index):
    grad = torch.randn(60_000)
    if group.rank() == 0:
        grad[index] = torch.nan
    grad = to_device(grad)
    yield
    with pytest.raises(NonFiniteError, match=f"element {index} " if group.rank() == 0 else "reports"):
        dd.all_reduce(grad, group=group)
    yield [grad]


JOBS = {
    **{codec: partial(every_collective, codec=codec) for codec in CODECS},
    "rice:error": partial(every_collective, codec="rice:error=0.05"),
    "rice:bits": partial(every_collective, codec="rice:bits=2,rounding=stochastic"),
    "bfloat16": partial(every_collective, codec="int8", dtype=torch.bfloat16),
    "lossless bfloat16": partial(every_collective, codec="lossless", dtype=torch.bfloat16),
    "several chunks": partial(every_collective, codec="int8", numel=2 * CHUNK_NUMEL + 5),
    "feedback": resumed_feedback,
    "NaN in the own shard": partial(nonfinite_input, index=7),
    "NaN in a peer's shard": partial(nonfinite_input, index=59_000),
}


def run_job(job, device, group):
    """Returns the results, and the bytes over PCIe and the network between the job's two yields."""
    torch.manual_seed(group.rank())
    stages = job(lambda tensor: tensor.to(device), group)
    next(stages)
    before = dd.stats(group)
    with count_copies(GPU) as copies:
        results = next(stages)
    after = dd.stats(group)
    network_nbytes = sum(after[name] - before[name] for name in ("bytes_sent", "bytes_received"))
    return [result.cpu() for result in results], copies, network_nbytes


def compare_with_cpus(rank, world):
    simulated_gpu.start(simulated_gpu.build())
    if rank == 2:
        _native.cuda_problem = lambda: "this build has no CUDA kernels"
    outcomes = {}
    for is_distant in (False, True):
        cpu_group, mixed_group = dist.new_group(), dist.new_group()
        get_store(mixed_group).set("dance/is_distant", str(is_distant))
        for name, job in JOBS.items():
            expected, _, _ = run_job(job, CPU, cpu_group)
            results, copies, network_nbytes = run_job(job, CPU if rank == 1 else GPU, mixed_group)
            is_equal = list(map(torch.equal, results, expected))
            outcomes[name, is_distant] = is_equal, simulated_gpu.faults(), copies, network_nbytes
    assert {GPU.index} >= simulated_gpu.CONTEXTS
    return outcomes


@pytest.mark.parametrize("is_distant", [False, True])
@pytest.mark.parametrize("name", JOBS)
@pytest.mark.parametrize("world", [2, 3])
def test_mixed_ranks_have_the_bits_of_cpus_and_only_packets_cross(world, name, is_distant):
    simulated_gpu.require()
    outcomes = [by_job[name, is_distant] for by_job in run_once(compare_with_cpus, world)]
    for is_equal, faults, _, _ in outcomes:
        assert all(is_equal)
        assert faults == []
    _, _, copies, network_nbytes = outcomes[0]
    assert 0 < sum(copies.sizes) <= network_nbytes  # a header is longer than the flags of a kernel
    assert copies.blocking_sizes == []
