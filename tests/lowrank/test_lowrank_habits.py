"""What scripts do to their weights and gradients between the steps of "lowrank", on two real ranks."""

import copy
import pickle
from functools import partial

import pytest
import torch
import torch.distributed as dist
from processes import run_once
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

import dance.ddp

pytestmark = pytest.mark.processes

ADAM = partial(torch.optim.AdamW, lr=3e-3)
SGD = partial(torch.optim.SGD, lr=0.03, momentum=0.9)
OPTIMIZERS = {
    "Adam": ADAM,
    "SGD": SGD,
    "ZeRO of Adam": partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.AdamW, lr=3e-3),
    "ZeRO of SGD": partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.SGD, lr=0.03, momentum=0.9),
}


class Script:
    def __init__(self, make_optimizer=ADAM, prepare=None, batch=32, **options):
        torch.manual_seed(0)
        self.model = nn.Sequential(
            nn.Linear(64, 96), nn.ReLU(), nn.Linear(96, 96), nn.ReLU(), nn.Linear(96, 64)
        )
        self.batch = batch
        if prepare is not None:
            prepare(self.model)
        self.ddp = nn.parallel.DistributedDataParallel(self.model)
        self.optimizer = make_optimizer(self.model.parameters())
        self.state = dance.ddp.attach(self.ddp, "lowrank:bits=1", optimizer=self.optimizer, **options)

    def read_weights(self):
        return torch.cat([param.detach().flatten() for param in self.model.parameters()])

    def train(self, steps, after_backward=None):
        for step in steps:
            torch.manual_seed(2 * step + dist.get_rank())
            inputs = torch.randn(self.batch, 64)
            weights = self.read_weights()
            with torch.no_grad():
                evaluated = self.ddp(inputs)
            outputs = self.ddp(inputs)
            self.optimizer.zero_grad()
            self.loss = (outputs - inputs).square().mean()
            self.loss.backward()
            assert torch.equal(outputs, evaluated)
            assert torch.equal(self.read_weights(), weights)
            if after_backward is not None:
                after_backward()
            self.optimizer.step()
        return self.read_weights()


def share_storage(model):
    model[4].weight = nn.Parameter(model[0].weight.t())


def roll_back(make_optimizer, *, loads_at_all_ranks):
    """Returns the weights, and the loss relative to that of a run without the explosion."""
    script = Script(make_optimizer)
    script.train(range(5))
    weights, optimizer_state = copy.deepcopy((script.model.state_dict(), script.optimizer.state_dict()))
    script.optimizer.param_groups[0]["lr"] *= 1000
    script.train(range(2))
    script.optimizer.load_state_dict(optimizer_state)
    if loads_at_all_ranks or dist.get_rank() == 0:
        script.model.load_state_dict(weights)
    for param in script.model.parameters():
        dist.broadcast(param.data, 0)
    calm = Script(make_optimizer)
    calm.train(range(30))
    return script.train(range(5, 30)), script.loss.item() / calm.loss.item()


def evaluate_other_weights():
    script = Script(SGD)
    average = copy.deepcopy(script.model.state_dict())
    script.train(range(4))
    if dist.get_rank() == 0:
        weights = copy.deepcopy(script.model.state_dict())
        script.model.load_state_dict(average)
        script.model.load_state_dict(weights)
    assert b"dance.lowrank" not in pickle.dumps(script.model)
    return torch.equal(script.train(range(4, 8)), Script(SGD).train(range(8)))


def count_residuals_after_loading_a_layer():
    script = Script()
    weights = copy.deepcopy(script.model[2].state_dict())
    script.train(range(3))
    script.model[2].load_state_dict(weights)
    script.optimizer.zero_grad()
    (0 * script.ddp(torch.ones(1, 64))).sum().backward()
    residuals = script.state.state_dict()["residuals"]["residuals"]
    return {name for name, residual in residuals.items() if not residual.any()}


def follow_with_a_target(when):
    """Returns whether a frozen layer that loads other weights in every step leaves training as it was."""

    def add_target(model):
        model[1].target = nn.Linear(4, 4).requires_grad_(False)

    def update_target():
        weights = script.model.state_dict()
        script.model.load_state_dict(weights | {"1.target.bias": weights["1.target.bias"] + 1})

    script = Script(SGD, add_target)
    for step in range(6):
        weights = script.train([step], update_target if when == "before the step" else None)
        if when == "after the step":
            update_target()
    return int((weights != Script(SGD, add_target).train(range(6))).sum()) == 4  # the target's bias


def run_habits(rank, world):
    results = {name: Script(make_optimizer).train(range(6)) for name, make_optimizer in OPTIMIZERS.items()}
    for name in ("Adam", "SGD"):
        results["shared storage", name] = Script(OPTIMIZERS[name], share_storage).train(range(6))
        for everywhere in (True, False):
            results["rollback", name, everywhere] = roll_back(OPTIMIZERS[name], loads_at_all_ranks=everywhere)
    results["layer"] = count_residuals_after_loading_a_layer()
    for when in ("before the step", "after the step"):
        results["target", when] = follow_with_a_target(when)
    results["evaluation"] = evaluate_other_weights()
    return results


def collect(key):
    return [results[key] for results in run_once(run_habits, 2)]


@pytest.mark.parametrize("key", [*OPTIMIZERS, ("shared storage", "Adam"), ("shared storage", "SGD")], ids=str)
def test_weights_change_only_in_the_step_and_equally(key):
    first, second = collect(key)
    assert torch.equal(first, second)


@pytest.mark.parametrize("name", ["Adam", "SGD"])
def test_zero_looks_ahead_like_its_inner_optimizer(name):
    assert torch.equal(collect(f"ZeRO of {name}")[0], collect(name)[0])


@pytest.mark.parametrize("name", ["Adam", "SGD"])
def test_a_rollback_leaves_nothing_of_an_explosion(name):
    for _, relative_loss in collect(("rollback", name, True)):
        assert relative_loss < 1.05  # it has lost the residuals and the bases of five steps


@pytest.mark.parametrize("everywhere", [True, False])
@pytest.mark.parametrize("name", ["Adam", "SGD"])
def test_ranks_stay_equal_whichever_of_them_loads_the_weights(name, everywhere):
    (first, _), (second, _) = collect(("rollback", name, everywhere))
    assert torch.equal(first, second)


def test_loading_a_part_of_the_model_drops_its_residuals():
    assert collect("layer") == [{"2.weight", "2.bias"}] * 2


@pytest.mark.parametrize("when", ["before the step", "after the step"])
def test_a_target_network_keeps_the_residuals(when):
    assert all(collect(("target", when)))


def test_weights_that_are_swapped_for_an_evaluation_change_nothing():
    assert all(collect("evaluation"))
