"""Sites whose discriminators are averaged also share the second moments of Adam."""

import os
import signal

import faults
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from processes import run_ranks, wait_for
from torch import nn

from dance.distributed.members import Members
from dance.errors import PeerError
from dance.gan import attach
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.sharing.second_moments import (
    adopt_moments,
    average_moments,
    check_moments,
    pack_moments,
)

ROUNDING = 1.25  # 1.25 becomes 1 or 1.5


def make_site(moments):
    """Returns a discriminator with these moments and a bias that never had a gradient, and its state."""
    layer = nn.Linear(len(moments), 1)
    adam = torch.optim.Adam(layer.parameters())
    adam.state[layer.weight]["exp_avg_sq"] = moments.clone()[None]
    return ModelSet([layer], [adam]), adam.state[layer.weight]["exp_avg_sq"][0]


def share(*site_moments):
    sites = [make_site(moments) for moments in site_moments]
    mean = average_moments([pack_moments(models) for models, _ in sites])
    for models, _ in sites:
        adopt_moments(models, mean)
    return [moments for _, moments in sites]


def assert_within(factor, actual, expected):
    assert (actual / expected).log().abs().max() <= torch.tensor(factor).log() + 1e-6


@pytest.mark.parametrize("scale", [1e-20, 1e-6, 1e8])
def test_all_sites_get_the_mean(scale):
    site_moments = scale * torch.rand(5, 1000, generator=torch.Generator().manual_seed(0)) ** 4
    for moments in share(*site_moments):
        assert_within(ROUNDING**2, moments, site_moments.mean(0))


@pytest.mark.parametrize("outlier", [1e4, 1e30])
def test_a_site_with_huge_gradients_neither_gives_nor_takes(outlier):
    first, _, third = share(torch.full((9,), 1.0), torch.full((9,), 3.0), torch.full((9,), outlier))
    assert first.tolist() == [2.0] * 9
    assert torch.equal(third, torch.full((9,), outlier))


def test_an_overflow_reaches_no_other_site():
    first, _ = share(torch.full((2,), 4.0), torch.tensor([torch.nan, torch.inf]))
    assert first.isfinite().all()


def test_no_step_grows_more_than_eightfold():
    models, moments = make_site(torch.tensor([1.0, 1.0]))
    adopt_moments(models, pack_moments(make_site(torch.tensor([0.0, 2.0]))[0]))
    assert moments.tolist() == [1 / 8**2, 2.0]


@pytest.mark.parametrize("optimizer_class", [torch.optim.SGD, torch.optim.RMSprop])
def test_other_optimizers_send_nothing(optimizer_class):
    layer = nn.Linear(2, 1)
    optimizer = optimizer_class(layer.parameters(), 0.1, momentum=0.9)
    layer(torch.ones(2)).backward()
    optimizer.step()
    assert pack_moments(ModelSet([layer], [optimizer])) is None


@pytest.mark.parametrize("codes", [torch.zeros(4), torch.zeros(5, dtype=torch.uint8)])
def test_invalid_moments_name_their_sender(codes):
    with pytest.raises(PeerError, match="node 3"):
        check_moments(codes, 4, sender=3)


def train(rank, epochs, state=None, *, dtype=torch.float32, device="cpu"):
    """Returns the moments and the state. Weight i of site r always has the gradient (r + i) % 3 + 1."""
    generator = nn.Linear(4, 2).to(device)
    discriminator = nn.Linear(3, 1, bias=False).to(device, dtype)
    g_sgd = torch.optim.SGD(generator.parameters(), 0.1)
    d_adam = torch.optim.AdamW(discriminator.parameters(), betas=(0.5, 0.98))
    gan = attach(generator, discriminator, g_sgd, d_adam, main_has_data=True)
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(17)):
            generator(gan.randn(2, 4, device=device)).mean().backward()
            g_sgd.step()
            d_adam.zero_grad()
            discriminator(((rank + torch.arange(3)) % 3 + 1).to(device, dtype)).sum().backward()
            d_adam.step()
    state = gan.state_dict()
    gan.close()
    return d_adam.state[discriminator.weight]["exp_avg_sq"].float().cpu(), state


def check_sharing(rank):
    """The round of step 50 is the last one of the third epoch."""
    mean = torch.full((1, 3), (1 + 4 + 9) / 3 * (1 - 0.98**50))
    moments, state = train(rank, 3)
    assert_within(ROUNDING**2, moments, mean)
    assert_within(ROUNDING**3, train(rank, 3, dtype=torch.bfloat16)[0], mean)
    assert torch.equal(train(rank, 4, state)[0], train(rank, 4)[0])


@pytest.mark.processes
def test_three_sites_share_their_moments_and_resume_exactly():
    run_ranks(check_sharing, 3)


def check_gpus(rank, library):
    simulated_gpu.start(library)
    assert torch.equal(train(rank, 3, device="cpu" if rank == 1 else "cuda:1")[0], train(rank, 3)[0])
    assert simulated_gpu.faults() == []


@pytest.mark.slow
@pytest.mark.processes
def test_sites_with_gpus_get_the_moments_of_cpus():
    simulated_gpu.require()
    run_ranks(check_gpus, 3, simulated_gpu.build())


def train_with_members(port, node, say, hear):
    """Like `train`, up to the round of step 150. Node 1 pauses at steps 20 and 60."""
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=30.0)
    generator = nn.Linear(4, 2)
    discriminator = nn.Linear(3, 1, bias=False)
    g_sgd = torch.optim.SGD(generator.parameters(), 0.1)
    d_adam = torch.optim.AdamW(discriminator.parameters(), betas=(0.5, 0.98))
    gan = attach(generator, discriminator, g_sgd, d_adam, main_has_data=True, members=members)
    for step in gan.batches(range(151)):
        generator(gan.randn(2, 4)).mean().backward()
        g_sgd.step()
        d_adam.zero_grad()
        discriminator((node + torch.arange(3.0)) % 3 + 1).sum().backward()
        d_adam.step()
        if node == 1 and step in (20, 60):
            say(step)
            if hear() == "wait for a site":
                wait_for(lambda: 2 in members.waiting() or members.is_called())
    gan.close()
    say(d_adam.state[discriminator.weight]["exp_avg_sq"].tolist())


@pytest.mark.slow
@pytest.mark.processes
def test_a_killed_site_shares_its_moments_again_after_its_return():
    with faults.nodes(train_with_members, 0, 1, 2) as running:
        assert running.next(1) == [20]
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", 1)
        assert running.next(1) == [60]
        running.start(2)
        running.tell("wait for a site", 1)
        site_moments = torch.tensor(running.next(0, 1, 2))
    # Without sharing, the moments of a weight would be about 1, 4 and 9 at the three sites.
    assert_within(ROUNDING, site_moments, site_moments.mean(0))
