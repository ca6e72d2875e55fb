"""A resume continues schedulers and moving averages that were not registered. Plain torch is the oracle."""

from __future__ import annotations

import gc
import shutil
from contextlib import suppress
from copy import deepcopy
from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.optim import SGD
from torch.optim.lr_scheduler import (
    ChainedScheduler,
    CosineAnnealingLR,
    ExponentialLR,
    LambdaLR,
    LinearLR,
    MultiStepLR,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
    StepLR,
)
from torch.optim.swa_utils import AveragedModel

from dance.base.packing import pack
from dance.gan import attach
from dance.gan.attached.saving import checkpoint_files

pytestmark = [pytest.mark.medium, pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")]
STEPS, EPOCHS = 3, 5
SCHEDULERS = {
    "lambda": lambda sgd: LambdaLR(sgd, lambda count: 1 - count / 20),
    "late step": partial(StepLR, step_size=10),
    "one cycle": partial(OneCycleLR, max_lr=2.0, total_steps=STEPS * EPOCHS),
    "sequential": lambda sgd: SequentialLR(sgd, [LinearLR(sgd, 0.1), CosineAnnealingLR(sgd, 20)], [3]),
    "chained": lambda sgd: ChainedScheduler([LinearLR(sgd, 0.1, 1.0, 9), ExponentialLR(sgd, 0.9)]),
    "plateau": partial(ReduceLROnPlateau, patience=2),
}


class StopError(Exception):
    pass


def run_script(make_loader, first_epoch, sgd, scheduler, when, visit):
    """Steps ``scheduler`` at the places that ``when`` names, and calls ``visit`` where it may be stopped."""
    step = partial(scheduler.step, 1.0) if isinstance(scheduler, ReduceLROnPlateau) else scheduler.step
    for epoch in range(first_epoch, EPOCHS):
        if when == "before":
            step()
        for batch in make_loader():
            visit("batch", epoch, batch)
            sgd.step()
            if when == "batch" or (when == "some batches" and batch > 0):
                step()
            visit("stepped", epoch, batch)
        visit("loop", epoch)
        if when == "after" or (when == "late" and epoch >= 2):
            step()
        visit("epoch", epoch)


def list_plain_rates(make_scheduler, when):
    sgd = SGD([nn.Parameter(torch.zeros(1))], 1.0)
    rates = []

    def visit(place, *_):
        if place == "batch":
            rates.append(sgd.param_groups[0]["lr"])

    run_script(lambda: range(STEPS), 0, sgd, make_scheduler(sgd), when, visit)
    return rates


def list_rates(folder, make_scheduler, when, stop=None, *, is_early=False, prepare=None):
    """Returns the rates by step. A ``stop`` leaves its checkpoints in the subfolder "killed" too."""
    g, d = nn.Linear(1, 1), nn.Linear(1, 1)
    sgd = SGD(d.parameters(), 1.0)
    scheduler = make_scheduler(sgd) if is_early else None
    gan = attach(g, d, SGD(g.parameters()), sgd, checkpoints=folder)
    scheduler = scheduler or make_scheduler(sgd)
    if prepare is not None:
        scheduler = prepare(gan, scheduler) or scheduler
    rates = {}

    def visit(*point):
        if point[0] == "batch":
            rates[gan.step] = sgd.param_groups[0]["lr"]
        if point == stop:
            shutil.copytree(folder, folder.parent / "killed", dirs_exist_ok=True)
            raise StopError

    with suppress(StopError):
        try:
            run_script(
                lambda: gan.batches(range(gan.step % STEPS, STEPS)), gan.epoch, sgd, scheduler, when, visit
            )
        finally:
            gan.close()
    return rates


def assert_continues(rates, expected):
    assert min(rates) > 0
    assert list(rates.values()) == pytest.approx(expected[min(rates) :], rel=1e-12)


@pytest.mark.parametrize(
    ("name", "when", "is_early"),
    [
        ("lambda", "after", True),
        ("lambda", "before", False),
        ("one cycle", "batch", False),
        ("sequential", "after", False),
        ("sequential", "batch", True),
        ("chained", "before", True),
        ("chained", "some batches", False),
        ("plateau", "after", False),
        ("lambda", "late", False),
    ],
)
def test_a_resume_continues_a_scheduler(name, when, is_early, tmp_path):
    train = partial(list_rates, tmp_path / "run", SCHEDULERS[name], when, is_early=is_early)
    train(("epoch", 0 if when != "late" else 1))
    rates = train(("epoch", 2)) | train()
    assert_continues(rates, list_plain_rates(SCHEDULERS[name], when))


@pytest.mark.parametrize("stop", [("loop", 0), ("loop", 2), ("batch", 2, 0), ("stepped", 2, 2)])
@pytest.mark.parametrize("when", ["before", "batch", "after"])
def test_an_error_or_a_kill_at_any_point_costs_the_scheduler_no_step(stop, when, tmp_path):
    make_scheduler = partial(ExponentialLR, gamma=0.9)
    list_rates(tmp_path / "run", make_scheduler, when, stop)
    for name in ("run", "killed"):
        rates = list_rates(tmp_path / name, make_scheduler, when)
        assert_continues(rates, list_plain_rates(make_scheduler, when))


def register(gan, scheduler):
    gan.register_for_checkpointing(scheduler=scheduler)


def fast_forward(gan, scheduler):
    for _ in range(gan.epoch):
        scheduler.step()


def register_and_fast_forward(gan, scheduler):
    register(gan, scheduler)
    fast_forward(gan, scheduler)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (register, register),
        (register, None),
        (None, register),
        (fast_forward, fast_forward),
        (register_and_fast_forward, register_and_fast_forward),
    ],
)
def test_a_script_that_resumes_its_scheduler_itself_is_not_stepped_twice(first, second, tmp_path):
    train = partial(list_rates, tmp_path / "run", SCHEDULERS["sequential"], "after")
    train(("epoch", 1), prepare=first)
    assert_continues(train(prepare=second), list_plain_rates(SCHEDULERS["sequential"], "after"))


def decay_late(sgd, first_epoch=0):
    return LambdaLR(sgd, lambda count: min(1, 1.2 - (count + first_epoch) / 10))


def decay_linearly(sgd, first_epoch=0):
    return LinearLR(sgd, 1, 0, EPOCHS - first_epoch)


def decay_once(sgd, first_epoch=0):
    return MultiStepLR(sgd, [4 - first_epoch])


@pytest.mark.parametrize("make_scheduler", [decay_late, decay_linearly, decay_once])
def test_a_script_may_build_only_the_rest_of_its_schedule(make_scheduler, tmp_path):
    def build_rest(gan, scheduler):
        return make_scheduler(scheduler.optimizer, gan.epoch)

    def hold(sgd):
        return mock.Mock(optimizer=sgd)

    train = partial(list_rates, tmp_path / "run", hold, "after", prepare=build_rest)
    train(("epoch", 0))
    assert_continues(train(("epoch", 2)) | train(), list_plain_rates(make_scheduler, "after"))


def pack_as_in_0_13(fields, name):
    """That release saved neither an unregistered scheduler, nor that there was one."""
    del fields["paces"], fields["has_all_schedulers"]
    fields["script"].update(objects={}, scheduled_groups={})
    return pack({**fields, "objects": {}, "schedule_units": {}}, name)


@pytest.mark.parametrize(
    ("name", "when", "prepare"),
    [
        ("lambda", "after", None),
        ("lambda", "before", None),
        ("lambda", "after", register),
        ("one cycle", "batch", None),
        ("late step", "batch", None),
        ("sequential", "after", fast_forward),
        ("chained", "some batches", None),
    ],
)
def test_a_checkpoint_without_schedulers_continues_them(name, when, prepare, tmp_path):
    make_scheduler = SCHEDULERS[name]
    train = partial(list_rates, tmp_path / "run", make_scheduler, when)
    with mock.patch.object(checkpoint_files, "pack", pack_as_in_0_13):
        train(("epoch", 1))
    rates = train(("epoch", 3), prepare=prepare) | train(prepare=prepare)
    assert_continues(rates, list_plain_rates(make_scheduler, when))


def attach_sgd(folder):
    torch.manual_seed(0)
    g, d = nn.Linear(1, 1), nn.Linear(1, 1)
    sgd = SGD(g.parameters(), 1.0)
    return partial(attach, g, d, sgd, SGD(d.parameters()), checkpoints=folder), g, sgd


def renew_in_every_epoch(folder, epochs):
    start, _, sgd = attach_sgd(folder)
    gan = start()
    rates = []
    for _ in range(gan.epoch, epochs):
        scheduler = LambdaLR(sgd, lambda count: 1 / (1 + count))
        for _ in gan.batches(range(STEPS)):
            rates.append(sgd.param_groups[0]["lr"])
            sgd.step()
            scheduler.step()
    gan.close()
    return rates


def test_a_scheduler_that_is_made_for_each_epoch_starts_anew(tmp_path):
    renew_in_every_epoch(tmp_path, 2)
    assert renew_in_every_epoch(tmp_path, 3) == renew_in_every_epoch(tmp_path, 4) == [1, 1 / 2, 1 / 3]


def test_a_frozen_scheduler_is_found(tmp_path):
    train = partial(
        list_rates, tmp_path / "run", SCHEDULERS["lambda"], "after", prepare=lambda *_: gc.freeze()
    )
    try:
        train(("epoch", 1))
        assert_continues(train(), list_plain_rates(SCHEDULERS["lambda"], "after"))
    finally:
        gc.unfreeze()


@pytest.mark.parametrize("make", [lambda _, sgd: StepLR(sgd, 2), lambda g, _: deepcopy(g)])
def test_objects_that_cannot_be_told_apart_are_refused_until_they_are_named(make, tmp_path):
    for is_named in (False, True):
        start, g, sgd = attach_sgd(tmp_path)
        gan = start()
        objects = {"first": make(g, sgd), "second": make(g, sgd)}
        if is_named:
            gan.register_for_checkpointing(**objects)
            assert list(gan.batches([])) == []
        else:
            with pytest.raises(ValueError, match=r"tell apart.*register_for_checkpointing"):
                list(gan.batches([]))
        gan.close()


def average_weights(folder, epochs, kind, is_early):
    start, g, sgd = attach_sgd(folder)
    average = kind(g) if is_early else None
    gan = start()
    average = average or kind(g)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(STEPS)):
            g.bias.grad = torch.ones(1)
            sgd.step()
            if kind is AveragedModel:
                average.update_parameters(g)
            else:
                average.bias.data.lerp_(g.bias.data, 0.1)
    gan.close()
    return [tensor.tolist() for tensor in average.state_dict().values()]


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("kind", [deepcopy, AveragedModel])
def test_a_resume_continues_a_moving_average(kind, is_early, tmp_path):
    expected = average_weights(None, 2, kind, is_early)
    average_weights(tmp_path, 1, kind, is_early)
    assert average_weights(tmp_path, 2, kind, is_early) == expected
    assert average_weights(tmp_path, 2, kind, is_early) == expected  # with no epoch left
