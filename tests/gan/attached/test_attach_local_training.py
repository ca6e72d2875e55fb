"""The steps of the data parallel layout between its rounds, at three sites and a rank 0 without data."""

from __future__ import annotations

import math
import os
import pickle
import signal
import warnings
from copy import deepcopy
from functools import cache, partial

import faults
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import descend
from processes import run_ranks, wait_for
from simulated_ranks import on_gpu
from tiers import mark_released
from torch import nn
from torch.nn import functional

from dance.distributed.members import Members
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SITES = 3
LABEL_FORMS = ("numbers", "bfloat16")


def attach_generator(generator, make_optimizer=torch.optim.SGD, codec="none", **options):
    discriminator = nn.Linear(1, 1)
    optimizers = [make_optimizer(network.parameters(), 0.02) for network in (generator, discriminator)]
    gan = attach(generator, discriminator, *optimizers, layout="data-parallel", codec=codec, **options)
    return gan, optimizers[0]


def take_steps(gan, steps):
    return gan.batches(range(steps) if gan.rank else None)


def minimize_parabolas(rank, every):
    generator = nn.Linear(1, 1)
    gan, optimizer = attach_generator(generator, every=every)
    for _ in take_steps(gan, 140):
        descend(optimizer, (rank * (generator.bias - rank)).square().sum() / 2)
    gan.close()
    return generator.bias.item()


def follow_slope(rank, is_old):
    """Returns how far Adam moves in 10 steps, and in one after the loop. Only site 1 has the old state."""
    generator = nn.Linear(1, 1)
    nn.init.zeros_(generator.bias)
    gan, optimizer = attach_generator(generator, torch.optim.Adam)
    state = gan.state_dict()
    if is_old and rank == 1:
        del state["sectors"]["is_halved"], state["role"]["training"]
    gan.load_state_dict(state)
    for _ in take_steps(gan, 10):
        descend(optimizer, -generator.bias.sum())
        assert optimizer.param_groups[0]["lr"] == 0.02
    distance = generator.bias.item()
    descend(optimizer, -generator.bias.sum())
    gan.close()
    return distance, generator.bias.item() - distance


class Normalizer(nn.BatchNorm1d):
    """Normalizes four columns of noise and the one-hot labels."""

    def __init__(self):
        super().__init__(4 + SITES, momentum=0.3)

    def forward(self, inputs, labels=None):
        if labels is not None:
            inputs = torch.cat([inputs, functional.one_hot(labels, SITES)], 1)
        return super().forward(inputs)


def normalize(rank, form, steps=50):
    """Returns the mean error of the last training call, and the running statistics. A site has one label."""
    dtype = torch.bfloat16 if form == "bfloat16" else torch.float32
    generator = Normalizer().to(dtype)
    gan, optimizer = attach_generator(generator)
    error = 0.0
    for _ in take_steps(gan, steps):
        noise = gan.randn(512, 4)
        labels = torch.full((512,), rank - 1)
        inputs = torch.cat([noise, functional.one_hot(labels, SITES)], 1)
        outputs = generator(noise, labels=labels) if form == "numbers" else generator(inputs.to(dtype))
        descend(optimizer, 0 * outputs.sum())
        expected = torch.cat([noise, (inputs[:, 4:] - 1 / 3) / math.sqrt(2 / 9)], 1)
        error = (outputs - expected).abs().mean(0).max().item()
    gan.close()
    assert "forward" not in vars(generator)
    return error, generator.running_mean.tolist(), generator.running_var.tolist()


def train_with_labels(rank, epochs, state=None):
    torch.manual_seed(rank)
    generator = Normalizer()
    gan, optimizer = attach_generator(generator, torch.optim.Adam)
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        for _ in take_steps(gan, 13):
            outputs = generator(gan.randn(8, 4), torch.randint(rank, (8,)))
            descend(optimizer, (outputs - rank).square().mean())
            assert b"dance" not in pickle.dumps(deepcopy(generator))
    state = gan.state_dict()
    gan.close()
    return state


def resume(rank):
    states = train_with_labels(rank, 3), train_with_labels(rank, 3, train_with_labels(rank, 2))
    return [state["role"]["tensors"] for state in states]


def keep_frozen(rank):
    """Returns the bytes of two epochs, and the change of a large layer that is frozen in the first."""
    generator = nn.Sequential(nn.Linear(100, 100), nn.Linear(100, 1))
    gan, optimizer = attach_generator(generator)
    start = generator[0].weight.clone()
    results = []
    for is_frozen in (True, False):
        generator[0].requires_grad_(not is_frozen)
        bytes_before = gan.stats()["bytes_sent"]
        for _ in take_steps(gan, 20):
            descend(optimizer, rank * (generator[0].weight.sum() + generator[1].bias.sum()))
        change = generator[0].weight - start
        results.append((gan.stats()["bytes_sent"] - bytes_before, change.min().item(), change.max().item()))
    gan.close()
    return results


def update_codebook(rank):
    """Returns parameters outside the optimizer: one that steps change, and a frozen one."""
    generator, discriminator = nn.Linear(1, 1), nn.Linear(1, 1)
    optimizers = [torch.optim.SGD(network.parameters(), 0.1) for network in (generator, discriminator)]
    for name in ("codebook", "frozen"):
        generator.register_parameter(name, nn.Parameter(torch.tensor(0.3), requires_grad=False))
    gan = attach(generator, discriminator, *optimizers, layout="data-parallel", weight="data")
    for _ in gan.batches(range(5 * rank) if rank else None):
        generator.codebook.data.add_(rank)
        descend(optimizers[0], generator.bias.sum())
    gan.close()
    return generator.codebook.item(), generator.frozen.item()


def write_own_parameters(rank, without=(), folder=None, epochs=2):
    """Returns a calibration, a moving average that only rank 1 updates, and a value that all sites update."""
    generator, discriminator = nn.Linear(1, 1), nn.Linear(1, 1)
    optimizers = [torch.optim.SGD(network.parameters(), 0.1) for network in (generator, discriminator)]
    for name in ("calibration", "average", "codebook"):
        generator.register_parameter(name, nn.Parameter(torch.tensor(float(rank)), requires_grad=False))
    options = {"layout": "data-parallel", "without": without, "checkpoints": folder}
    gan = attach(generator, discriminator, *optimizers, **options)
    for _ in range(gan.epoch, epochs):
        generator.calibration.add_(rank)
        for _ in gan.batches(range(15)):
            generator.codebook.add_(rank)
            if rank == 1:
                generator.average.lerp_(torch.tensor(1.0), 0.1)
            descend(optimizers[0], generator.bias.sum())
    gan.close()
    return generator.calibration.item(), generator.average.item(), generator.codebook.item()


def write_own_parameters_in_three_ways(folder, rank):
    write_own_parameters(rank, folder=folder, epochs=1)
    resumed = write_own_parameters(rank, folder=folder)
    return write_own_parameters(rank), resumed, write_own_parameters(rank, without=["untrained"])


def move_a_buffer(rank, state=None):
    """Each site sets the buffer between two epochs, and sites 1 and 2 change it in the second one."""
    generator, discriminator = nn.Linear(1, 1), nn.Linear(1, 1)
    generator.register_buffer("level", torch.ones(1))
    optimizers = [torch.optim.SGD(network.parameters(), 0.1) for network in (generator, discriminator)]
    gan = attach(generator, discriminator, *optimizers, layout="data-parallel", codec="none")
    if state is not None:
        gan.load_state_dict(state)
    for epoch in range(gan.epoch, 2):
        for _ in gan.batches(range(1)):
            generator.level.add_(epoch * (rank in (1, 2)))
            descend(optimizers[0], generator.bias.sum())
        if epoch == 0:
            generator.level.fill_(5.0)
            state = gan.state_dict()
    gan.close()
    return generator.level.item(), state


def resume_moved_buffer(rank):
    level, state = move_a_buffer(rank)
    resumed_level, _ = move_a_buffer(rank, state)
    state["role"]["shared"]["statistics"] = state["role"].pop("statistics")  # as up to version 0.13
    return level, resumed_level, move_a_buffer(rank, state)[0]


JOBS = {
    "moved buffer": resume_moved_buffer,
    "corrected": partial(minimize_parabolas, every=None),
    "plain": partial(minimize_parabolas, every=10),
    "new run": partial(follow_slope, is_old=False),
    "old run": partial(follow_slope, is_old=True),
    **{form: partial(normalize, form=form) for form in LABEL_FORMS},
    "resume": resume,
    "frozen weights": keep_frozen,
    "codebook": update_codebook,
}


def record_warnings(rank, name):
    torch.manual_seed(rank)
    with warnings.catch_warnings(record=True) as records:
        warnings.simplefilter("always")
        result = JOBS[name](rank)
    return result, [str(record.message) for record in records]


@cache
def run_job(name):
    return run_ranks(record_warnings, 1 + SITES, name)


def get_results(name):
    return [result for result, _ in run_job(name)]


def test_sites_reach_the_minimum_of_the_sum_of_their_losses():
    assert get_results("corrected") == pytest.approx([(1 + 8 + 27) / (1 + 4 + 9)] * 4, abs=2e-3)


def test_a_resume_keeps_the_shared_values_of_buffers():
    # Two of four sites have 6, and the others count with the shared 1.
    assert get_results("moved buffer") == [(3.5, 3.5, 3.5)] * 4


def test_an_explicit_interval_gives_plain_averaging():
    pulls = {site: 1 - (1 - 0.02 * site**2) ** 10 for site in (1, 2, 3)}
    fixed_point = sum(site * pull for site, pull in pulls.items()) / sum(pulls.values())
    assert get_results("plain") == pytest.approx([fixed_point] * 4, abs=2e-3)


@pytest.mark.parametrize(("name", "factor"), [("new run", math.sqrt(SITES)), ("old run", 1.0)])
def test_adam_takes_longer_steps_only_in_the_loop_of_a_new_run(name, factor):
    for distances in get_results(name):
        assert distances == pytest.approx((0.2 * factor, 0.02), rel=1e-3)


@pytest.mark.parametrize("form", LABEL_FORMS)
def test_batch_norm_has_the_statistics_of_all_sites(form):
    for error, means, variances in get_results(form):
        assert error < 0.15
        assert means == pytest.approx([0.0] * 4 + [1 / 3] * SITES, abs=0.05)
        assert variances == pytest.approx([1.0] * 4 + [2 / 9] * SITES, rel=0.1)


def test_corrections_and_offsets_resume_bit_for_bit():
    for uninterrupted, resumed in get_results("resume"):
        torch.testing.assert_close(resumed, uninterrupted, rtol=0, atol=0)


def test_frozen_weights_travel_only_once_they_change():
    for (frozen_bytes, *frozen_change), (trained_bytes, *change) in get_results("frozen weights"):
        assert frozen_bytes < 4 * 100 * 100 < trained_bytes
        assert frozen_change == [0, 0]
        assert change == pytest.approx([-0.02 * 20 * (1 + 2 + 3) / 3] * 2, rel=1e-5)


def test_parameters_that_change_without_an_optimizer_are_averaged():
    for codebook, frozen in get_results("codebook"):
        assert codebook == pytest.approx(0.3 + 15 * (1 + 4 + 9) / (1 + 2 + 3))
        assert frozen == torch.tensor(0.3).item()


def test_only_parameters_that_move_at_several_sites_are_averaged(tmp_path):
    average = 1 - 0.9**30
    results = run_ranks(partial(write_own_parameters_in_three_ways, tmp_path), 3)
    for rank, (uninterrupted, resumed, unshared) in enumerate(results):
        assert uninterrupted == pytest.approx((2 * rank, average, 30 * (0 + 1 + 2) / 3), rel=1e-5)
        assert resumed == pytest.approx(uninterrupted, rel=1e-5)
        assert unshared == pytest.approx((2 * rank, average * (rank == 1), 30 * rank), rel=1e-5)


def test_offsets_and_corrections_on_simulated_gpus():
    simulated_gpu.require()
    job = partial(normalize, form="numbers", steps=31)
    for error, _, _ in run_ranks(partial(on_gpu, job), 1 + SITES):
        assert error < 0.15


def train_as_member(extra_steps, port, rank, say, hear):
    os.environ["WORLD_SIZE"] = "3"
    torch.manual_seed(rank)
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(3), timeout_s=30.0)
    generator, discriminator = Normalizer(), nn.Linear(50, 50).requires_grad_(False)
    optimizer = torch.optim.Adam(generator.parameters(), 0.02)
    optimizers = optimizer, torch.optim.Adam(discriminator.parameters())
    generator.codebook = nn.Parameter(torch.zeros(()), requires_grad=False)
    options = {"layout": "data-parallel", "members": members, "extra_steps": extra_steps}
    gan = attach(generator, discriminator, *optimizers, **options)
    for epoch in range(5):
        for index, _ in enumerate(gan.batches(range(15))):
            outputs = generator(gan.randn(8, 4), torch.full((8,), rank))
            descend(optimizer, (outputs - 1).square().mean())
            generator.codebook.data.lerp_(torch.tensor(float(rank)), 0.5)
            if (rank, epoch, index) == (2, 1, 3):
                say("trains")
                hear()
            if (rank, epoch, index) == (1, 2, 0):
                say("has gone on")
                wait_for(members.waiting)
    result = (
        generator.bias.tolist(),
        gan.stats()["nodes"],
        generator.codebook.item(),
        generator.running_var.tolist(),
    )
    gan.close()
    say(result)


@pytest.mark.parametrize("extra_steps", mark_released([0, 3], 0))
def test_a_site_is_killed_and_returns_without_its_corrections(extra_steps):
    with faults.nodes(partial(train_as_member, extra_steps), 0, 1, 2) as running:
        assert running.next(2) == ["trains"]
        running.signal(signal.SIGKILL, 2)
        assert running.next(1) == ["has gone on"]
        running.start(2)
        first, second, returned = running.next(0, 1, 2)
    assert first == second == returned
    assert returned[1] == (0, 1, 2)
    assert all(0.3 < bias < 1.7 for bias in returned[0])
    assert returned[3][4:] == pytest.approx([2 / 9] * 3, rel=0.5 if extra_steps else 0.05)
