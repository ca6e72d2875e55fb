"""A pipeline goes on without slow sites, and their late feedback counts."""

import math
import random
import time
from dataclasses import dataclass
from itertools import count, islice

import pytest
import simulated_gpu
import torch
from late_sites import excuse_only_stopped_sites, stop_site
from own_gans import descend
from processes import run_ranks, wait_for
from torch import nn

from dance.gan import attach
from dance.gan.attached.ac_gan.flights import Standing, decide

EXTRA, STEPS, EPOCHS, SITES = 3, 60, 2, 3
FAST, SLOW, IDLE = Standing(0, 1.0), Standing(0, 4.0), Standing()


@pytest.mark.parametrize(
    ("sites", "arrivals_s", "extra_steps", "patience_s", "decision"),
    [
        ([FAST, SLOW], {0: 1}, 0, None, (math.inf, ())),
        ([FAST, SLOW], {0: 1, 1: 4}, 0, None, (0, ())),
        ([FAST, SLOW], {0: 1}, 3, None, (0, ())),
        ([FAST, SLOW], {1: 0.1}, 3, None, (1.5, ())),
        ([Standing(1, 1.0), SLOW], {1: 0.1}, 3, None, (1, ())),
        ([FAST, Standing(3, 4.0)], {0: 1}, 3, None, (math.inf, ())),
        ([FAST, Standing(3, 4.0)], {0: 1}, 3, 2, (3, (1,))),
        ([FAST, FAST, FAST], {0: 1}, 0, 2, (math.inf, ())),
        ([FAST, FAST, FAST], {0: 1, 2: 5}, 0, 2, (7, (1,))),
        ([IDLE, SLOW], {0: 0}, 3, None, (math.inf, ())),
    ],
)
def test_when_to_update(sites, arrivals_s, extra_steps, patience_s, decision):
    assert decide(dict(enumerate(sites)), arrivals_s, extra_steps, patience_s) == decision


@dataclass(frozen=True)
class Case:
    lag: object = 1
    main_has_data: bool = False
    period: int = 1
    accumulates: bool = False
    has_norm: bool = False
    recompute: bool = False
    patience_s: float | None = None
    loader: str = "sized"
    compiles: bool = False
    autocast: torch.dtype | None = None
    device: str = "cpu"


class Echo(nn.Module):
    """Returns a site's weight, the batch's number, and the site as BatchNorm sees it."""

    def __init__(self, has_norm):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(SITES))
        self.norm = nn.BatchNorm1d(1, affine=False) if has_norm else nn.Identity()

    def forward(self, sites, numbers):
        return self.weight[sites] ** 2 / 2, numbers, self.norm(sites.float()[:, None])


def train(rank, case, folder):
    """The last site is slow. The feedback of each batch is a gradient of 1 for its site's weight."""
    if case.device != "cpu":
        simulated_gpu.start(simulated_gpu.build())
    g, d = Echo(case.has_norm).to(case.device), nn.Linear(1, 1).to(case.device)
    if case.compiles:
        g.compile(backend="aot_eager")
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    grads = []
    g_sgd.register_step_pre_hook(lambda *_: grads.append(g.weight.grad.tolist()))
    options = {name: getattr(case, name) for name in ("main_has_data", "recompute", "patience_s")}
    options |= {"pipeline": case.lag, "extra_steps": EXTRA, "every": 1, "checkpoints": folder}
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", codec="none", **options)
    site = rank - (not case.main_has_data)
    d.bias.data.fill_(site)
    steps = []

    def make_inputs(number):
        return torch.tensor([site] * 2).to(case.device), torch.tensor([number] * 2).to(case.device)

    for _ in range(EPOCHS):
        end_step = gan.step + STEPS
        loader = {"sized": range(STEPS), "slice": islice(count(), STEPS), "endless": count()}[case.loader]
        batches = gan.samples(loader if site >= 0 else None, make_inputs, autocast=case.autocast)
        for number, (weights, numbers, seen) in batches:
            assert numbers.tolist() == [number] * 2
            if case.has_norm:
                assert seen[0].item() == pytest.approx((site - 1) * 1.5**0.5, abs=1e-3)
            time.sleep(0.06 if site == SITES - 1 else 0.005)
            steps.append(gan.step)
            if case.accumulates:
                (weights.mean() / case.period).backward()
                if (gan.step + 1) % case.period == 0:
                    g_sgd.step()
                    g_sgd.zero_grad()
            elif gan.step % case.period == 0:
                descend(g_sgd, weights.mean())
            if case.loader == "endless" and gan.step >= end_step:
                break
        batches.close()
    gan.close()
    return gan.step, steps, grads, d.bias.item(), gan.stats()["step_shares"]


@pytest.mark.processes
@pytest.mark.parametrize(
    "case",
    [
        Case(lag=0),
        Case(lag="auto", main_has_data=True, autocast=torch.bfloat16),
        Case(period=4),
        Case(period=2, accumulates=True, main_has_data=True),
        Case(has_norm=True, patience_s=60),
        Case(has_norm=True, recompute=True, lag=2),
        Case(loader="slice"),
        Case(loader="endless", main_has_data=True),
        pytest.param(Case(compiles=True, has_norm=True), marks=pytest.mark.slow),
        pytest.param(Case(device="cuda:1"), marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_slow_site_keeps_its_share_of_the_gradient(case, tmp_path):
    if case.device != "cpu":
        simulated_gpu.require()
    results = run_ranks(train, SITES + (not case.main_has_data), case, tmp_path)
    total_steps, _, grads, _, shares = results[0]
    assert total_steps == EPOCHS * STEPS or case.loader != "sized"
    for share, (end_step, steps, _, bias, _) in zip(shares.values(), results[-SITES:], strict=True):
        assert end_step == total_steps
        assert steps == sorted(set(steps))
        assert bias == pytest.approx(1, abs=0.01)  # the gossip has reached the mean
        assert share == pytest.approx(len(steps) / total_steps) or case.loader != "sized"
    # Every update credits a site with a third, which its next feedback brings. The last ones may not come.
    for total in torch.tensor(grads).sum(0):
        assert SITES * total == pytest.approx(len(grads), abs=EPOCHS * (EXTRA + 3))
    assert len(grads) <= total_steps / case.period + EPOCHS * (EXTRA + 3)


def stumble(rank):
    """Each site is slow now and then, in short epochs of unknown length."""
    g, d = nn.Linear(1, 1), nn.Linear(1, 1)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", pipeline=1, extra_steps=EXTRA, every=1, codec="none")
    chance = random.Random(rank)
    steps = []
    for _ in range(60):
        for _, fake in gan.samples(islice(count(), 8) if rank else None, lambda _: torch.ones(2, 1)):
            time.sleep(0.02 if rank == SITES or chance.random() < 0.15 else 0.002)
            steps.append(gan.step)
            descend(g_sgd, fake.sum())
        assert not steps or steps[-1] < gan.step
    gan.close()
    return gan.step


@pytest.mark.processes
def test_an_epoch_ends_after_the_last_step_of_each_site():
    assert len(set(run_ranks(stumble, SITES + 1))) == 1


def stop_one_site(rank, lag, folder):
    """Site 2 holds its first batch until site 1 has had all the samples that it can get."""
    g, d = nn.Linear(1, 1), nn.Linear(1, 1)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    heard = []
    g_sgd.register_step_pre_hook(lambda *_: heard.append(g.weight.grad.item()))
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", pipeline=lag, extra_steps=EXTRA, every=1, codec="none")
    for _, fake in gan.samples(range(12) if rank else None, lambda _: torch.full((1, 1), rank - 1.0)):
        descend(g_sgd, fake.sum())
        (folder / f"{rank} {gan.step}").touch()
        if rank == 2:
            wait_for((folder / f"1 {EXTRA + lag}").exists)
    gan.close()
    return heard


@pytest.mark.processes
@pytest.mark.parametrize("lag", [0, 2])
def test_the_hub_takes_exactly_the_extra_steps_without_a_stopped_site(lag, tmp_path):
    heard, *_ = run_ranks(stop_one_site, 3, lag, tmp_path)
    assert heard[: EXTRA + 1] == [0] * EXTRA + [(EXTRA + 1) / 2]


def stop_near_the_end(rank, folder):
    """Site 2 holds the last batches of an epoch until site 1 is in the next one."""
    g, d = nn.Linear(1, 1), nn.Linear(1, 1)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    excuse_only_stopped_sites(folder)
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", pipeline=2, extra_steps=8, patience_s=0.5)
    for epoch in range(2):
        for _, fake in gan.samples(range(4) if rank else None, lambda _: torch.ones(1, 1)):
            descend(g_sgd, fake.sum())
            (folder / f"{rank} {epoch}").touch()
            if rank == 2:
                stop_site(rank, until=folder / "1 1")
    gan.close()
    return gan.step


@pytest.mark.processes
def test_patience_also_ends_the_wait_after_an_epoch(tmp_path):
    assert list(run_ranks(stop_near_the_end, 3, tmp_path))[:2] == [8, 8]
