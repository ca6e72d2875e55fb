"""With `independent_samples` the hub runs all sites in one pass, with the results of separate ones."""

from collections import Counter
from copy import deepcopy

import pytest
import torch
from own_gans import descend, mlp
from processes import run_ranks
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from dance.gan import attach
from dance.gan.attached.ac_gan.generator import LookAheadGenerator
from dance.gan.attached.ac_gan.protocol import Call, Gradients
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.modes import Modes
from dance.gan.attached.base.role import Progress
from dance.gan.attached.base.rules import Options
from dance.gan.styled import Generator

STEPS = 6


class Hub:
    def __init__(self, generator):
        self.generator = generator
        models = ModelSet([generator], [torch.optim.SGD(generator.parameters())])
        options = Options(name="ac-gan", layout="model-parallel", independent_samples=True)
        self.served = LookAheadGenerator(models, options, Progress())
        self.failures = self.served.failures

    def draw(self, inputs, slow_sites=()):
        modes = Modes(self.generator).read()
        calls = {site: Call(0, modes, None, (arguments, {})) for site, arguments in inputs.items()}
        return {
            site: result and result.output
            for site, result in self.served.generate(calls, 0, (), slow_sites).items()
        }

    def learn(self, grads):
        indices = list(range(len(list(self.generator.parameters()))))
        requests = {site: Gradients([[(0, 0)]], True, 1.0, indices, [[grad]]) for site, grad in grads.items()}
        return self.served.backpropagate(requests, dict.fromkeys(grads, 1.0), ())


class Counting(nn.Module):
    """Its output overflows for large noise, and with ``rows`` it takes no other batch size."""

    def __init__(self, rows=-1):
        super().__init__()
        self.embedding, self.head = nn.Embedding(10, 4), nn.Linear(4, 3)
        self.rows = rows
        self.batch_sizes = []

    def forward(self, noise, labels):
        self.batch_sizes.append(len(noise))
        return self.head((noise + self.embedding(labels)).exp()).view(self.rows, 3)


@pytest.mark.parametrize(
    ("habit", "passes"),
    [
        ("unequal batches", [2 + 3 + 4]),
        ("slow", [3 + 3, 3]),
        ("NaN", [3 + 3, 3]),
        ("overflow", [9, 3, 3, 3]),
        ("bad label", [9, 3, 3, 3]),
        ("fixed batch", [9, 3, 3, 3]),
    ],
)
def test_sites_get_the_results_of_separate_passes_and_one_spoils_no_other(habit, passes):
    torch.manual_seed(0)
    hub = Hub(Counting(3 if habit == "fixed batch" else -1))
    plain = deepcopy(hub.generator)
    sizes = (2, 3, 4) if habit == "unequal batches" else (3, 3, 3)
    inputs = {site: [torch.randn(size, 4), torch.randint(10, (size,))] for site, size in enumerate(sizes)}
    good_inputs = deepcopy(inputs)
    spoilers = {"NaN": (0, torch.nan), "overflow": (0, 1e3), "bad label": (1, 10)}
    if habit in spoilers:
        inputs[2][spoilers[habit][0]][0] = spoilers[habit][1]
    samples = hub.draw(inputs, slow_sites=[2] if habit == "slow" else [])
    assert hub.generator.batch_sizes == passes
    assert set(filter(hub.failures.pop, inputs)) == ({2} if habit == "bad label" else set())

    grads = {site: torch.randn(sizes[site], 3) for site in range(2 if habit in spoilers else 3)}
    assert hub.learn(grads)
    for site, grad in grads.items():
        expected = plain(*inputs[site])
        torch.testing.assert_close(samples[site], expected)
        expected.backward(grad / len(grads))
    torch.testing.assert_close(*([each.grad for each in net.parameters()] for net in (hub.generator, plain)))
    hub.draw(good_inputs)
    assert hub.generator.batch_sizes[-1] == (3 if habit == "fixed batch" else 9)


class Operators(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.counts[operator.overloadpacket.__name__] += not operator.is_view
        return operator(*args, **kwargs or {})


def count_operators(num_sites):
    hub = Hub(Generator(3, 32, num_sites))
    inputs = {site: [torch.randn(2, 64), torch.full((2,), site)] for site in range(num_sites)}
    grads = {site: torch.randn(2, 3, 32, 32) for site in inputs}
    with Operators() as operators:
        hub.draw(inputs)
        hub.learn(grads)
    return operators.counts


def test_further_sites_add_only_the_check_of_their_two_tensors():
    """On a GPU those checks are one operator too."""
    assert count_operators(12) - count_operators(3) == {"sum": 2 * 9, "_local_scalar_dense": 2 * 9}


def train(rank, way, is_declared):
    torch.manual_seed(0)
    g, d = mlp(4, 8, 3), nn.Linear(1, 1)
    rows = []
    g[0].register_forward_pre_hook(lambda _, inputs: rows.append(len(inputs[0])))
    if way == "compile":
        g[1].compile(backend="aot_eager")
    g = nn.DataParallel(g) if way == "wrapped" else g
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.125) for network in (g, d))
    options = {"recompute": way == "recompute", "main_has_data": way == "main has data"}
    gan = attach(
        g,
        d,
        g_sgd,
        d_sgd,
        method="ac-gan",
        pipeline=2,
        codec="none",
        independent_samples=is_declared,
        share_data=True,
        **options,
    )
    batches = torch.randn(3, STEPS, 5, 4)[rank].unbind() if rank or options["main_has_data"] else None
    for _, fake in gan.samples(batches, torch.clone, autocast=torch.bfloat16 if way == "bfloat16" else None):
        descend(g_sgd, (fake.float() - rank).square().mean())
    gan.close()
    return None if rank else (g.state_dict(), set(rows))


@pytest.mark.processes
@pytest.mark.parametrize("way", ["", "recompute", "main has data", "bfloat16", "compile", "wrapped"])
def test_a_run_ends_with_the_weights_of_separate_passes(way):
    """Each step may round the sum of the sites' gradients differently."""
    (joint, joint_rows), (separate, rows) = (run_ranks(train, 3, way, flag)[0] for flag in (True, False))
    assert (joint_rows, rows) == ({15 if way == "main has data" else 10}, {5})
    eps = torch.finfo(torch.bfloat16 if way == "bfloat16" else torch.float32).eps
    torch.testing.assert_close(
        joint, separate, atol=STEPS * eps * (0.125 if way == "bfloat16" else 1), rtol=0
    )


def test_the_option_needs_a_g_node():
    g, d = nn.Linear(1, 1), nn.Linear(1, 1)
    optimizers = [torch.optim.SGD(network.parameters()) for network in (g, d)]
    with pytest.raises(ValueError, match="independent_samples=True needs the model parallel layout"):
        attach(g, d, *optimizers, independent_samples=True, method="synchronous")
