"""Pruned weights stay zero and frozen rows stay still under local SGD, on three real ranks."""

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks
from torch import nn

from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes

COARSE = {"every": 4, "delay": 2, "codec": "eden:bits=1"}


class Script:
    def __init__(self, options):
        torch.manual_seed(0)
        self.model = nn.Linear(64, 96)
        self.is_free = torch.rand(96, 64) < 0.5
        self.local = LocalSGD(self.model, **options)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        torch.manual_seed(dist.get_rank())

    def add_hook(self):
        self.model.weight.register_hook(lambda grad: grad * self.is_free)

    def prune(self):
        self.model.weight.data *= self.is_free

    def train(self, steps, *, masks_gradient=False):
        for inputs in torch.randn(steps, 16, 64):
            self.optimizer.zero_grad()
            (self.model(inputs) - inputs[:, :1]).square().mean().backward()
            if masks_gradient:
                self.model.weight.grad *= self.is_free
            self.optimizer.step()
            self.local.step()

    def finish(self):
        self.local.sync()
        return self.model.weight.detach().clone()


def prune(options, first_steps, *, has_hook):
    script = Script(options)
    script.train(first_steps)
    if has_hook:
        script.add_hook()
    for _ in range(2):
        script.prune()
        script.train(7, masks_gradient=not has_hook)
        assert not script.model.weight[~script.is_free].any()
        is_pruned = ~script.is_free
        script.is_free = script.is_free.clone()
        script.is_free[0, :8] = False
    weights = script.finish()
    assert not weights[is_pruned].any()
    return weights


def freeze_rows(options):
    script = Script(options)
    script.is_free = (torch.arange(96) >= 2)[:, None]
    script.add_hook()
    before = script.model.weight.detach().clone()
    script.train(9)
    weights = script.finish()
    torch.testing.assert_close(weights[:2], before[:2], rtol=2**-22, atol=0)  # a mean of three is rounded
    assert (weights[2:] != before[2:]).any()
    return weights


def run_habits(rank, options):
    results = [prune(options, steps, has_hook=hook) for steps in (0, 3) for hook in (True, False)]
    return torch.stack([*results, freeze_rows(options)])


@pytest.mark.filterwarnings("ignore:local_sgd")
@pytest.mark.parametrize(
    "options",
    [
        {"every": 3},
        COARSE,
        pytest.param({"every": 3, "codec": "eden:bits=2", "low_rank": 4}, marks=pytest.mark.slow),
    ],
    ids=["default", "coarse", "low rank"],
)
def test_masked_elements_stay(options):
    first, *others = run_ranks(run_habits, 3, options)
    assert all(torch.equal(weights, first) for weights in others)


def count_bytes_with_a_hook_at_one_rank(rank):
    script = Script(COARSE)
    if rank == 0:
        script.model.weight.register_hook(lambda grad: None)
    script.train(8)
    before = script.local.bytes_sent
    script.train(16)
    nbytes = script.local.bytes_sent - before
    script.finish()
    return nbytes


def test_a_hook_of_one_rank_keeps_the_codec():
    int8_nbytes = 4 * 96 * 64  # of four rounds between two ranks
    assert max(run_ranks(count_bytes_with_a_hook_at_one_rank, 2)) < int8_nbytes / 2
