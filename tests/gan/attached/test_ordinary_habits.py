"""Ordinary loaders, fine-tuning, and scripts that were written for earlier versions."""

import logging
from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn
from torch.utils import data

from dance.errors import PeerError
from dance.gan import attach
from dance.gan.attached.ac_gan import memory
from dance.gan.attached.base.loaders import count_samples

ROWS = torch.zeros(100, 2)


@pytest.mark.parametrize(
    "loader",
    [
        ROWS[:30].split(8),
        [{"image": rows} for rows in ROWS[:30].split(7)],
        ROWS[:30].view(5, 6, 2),
        data.DataLoader(ROWS[:30], 8, shuffle=True, drop_last=True),
        data.DataLoader(ROWS, 8, sampler=data.SubsetRandomSampler(range(30))),
        data.DataLoader(ROWS[:90], 8, sampler=data.DistributedSampler(ROWS[:90], 3, 1)),
        data.DataLoader(ROWS[:30], 8, sampler=data.RandomSampler(ROWS[:30], num_samples=999)),
        data.DataLoader(ROWS, 8, sampler=data.WeightedRandomSampler([1] * 30 + [0] * 70, 500)),
        data.DataLoader(ROWS, batch_sampler=[range(10), range(10, 30)]),
        data.DataLoader(ROWS, None, sampler=data.BatchSampler(range(30), 8, drop_last=False)),
        data.DataLoader(ROWS, None, sampler=torch.arange(30).split(8)),
        data.DataLoader(ROWS, None, sampler=torch.arange(30).view(5, 6)),
        SimpleNamespace(dataset=ROWS, sampler=SimpleNamespace(indices=[range(10), [], range(10, 30)])),
        data.DataLoader(ROWS, 8, sampler=[f"image {index}" for index in range(30)]),
        data.DataLoader(ROWS, 8, sampler=[(index, 64) for index in range(30)]),
        SimpleNamespace(dataset=ROWS[:30], sampler=SimpleNamespace(indices=[])),
        SimpleNamespace(iterable=data.DataLoader(ROWS[:30], 8)),
    ],
)
def test_the_weight_of_a_site_is_its_number_of_samples(loader):
    assert count_samples(loader) == 30


def start(g, d=None, **options):
    d = d or nn.Linear(1, 1)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    options = {"method": "ac-gan", "pipeline": 1, "codec": "none", "main_has_data": True, **options}
    return attach(g, d, g_sgd, d_sgd, **options), g_sgd


def ones(_):
    return torch.ones(2, 1)


def empty_loaders_are_named(rank, log, _):
    gan, _ = start(nn.Linear(1, 1))
    list(gan.samples([range(3), [], iter([])][rank], ones))
    gan.close()
    assert ("drop_last" if rank else "site 1 has no batches") in log.read_text()


def a_penalty_on_weights_is_refused(rank, *_):
    g = nn.Linear(1, 1)
    gan, g_sgd = start(g)

    def train(factor):
        for _, fake in gan.samples(range(4), ones):
            descend(g_sgd, fake.sum() + (factor * g.weight.sum() if factor else 0))

    train(0)
    if rank == 0:
        with pytest.raises(ValueError, match="add_generator_loss"):
            train(1)
    else:
        with suppress(PeerError):
            train(0)
    gan.close()


class Adapted(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self._is_disabled, self._active = False, "a"

    def forward(self, noise):
        return noise * (0 if self._is_disabled else len(self._active))


def a_site_switches_adapters(rank, *_):
    g = Adapted()
    gan, _ = start(g)
    for is_disabled, active, expected in [(True, "a", 0), (False, ["a", "b"], 2), (False, "a", 1)] * rank:
        g._is_disabled, g._active = is_disabled, active
        assert gan.preview(torch.ones(1)) == expected
    gan.close()


class Cached(nn.BatchNorm1d):
    def __init__(self):
        super().__init__(1)
        self._is_stale = False
        self.register_buffer("rebuilds", torch.zeros(()))

    def forward(self, noise):
        if self._is_stale:
            self.rebuilds += 1
            self._is_stale = False
        return super().forward(noise)


def a_flag_that_forward_clears_stays_clear(rank, *_):
    for options in ({}, {"method": "auto", "pipeline": None}):
        g = Cached()
        gan, g_sgd = start(g, **options)
        for _ in range(2):
            g._is_stale = True
            for _, fake in gan.samples(range(4), ones):
                descend(g_sgd, fake.sum())
        gan.close()
        assert rank or (g.rebuilds, g.num_batches_tracked) == (2, 2 * 4)


class Gated(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self._is_first = False
        self.register_buffer("first_passes", torch.zeros(()))

    def forward(self, noise):
        self.first_passes += self._is_first
        return super().forward(noise)


def a_flag_that_a_hook_of_the_step_clears_stays_clear(rank, *_):
    g = Gated()
    gan, g_sgd = start(g, method="auto", pipeline=None, main_has_data=False)
    if rank == 0:
        g_sgd.register_step_post_hook(lambda *_: setattr(g, "_is_first", False))
    g._is_first = True
    for _, fake in gan.samples(range(4) if rank else None, ones):
        descend(g_sgd, fake.sum())
    gan.close()
    assert rank or g.first_passes <= 2  # one for each site, in the first step


def a_norm_without_weights_is_not_frozen_by_its_mode(*_):
    d = nn.Sequential(nn.BatchNorm1d(1, affine=False), nn.Linear(1, 1)).eval()
    gan, _ = start(nn.Linear(4, 1), d)
    list(gan.samples(range(3), lambda _: gan.randn(2, 4)))
    gan.close()
    assert gan.stats()["gossip_every"] == 160


def a_norm_with_fixed_gains_is_not_frozen_in_training_mode(*_):
    d = nn.Sequential(nn.BatchNorm1d(1).requires_grad_(False), nn.Linear(1, 1))
    gan, _ = start(nn.Linear(4, 1), d)
    list(gan.samples(range(3), lambda _: gan.randn(2, 4)))
    gan.close()
    assert gan.stats()["gossip_every"] == 160


def a_server_may_pass_an_empty_list(rank, log, _):
    gan, _ = start(nn.Linear(1, 1), method="auto", pipeline=None, layout="data-parallel", main_has_data=False)
    list(gan.samples(range(3) if rank else [], ones))
    gan.close()
    assert "drop_last" not in log.read_text()


def frozen_parts_cost_no_gossip(*_):
    backbone = nn.Sequential(nn.Linear(500, 500), nn.BatchNorm1d(500)).requires_grad_(False)
    gan, _ = start(nn.Linear(4, 1), nn.Sequential(backbone, nn.Linear(500, 1)), codec="auto")
    backbone.eval()
    list(gan.samples(range(40), lambda _: gan.randn(2, 4)))
    gan.close()
    assert gan.stats()["gossip_every"] == 20
    assert gan.stats()["bytes_sent"] < 250_000 * 3 / 8  # a quarter of two rounds with two neighbours


class Recurrent(nn.GRU):
    def forward(self, noise):
        assert len({weight.untyped_storage().data_ptr() for weight in self.parameters()}) == 1
        return super().forward(noise)[0]


def recurrent_weights_keep_their_block(*_):
    g = Recurrent(1, 2)
    nn.utils.vector_to_parameters(torch.linspace(-1, 1, 30), g.parameters())
    expected = g(ones(0)).detach()
    gan, g_sgd = start(g)
    for _, fake in gan.samples(range(4), ones):
        assert torch.equal(fake, expected)
        descend(g_sgd, fake.sum())
    gan.close()


class Noisy(nn.Module):
    def __init__(self):
        super().__init__()
        self.strength = nn.Parameter(torch.ones(()))
        self.register_buffer("noise", torch.zeros(1 << 19))

    def forward(self, number):
        self.noise.data.fill_(number.item())
        return (self.strength * self.noise).mean()


def a_large_buffer_belongs_to_its_pass(rank, *_):
    g, grads = Noisy(), []
    gan, g_sgd = start(g)
    g_sgd.register_step_pre_hook(lambda *_: grads.append(g.strength.grad.item()))
    for _, fake in gan.samples(range(8), torch.tensor):
        descend(g_sgd, fake)
    gan.close()
    assert rank or grads == pytest.approx(range(8), rel=1e-5)


def a_setting_changes_between_epochs(rank, *_):
    config = SimpleNamespace(gain=1)

    class Scheduled(nn.Linear):
        def forward(self, noise):
            return config.gain * super().forward(noise)

    g = Scheduled(1, 1)
    gan, _ = start(g, main_has_data=False)
    for config.gain in (1, 2):
        for _, fake in gan.samples(range(3) if rank else None, ones):
            fake.mean().backward()
    gan.close()
    assert rank or g.bias.grad.item() == 3 * 1 + 3 * 2


def the_feedback_of_a_short_stream_counts_once(rank, *_):
    g, grads = nn.Linear(1, 5000), []
    gan, g_sgd = start(g, pipeline=0)
    g_sgd.register_step_pre_hook(lambda *_: grads.append(g.bias.grad[0].item()))

    class Stream:
        def __iter__(self):
            return iter(range(4 if rank == 2 else 24))

    for _, fake in gan.samples(Stream(), ones):
        fake.sum().backward()
        if gan.step % 8 == 7:
            g_sgd.step()
            g_sgd.zero_grad()
    gan.close()
    assert rank or grads[1:] == pytest.approx([2 * 8] * 2)


def single_images_stay_joined(rank, log, folder):
    """At first the generator needs that. After a resume with another lag, it is the run's rule."""
    for lag, side in ((1, 1), (2, 4)):
        g = nn.Sequential(nn.AdaptiveAvgPool2d(side), nn.BatchNorm2d(1))
        gan, g_sgd = start(g, pipeline=lag, checkpoints=folder / "run")
        for _ in range(gan.epoch, lag):
            for _, fake in gan.samples(range(3), lambda _: torch.full((1, 1, 8, 8), 1.0 * rank)):
                assert fake.mean().item() == pytest.approx((rank - 1) * 1.5**0.5, abs=1e-4)
                descend(g_sgd, fake.sum())
        gan.close()


def run_habit(rank, habit, folder):
    log = folder / f"{rank}.log"
    logging.getLogger("dance.gan").addHandler(logging.FileHandler(log))
    habit(rank, log, folder)


@pytest.mark.processes
@pytest.mark.parametrize(
    "habit",
    [
        empty_loaders_are_named,
        a_penalty_on_weights_is_refused,
        a_site_switches_adapters,
        a_flag_that_forward_clears_stays_clear,
        a_flag_that_a_hook_of_the_step_clears_stays_clear,
        a_norm_without_weights_is_not_frozen_by_its_mode,
        a_norm_with_fixed_gains_is_not_frozen_in_training_mode,
        a_server_may_pass_an_empty_list,
        frozen_parts_cost_no_gossip,
        recurrent_weights_keep_their_block,
        a_large_buffer_belongs_to_its_pass,
        a_setting_changes_between_epochs,
        the_feedback_of_a_short_stream_counts_once,
        single_images_stay_joined,
    ],
)
def test_a_habit_works_or_is_named(habit, tmp_path):
    run_ranks(run_habit, 3, habit, tmp_path)


@pytest.mark.parametrize(("has_site", "lag"), [(False, 7), (True, 1)])
def test_the_lag_leaves_room_for_the_discriminator(has_site, lag, monkeypatch):
    """Of 100 bytes, a step's passes take 10, and the discriminator 60. Two steps stay spare."""
    monkeypatch.setattr(memory, "_read_used_nbytes", mock.Mock(side_effect=[0, 10]))
    monkeypatch.setattr(memory, "_read_free_nbytes", lambda _: 90)
    monkeypatch.setattr(memory, "_read_peak_nbytes", mock.Mock(side_effect=[0, 70]))
    meter = memory.MemoryMeter([torch.device("cpu")], has_site=has_site)
    with meter.measure_flight(0):
        pass
    assert meter.max_lag == lag
