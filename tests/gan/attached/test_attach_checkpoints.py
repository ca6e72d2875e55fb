"""``attach(checkpoints=FOLDER)`` and a script's own resume, after faults of real processes."""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import sys
from contextlib import suppress
from functools import partial

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import BATCH, adams, d_loss, descend, mlp
from processes import run_ranks
from tiers import mark_released
from torch import nn
from torch.optim.lr_scheduler import LinearLR, OneCycleLR
from torch.optim.optimizer import register_optimizer_step_post_hook

from dance.distributed.members import Members
from dance.errors import DanceError, PeerError
from dance.gan import attach
from dance.gan.attached.saving import checkpoints

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS, EPOCHS, RATE = 4, 3, 0.125
LONG_EPOCH = 12
FORMS = {
    "g-node": {"layout": "model-parallel", "main_has_data": False},
    "main-site": {"layout": "model-parallel", "main_has_data": True},
    "data-parallel": {"layout": "data-parallel", "main_has_data": True},
}
every_form = pytest.mark.parametrize("form", FORMS)


def train_gan(rank, form, folder, epochs):
    torch.manual_seed(rank)
    g = mlp(4, 64, 64, norm=lambda width: nn.Sequential(nn.BatchNorm1d(width), nn.Dropout()))
    d = mlp(64, 8, 1)
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, codec="eden:bits=1", every=2, checkpoints=folder, **FORMS[form])
    torch.manual_seed(gan.rank)
    loader = range(STEPS) if rank or form != "g-node" else None
    per_step = OneCycleLR(g_adam, 0.01, total_steps=EPOCHS * len(gan.batches(loader)))
    per_epoch = LinearLR(d_adam, 0.5, 0.1, EPOCHS)
    gan.register_for_checkpointing(per_step=per_step, per_epoch=per_epoch)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(loader):
            fake = g(gan.randn(BATCH, 4))
            descend(d_adam, d_loss(d(torch.randn(BATCH, 64)), d(fake.detach())))
            descend(g_adam, -d(fake).mean())
            per_step.step()
        per_epoch.step()
    tensors = gan.state_dict()["role"]["tensors"]
    gan.close()
    return tensors


def train_whole_and_in_parts(rank, form, folder):
    train_gan(rank, form, folder, 1)
    return train_gan(rank, form, folder, EPOCHS), train_gan(rank, form, None, EPOCHS)


@every_form
def test_a_resumed_run_has_the_bits_of_one_without_checkpoints(form, tmp_path):
    for resumed, whole in run_ranks(train_whole_and_in_parts, 3, form, tmp_path):
        torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    assert sorted(os.listdir(tmp_path)) == ["gan-step-00000008", "gan-step-00000012"]


def make_counters():
    """Networks whose bias falls by `RATE` in every step, and so counts the steps that it has kept."""
    g = nn.Linear(1, 1)
    d = nn.Linear(1, 1)
    for network in (g, d):
        nn.init.zeros_(network.bias)
    # The momentum is too small to count, and gives the optimizers a state.
    return g, d, *(torch.optim.SGD(network.parameters(), RATE, momentum=1e-20) for network in (g, d))


def count_step(g, d, g_sgd, d_sgd):
    descend(g_sgd, g(torch.zeros(1, 1)).sum())
    descend(d_sgd, d(torch.zeros(1, 1)).sum())


def read_count(network):
    return round(-network.bias.item() / RATE, 3)


def script(form, folder, has_members, port, rank, say, hear):
    """Before step 6, in the second epoch, ranks with data wait for the fault that the test sends."""
    store = dist.TCPStore("127.0.0.1", port)
    os.environ["WORLD_SIZE"] = "3"
    attempt = hear()
    members = Members(store, rank, range(3), timeout_s=8.0) if has_members else None
    if members is None:
        dist.init_process_group("gloo", store=dist.PrefixStore(attempt, store), rank=rank, world_size=3)
    atexit._clear()
    try:
        result = count_steps(form, folder, members, say, hear, stops=attempt == "first")
    except (MemoryError, KeyboardInterrupt, PeerError) as error:
        sys.last_exc = error
        result = repr(error)
    atexit._run_exitfuncs()  # a forked process would skip them
    say(result)


def count_steps(form, folder, members, say, hear, *, stops):
    g, _, _, d_sgd = networks = make_counters()
    gan = attach(*networks, codec="none", every=1, members=members, checkpoints=folder, **FORMS[form])
    schedule = LinearLR(d_sgd, 1, 1)
    gan.register_for_checkpointing(schedule=schedule)
    first_step = gan.stats()["steps"]
    for _ in range(gan.epoch, EPOCHS):
        for _ in gan.batches(range(STEPS) if gan.rank or form != "g-node" else None):
            if stops and gan.stats()["steps"] == 6:
                say("waits")
                act_on(hear(), members)
            count_step(*networks)
            schedule.step()
    return first_step, gan.stats()["steps"], read_count(g) if gan.is_main else schedule.last_epoch


def act_on(word, members):
    if word == "raise":
        raise MemoryError
    while word == "await a site" and not members.waiting():
        os.sched_yield()


def cause(running, fault, sites):
    """Returns when all ranks have ended."""
    if fault == "exception at all":
        running.tell("raise", *sites)
    elif fault == "one is killed":
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", *sites[:-1])
    else:
        running.signal(signal.Signals[fault], 0, 1, 2)
    running.join()


CASES = [(fault, False) for fault in ("exception at all", "SIGINT", "SIGTERM", "SIGKILL", "one is killed")]


@every_form
@pytest.mark.parametrize(("fault", "has_members"), [*CASES, ("SIGTERM", True)])
def test_a_restart_of_all_keeps_the_steps_and_ends_on_schedule(form, fault, has_members, tmp_path):
    sites = (1, 2) if form == "g-node" else (0, 1, 2)
    with faults.nodes(partial(script, form, tmp_path, has_members), 0, 1, 2) as running:
        running.tell("first", 0, 1, 2)
        running.next(*sites)
        cause(running, fault, sites)
        running.start(0, 1, 2)
        running.tell("second", 0, 1, 2)
        results = running.next(0, 1, 2)
    first_steps, last_steps, (generator_steps, *scheduler_steps) = zip(*results, strict=True)
    assert len(set(first_steps)) == 1
    assert first_steps[0] in {"SIGKILL": [4], "one is killed": [6, 7]}.get(fault, [6])
    assert {*last_steps, *scheduler_steps} == {STEPS * EPOCHS}
    # A step reaches a G-Node without data only with the next call, and a lost site voids the current one.
    may_lose_step = form == "g-node" or fault == "one is killed"
    assert STEPS * EPOCHS - may_lose_step <= generator_steps <= STEPS * EPOCHS


@every_form
def test_a_killed_site_returns_to_the_epoch_and_the_schedule_of_the_run(form, tmp_path):
    others = (1,) if form == "g-node" else (0, 1)
    with faults.nodes(partial(script, form, tmp_path, True), 0, 1, 2) as running:
        running.tell("first", 0, 1, 2)
        running.next(*others, 2)
        running.signal(signal.SIGKILL, 2)
        running.start(2)
        running.tell("second", 2)
        running.tell("await a site", *others)
        main, _, returned = running.next(0, 1, 2)
    assert returned[0] >= 6
    assert returned[1:] == (STEPS * EPOCHS, STEPS * EPOCHS)
    assert main[2] >= STEPS * EPOCHS - 1


def resume_at_one_rank(rank):
    counts = {}
    for form, options in FORMS.items():
        g, d, *_ = networks = make_counters()
        for _ in range(5 * (rank == 2)):  # as if the script had loaded these networks and optimizers
            count_step(*networks)
        gan = attach(*networks, **options)
        counts[form] = read_count(d if rank else g)
        gan.close()
    return counts


def test_networks_that_a_script_has_resumed_replace_untrained_ones():
    assert run_ranks(resume_at_one_rank, 3) == [dict.fromkeys(FORMS, 5)] * 3


def resume_without_main(rank, form, root):
    def run():
        gan = attach(*(networks := make_counters()), checkpoints=root / str(rank), **FORMS[form])
        for _ in range(gan.epoch, 1):
            for _ in gan.batches(range(STEPS)):
                count_step(*networks)
        gan.close()
        return gan.has_data, read_count(networks[1])

    run()
    if rank == 0:
        shutil.rmtree(root / "0")
    try:
        return run()
    except ValueError as error:
        return str(error)


def test_a_rank_0_that_has_lost_its_folder_takes_the_networks_or_stops_the_run(tmp_path):
    assert run_ranks(resume_without_main, 2, "data-parallel", tmp_path / "a") == [(False, STEPS)] * 2
    for message in run_ranks(resume_without_main, 2, "main-site", tmp_path / "b"):
        assert "rank 0 has none" in message


def train_alone(folder, epochs, after_step=lambda g: None):
    """Returns the steps that were resumed."""
    g, *_ = networks = make_counters()
    gan = attach(*networks, checkpoints=folder)
    resumed_steps = read_count(g)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(STEPS)):
            count_step(*networks)
            after_step(g)
    gan.close()
    return resumed_steps


def end_oddly(rank, form, folder, ending):
    """Returns the epoch and step that were resumed, and the steps that the discriminator had kept."""
    _, d, *_ = networks = make_counters()
    gan = attach(*networks, codec="none", every=1, checkpoints=folder, **FORMS[form])
    resumed = gan.epoch, gan.stats()["steps"], read_count(d)
    try:
        for epoch in range(gan.epoch, 1 if (ending, rank) == ("early stop at rank 0", 0) else 2):
            with suppress(KeyboardInterrupt):
                for batch in gan.batches(range(STEPS)):
                    if (ending, epoch, batch) == ("caught Ctrl-C", 1, 2):
                        raise KeyboardInterrupt
                    if (ending, epoch, batch, rank) == ("exception at rank 0", 1, 2, 0):
                        raise MemoryError
                    count_step(*networks)
        d.bias.data.zero_()  # as if other weights were loaded for export
    finally:
        gan.close()
    return resumed


def end_oddly_and_resume(rank, form, folder, ending):
    with suppress(MemoryError, PeerError):
        end_oddly(rank, form, folder, ending)
    return end_oddly(rank, form, folder, "plain")


@pytest.mark.parametrize(
    ("form", "ending", "step"),
    [
        ("main-site", "exception at rank 0", 6),
        ("main-site", "early stop at rank 0", 4),
        ("main-site", "caught Ctrl-C", 6),
        ("data-parallel", "caught Ctrl-C", 6),
        ("data-parallel", "plain", 8),
    ],
)
def test_a_checkpoint_has_what_was_trained_however_the_script_ends(form, ending, step, tmp_path):
    assert run_ranks(end_oddly_and_resume, 2, form, tmp_path, ending) == [(step // STEPS, step, step)] * 2


def leave_alone(rank, form, folder, ending):
    """Rank 0 leaves its only loop in step 2, as a script does that catches its errors. Site 1 goes on."""
    g, *_ = networks = make_counters()
    gan = attach(*networks, codec="none", every=1, checkpoints=folder, **FORMS[form])
    try:
        for batch in gan.batches(range(LONG_EPOCH)):
            if (rank, batch) == (0, 2):
                break
            if (ending, batch) == ("the site fails", LONG_EPOCH - 2):
                raise MemoryError
            count_step(*networks)
        if ending == "state_dict":
            gan.state_dict()
    finally:
        with suppress(PeerError):
            gan.close()
    return read_count(g) if rank == 0 else None


def count_saved_steps(rank, form, folder):
    g, *_ = networks = make_counters()
    attach(*networks, codec="none", every=1, checkpoints=folder, **FORMS[form]).close()
    return read_count(g) if rank == 0 else None


def leave_alone_and_resume(rank, form, folder, ending):
    trained_steps = None
    with suppress(MemoryError):
        trained_steps = leave_alone(rank, form, folder, ending)
    return trained_steps, count_saved_steps(rank, form, folder)


@pytest.mark.parametrize("form", ["main-site", "data-parallel"])
@pytest.mark.parametrize("ending", mark_released(["close", "state_dict", "the site fails"], "close"))
def test_what_the_generator_learns_after_rank_0_has_left_its_loop_is_saved(form, ending, tmp_path):
    (trained_steps, saved_steps), _ = run_ranks(leave_alone_and_resume, 2, form, tmp_path, ending)
    assert trained_steps >= LONG_EPOCH / 2  # data parallel rounds average the site with the idle rank
    assert saved_steps >= trained_steps


def copy_checkpoint_after_leaving(rank, folder):
    """Returns the steps that rank 0 would have kept, had it been killed in the eighth."""
    checkpoints.INTERVAL_S = 0.0

    def copy_folder(optimizer, *_):
        *_, bias = optimizer.param_groups[0]["params"]
        if rank == 0 and round(-bias.item() / RATE) == 8:
            shutil.copytree(folder / "0", folder / "copy")

    with register_optimizer_step_post_hook(copy_folder):
        leave_alone(rank, "main-site", folder / str(rank), "close")
    return count_saved_steps(rank, "main-site", folder / ("copy" if rank == 0 else "1"))


def test_a_rank_0_that_has_left_its_loop_still_saves_at_intervals(tmp_path):
    assert run_ranks(copy_checkpoint_after_leaving, 2, tmp_path) == [7, None]


def test_an_epoch_is_saved_before_the_script_validates(tmp_path):
    gan = attach(*(networks := make_counters()), checkpoints=tmp_path)
    for _ in gan.batches(range(STEPS)):
        count_step(*networks)
    assert train_alone(tmp_path, 0) == STEPS
    with pytest.raises(ValueError, match="validation loader"):
        list(gan.batches([0]))
    gan.close()


def test_a_repeated_batch_does_not_overrun_the_schedule(tmp_path):
    for is_interrupted in (True, False):
        gan = attach(*(networks := make_counters()), checkpoints=tmp_path)
        schedule = OneCycleLR(networks[2], RATE, total_steps=STEPS)
        gan.register_for_checkpointing(schedule=schedule)
        with suppress(KeyboardInterrupt):
            for batch in gan.batches(range(STEPS)):
                count_step(*networks)
                schedule.step()
                if is_interrupted and batch == 2:
                    raise KeyboardInterrupt
        gan.close()
    assert schedule.last_epoch == STEPS


def test_a_damaged_checkpoint_is_skipped_and_the_last_one_is_not_overwritten(tmp_path):
    train_alone(tmp_path, 2)
    older, newer = sorted(tmp_path.glob("*/*.safetensors"))
    newer.write_bytes(newer.read_bytes()[:-1])
    assert train_alone(tmp_path, 0) == STEPS
    older.unlink()
    with pytest.raises(DanceError, match="damaged"):
        train_alone(tmp_path, 0)


def test_nan_and_a_failing_disk_leave_the_last_checkpoint(tmp_path, caplog):
    train_alone(tmp_path, 1)
    train_alone(tmp_path, 4, lambda g: g.bias.data.fill_(torch.nan))
    (tmp_path / "gan-step-00000008").touch()  # the folder cannot be made
    assert train_alone(tmp_path, 2) == train_alone(tmp_path, 0) == STEPS
    assert caplog.text.count("that of step 4 stays") == 2  # once for each run that could not save


def test_a_long_epoch_is_saved_at_intervals(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "INTERVAL_S", 0.0)
    saved_steps = []
    train_alone(tmp_path, 1, lambda _: saved_steps.append(train_alone(tmp_path, 0)))
    assert saved_steps == [0, 1, 2, 3]


def test_what_would_resume_wrongly_is_named(tmp_path):
    train_alone(tmp_path, 1)
    g, d = mlp(1, 2), mlp(1, 1)
    with pytest.raises(ValueError, match=r"generator.0.weight \(1, 1\).*another folder"):
        attach(g, d, *adams(g, d), checkpoints=tmp_path)
    gan = attach(*(networks := make_counters()), checkpoints=tmp_path)
    with pytest.raises(ValueError, match="got a list"):
        gan.register_for_checkpointing(schedulers=[LinearLR(networks[2])])
    gan.close()
