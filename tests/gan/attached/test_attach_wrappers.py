"""A wrapper around an optimizer resumes with its own state."""

import pytest
import torch
from own_gans import descend
from torch import nn

from dance.gan import attach


class WarmUp(torch.optim.Optimizer):
    def __init__(self, inner):
        self.inner = inner
        self.steps = 0

    @property
    def param_groups(self):
        return self.inner.param_groups

    def zero_grad(self):
        self.inner.zero_grad()

    def step(self):
        self.steps += 1
        self.param_groups[0]["lr"] = 0.01 * self.steps
        self.inner.step()

    def state_dict(self):
        return self.inner.state_dict() | {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state.pop("steps")
        self.inner.load_state_dict(state)


class NestedWarmUp(WarmUp):
    def state_dict(self):
        return {"inner": self.inner.state_dict(), "steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]
        self.inner.load_state_dict(state["inner"])


def train(wrap, folder, epochs):
    torch.manual_seed(0)
    g, d = nn.Linear(2, 2), nn.Linear(2, 1)
    g_adam, d_adam = (wrap(torch.optim.Adam(each.parameters())) for each in (g, d))
    gan = attach(g, d, g_adam, d_adam, checkpoints=folder)
    for _ in range(gan.epoch, epochs):
        for rows in gan.batches(torch.ones(3, 4, 2)):
            descend(d_adam, d(rows).square().mean())
            descend(g_adam, d(g(rows)).square().mean())
    gan.close()
    return g_adam


@pytest.mark.parametrize("wrap", [WarmUp, NestedWarmUp])
def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path, wrap):
    train(wrap, tmp_path, 1)
    found, expected = (train(wrap, folder, 2).param_groups[0]["params"] for folder in (tmp_path, None))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def test_a_checkpoint_of_the_inner_optimizer_alone_loads(tmp_path):
    train(lambda optimizer: optimizer, tmp_path, 1)
    wrapper = train(WarmUp, tmp_path, 2)
    assert wrapper.steps == 3
    assert wrapper.state_dict()["state"][0]["step"] == 6


class UnloadableWarmUp(WarmUp):
    """Like many copies of Lookahead, it calls a method that needs the skipped constructor."""

    def load_state_dict(self, state):
        torch.optim.Optimizer.load_state_dict(self, state)


class UnsavableWarmUp(WarmUp):
    def state_dict(self):
        return super().state_dict() | {"state": {"schedule": self.step}}


def test_a_wrapper_that_cannot_be_saved_is_refused_at_the_first_start(tmp_path):
    with pytest.raises(ValueError, match=r"UnsavableWarmUp cannot be saved.*the optimizer inside"):
        train(UnsavableWarmUp, tmp_path, 1)
    assert train(UnsavableWarmUp, None, 1).steps == 3


def test_a_wrapper_that_cannot_be_loaded_does_not_start_anew(tmp_path):
    train(UnloadableWarmUp, tmp_path, 1)
    with pytest.raises(ValueError, match=r"UnloadableWarmUp cannot be loaded.*the optimizer inside"):
        train(UnloadableWarmUp, tmp_path, 2)
    assert train(lambda optimizer: optimizer, tmp_path, 2).state_dict()["state"][0]["step"] == 6
