"""The model parallel layout with ``extra_steps``: the G-Node goes on without a slow site."""

from __future__ import annotations

import os
import random
import signal
import time
from itertools import count, islice, product

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import descend, mlp
from processes import run_ranks, wait_for
from torch import nn

from dance.distributed.groups.torch_internals import get_store
from dance.distributed.members import Members
from dance.gan import attach
from dance.gan.attached.base.loaders import ContinuedLoader

pytestmark = pytest.mark.processes
EXTRA, STEPS = 3, 12


def attach_generator(g, rate=0.01, **options):
    d = nn.Linear(1, 1)
    g_sgd = torch.optim.SGD(g.parameters(), rate)
    return attach(g, d, g_sgd, torch.optim.SGD(d.parameters()), extra_steps=EXTRA, **options), g_sgd


def hold_back_feedback(rank):
    """Each site raises a weight of its own. Site 1 answers once rank 0 has used up its extra steps."""
    g = nn.Linear(2, 1, bias=False)
    nn.init.zeros_(g.weight)
    gan, g_sgd = attach_generator(g, 1.0, codec="none", main_has_data=True, weight=1 + 2 * rank)
    history = []
    g_sgd.register_step_post_hook(lambda *_: history.append(g.weight[0].tolist()))
    for batch in gan.batches(range(STEPS)):
        output = g(torch.eye(2)[rank])
        if rank == 0:
            get_store().set(f"called {gan.step}", "")
        else:
            get_store().wait([f"called {min(STEPS - 1, gan.step + EXTRA)}"])
        descend(g_sgd, -output.sum())
        history += [batch] * rank
    gan.close()
    return history, gan.step


def test_the_g_node_goes_on_without_a_slow_site_whose_data_keep_their_weight():
    (weights, main_steps), (batches, site_steps) = run_ranks(hold_back_feedback, 2)
    assert main_steps == site_steps == len(weights) == STEPS
    assert batches == list(range(len(batches)))
    assert len(batches) <= STEPS - EXTRA
    assert [main_weight for main_weight, _ in weights] == [(step + 1) / 4 for step in range(STEPS)]
    missed_steps = [step + 1 - site_weight / 0.75 for step, (_, site_weight) in enumerate(weights)]
    assert missed_steps[:EXTRA] == [1, 2, 3]
    assert 0 in missed_steps
    for step in range(1, STEPS):
        assert missed_steps[step] in (0, missed_steps[step - 1] + 1)


def count_generator_steps(rank):
    """Returns their number in each epoch, whose end no length foretells. Site 1 skips batches."""
    g = nn.Linear(2, 1)
    steps = []
    gan, g_sgd = attach_generator(g, main_has_data=True)
    g_sgd.register_step_post_hook(lambda *_: steps.append(epoch))
    for epoch, loader in enumerate([islice(count(), STEPS), count(), range(9 * STEPS)]):
        for index, _ in enumerate(gan.batches(loader)):
            output = g(torch.ones(2))
            if rank == 0:
                get_store().set(f"called {epoch} {index}", "")
            elif index == 0:
                get_store().wait([f"called {epoch} {EXTRA}"])
            descend(g_sgd, output.sum())
            if epoch > 0 and index == STEPS - 1:
                break
    gan.close()
    return [steps.count(epoch) for epoch in range(3)], gan.step


def test_a_slow_site_does_not_train_alone_after_a_stream_or_a_break():
    (generator_steps, main_step), (_, site_step) = run_ranks(count_generator_steps, 2)
    assert set(generator_steps) <= {STEPS, STEPS + 1}  # the site completes a batch that it has begun
    assert main_step == site_step <= 3 * (STEPS + 1)


@pytest.mark.parametrize(("is_rebuilt", "length"), [(False, 5), (True, 5), (False, None)])
def test_a_loader_continues_where_the_last_epoch_has_left_it(is_rebuilt, length):
    loader = list(range(5))
    continued_loader = ContinuedLoader()
    batches = []
    for num_batches in (2, 2, 99, 1, 5, 3):
        continued_loader.set_loader(loader.copy() if is_rebuilt else loader, length)
        batches += islice(continued_loader, num_batches)
    assert batches == [index % 5 for index in range(18)]


def train_with_jitter(rank, folder, main_has_data, habit, epochs):
    g = mlp(4, 8, 3, norm=nn.BatchNorm1d)
    gan, g_sgd = attach_generator(g, main_has_data=main_has_data, checkpoints=folder)
    scaler = torch.amp.GradScaler("cpu", enabled=habit == "scales and clips")
    has_data = (rank or main_has_data) and (rank, habit) != (1, "idle site")
    for epoch in range(gan.epoch, epochs):
        loader = {"stream": iter(range(6)), "break": count()}.get(habit, range(STEPS))
        for _ in gan.batches(loader if has_data else None):
            for has_grad in [False, False, True] if habit == "three calls" else [True]:
                with torch.set_grad_enabled(has_grad), torch.autocast("cpu", enabled=scaler.is_enabled()):
                    fake = g(gan.randn(4, 4))
                time.sleep(random.choice([0, 0.04, 0.1]) if rank == 3 else 0)
            g_sgd.zero_grad()
            scaler.scale(fake.float().square().mean()).backward()
            if scaler.is_enabled():
                scaler.unscale_(g_sgd)
                nn.utils.clip_grad_norm_(g.parameters(), 0.1)
            scaler.step(g_sgd)
            scaler.update()
            if habit == "break" and gan.step >= STEPS * (epoch + 1):
                break
    gan.close()
    return gan.step


def run_habits(rank, folder):
    habits = ["three calls", "scales and clips", "idle site", "stream", "break"]
    steps = {}
    for case in product([False, True], habits):
        steps[case] = [train_with_jitter(rank, folder / str(case), *case, epochs) for epochs in (2, 3)]
    return steps


@pytest.mark.slow
@pytest.mark.exhaustive
def test_all_ranks_end_and_resume_at_the_same_step(tmp_path):
    main_steps, *site_steps = run_ranks(run_habits, 4, tmp_path)
    assert site_steps == [main_steps] * 3
    for (_, habit), steps in main_steps.items():
        assert habit in ("stream", "break") or steps == [2 * STEPS, 3 * STEPS]


def train_as_member(port, node, say, hear):
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=30.0)
    g = nn.Linear(2, 1)
    gan, g_sgd = attach_generator(g, main_has_data=True, members=members)
    for epoch in range(3):
        for _ in gan.batches(range(STEPS)):
            fake = g(gan.randn(4, 2))
            if (node, epoch) == (2, 0):
                hear()
            if node == 0 and gan.step in (1, STEPS + 1):
                say(epoch)
                if epoch:
                    wait_for(members.waiting)
            descend(g_sgd, fake.mean())
    result = gan.step, gan.stats()["nodes"]
    gan.close()
    say(result)


@pytest.mark.slow
def test_a_late_site_is_killed_and_returns():
    with faults.nodes(train_as_member, 0, 1, 2) as running:
        assert running.next(0) == [0]
        running.signal(signal.SIGKILL, 2)
        assert running.next(0) == [1]
        running.start(2)
        assert running.next(0, 1, 2) == [(3 * STEPS, (0, 1, 2))] * 3
