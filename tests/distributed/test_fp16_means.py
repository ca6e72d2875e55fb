"""A mean in the codec fp16 neither overflows, nor loses more digits than its sum."""

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

import dance.distributed as dd


def reduce(rank):
    torch.manual_seed(rank)
    mean = 1e-6 * torch.randn(1 << 18)
    total = mean.clone()
    mean[-1] = 30_000  # in another rank's shard than the first half
    dd.all_reduce(mean, dist.ReduceOp.AVG, codec="fp16")
    dd.all_reduce(total, codec="fp16")
    return torch.equal(mean[: 1 << 17], total[: 1 << 17] / 4), mean[-1].item()


@pytest.mark.processes
def test_a_sum_is_divided_only_where_it_would_overflow():
    assert list(run_ranks(reduce, 4)) == [(True, 30_000)] * 4
