"""A killed site returns to the learning rates of the run, in every method, and registers no scheduler."""

from __future__ import annotations

import os
import signal
import time
from functools import partial

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import descend
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR

from dance.distributed.members import Members
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS, KILLED_AT, RETURNS_AT = 3, 4, 10
METHODS = {
    "auto": {"main_has_data": True},
    "pipeline": {"method": "ac-gan", "pipeline": 1, "main_has_data": True},
    "local-sgd": {"layout": "data-parallel", "every": 1},
    "synchronous": {"method": "synchronous"},
}


def script(method, folder, port, rank, say, hear):
    """Says the rates of both optimizers by step. One falls in every step, and one in every epoch."""
    os.environ["WORLD_SIZE"] = "2"
    store = dist.TCPStore("127.0.0.1", port)
    members = Members(store, rank, range(2), timeout_s=faults.SILENCE_S)
    is_first = hear()
    g, d = nn.Linear(2, 2), nn.Linear(2, 1)
    optimizers = g_sgd, d_sgd = [torch.optim.SGD(net.parameters(), 0.01) for net in (g, d)]
    per_epoch = ExponentialLR(g_sgd, 0.98)
    gan = attach(g, d, g_sgd, d_sgd, members=members, checkpoints=folder, codec="none", **METHODS[method])
    per_step = ExponentialLR(d_sgd, 0.99)
    rates = {}
    while not store.check(["last epoch"]) or gan.epoch <= int(store.get("last epoch")):
        for real, fake in gan.samples(torch.ones(STEPS, 4, 2), lambda real: torch.randn(4, 2)):
            if rank == 1 and is_first and gan.step == KILLED_AT:
                say("waits")
                hear()
            if rank == 1 and not is_first and not rates:
                store.set("last epoch", str(gan.epoch + 3))
            if rank == 0 and gan.step == RETURNS_AT:
                say("waits")
            if rank == 0 and gan.step >= RETURNS_AT:
                time.sleep(0.05)  # a synchronous site copies the state while the others train
            rates[gan.step] = [optimizer.param_groups[0]["lr"] for optimizer in optimizers]
            descend(d_sgd, (d(real) - d(fake.detach())).mean())
            descend(g_sgd, d(fake).mean())
            per_step.step()
        per_epoch.step()
    gan.close()
    say(rates)


@pytest.mark.parametrize("has_folder", [True, False])
@pytest.mark.parametrize("method", METHODS)
def test_a_killed_site_returns_to_the_schedules_of_the_run(method, has_folder, tmp_path):
    with faults.nodes(partial(script, method, tmp_path if has_folder else None), 0, 1) as running:
        running.tell(True, 0, 1)
        running.next(1)
        running.signal(signal.SIGKILL, 1)
        running.next(0)
        running.start(1)
        running.tell(False, 1)
        for rates in running.next(0, 1):
            assert max(rates) > RETURNS_AT + STEPS
            for step, pair in rates.items():
                assert pair == pytest.approx(
                    [0.01 * 0.98 ** (step // STEPS), 0.01 * 0.99**step], abs=0, rel=1e-9
                ), step
