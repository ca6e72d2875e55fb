"""To a script, dance's hooks are a part of the optimizer's step."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.data_parallel.local_training import DriftCorrection
from dance.local_sgd.learning_rate import RateScale

PLACES = ["pre", "post", "global pre", "global post", "closure", "keyword closure"]


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("place", PLACES)
def test_a_schedule_within_the_step_is_scaled_once(place: str, is_early: bool) -> None:
    """With a constant gradient each step of Adam is as long as its rate."""
    weight = nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = torch.optim.Adam([weight], 1.0)

    def halve_rate(*_: object) -> None:
        optimizer.param_groups[0]["lr"] *= 0.5

    registrations = {
        "pre": optimizer.register_step_pre_hook,
        "post": optimizer.register_step_post_hook,
        "global pre": register_optimizer_step_pre_hook,
        "global post": register_optimizer_step_post_hook,
    }
    scale = RateScale(4, [] if is_early else [optimizer])
    with ExitStack() as hooks:
        if place in registrations:
            hooks.enter_context(registrations[place](halve_rate))
        scale.add(optimizer)
        for _ in range(3):
            if place == "closure":
                optimizer.step(halve_rate)
            else:
                optimizer.step(closure=halve_rate if place == "keyword closure" else None)
    rates = [1.0, 0.5, 0.25] if "post" in place else [0.5, 0.25, 0.125]
    assert optimizer.param_groups[0]["lr"] == 0.125
    assert -weight.item() == pytest.approx(2 * sum(rates), rel=1e-5)


def test_a_hook_clips_the_weights_after_the_correction_of_drift() -> None:
    model = nn.Linear(1, 1, bias=False)
    model.weight.grad = torch.zeros(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    optimizer.register_step_post_hook(lambda *_: model.weight.data.clamp_(-1.0, 1.0))
    drift = DriftCorrection(ModelSet([model], [optimizer]), torch.zeros(1))
    drift.per_step.fill_(5.0)
    with ExitStack() as stack:
        drift.install(stack)
        optimizer.step()
    assert model.weight.item() == 1.0


class Synchronizing(torch.optim.Optimizer):
    """Copies its rate to an inner optimizer and back around the step, as ZeroRedundancyOptimizer does."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.01})
        self.inner = torch.optim.Adam(params)

    def step(self, closure):
        self.inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
        self.inner.step(closure)
        self.param_groups[0]["lr"] = self.inner.param_groups[0]["lr"]


def test_a_wrapper_that_copies_its_rate_around_a_closure_does_not_compound_it():
    optimizer = Synchronizing([torch.zeros(1, requires_grad=True)])
    scale = RateScale(4, [optimizer])
    for _ in range(3):
        optimizer.step(lambda: None)
    assert optimizer.inner.param_groups[0]["lr"] == 0.01 * scale.factor(optimizer)
    assert optimizer.param_groups[0]["lr"] == 0.01
