"""AC-GAN with a pipeline, against one plain process that does the same without dance."""

from collections import deque
from copy import deepcopy
from dataclasses import dataclass

import pytest
import simulated_gpu
import torch
from own_gans import d_loss, descend, mlp
from processes import run_ranks
from torch import nn
from torch.nn.functional import softplus
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.nn.utils.parametrizations import spectral_norm

from dance.gan import attach
from dance.gan.attached.ac_gan.tuner import Tuner

pytestmark = pytest.mark.processes
STEPS, EPOCHS, BATCH, EVERY = 9, 2, 6, 3


@dataclass(frozen=True)
class Case:
    lag: int
    sites: int = 2
    main_has_data: bool = False
    critic_steps: int = 1
    device: str = "cpu"
    recompute: bool = False


def make_networks(device="cpu"):
    torch.manual_seed(0)
    g = mlp(4, 8, 8, 3, norm=nn.BatchNorm1d)
    spectral_norm(g[-1])
    return g.to(device), mlp(3, 8, 1).to(device)


def make_batches(site, epoch):
    """Returns real samples and noise for each step."""
    rng = torch.Generator().manual_seed(10 * site + epoch)
    return [
        (torch.randn(BATCH, 3, generator=rng) + site, torch.randn(BATCH, 4, generator=rng))
        for _ in range(STEPS)
    ]


def make_sgd(network):
    return torch.optim.SGD(network.parameters(), 0.1, momentum=0.5)


def flatten(network):
    return parameters_to_vector(network.parameters()).detach().cpu()


def train_plainly(case):
    g, d = make_networks()
    ds = [deepcopy(d) for _ in range(case.sites)]
    g_sgd, *d_sgds = map(make_sgd, [g, *ds])
    shares = [(site + 1) / sum(range(1, case.sites + 1)) for site in range(case.sites)]
    velocity = torch.zeros_like(flatten(g))

    updates = [-1]

    def mix(sent):
        """On a ring of up to three, everybody is a neighbour."""
        for site_d, own in zip(ds, sent, strict=True):
            vector_to_parameters(flatten(site_d) + sent.mean(0) - own, site_d.parameters())

    for epoch in range(EPOCHS):
        batches = list(zip(*(make_batches(site, epoch) for site in range(case.sites)), strict=True))
        flights = deque()
        gossip = {}
        for index in range(STEPS):
            step = epoch * STEPS + index
            for later in batches[index + len(flights) : index + case.lag + 1]:
                ahead = deepcopy(g)
                period = updates[-1] - updates[-2] if step else 1
                expected = range(updates[-1] + period, step + len(flights), period)
                outstanding = len(expected) if expected.start >= step else 0
                vector_to_parameters(flatten(g) + outstanding * velocity, ahead.parameters())
                flights.append((ahead, ahead(torch.cat([noise for _, noise in later]))))
                g.load_state_dict(dict(ahead.named_buffers()), strict=False)
            if step in gossip:
                mix(gossip.pop(step))
            ahead, fakes = flights.popleft()
            loss = 0
            for site, fake in enumerate(fakes.split(BATCH)):
                descend(d_sgds[site], d_loss(ds[site](batches[index][site][0]), ds[site](fake.detach())))
                loss += shares[site] * softplus(-ds[site](fake)).mean()
            before = flatten(g)
            if step % case.critic_steps == 0:
                for parameter, grad in zip(
                    g.parameters(), torch.autograd.grad(loss, [*ahead.parameters()]), strict=True
                ):
                    parameter.grad = grad
                g_sgd.param_groups[0]["lr"] = 0.1 * 0.9 ** (step // case.critic_steps)
                g_sgd.step()
                velocity = flatten(g) - before
                updates.append(step)
            if step % EVERY == EVERY - 1 and not gossip:
                gossip[step + case.lag + 2] = torch.stack([flatten(site_d) for site_d in ds])
        for sent in gossip.values():
            mix(sent)
    return g, ds


def train_attached(rank, case):
    if case.device != "cpu":
        simulated_gpu.start(simulated_gpu.build())
    g, d = make_networks(case.device)
    g_sgd, d_sgd = make_sgd(g), make_sgd(d)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(g_sgd, 0.9)
    site = rank - (not case.main_has_data)
    options = {"main_has_data": case.main_has_data, "every": EVERY, "weight": max(1, site + 1)}
    options["recompute"] = case.recompute
    gan = attach(
        g, d, g_sgd, d_sgd, method="ac-gan", pipeline=case.lag, codec="none", share_data=True, **options
    )
    for epoch in range(EPOCHS):
        loader = make_batches(site, epoch) if site >= 0 else None
        for (real, noise), fake in gan.samples(loader, lambda batch: batch[1].to(case.device)):
            assert torch.equal(gan.inputs.cpu(), noise)
            descend(d_sgd, d_loss(d(real.to(case.device)), d(fake.detach())))
            if gan.step % case.critic_steps == 0:
                descend(g_sgd, softplus(-d(fake)).mean())
                scheduler.step()
    assert gan.step == EPOCHS * STEPS
    g_state = {name: tensor.cpu().clone() for name, tensor in g.state_dict().items()} if rank == 0 else None
    gan.close()
    assert case.device == "cpu" or simulated_gpu.faults() == []
    return g_state, flatten(d)


@pytest.mark.parametrize(
    "case",
    [
        Case(lag=0, sites=1),
        Case(lag=2, sites=3),
        Case(lag=1, main_has_data=True),
        Case(lag=3, main_has_data=True, critic_steps=2),
        Case(lag=16),
        Case(lag=3, main_has_data=True, recompute=True),
        pytest.param(Case(lag=2, device="cuda:1", recompute=True), marks=pytest.mark.slow),
        pytest.param(Case(lag=2, main_has_data=True, device="cuda:1"), marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_it_gives_the_weights_of_the_plain_algorithm(case):
    if case.device != "cpu":
        simulated_gpu.require()
    results = run_ranks(train_attached, case.sites + (not case.main_has_data), case)
    g, ds = train_plainly(case)
    # Each step rounds weights of about 1 a few times, and the extrapolation multiplies that by the lag.
    atol = 4 * EPOCHS * STEPS * (case.lag + 1) * torch.finfo().eps
    torch.testing.assert_close(results[0][0], dict(g.state_dict()), atol=atol, rtol=0)
    for (_, weights), d in zip(results[-case.sites :], ds, strict=True):
        torch.testing.assert_close(weights, flatten(d), atol=atol, rtol=0)


def count_with_changing_lag(rank, main_has_data):
    lags = iter([3, 3, 0, 0, 6, 1, 5, 2, 2, 0] * 10)
    Tuner.record_round = lambda tuner, *_: setattr(tuner._find_controller(0), "lag", next(lags))
    g, d = nn.Linear(1, 1), nn.Linear(1, 1)
    g.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.zeros(1)})
    g_sgd = torch.optim.SGD(g.parameters(), 0.0)
    grads = []
    g_sgd.register_step_pre_hook(lambda *_: grads.append(g.weight.grad.item()))
    gan = attach(
        g, d, g_sgd, make_sgd(d), method="ac-gan", pipeline="auto", every=2, main_has_data=main_has_data
    )
    seen_lags = set()
    for number, fake in gan.samples(
        range(40) if rank or main_has_data else None, lambda n: torch.full((1, 1), 1.0 * n)
    ):
        assert fake.item() == number
        seen_lags.add(gan.stats()["lag"])
        descend(g_sgd, number * fake.sum())
    gan.close()
    return grads, seen_lags


@pytest.mark.parametrize("main_has_data", [False, True])
def test_samples_and_feedback_meet_their_inputs_while_the_lag_changes(main_has_data):
    (grads, _), *_, (_, lags) = run_ranks(count_with_changing_lag, 3 - main_has_data, main_has_data)
    assert grads == [number**2 for number in range(40)]
    assert {0, 3, 6} <= lags
