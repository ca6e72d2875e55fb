"""The habits and mistakes of scripts under a pipeline, with and without data at rank 0."""

import itertools
import os
import signal
import weakref
from copy import deepcopy

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import adams, d_loss, descend, mlp
from processes import run_ranks
from torch import nn
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from dance.gan import attach

LAG, BATCH, WIDTH = 2, 8, 64


class Script:
    """Its discriminator has two slices, and its samples are large enough to be compressed."""

    def __init__(self, rank, main_has_data, prepare=lambda script: None, **options):
        torch.manual_seed(0)
        self.g = mlp(4, 16, WIDTH, norm=nn.BatchNorm1d)
        self.d = mlp(WIDTH, 300, 1)
        prepare(self)
        self.g_adam, self.d_adam = adams(self.g, self.d)
        self.is_site = main_has_data or rank > 0
        self.like = {"dtype": self.d[0].weight.dtype, "device": self.d[0].weight.device}
        options = {"method": "ac-gan", "pipeline": LAG, "codec": "int4", "every": 4, **options}
        self.gan = attach(self.g, self.d, self.g_adam, self.d_adam, main_has_data=main_has_data, **options)
        torch.manual_seed(rank)

    def samples(self, loader, **options):
        return self.gan.samples(loader if self.is_site else None, self.make_noise, **options)

    def make_noise(self, _):
        return self.gan.randn(BATCH, 4, **self.like)

    def step(self, fake, shift=0):
        real = torch.randn(BATCH, WIDTH, **self.like) + shift
        descend(self.d_adam, d_loss(self.d(real), self.d(fake.detach())))
        descend(self.g_adam, -self.d(fake).mean())

    def train(self, loader):
        batches = []
        for batch, fake in self.samples(loader):
            self.step(fake, shift=float(batch))
            batches.append(batch)
        return batches

    def count_updates(self):
        return int(self.g_adam.state[next(self.g.parameters())]["step"])

    def finish(self):
        self.gan.close()
        return parameters_to_vector((self.d if self.gan.rank else self.g).parameters()).tolist()


def unequal_loaders(rank, main_has_data, _):
    script = Script(rank, main_has_data)
    length = 7 if rank == 2 else 3
    assert len(script.samples(range(length))) == 7
    assert script.train(range(length)) == [index % length for index in range(7)] * script.is_site
    assert script.train(range(1)) == [0] * script.is_site
    assert script.train(range(4 if rank == 2 else 0)) == [0, 1, 2, 3] * (rank == 2)
    stream = itertools.count()
    assert script.train(itertools.islice(stream, length)) == list(range(length)) * script.is_site
    assert next(stream) == length * script.is_site
    assert script.gan.step == 19
    assert rank or script.count_updates() == 19
    script.finish()


def breaks(rank, main_has_data, _):
    script = Script(rank, main_has_data)
    for last in (4, 0, 9 if rank == 2 else 1):
        for batch, fake in script.samples(itertools.count()):
            script.step(fake)
            if batch == last:
                break
        if last == 4:
            assert rank or script.count_updates() == 5
            dist.barrier()
    assert script.train(range(3)) == [0, 1, 2] * script.is_site
    assert (script.gan.epoch, script.gan.step) == (4, 5 + 1 + 10 + 3)
    assert rank or script.count_updates() == 19
    script.finish()


def break_saves_all_updates(rank, main_has_data, folder):
    script = Script(rank, main_has_data, checkpoints=folder)
    for batch, fake in script.samples(itertools.count() if rank < 2 else iter(range(2))):
        script.step(fake)
        if batch == 6:
            break
    weights = script.finish()
    script = Script(rank, main_has_data, checkpoints=folder)
    assert script.gan.step == 7
    assert script.finish() == weights or rank > 0  # whose discriminators have gossiped since


def exact_resume(rank, main_has_data, folder):
    def train(epochs, name):
        script = Script(rank, main_has_data, checkpoints=folder / name)
        scheduler = torch.optim.lr_scheduler.StepLR(script.g_adam, 1, 0.5)
        script.gan.register_for_checkpointing(scheduler=scheduler)
        for _ in range(script.gan.epoch, epochs):
            script.train(DataLoader(range(7), shuffle=True))
            scheduler.step()
        return script.finish()

    assert train(1, "parts") != train(3, "parts") == train(3, "whole")


def states_of_other_epochs_and_methods(rank, main_has_data, _):
    states = []
    for pipeline, index, steps in ((None, None, 3), (LAG, 0, 6), (1, rank % 2, 9), (None, 2, 12)):
        script = Script(rank, main_has_data, pipeline=pipeline)
        if states:
            script.gan.load_state_dict(states[index])
        for _ in range(script.gan.epoch, len(states) + 1):
            script.train(range(3))
        assert script.gan.step == steps
        states.append(script.gan.state_dict())
        script.finish()


def ctrl_c(rank, main_has_data, folder):
    """It strikes rank 0 within an update of the generator, one site in its step, and one in its loader."""

    def interrupt(*_):
        if script.count_updates() == 5:
            os.kill(os.getpid(), signal.SIGINT)

    class Loader(list):
        def __iter__(self):
            yield from range(8 if rank == 2 else 30)
            raise KeyboardInterrupt

    def train():
        for batch, fake in script.samples(Loader(range(30))):
            if (rank, batch) == (1, 6):
                raise KeyboardInterrupt
            script.step(fake)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    script = Script(rank, main_has_data, checkpoints=folder)
    script.g_adam.register_step_post_hook(interrupt)
    try:
        train()
    except KeyboardInterrupt:
        assert script.gan.step >= 5
    script.finish()
    script = Script(rank, main_has_data, checkpoints=folder)
    assert script.gan.step >= 5
    assert rank or script.count_updates() >= 5
    script.train(range(30))
    assert script.gan.step >= 30
    script.finish()


def previews_and_moving_average(rank, main_has_data, _):
    script = Script(rank, main_has_data, lambda script: setattr(script, "mean", AveragedModel(script.g)))
    script.g_adam.register_step_post_hook(lambda *_: script.mean.update_parameters(script.g))

    def preview():
        samples = script.gan.preview(torch.ones(BATCH, 4))
        assert script.g[1].training
        return samples.tolist()

    for batch, fake in script.samples(range(6)):
        if batch in (rank, 5):
            assert len(preview()) == BATCH
        script.step(fake)
    previews = [None] * 3
    dist.all_gather_object(previews, preview())
    assert previews[0] == previews[rank]
    assert rank or script.mean.n_averaged == 6
    script.finish()


def autocast_with_a_scaler(rank, main_has_data, _):
    """Only the generator's own backward pass overflows, which no site can see."""
    script = Script(rank, main_has_data, lambda script: script.g[-1].weight.data.mul_(100))
    scaler = torch.amp.GradScaler("cpu", 2.0**12)
    for _, fake in script.samples(range(25), autocast=torch.float16):
        assert fake.dtype == torch.float16
        script.g_adam.zero_grad()
        scaler.scale(fake.float().sum()).backward()
        scaler.step(script.g_adam)
        scaler.update()
    assert not script.is_site or scaler.get_scale() < 2.0**12
    assert rank or 0 < script.count_updates() < 25
    assert torch.tensor(script.finish()).isfinite().all()


def bfloat16_with_frozen_weights(rank, main_has_data, _, device="cpu"):
    def prepare(script):
        script.g.to(device, torch.bfloat16)
        script.d.to(device, torch.bfloat16)
        script.d[0].bias.requires_grad_(False).zero_()

    script = Script(rank, main_has_data, prepare, codec="auto", pipeline="auto")
    script.train([0] * 14)
    assert not script.d[0].bias.any()
    assert rank or script.count_updates() == 14
    head = script.d[-1].weight.requires_grad_(False).clone()
    script.train([0] * 8)
    assert torch.equal(script.d[-1].weight, head)
    assert {"lag", "gossip_every", "wait_s"} <= script.gan.stats().keys()
    script.finish()


def simulated_device(rank, main_has_data, _):
    simulated_gpu.start(simulated_gpu.build())
    bfloat16_with_frozen_weights(rank, main_has_data, _, "cuda:1" if rank < 2 else "cpu")
    assert simulated_gpu.faults() == []


def gossip_reaches_the_mean(rank, main_has_data, _):
    script = Script(rank, main_has_data, codec="eden:bits=3")
    mean = 1.0 if main_has_data else 1.5
    expected = parameters_to_vector(script.d.parameters()) + mean
    for parameter in script.d.parameters():
        parameter.data.add_(rank)
    list(script.samples(range(80)))
    # Three bits miss a fifth of a change, so each of twenty rounds at least halves the distance.
    assert not script.is_site or (parameters_to_vector(script.d.parameters()) - expected).abs().max() < 1e-4
    script.finish()


def nan_at_one_site(rank, main_has_data, _):
    script = Script(rank, main_has_data)
    script.train([float("nan") if (rank, step) == (1, 3) else 0 for step in range(12)])
    assert torch.tensor(script.finish()).isfinite().all()


def graphs_follow_the_lag(rank, main_has_data, _):
    outputs = weakref.WeakSet()
    counts = [0]

    def count(module, inputs, output):
        outputs.add(output)
        counts.append(len(outputs))

    script = Script(rank, main_has_data, lambda script: script.g[-1].register_forward_hook(count))
    script.train(range(12))
    assert rank or max(counts) == LAG + 1
    for _ in script.samples(range(12)):  # without feedback, the script still holds the last samples
        pass
    assert rank or max(counts) == LAG + 2
    script.finish()


def layers_that_write_to_buffers(rank, main_has_data, _):
    """These fail under DDP with "modified by an inplace operation". Each site's last batch is shorter."""

    def prepare(script):
        nn.utils.spectral_norm(script.g[0])
        script.g[2].inplace = True
        script.d = mlp(WIDTH, 300, 1, norm=nn.BatchNorm1d)
        nn.utils.spectral_norm(script.d[0])
        script.g = nn.DataParallel(script.g)

    script = Script(rank, main_has_data, prepare, every=None)
    script.make_noise = lambda real: script.gan.randn(len(real), 4)
    for real, fake in script.samples(DataLoader(torch.randn(7 * BATCH + 2 + rank, WIDTH), BATCH)):
        descend(script.g_adam, (script.d(real).detach() - script.d(fake)).exp().mean())
        descend(script.d_adam, (script.d(fake.detach()) - script.d(real)).exp().mean())
    assert rank or script.count_updates() == 8
    assert script.gan.stats()["gossip_every"] == 160  # because of BatchNorm and sectors
    script.finish()


def accumulation(rank, main_has_data, _):
    script = Script(rank, main_has_data, codec="none")
    sums = []
    script.g_adam.register_step_pre_hook(lambda *_: sums.append(script.g[-1].bias.grad[0].item() / BATCH))
    for batches in (range(4), range(4, 9)):
        for batch, fake in script.samples(batches):
            (batch * fake).sum().backward()
            if batch % 3 == 2:
                script.g_adam.step()
                script.g_adam.zero_grad()
    assert rank or sums == pytest.approx([0 + 1 + 2, 3 + 4 + 5, 6 + 7 + 8])
    script.finish()


def mistakes(rank, main_has_data, _):
    script = Script(rank, main_has_data)
    norms = []
    script.g_adam.register_step_pre_hook(lambda *_: norms.append(clip_grad_norm_(script.g.parameters(), 1.0)))
    for _, fake in script.samples(range(2)):
        script.step(fake)
    assert len(norms) == 2 * (rank == 0)
    if rank == 1:
        with pytest.raises(RuntimeError, match="rank 0 has logged this"):
            next(script.gan.samples([torch.randn(BATCH, 5)], torch.randn_like))
    else:
        assert len(script.train(range(6))) == 6 * script.is_site
    script.finish()


def other_methods(rank, main_has_data, _):
    for options in (
        {},
        {"method": "synchronous"},
        {"method": "auto", "layout": "data-parallel"},
    ):
        script = Script(rank, True, pipeline=None, every=None, **options)
        script.train([0] * 3)
        weights = script.finish()
        script = Script(rank, True, pipeline=None, every=None, **options)
        for _ in script.gan.batches([0] * 3):
            script.step(script.g(script.make_noise(0)))
        assert script.finish() == weights


# The G-Node and rank 0's own site meet in these, so the main tests run them with and without that site.
EPOCH_HABITS = [unequal_loaders, breaks, exact_resume, ctrl_c]
OTHER_HABITS = [
    break_saves_all_updates,
    states_of_other_epochs_and_methods,
    previews_and_moving_average,
    autocast_with_a_scaler,
    bfloat16_with_frozen_weights,
    gossip_reaches_the_mean,
    nan_at_one_site,
    graphs_follow_the_lag,
    layers_that_write_to_buffers,
    accumulation,
    mistakes,
]
CASES = [
    *itertools.product(EPOCH_HABITS, [False, True]),
    *((habit, True) for habit in OTHER_HABITS),
    *(pytest.param(habit, False, marks=pytest.mark.slow) for habit in [*OTHER_HABITS, simulated_device]),
    pytest.param(simulated_device, True, marks=pytest.mark.slow),
]


@pytest.mark.processes
@pytest.mark.parametrize(("habit", "main_has_data"), CASES)
def test_a_habit_works_or_is_refused_with_a_remedy(habit, main_has_data, tmp_path):
    if habit is simulated_device:
        simulated_gpu.require()
    run_ranks(habit, 3, main_has_data, tmp_path)


@pytest.mark.processes
def test_without_a_pipeline_samples_just_calls_the_generator():
    run_ranks(other_methods, 2, True, None)


@pytest.mark.parametrize("inputs", [lambda real: real, lambda real: (real,), lambda real: {"input": real}])
def test_alone_samples_just_calls_the_generator(inputs):
    script = Script(0, True, pipeline="auto")
    plain = deepcopy(script.g)
    [(real, fake)] = script.gan.samples([torch.randn(BATCH, 4)], inputs)
    assert torch.equal(fake, plain(real))
    script.finish()


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        *(({"pipeline": lag}, "a lag of 0 to 16") for lag in (-1, 17, True, 1.0, "on")),
        ({"method": "synchronous", "every": None}, "needs the model parallel layout"),
        ({"pipeline": None, "patience_s": 2}, "leave out patience_s"),
    ],
)
def test_contradicting_options_are_refused(options, remedy):
    with pytest.raises(ValueError, match=remedy):
        Script(0, True, **options)
