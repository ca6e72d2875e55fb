"""A snapshot of "lowrank" continues exactly, also while a step delivers the debts of an earlier setting."""

import pytest
import torch

from dance.distributed.engine.call_stats import CallStats
from dance.distributed.work import Work
from dance.lowrank.budget import Budget
from dance.lowrank.outlook import Outlook
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.lowrank.reducer import Reducer
from dance.lowrank.settings import LowRankCodec

SHAPE = torch.Size((48, 64))


def step(reducer, residual, grad, wait):
    """Returns all that a lone rank sends in a step, and the gradient that it gets."""
    sent = []

    def submit(request):
        sent.extend(tensor.clone() for tensor in request.input_tensors())
        stats = CallStats(collective="all_reduce", world=1, numel=0, nonfinite=False)
        work = Work(stats, request.results())
        work.finish(None)
        return work

    peers = Peers(world=1, link=None, hierarchical=False, seed=0, submit=submit, count=lambda *_: None)
    values = grad.flatten().clone()
    gradients = Gradients(
        names=("w",), shapes=[SHAPE], values=values, residuals=[residual], budget=Budget([SHAPE])
    )
    outlook = Outlook(floor_bits=1.0)
    reducer.begin_step(LowRankCodec(bits=1.0, wait=wait), outlook, peers, grad.device)
    reducer.start(gradients, peers, weight=1.0)
    reducer.finish_step()
    return [*sent, values]


@pytest.mark.parametrize(
    "later_waits", [(1.0, 1.0, 1.0), (0.5, 0.5, 0.5), (0.5, 1.0, 1.0), (1.0, 0.125, 1.0)]
)
@pytest.mark.parametrize("saved_after", [3, 4, 5])
def test_a_snapshot_continues_with_the_same_messages(later_waits, saved_after):
    grads = torch.randn(6, *SHAPE, generator=torch.Generator().manual_seed(0))
    steps = list(zip(grads, (0.125, 0.125, 0.125, *later_waits), strict=True))
    whole, whole_residual = Reducer(), torch.zeros(SHAPE.numel())
    expected = [step(whole, whole_residual, grad, wait) for grad, wait in steps]

    reducer, residual = Reducer(), torch.zeros(SHAPE.numel())
    for grad, wait in steps[:saved_after]:
        step(reducer, residual, grad, wait)
    resumed = Reducer(reducer.state_dict())
    results = [step(resumed, residual, grad, wait) for grad, wait in steps[saved_after:]]
    torch.testing.assert_close(results, expected[saved_after:], rtol=0, atol=0)
