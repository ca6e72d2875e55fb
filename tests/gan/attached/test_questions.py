"""Steps that call the generator themselves, or read its gradients, at any lag and beside a slow site."""

from __future__ import annotations

import pytest
import torch
from processes import run_once
from torch import nn
from torch.nn.utils import clip_grad_norm_

from dance.distributed.groups.torch_internals import get_store
from dance.gan import attach

pytestmark = pytest.mark.processes
SITES, STEPS, MAX_NORM = 3, 8, 2.0
LAGS = [0, 2, "auto"]


def start(**options):
    """The generator is linear, so the gradient of its output is its input, whatever its weights are."""
    g, d = nn.Linear(SITES, 1, bias=False), nn.Linear(1, 1)
    nn.init.zeros_(g.weight)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 1.0) for network in (g, d))
    return attach(g, d, g_sgd, d_sgd, codec="none", share_data=True, **options), g, g_sgd


def make_input(site, step):
    return (step + 1.0) * torch.eye(SITES)[site : site + 1]


def ask_in_steps(rank, lag):
    """All sites clip. Only the last one adds a second call to the samples of every other step."""
    gan, g, g_sgd = start(pipeline=lag)
    norms, outputs, lags = [], [], set()
    for step, fake in gan.samples(range(STEPS), inputs=lambda step: make_input(rank, step)):
        g_sgd.zero_grad()
        loss = -fake.sum()
        if rank == SITES - 1 and step % 2:
            second = g(make_input(0, 0))
            outputs.append(second.item())
            loss = loss - second.sum()
        loss.backward()
        norms.append(clip_grad_norm_(g.parameters(), MAX_NORM).item())
        g_sgd.step()
        lags.add(gan.stats()["lag"])
    gan.close()
    return norms, outputs, lags, g.weight[0].tolist() if rank == 0 else None


def loop_over_batches(rank):
    gan, g, g_sgd = start(pipeline=3)
    outputs = []
    for _ in gan.batches(range(STEPS)):
        g_sgd.zero_grad()
        output = g(make_input(rank, 0))
        outputs.append(output.item())
        (-SITES * output).backward()
        g_sgd.step()
    gan.close()
    return outputs, gan.stats()["lag"]


def clip_beside_a_slow_site(rank):
    """Returns the gradient of each update. The last site clips its first step only two steps later."""
    gan, g, g_sgd = start(extra_steps=3)
    grads = []
    g_sgd.register_step_pre_hook(lambda *_: grads.append(g.weight.grad[0].tolist()))
    for batch in gan.batches(range(STEPS)):
        g_sgd.zero_grad()
        output = g(make_input(rank, 0))
        if rank == 0:
            get_store().set(f"step {gan.step}", "")
        elif (rank, batch) == (SITES - 1, 0):
            get_store().wait(["step 2"])
        output.backward()
        clip_grad_norm_(g.parameters(), 1e9)
        g_sgd.step()
    gan.close()
    return grads


def run_scripts(rank, _):
    results = {lag: ask_in_steps(rank, lag) for lag in LAGS}
    return results | {"batches": loop_over_batches(rank), "slow": clip_beside_a_slow_site(rank)}


@pytest.mark.parametrize("lag", LAGS)
def test_calls_and_norms_within_a_step_see_the_true_weights_and_the_mean_gradient(lag):
    weight = torch.zeros(SITES)
    norms, outputs = [], []
    for step in range(STEPS):
        grad = torch.full((SITES,), (step + 1) / SITES)
        if step % 2:
            outputs.append(weight[0].item())
            grad[0] += 1 / SITES
        norms.append(grad.norm().item())
        weight += grad * min(1.0, MAX_NORM / norms[-1])
    results = [each[lag] for each in run_once(run_scripts, SITES)]
    for site_norms, _, lags, _ in results:
        assert site_norms == pytest.approx(norms)
        assert lags == {0 if lag == "auto" else lag}
    assert results[-1][1] == pytest.approx(outputs, rel=1e-5)
    assert results[0][3] == pytest.approx(weight.tolist(), rel=1e-5)


def test_a_loop_over_batches_has_no_lag():
    for results in run_once(run_scripts, SITES):
        assert results["batches"] == (pytest.approx(list(range(STEPS))), 0)


def test_the_late_feedback_of_a_site_that_clips_neither_replaces_nor_repeats_an_update():
    grads = torch.tensor(run_once(run_scripts, SITES)[0]["slow"])
    assert grads[:2, -1].tolist() == [0, 0]
    assert grads[:, -1].sum() > 0
    assert (grads[:STEPS, 0] >= 1 / SITES - 1e-6).all()
