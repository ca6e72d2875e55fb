"""A call's own timeout, which `compress_all` passes on, also holds if the call goes uncompressed."""

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks

from dance.distributed.engine.execution import submit
from dance.distributed.engine.request import Request, make_bundle
from dance.distributed.groups.torch_internals import get_store

HALVES = {0: (0, 1), 1: (1, 2)}
# The options of each collective, and the results at both ranks for the inputs [1, 2] and [3, 4].
CALLS = {
    "all_reduce": ({"op": dist.ReduceOp.AVG}, [[2, 3], [2, 3]]),
    "reduce_scatter": ({"op": dist.ReduceOp.MAX}, [[3], [4]]),
    "all_gather": ({}, [[1, 2, 3, 4], [1, 2, 3, 4]]),
    "broadcast": ({"source": 1}, [[3, 4], [3, 4]]),
    "all_to_all": ({"send_spans": HALVES, "recv_spans": HALVES}, [[1, 3], [2, 4]]),
}


def call_and_check(rank, group, collective, timeout_s):
    options, results = CALLS[collective]
    bundle = make_bundle(torch.tensor([1.0, 2.0]) + 2 * rank, "none", None)
    outputs = None if collective in ("all_reduce", "broadcast") else [torch.empty(len(results[rank]))]
    request = Request(collective=collective, inputs=[bundle], outputs=outputs, timeout_s=timeout_s, **options)
    submit(request, group)
    assert request.results()[0].tolist() == results[rank]


def call_together_and_alone(rank, is_distant):
    for collective in CALLS:
        group = dist.new_group()  # its timeout of 30 minutes outlasts the test
        get_store(group).set("dance/is_distant", str(is_distant))
        call_and_check(rank, group, collective, HANGS_S if rank == 0 else None)
        dist.barrier()
        if rank == 0:
            with pytest.raises(RuntimeError, match="Timed out"):
                call_and_check(rank, group, collective, 0.05)
        dist.barrier()


@pytest.mark.processes
@pytest.mark.skipif(torch.__version__ < "2.7", reason="this gloo ignores the timeout of a call")
@pytest.mark.parametrize("is_distant", [False, True])
def test_an_uncompressed_call_ends_at_its_own_timeout(is_distant):
    run_ranks(call_together_and_alone, 2, is_distant)
