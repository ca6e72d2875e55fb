"""A compressed call that fails in the background is neither hidden, nor does it leave a peer waiting."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

from dance.distributed.groups.torch_internals import get_store
from dance.integrations import compress_all
from dance.integrations.any_program import operators

pytestmark = pytest.mark.processes
NUMEL = 1 << 15
NUMEL_PER_MIB = 1 << 18


def gather_unequal_sizes(rank, is_async):
    """Rank 1 makes its call only when the barrier of rank 0 has seen that rank's call running."""
    store = get_store()
    list_running_collectives = operators.list_running_collectives

    def list_and_signal(group):
        collectives = list_running_collectives(group)
        store.set("in barrier", "1")
        return collectives

    def pass_barrier():
        work = dist.barrier(async_op=is_async)
        if is_async:
            work.wait()

    shard = torch.ones(NUMEL * (1 + rank))
    outputs = [torch.empty_like(shard) for _ in range(2)]
    with compress_all(sums="none", always=True):
        if rank == 0:
            operators.list_running_collectives = list_and_signal
            gather = dist.all_gather(outputs, shard, async_op=True)
            with pytest.raises(RuntimeError, match="timed out"):
                gather.wait(timedelta(milliseconds=1))
            with pytest.raises(dist.DistBackendError, match="dance: "):
                pass_barrier()
            with pytest.raises(RuntimeError, match="dance: "):
                gather.get_future().wait()
        else:
            store.wait(["in barrier"])
            with pytest.raises(dist.DistBackendError, match="dance: "):
                dist.all_gather(outputs, shard)
            with suppress(RuntimeError):  # rank 0 may have ended
                pass_barrier()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_barrier_raises_the_error_of_a_running_call(is_async):
    run_ranks(gather_unequal_sizes, 2, is_async)


def receive_into_a_short_tensor(rank):
    """The receiver looks at its handle only after the send has ended."""
    store = get_store()
    with compress_all(sums="none", always=True):
        if rank == 0:
            with pytest.raises(RuntimeError):
                dist.send(torch.ones(64 * NUMEL_PER_MIB), 1)
            store.set("send has ended", "1")
        else:
            work = dist.irecv(torch.empty(17 * NUMEL_PER_MIB), 0)
            store.wait(["send has ended"])
            with pytest.raises(dist.DistBackendError, match="receive into a tensor of the sender's size"):
                work.wait()


def test_a_refused_stream_fails_at_its_sender_too():
    run_ranks(receive_into_a_short_tensor, 2)
