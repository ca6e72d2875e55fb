"""The BatchNorm of an MLP discriminator treats a site's batch as a part of a larger one."""

import copy
import pickle
from functools import partial

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from tiers import slow_except
from torch import nn
from torch.nn import functional

from dance.batch_norm.blended import normalize_blended
from dance.gan import attach
from dance.gan.attached.base.model_set import ModelSet, list_head_norms


@pytest.mark.parametrize("shape", [(8, 5), (8, 5, 3)])
@pytest.mark.parametrize("affine", [True, False])
def test_it_equals_batch_norm_over_the_batch_and_other_rows(shape, affine):
    torch.manual_seed(0)
    layer = nn.BatchNorm1d(5, affine=affine, dtype=torch.float64)
    for param in layer.parameters():
        nn.init.normal_(param)
    batch = (2 + torch.randn(shape, dtype=torch.float64)).requires_grad_()
    others = 3 * torch.randn(24, *shape[1:], dtype=torch.float64)
    variance, mean = torch.var_mean(others.transpose(0, 1).flatten(1), dim=1, correction=0)
    layer.running_mean.copy_(mean)
    layer.running_var.copy_(variance)
    whole = functional.batch_norm(torch.cat([batch, others]), None, None, layer.weight, layer.bias, True)
    outputs = normalize_blended(layer, batch, share=8 / 32)
    torch.testing.assert_close(outputs, whole[:8])
    weights = torch.randn_like(outputs)
    differentiate = partial(torch.autograd.grad, inputs=batch, retain_graph=True)
    torch.testing.assert_close(*(differentiate(rows, grad_outputs=weights) for rows in (outputs, whole[:8])))
    slopes = [
        differentiate(rows, grad_outputs=weights, create_graph=True)[0] for rows in (outputs, whole[:8])
    ]
    torch.testing.assert_close(*(differentiate(slope.square().sum()) for slope in slopes))
    torch.testing.assert_close(
        layer.running_mean, 0.9 * mean + 0.1 * batch.transpose(0, 1).flatten(1).mean(1)
    )


def test_an_overflow_does_not_stay_in_the_statistics():
    layer = nn.BatchNorm1d(5)
    normalize_blended(layer, torch.full((4, 5), torch.inf), share=0.5)
    assert normalize_blended(layer, torch.eye(5), share=0.5).isfinite().all()


@pytest.mark.parametrize(
    ("layers", "expected"),
    [
        ([nn.Conv2d(2, 2, 1)], []),
        ([nn.BatchNorm1d(3), nn.Linear(3, 2), nn.BatchNorm1d(2)], [0, 2]),
        ([nn.BatchNorm1d(3), nn.Linear(3, 2)], []),
        ([nn.BatchNorm1d(2, track_running_stats=False)], []),
        ([nn.Conv1d(2, 2, 1), nn.BatchNorm1d(2)], []),
        ([nn.BatchNorm2d(2), nn.Flatten(), nn.BatchNorm1d(2)], [2]),
    ],
)
def test_only_networks_with_batch_norm_before_the_head_blend(layers, expected):
    discriminator = nn.Sequential(*layers, nn.Linear(2, 1))
    assert list_head_norms(ModelSet([discriminator], [])) == [layers[index] for index in expected]


def train(rank, habit, epochs, state=None):
    """Returns the discriminator's weights, the state, and whether it has told a batch from a shifted one."""
    torch.manual_seed(0)
    dtype = torch.bfloat16 if habit == "bfloat16" else torch.float32
    generator = nn.Linear(4, 2, dtype=dtype)
    discriminator = nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1)).to(dtype)
    judge = discriminator
    if habit in ("compile", "fullgraph"):
        torch.compiler.reset()  # each run compiles again, and torch limits how often
        judge = torch.compile(discriminator, backend="eager", fullgraph=habit == "fullgraph")
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.05) for network in (generator, discriminator))
    torch.manual_seed(rank)
    gan = attach(generator, discriminator, g_sgd, d_sgd, main_has_data=True, codec="none")
    randn = torch.randn if habit == "plain noise" else gan.randn
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(7)):
            torch.manual_seed(100 * gan.step + rank)
            real = (torch.randn(8, 2) + rank).to(dtype).requires_grad_()
            fake = generator(randn(8, 4, dtype=dtype))
            with torch.autocast("cpu", enabled=habit == "autocast"):
                loss = (functional.softplus(-judge(real)) + functional.softplus(judge(fake.detach()))).mean()
            if habit == "penalty":
                loss = (
                    loss + torch.autograd.grad(judge(real).sum(), real, create_graph=True)[0].square().mean()
                )
            d_sgd.zero_grad()
            loss.backward()
            d_sgd.step()
            g_sgd.zero_grad()
            functional.softplus(-judge(fake)).mean().backward()
            g_sgd.step()
            sees_shift = (judge(real) - judge(real + 3)).abs().max() > 0.05
            for twin in (copy.deepcopy(discriminator), pickle.loads(pickle.dumps(discriminator))):
                assert (twin.float()(real.float()) - twin(real.float() + 3)).abs().max() < 1e-3
    state = gan.state_dict()
    gan.close()
    assert "forward" not in vars(discriminator[1])
    return nn.utils.parameters_to_vector(discriminator.parameters()), state, bool(sees_shift)


MAIN_HABITS = ("plain", "plain noise")
OTHER_HABITS = ("bfloat16", "autocast", "penalty", "compile", "fullgraph")


def check_habits(rank, habits):
    for habit in habits:
        weights, _, sees_shift = train(rank, habit, 2)
        assert sees_shift, habit
        _, state, _ = train(rank, habit, 1)
        assert torch.equal(train(rank, habit, 2, state)[0], weights), habit


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:attach")
@pytest.mark.parametrize("habits", slow_except([MAIN_HABITS, OTHER_HABITS], MAIN_HABITS))
def test_sites_see_a_shift_and_resume_exactly(habits):
    run_ranks(check_habits, 3, habits)


def check_gpu(rank, library):
    simulated_gpu.start(library)
    batch = 2 + torch.randn(8, 5, generator=torch.Generator().manual_seed(0))
    results = []
    for device in ("cpu", "cuda:1"):
        layer = nn.BatchNorm1d(5).to(device)
        outputs = normalize_blended(layer, batch.to(device), share=0.25)
        outputs.square().sum().backward()
        results.append([tensor.cpu() for tensor in (outputs, layer.weight.grad, layer.running_var)])
    torch.testing.assert_close(*results)
    assert simulated_gpu.faults() == []


@pytest.mark.slow
@pytest.mark.processes
def test_a_gpu_blends_as_the_cpu_does():
    simulated_gpu.require()
    run_ranks(check_gpu, 1, simulated_gpu.build())
