"""The generator at the G-Node takes many sites in one pass, with the results of separate passes."""

from __future__ import annotations

import random
from collections import deque
from copy import deepcopy
from types import SimpleNamespace

import pytest
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn

from dance.gan import attach
from dance.gan.attached.ac_gan.generator import LookAheadGenerator
from dance.gan.attached.ac_gan.protocol import Call, Gradients
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.modes import Modes
from dance.gan.attached.base.role import Progress
from dance.gan.attached.base.rules import Options

SITES = range(8)
PASSES = []


def serve(generator, extra_steps=0):
    models = ModelSet([generator], [torch.optim.SGD(generator.parameters())])
    options = Options(name="ac-gan", layout="model-parallel", extra_steps=extra_steps)
    served = LookAheadGenerator(models, options, Progress())
    served.begin_epoch(has_versions=extra_steps > 0)
    return served


class Generator(nn.Module):
    def __init__(self, habit):
        super().__init__()
        self.embedding = nn.Embedding(10, 4)
        self.head = nn.Linear(4, 3)
        self.register_buffer("total", torch.zeros(()))
        self.num_calls = 0
        self.habit = habit

    def forward(self, noise, labels):
        PASSES.append(self.habit)
        hidden = noise + self.embedding(labels)
        match self.habit:
            case "mixes rows":
                hidden = hidden - hidden.mean(0)
            case "counts":
                self.num_calls += 1
            case "changes a buffer":
                self.total += 1
            case "adds an attribute":
                self.shift = getattr(self, "shift", 0) + noise.mean()
                hidden = hidden + self.shift
            case "draws":
                hidden = hidden * random.random()
            case "branches" if hidden.sum() > 0:
                hidden = -hidden
        return self.head(hidden.tanh()) + self.num_calls + self.total


@pytest.mark.parametrize("extra_steps", [0, 2])
@pytest.mark.parametrize(
    "habit",
    ["mixes rows", "counts", "changes a buffer", "adds an attribute", "draws", "branches", "bad label"],
)
def test_many_sites_get_the_results_of_separate_passes(habit, extra_steps):
    torch.manual_seed(0)
    generator = Generator(habit)
    plain = deepcopy(generator)
    served = serve(generator, extra_steps)
    inputs = [[torch.randn(5, 4), torch.randint(10, (5,))] for _ in SITES]
    bad_sites = {3} if habit == "bad label" else set()
    for site in bad_sites:
        inputs[site][1][0] = 10
    modes = Modes(generator).read()
    random.seed(0)
    PASSES.clear()
    results = served.generate({site: Call(0, modes, None, (inputs[site], {})) for site in SITES}, 0, ())
    assert (len(PASSES) == 1) == (habit == "mixes rows")
    assert set(filter(served.failures.pop, SITES)) == bad_sites

    weights = {site: site + 1.0 for site in SITES if site not in bad_sites}
    requests = {}
    random.seed(0)
    for site, weight in weights.items():
        output = plain(*inputs[site])
        torch.testing.assert_close(results[site].output, output)
        grad = torch.randn(5, 3)
        output.backward(grad * weight / sum(weights.values()))
        requests[site] = Gradients([[(0, 0)]], True, 1.0, [0, 1, 2], [[grad]])
    if extra_steps:  # the gradient is that of the weights that have made the samples
        nn.init.zeros_(generator.head.weight)
    assert served.backpropagate(requests, weights, ())
    for parameter, plain_parameter in zip(generator.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, plain_parameter.grad)


class StatefulGenerator(nn.Linear):
    """Adds up its inputs in one kind of attribute."""

    def __init__(self, state):
        super().__init__(4, 3)
        self.register_buffer("total", None)
        self.state = deepcopy(state)

    def forward(self, noise):
        match self.state:
            case None:
                total = self.total = noise.mean() + (0 if self.total is None else self.total)
            case torch.Tensor():
                total = self.state.add_(1)
            case SimpleNamespace():
                total = self.state.total = self.state.total + noise.mean()
            case [list(totals)] | totals:
                total = totals[0] = totals[0] + noise.mean()
        return super().forward(noise) + total


@pytest.mark.parametrize(
    "state", [None, torch.zeros(()), SimpleNamespace(total=0), {0: 0}, deque([0]), [[0]]], ids=str
)
def test_a_stateful_generator_sees_one_call_after_the_other(state):
    generator = StatefulGenerator(state)
    plain = deepcopy(generator)
    served = serve(generator)
    noise = torch.randn(len(SITES), 5, 4)
    modes = Modes(generator).read()
    results = served.generate({site: Call(0, modes, None, ([noise[site]], {})) for site in SITES}, 0, ())
    for site in SITES:
        torch.testing.assert_close(results[site].output, plain(noise[site]))


class LimitedGenerator(nn.BatchNorm1d):
    def forward(self, noise):
        output = super().forward(noise) * torch.rand(2)
        assert len(noise) <= 6
        return output


def train_limited_generator(rank, main_has_data, state=None):
    """Returns the state after each epoch. The joint batch is too large in the second one only."""
    torch.manual_seed(rank)
    g, d = LimitedGenerator(2), nn.Linear(1, 1)
    g_sgd = torch.optim.SGD(g.parameters(), 0.1)
    gan = attach(g, d, g_sgd, torch.optim.SGD(d.parameters()), codec="none", main_has_data=main_has_data)
    if state is not None:
        gan.load_state_dict(state)
    states = []
    for batch_size in [2, 4, 2][gan.epoch :]:
        for _ in gan.batches(range(1) if rank or main_has_data else None):
            descend(g_sgd, g(gan.randn(batch_size, 2)).exp().mean())
        states.append(gan.state_dict())
    gan.close()
    return states


def resume_limited_generator(rank):
    for main_has_data in (False, True):
        *states, final_state = train_limited_generator(rank, main_has_data)
        for state in states:
            resumed_state = train_limited_generator(rank, main_has_data, state)[-1]
            assert all(map(torch.equal, resumed_state["role"]["tensors"], final_state["role"]["tensors"]))
        states[1]["role"].pop("joining", None)  # as earlier versions have stored it
        assert train_limited_generator(rank, main_has_data, states[1])[-1]["step"] == 3


@pytest.mark.processes
def test_a_resume_is_exact_before_and_after_a_failed_joint_pass():
    run_ranks(resume_limited_generator, 3)
