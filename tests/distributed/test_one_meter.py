"""`dd.links()` shows the meters by which each method chooses."""

import time
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks
from torch import nn

import dance
import dance.distributed as dd
from dance.bandwidth import LinkMeter
from dance.gan.attached.links.link_rates import LinkReport
from dance.local_sgd import LocalSGD
from dance.lowrank.rate import _StepTimer
from dance.policy import Auto, Fixed, PerLayer

pytestmark = pytest.mark.processes
STEPS = 12
SLOW_MBPS = 0.01
OBSERVE = LinkMeter.observe
READ_STEP = _StepTimer.read
# The meters then know only what `show_link` tells them, and nothing of this machine's speed.
ignore_real_deliveries = patch.object(LinkMeter, "observe", lambda *_: None)


def train(model, optimizer, after_step):
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(torch.randn(4, 256)).square().mean().backward()
        optimizer.step()
        after_step()


def make_model():
    model = nn.Linear(256, 256)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def show_link(mbps):
    """Fills the meters that `dd.links()` shows with the deliveries of a link of ``mbps``."""
    for meter in dd.links().values():
        for _ in range(30):
            OBSERVE(meter, 10_000_000, 80 / mbps)


def read_steady_step(timer, bits):
    return replace(READ_STEP(timer, bits), seconds=0.1, arithmetic_s=0.001)


@ignore_real_deliveries
@patch.object(_StepTimer, "read", read_steady_step)
def list_rates(rank, mbps):
    model, optimizer = make_model()
    ddp = nn.parallel.DistributedDataParallel(model)
    state = dance.ddp.attach(ddp, codec="lowrank", optimizer=optimizer)
    rates = []

    def after_step():
        rates.append(state.stats()["bits"])
        show_link(mbps)

    train(ddp, optimizer, after_step)
    return rates


def test_lowrank_takes_its_rate_from_the_meters_that_are_shown():
    slow_rates, _ = run_ranks(list_rates, 2, SLOW_MBPS)
    fast_rates, _ = run_ranks(list_rates, 2, 10_000)
    assert len(set(slow_rates)) == 1
    assert fast_rates[-1] > slow_rates[-1]


@ignore_real_deliveries
def read_local_sgd(rank):
    model, optimizer = make_model()
    local = LocalSGD(model, every="auto", delay=0)
    train(model, optimizer, local.step)
    local.sync()
    show_link(SLOW_MBPS)
    return local.stats()["link_mbps"]


def test_local_sgd_reads_the_meters_of_all_senders():
    assert run_ranks(read_local_sgd, 3) == pytest.approx([2 * SLOW_MBPS] * 3)


def read_probe(rank):
    with dance.integrations.compress_all() as compression:
        dist.all_reduce(torch.ones(1 << 16))
    return compression.link_mbps(), dd.links()[1 - rank].state_dict()


def test_the_probe_of_any_program_reaches_the_meters():
    results = run_ranks(read_probe, 2)
    rates_mbps = [8e-6 * (1 << 20) / state["seconds"][0] for _, state in results]
    assert [mbps for mbps, _ in results] == pytest.approx([min(rates_mbps)] * 2)


def read_gossip(rank):
    model, optimizer = make_model()
    gossip = dance.ChocoGossip(model, dance.topology.ring(2), "int8")
    train(model, optimizer, gossip.step)
    assert dd.links()[1 - rank].state_dict() == gossip.exchange.links[1 - rank, rank].state_dict()


def read_gan(rank):
    g = nn.Linear(8, 1024)
    d = nn.Linear(1024, 1)
    g_adam = torch.optim.Adam(g.parameters())
    d_adam = torch.optim.Adam(d.parameters())
    gan = dance.gan.attach(g, d, g_adam, d_adam, main_has_data=True)

    def train_step():
        fake = g(torch.randn(16, 8))
        d_adam.zero_grad()
        (d(fake.detach()) - d(torch.randn(16, 1024))).mean().backward()
        d_adam.step()
        g_adam.zero_grad()
        d(fake).neg().mean().backward()
        g_adam.step()

    def has_measured():
        meter = dd.links().get(1 - rank)
        is_measured = torch.tensor(int(meter is not None and (meter.rate_mbps or 0) > 0))
        dist.all_reduce(is_measured, dist.ReduceOp.MIN)
        return bool(is_measured)

    deadline_s = time.monotonic() + HANGS_S / 2
    while gan.step == 0 or not has_measured():  # a thread times the messages, whenever it gets a core
        assert time.monotonic() < deadline_s
        for _ in gan.batches(range(40)):
            train_step()
    gan.close()


@pytest.mark.parametrize("read", [read_gossip, read_gan])
def test_the_meters_of_exchanges_are_shown(read):
    run_ranks(read, 2)


@pytest.mark.parametrize(("is_lower_bound", "mbps"), [(False, 4.0), (True, 16.0)])
def test_a_gan_probes_upwards_only_from_a_lower_bound(is_lower_bound, mbps):
    sent = LinkReport(
        dance.bandwidth.LinkEstimate(rate_mbps=4.0, latency_s=0.002), is_lower_bound, speedup=4.0
    )
    report = LinkReport.from_numbers(sent.to_numbers())
    assert report == sent
    assert report.assumed_mbps == mbps


@ignore_real_deliveries
def choose_automatically(rank, mbps, wrap):
    auto = Auto()
    policy = wrap(auto)
    for _ in range(STEPS):
        dd.all_reduce(torch.ones(1 << 16), codec=Fixed("int8"))
    show_link(mbps)
    for _ in range(2):  # the second call takes the measurements of the first
        dd.all_reduce(torch.ones(1 << 16), codec=policy)
    return auto.link_estimate().rate_mbps


def leave_alone(policy):
    return policy


def wrap_per_layer(policy):
    return PerLayer({"*.bias": "bf16"}, default=policy)


@pytest.mark.parametrize(("world", "wrap"), [(2, leave_alone), (3, leave_alone), (2, wrap_per_layer)])
def test_auto_takes_the_reading_of_the_slowest_rank(world, wrap):
    results = run_ranks(choose_automatically, world, SLOW_MBPS, wrap)
    assert results == pytest.approx([(world - 1) * SLOW_MBPS] * world)
