"""A resumed run follows the settings that its script has changed. Plain torch gives the expected rates."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn
from torch.optim import SGD, Adam, RMSprop
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    ExponentialLR,
    LambdaLR,
    LinearLR,
    MultiStepLR,
    OneCycleLR,
    ReduceLROnPlateau,
    StepLR,
)

from dance.gan import attach
from dance.local_sgd.learning_rate import RateScale

STEPS = 3


def train(folder, epochs, make_optimizer, make_scheduler=None, *, schedules_first=False, **options):
    """Returns the hyperparameters of each step, and a generator whose bias sums the rates under SGD."""
    g = nn.Linear(1, 1)
    d = nn.Linear(1, 1)
    nn.init.zeros_(g.bias)
    g_optimizer = make_optimizer(g.parameters())
    d_optimizer = make_optimizer(d.parameters())
    scheduler = make_scheduler(d_optimizer) if schedules_first else None
    gan = attach(g, d, g_optimizer, d_optimizer, checkpoints=folder, **options)
    if make_scheduler:
        scheduler = scheduler or make_scheduler(d_optimizer)
        gan.register_for_checkpointing(scheduler=scheduler)
    groups = []
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(None if options and gan.rank == 0 else range(STEPS)):
            groups.append(dict(d_optimizer.param_groups[0], params=None))
            descend(g_optimizer, g(torch.zeros(1, 1)).sum())
            descend(d_optimizer, d(torch.zeros(1, 1)).sum())
            if isinstance(scheduler, ReduceLROnPlateau):
                scheduler.step(1.0)
            elif scheduler:
                scheduler.step()
    gan.close()
    return groups, g


def list_rates(groups):
    return [group["lr"] for group in groups]


@pytest.mark.parametrize(
    "make_optimizer",
    [partial(Adam, lr=0.5, betas=(0.0, 0.9), weight_decay=0.1), partial(Adam, amsgrad=True), RMSprop],
)
def test_a_changed_optimizer_is_used(make_optimizer, tmp_path):
    train(tmp_path, 1, Adam)
    expected = dict(make_optimizer([torch.zeros(1)]).param_groups[0], params=None)
    for epochs in (2, 3):
        assert train(tmp_path, epochs, make_optimizer)[0] == [expected] * STEPS


@pytest.mark.parametrize("schedules_first", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "rate"),
    [
        (LinearLR, LinearLR, 0.5),
        (
            partial(LambdaLR, lr_lambda=lambda step: 1 - step / 3),
            partial(LambdaLR, lr_lambda=lambda step: 1 - step / 9),
            1.0,
        ),
        (LinearLR, partial(StepLR, step_size=2), 1.0),
        (partial(CosineAnnealingLR, T_max=3), partial(CosineAnnealingLR, T_max=9), 1.0),
        (partial(MultiStepLR, milestones=[1]), partial(MultiStepLR, milestones=[1, 4]), 1.0),
        (partial(OneCycleLR, max_lr=1, total_steps=9), partial(OneCycleLR, max_lr=2, total_steps=9), 1.0),
        (partial(ReduceLROnPlateau, patience=9), partial(ReduceLROnPlateau, patience=3), 0.5),
    ],
)
def test_a_changed_schedule_continues_on_its_new_curve(old, new, rate, schedules_first, tmp_path, caplog):
    make_optimizer = partial(Adam, lr=rate)
    expected, _ = train(None, 3, make_optimizer, new)
    train(tmp_path, 1, partial(Adam, lr=1.0), old, schedules_first=schedules_first)
    second, _ = train(tmp_path, 2, make_optimizer, new, schedules_first=schedules_first)
    third, _ = train(tmp_path, 3, make_optimizer, new, schedules_first=schedules_first)
    assert list_rates(second + third) == list_rates(expected[STEPS:])
    assert caplog.text.count("new schedule") == 1


def test_the_rate_of_one_cycle_does_not_outlive_it(tmp_path):
    make_optimizer = partial(Adam, lr=1.0)
    train(tmp_path, 1, make_optimizer, partial(OneCycleLR, max_lr=1, total_steps=9))
    for epochs in (2, 3):
        groups, _ = train(tmp_path, epochs, make_optimizer, partial(LambdaLR, lr_lambda=lambda _: 0.5))
        assert list_rates(groups) == [0.5] * STEPS


def attach_adam(folder):
    g = nn.Linear(1, 1)
    d = nn.Linear(1, 1)
    optimizer = Adam(g.parameters(), 1.0)
    return attach(g, d, optimizer, Adam(d.parameters()), checkpoints=folder), optimizer


def follow_schedule(folder, epochs, make_scheduler, late_factor=1.0):
    gan, optimizer = attach_adam(folder)
    scheduler = make_scheduler(gan, optimizer)
    gan.register_for_checkpointing(scheduler=scheduler)
    optimizer.param_groups[0]["lr"] *= late_factor
    rates = []
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(STEPS)):
            rates.append(optimizer.param_groups[0]["lr"])
            scheduler.optimizer.step()
            scheduler.step()
    gan.close()
    return rates


def scale_and_schedule(gan, optimizer):
    optimizer.param_groups[0]["lr"] *= 3
    return LambdaLR(optimizer, lambda step: 0.9**step)


def schedule_wrapper(gan, optimizer):
    class Wrapper(Adam):
        __module__ = "accelerate.optimizer"

        def __init__(self):
            vars(self).update(vars(optimizer), optimizer=optimizer)

        def step(self):
            optimizer.step()

    return LambdaLR(Wrapper(), lambda step: 0.9**step)


def decay_from_step(gan, optimizer, gamma=0.5):
    return ExponentialLR(optimizer, gamma, last_epoch=gan.step - 1)


@pytest.mark.parametrize(
    ("make_scheduler", "late_factor"),
    [
        (scale_and_schedule, 1.0),
        (schedule_wrapper, 1.0),
        (decay_from_step, 3.0),
        (lambda gan, optimizer: LambdaLR(optimizer, lambda _: 0.9**gan.step), 1.0),
        (lambda gan, optimizer: OneCycleLR(optimizer, 2.0, 20, last_epoch=gan.step - 1), 1.0),
    ],
)
def test_an_unchanged_script_keeps_its_rates(make_scheduler, late_factor, tmp_path, caplog):
    rates = []
    for epochs in (1, 2, 3):
        rates += follow_schedule(tmp_path, epochs, make_scheduler, late_factor)
    assert rates == follow_schedule(None, 3, make_scheduler, late_factor)
    assert "new schedule" not in caplog.text


def test_a_changed_scheduler_with_a_last_epoch_keeps_its_decay(tmp_path):
    follow_schedule(tmp_path, 1, partial(decay_from_step, gamma=0.9))
    assert follow_schedule(tmp_path, 2, decay_from_step) == [0.5**3, 0.5**4, 0.5**5]


def test_an_interrupted_step_does_not_save_its_scaled_rate(tmp_path):
    gan, optimizer = attach_adam(tmp_path)
    scale = RateScale(9, [optimizer])
    assert scale.factor(optimizer) == 3
    with suppress(ZeroDivisionError):
        for batch in gan.batches([1, 0]):
            optimizer.step(partial(divmod, 1, batch))
    gan.close()
    gan, optimizer = attach_adam(tmp_path)
    gan.close()
    assert (gan.step, optimizer.param_groups[0]["lr"]) == (1, 1.0)


def test_saved_values_replace_the_scripts_and_a_run_without_epochs_is_named(tmp_path, caplog):
    for interval in (10, 20):
        g = nn.Linear(1, 1)
        g.register_buffer("temperature", torch.tensor(interval))
        d = nn.Linear(1, 1)
        optimizer = SGD(g.parameters())
        gan = attach(g, d, optimizer, SGD(d.parameters()), checkpoints=tmp_path)
        scaler = torch.amp.GradScaler("cpu", growth_interval=interval)
        gan.register_for_checkpointing(scaler=scaler)
        for _ in range(gan.epoch, 1):
            for _ in gan.batches([0]):
                optimizer.step()
        gan.close()
    assert (g.temperature, scaler.get_growth_interval()) == (10, 10)
    assert caplog.text.count("trained nothing") == 1


def lower_rate(rank, folder):
    for layout in ("model-parallel", "data-parallel"):
        for epochs, rate, every in ((1, 1.0, 1), (2, 0.5, 1), (3, 0.25, 3)):
            groups, g = train(
                folder / layout, epochs, partial(SGD, lr=rate), layout=layout, codec="none", every=every
            )
            assert list_rates(groups) == ([rate] * STEPS if rank else [])
        if rank == 0:
            assert g.bias.item() == pytest.approx(-1.75 * STEPS)


@pytest.mark.processes
@pytest.mark.slow
def test_a_new_rate_moves_the_weights_in_both_layouts(tmp_path):
    run_ranks(lower_rate, 3, tmp_path)
