"""The generator at the G-Node takes many sites in one pass, with the results of separate passes."""

from __future__ import annotations

import random
from copy import deepcopy

import pytest
import torch
from torch import nn

from dance.gan.attached.failures import Failures
from dance.gan.attached.modes import Modes
from dance.gan.attached.protocol import Call, Gradients
from dance.gan.attached.served import ServedGenerator

SITES = range(8)
PASSES = []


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
            case "draws":
                hidden = hidden * random.random()
            case "branches" if hidden.sum() > 0:
                hidden = -hidden
        return self.head(hidden.tanh()) + self.num_calls + self.total


@pytest.mark.parametrize("extra_steps", [0, 2])
@pytest.mark.parametrize(
    "habit", ["mixes rows", "counts", "changes a buffer", "draws", "branches", "bad label"]
)
def test_many_sites_get_the_results_of_separate_passes(habit, extra_steps):
    torch.manual_seed(0)
    generator = Generator(habit)
    plain = deepcopy(generator)
    failures = Failures()
    served = ServedGenerator(generator, torch.optim.SGD(generator.parameters()), failures, extra_steps)
    inputs = [[torch.randn(5, 4), torch.randint(10, (5,))] for _ in SITES]
    bad_sites = {3} if habit == "bad label" else set()
    for site in bad_sites:
        inputs[site][1][0] = 10
    modes = Modes(generator).read()
    random.seed(0)
    PASSES.clear()
    results = served.forward({site: Call(0, modes, None, (inputs[site], {})) for site in SITES}, ())
    assert (len(PASSES) == 1) == (habit == "mixes rows")
    assert failures.failed_sites == bad_sites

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
    assert served.backward(requests, weights, ())
    for parameter, plain_parameter in zip(generator.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, plain_parameter.grad)
