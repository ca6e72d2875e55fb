"""A parameter that no rank uses in a step stays as it is, unless the script changes its gradient."""

import pytest
import torch
from plain_loop import record_log
from processes import run_ranks
from torch import nn

import dance.gan

EDITS = {
    "decay in place": lambda param: param.grad.add_(param.detach(), alpha=0.1),
    "normalization": lambda param: param.grad / param.grad.norm(),
    "filled and decayed": lambda param: fill(param).add_(param.detach(), alpha=0.1),
    "decay of all": lambda param: 0.1 * param.detach() + (0 if param.grad is None else param.grad),
}


def fill(param):
    if param.grad is None:
        param.grad = torch.zeros_like(param)
    return param.grad


def train(edit, rank, *, set_to_none):
    """Trains two heads in turn: on the rows of ``rank``, or with None on all rows and without dance."""
    torch.manual_seed(0)
    generator = nn.Linear(1, 1)
    heads = nn.ModuleList(nn.Linear(3, 2) for _ in range(2))
    g_sgd, sgd = (torch.optim.SGD(each.parameters(), 0.1, momentum=0.9) for each in (generator, heads))
    batches = torch.randn(6, 2, 4, 3)
    if rank is not None:
        gan = dance.gan.attach(generator, heads, g_sgd, sgd, method="synchronous", codec="none")
        torch.manual_seed(rank)
        batches = gan.batches(batches[:, rank])
    for step, rows in enumerate(batches):
        sgd.zero_grad(set_to_none)
        heads[step % 2](rows).square().mean().backward()
        nn.utils.clip_grad_norm_(heads.parameters(), 0.5)
        for param in heads.parameters():
            if param.grad is not None or edit in ("filled and decayed", "decay of all"):
                param.grad = EDITS[edit](param)
        sgd.step()
    if rank is not None:
        gan.close()
    return heads.state_dict()


def compare_with_plain_training(rank):
    for edit, set_to_none in [(edit, edit != "decay in place") for edit in EDITS]:
        expected = train(edit, None, set_to_none=set_to_none)
        torch.testing.assert_close(train(edit, rank, set_to_none=set_to_none), expected)


@pytest.mark.processes
def test_edited_gradients_give_the_weights_of_plain_training():
    run_ranks(compare_with_plain_training, 2)


def add_up_deliveries(rank):
    """Returns the sums of the gradients that two heads have had in turn, and of the means and residuals."""
    torch.manual_seed(rank)
    generator = nn.Linear(1, 1)
    heads = nn.ParameterList(torch.zeros(300) for _ in range(2))
    g_sgd, sgd = (torch.optim.SGD(each.parameters(), 1.0) for each in (generator, heads))
    gan = dance.gan.attach(generator, heads, g_sgd, sgd, method="synchronous", codec="sign")
    grads = torch.randn(8, 300)
    for step, grad in enumerate(gan.batches(grads)):
        for head in heads:
            head.grad = torch.zeros(300)
        heads[step % 2].backward(grad)
        sgd.step()
    residuals = torch.stack([*gan.state_dict()["role"]["lockstep"]["residuals"].values()])
    gan.close()
    return grads.view(4, 2, 300).sum(0), -torch.stack([*heads]).detach(), residuals


@pytest.mark.processes
def test_a_step_that_leaves_a_gradient_zero_loses_no_residual():
    grads, delivered, residuals = map(torch.stack, zip(*run_ranks(add_up_deliveries, 2), strict=True))
    torch.testing.assert_close(delivered[0] + residuals.sum(0), grads.mean(0))


def hide_gradients_from_the_watch(rank):
    """Returns the log of a GAN that changes a gradient in TorchScript, and assigns one in the next step."""
    clamp = torch.jit.CompilationUnit("def clamp(grad):\n    return grad.clamp_(-0.5, 0.5)\n").clamp
    generator, critic = nn.Linear(1, 1), nn.Linear(3, 1)
    g_sgd, sgd = (torch.optim.SGD(each.parameters(), 0.1) for each in (generator, critic))
    gan = dance.gan.attach(generator, critic, g_sgd, sgd, method="synchronous", codec="none")
    log = record_log()
    for step, rows in enumerate(gan.batches(torch.ones(2, 4, 3))):
        sgd.zero_grad()
        if step == 0:
            critic(rows).sum().backward()
            clamp(critic.weight.grad)
        else:
            critic.weight.grad = torch.ones(1, 3)
        sgd.step()
    gan.close()
    return str(log)


@pytest.mark.processes
def test_a_gan_is_told_of_gradients_that_are_averaged_too_late():
    for log in run_ranks(hide_gradients_from_the_watch, 2):
        assert "TorchScript or an extension has changed gradients" in log
        assert "are averaged only in optimizer.step()" in log
