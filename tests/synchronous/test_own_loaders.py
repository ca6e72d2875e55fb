"""`run.enumerate` gives each rank the batches, steps and learning rates of plain DDP, whoever is absent."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import signal
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from processes import wait_for
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from trainer_nodes import direct, run_machines

import dance
from dance.synchronous.ddp.own_reader import OwnReader

pytestmark = pytest.mark.processes
slow = pytest.mark.slow
EPOCHS, LENGTH, STRUCK_IN = 4, 10, 2
ROUNDING = 1e-5  # sums in another order round weights below 1 by 1e-7 in each step
KEPT_MODELS = []  # plain DDP can deadlock if it is freed after its group


class Repeating(DistributedSampler):
    def __iter__(self):
        return (index for index in super().__iter__() for _ in range(2))

    def __len__(self):
        return 2 * super().__len__()


class Precision:
    def __init__(self, enabled):
        self.scaler = torch.amp.GradScaler("cpu", 64.0, enabled=enabled)
        self.state_dict, self.load_state_dict = self.scaler.state_dict, self.scaler.load_state_dict


@dataclass(frozen=True)
class Script:
    sizes: tuple[int, ...] = (1, 1)
    under_ddp: bool = False
    codec: str = "none"
    dtype: torch.dtype = torch.float32
    is_stream: bool = False
    accumulation: int = 1
    uses_no_sync: bool = False
    flushes: bool = False  # steps after the loop, on what is left
    overflows: bool = False
    limit: int | None = None
    stages: tuple[tuple[int, int], ...] = ((0, EPOCHS),)
    has_plain_range: bool = False
    fate: int | None = None
    awaited_in: int = 13
    stop_at: tuple[int, int] | None = None


def train(rank, script):
    """Returns the weights, and the examples, step and learning rate of each batch."""
    if script.under_ddp:
        dist.init_process_group("gloo")
    else:
        members = dance.Members.per_machine(timeout_s=3.0 if script.fate == signal.SIGSTOP else 30.0)
        logging.basicConfig(filename=f"said{members.node}", level=logging.INFO)
    torch.manual_seed(0)
    rows = torch.randn(2 * LENGTH * dist.get_world_size(), 48).to(script.dtype)
    loader = DataLoader(range(len(rows)), 4, sampler=Repeating(rows, seed=7))
    model = DistributedDataParallel(nn.Linear(48, 48).to(script.dtype))
    KEPT_MODELS.append(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.5)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, EPOCHS * LENGTH)
    precision = Precision(script.overflows)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    run = None
    if not script.under_ddp:
        run = dance.attach(model, optimizer, members=members, codec=script.codec, look_ahead=0)
        parts["run"] = run
    start = 0
    if rank == 0 and Path("saved").exists():
        last_epoch, states = torch.load("saved")
        for name, state in states.items():
            parts[name].load_state_dict(state)
        if "run" not in states:
            start, run.step = last_epoch + 1, scheduler.last_epoch

    def update():
        precision.scaler.step(optimizer)
        precision.scaler.update()
        optimizer.zero_grad()
        scheduler.step()

    def stops(place):
        if place == script.stop_at and rank == 0:
            torch.save((place[0], {name: part.state_dict() for name, part in parts.items()}), "saved")
        return place == script.stop_at

    trace = {}
    for first, stop in script.stages:
        if run:
            run.register(scheduler=scheduler, precision=precision)
        for epoch in (run.epochs if run and not script.has_plain_range else range)(max(start, first), stop):
            loader.sampler.set_epoch(epoch)
            optimizer.param_groups[0]["weight_decay"] = 0.01 * epoch
            batches = (batch for batch in loader) if script.is_stream else loader
            for index, labels in (run.enumerate if run else enumerate)(batches, 1):
                if index == script.limit:
                    break
                step = run.step if run else scheduler.last_epoch
                trace[epoch, index] = (labels.tolist(), step, optimizer.param_groups[0]["lr"])
                is_due = index % script.accumulation == 0
                with model.no_sync() if script.uses_no_sync and not is_due else nullcontext():
                    loss = (model(rows[labels]) - rows[labels]).square().mean()
                    factor = torch.inf if script.overflows and (rank, index) == (0, 1) else 1
                    precision.scaler.scale(loss * factor).backward()
                if index % 3 == 0:
                    dist.all_reduce(loss.detach())
                if is_due:
                    update()
                if is_due and script.fate:
                    disturb(rank, run, script)
                if stops((epoch, index)):
                    return None, trace
            if script.flushes:
                update()
            dist.barrier()
            if stops((epoch, LENGTH + 1)):
                return None, trace
    return nn.utils.parameters_to_vector(model.parameters()).tolist(), trace


def disturb(rank, run, script):
    """The last node is lost. It needs one step to copy the state, and another to join."""
    node = len(script.sizes) - 1
    if (run.members.node, run.step) == (node, STRUCK_IN):
        os.kill(os.getpid(), script.fate)
    if rank == 0 and run.step == script.awaited_in:
        Path("awaited").touch()
        wait_for(lambda: "copies the state" in Path(f"said{node}").read_text())
    elif rank == 0 and run.step > script.awaited_in:
        wait_for(lambda: node in (*run.members.waiting(), *run.members.training()))


def run_in_turn(launcher, *scripts):
    launcher.is_torchrun = True
    results = []
    for script in scripts:
        sizes = script.sizes
        launcher.renew_store()
        launcher.start_machines(partial(train, script=script), range(len(sizes)), sizes)
        if script.fate:
            launcher.wait_for_file("awaited")
        if script.fate == signal.SIGKILL:
            launcher.join(*range(sum(sizes[:-1]), sum(sizes)))
            launcher.start_machines(partial(train, script=script), [len(sizes) - 1], sizes)
        elif script.fate:
            launcher.signal(signal.SIGCONT, sum(sizes) - 1)
        results.append(launcher.join(*range(sum(sizes))))
        if script.fate and script.codec == "recommended":  # the replay of a lone node's steps is exact
            assert "node 0 sends 0 bytes of tensors" in Path("said1").read_text()
    return results


def list_cases(cases):
    return [
        pytest.param(case, id=name, marks=slow if index else ())
        for index, (name, case) in enumerate(cases.items())
    ]


HABITS = {
    "a step after the loop": Script(accumulation=4, flushes=True),
    "accumulation beyond the epoch": Script(sizes=(1, 2), accumulation=4, uses_no_sync=True),
    "an overflow within an accumulation": Script(accumulation=2, overflows=True),
    "a stream that is left early": Script(is_stream=True, limit=7),
}


@pytest.mark.parametrize("script", list_cases(HABITS))
def test_an_undisturbed_run_is_that_of_ddp(script):
    expected, found = direct(run_in_turn, replace(script, under_ddp=True), script)
    for (ddp_weights, ddp_trace), (weights, trace) in zip(expected, found, strict=True):
        assert trace == ddp_trace
        assert weights == pytest.approx(ddp_weights, abs=ROUNDING)


KILLED = Script(fate=signal.SIGKILL, codec="lowrank:bits=1,wait=0.25")
STAGES = ((0, 1), (1, EPOCHS))
RETURNS = {
    "within a second stage": replace(KILLED, stages=STAGES, codec="recommended"),
    "between two stages": replace(KILLED, stages=STAGES, awaited_in=8),
    "between two epochs": replace(KILLED, awaited_in=8),
    "two ranks that accumulate": replace(KILLED, sizes=(1, 2), accumulation=3, awaited_in=5, stages=STAGES),
    "three streams in bfloat16": replace(KILLED, sizes=(1, 1, 1), is_stream=True, dtype=torch.bfloat16),
    "a wrapped scaler": replace(KILLED, overflows=True),
    "without run.epochs": replace(KILLED, has_plain_range=True),
    "paused within an epoch": replace(KILLED, fate=signal.SIGSTOP, is_stream=True, awaited_in=5),
    "paused beyond a stage": replace(KILLED, fate=signal.SIGSTOP, stages=STAGES),
}


@pytest.mark.parametrize("script", list_cases(RETURNS))
def test_a_machine_returns_to_the_batches_and_rates_of_ddp(script):
    expected, found = direct(run_in_turn, replace(script, under_ddp=True, fate=None), script)
    assert found[0][1] == expected[0][1]
    assert len(found[-1][1]) < EPOCHS * LENGTH
    for (_, ddp_trace), (weights, trace) in zip(expected, found, strict=True):
        assert trace.items() <= ddp_trace.items()
        assert (EPOCHS - 1, 1) in trace
        assert weights == found[0][0]


@slow
@pytest.mark.parametrize(
    ("under_ddp", "places"),
    [(True, [(1, LENGTH + 1)]), (False, [(1, 2), (1, 5), (1, LENGTH), (2, LENGTH + 1)])],
    ids=["of plain DDP", "within and after epochs"],
)
def test_checkpoints_at_one_machine_continue_the_run_of_ddp(under_ddp, places):
    script = Script(accumulation=2)
    stopped = [replace(script, under_ddp=under_ddp, stop_at=place) for place in places]
    expected, *parts = direct(run_in_turn, replace(script, under_ddp=True), *stopped, script)
    for rank, (ddp_weights, ddp_trace) in enumerate(expected):
        assert {place: entry for part in parts for place, entry in part[rank][1].items()} == ddp_trace
        assert parts[-1][rank][0] == pytest.approx(ddp_weights, abs=ROUNDING)


def test_a_plain_loader_loads_no_batch_that_is_passed_over():
    def make_loader(collate):
        return DataLoader(range(20), 2, True, collate_fn=collate, generator=torch.Generator().manual_seed(3))

    loaded = []
    reader = OwnReader(make_loader(loaded.append), epoch=0)
    assert [reader.seek(index) for index in (8, 9, 10)] == [True, True, False]
    assert loaded == list(make_loader(list))[8:]


def join(rank):
    members = dance.Members.per_machine(timeout_s=30.0)
    logging.basicConfig(filename=f"said{rank}")
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = dance.attach(model, optimizer, members=members)
    return run, lambda: optimizer.step(lambda: model(torch.ones(1)).backward())


def read_differently(rank, divides):
    run, learn = join(rank)
    loader = DataLoader(range(12), 2, sampler=Repeating(range(12)))
    with pytest.raises(ValueError, match=r"run\.enumerate|equally many batches"):
        [
            learn()
            for _ in run.epochs(2)
            for _ in (run.batches(loader) if divides else run.enumerate(range(3 + rank)))
        ]


@slow
@pytest.mark.parametrize("sizes", [(1, 1), (2,)], ids=str)
@pytest.mark.parametrize("divides", [False, True])
def test_all_ranks_refuse_loaders_that_do_not_fit(sizes, divides):
    direct(run_machines, read_differently, sizes, {"divides": divides})


class Doubling(DataLoader):
    def __iter__(self):
        return (2 * batch for batch in super().__iter__())


def divide_epochs(rank):
    run, learn = join(rank)
    gc.disable()
    loader = DataLoader(range(18), 2, shuffle=True, num_workers=1, persistent_workers=True)
    assert len(run.enumerate(loader)) == 9
    for _ in run.epochs(1):
        batches = run.batches(loader)
        assert len(batches) == len([learn() for _ in batches]) == 5
        assert multiprocessing.active_children() == []
        with pytest.raises(ValueError, match="once in each pass"):
            list(run.enumerate(loader))
    with pytest.raises(ValueError, match=r"as in run.epochs\(1, 3\)"):
        next(run.epochs(2))
    for _ in run.epochs(1, 2):
        with pytest.raises(ValueError, match=r"would not call Doubling\.__iter__"):
            next(run.batches(Doubling(range(18))))
        batches = run.batches(loader)
        for _ in batches:
            next(batches)
            learn()


def test_batches_have_a_length_and_end_their_workers():
    direct(run_machines, divide_epochs, (1, 1), {})


def keep_workers(rank):
    run, learn = join(rank)
    loader = DataLoader(range(6), 2, num_workers=2, persistent_workers=True, multiprocessing_context="fork")
    workers = []
    for _ in run.epochs(3):
        for _ in run.enumerate(loader):
            learn()
        workers.append({child.pid for child in multiprocessing.active_children()})
    assert len(workers[0]) == 2
    assert workers == [workers[0]] * 3


def test_the_persistent_workers_of_a_rank_start_once():
    direct(run_machines, keep_workers, (1, 1), {})
