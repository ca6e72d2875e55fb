"""Sites of `attach` are killed and return, with real processes and heartbeats."""

from __future__ import annotations

import io
import logging
import os
import signal
from functools import partial

import faults
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import BATCH, adams, d_loss, descend, mlp
from processes import wait_for

from dance.distributed.members import Members
from dance.errors import PeerError
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS, EPOCHS = 6, 5


def script(layout, uses_sectors, port, node, say, hear, ends_early=None, gpu_nodes=()):
    """Each site stops in the middle of every epoch until the test lets it go on."""
    os.environ["WORLD_SIZE"] = "4"
    log = io.StringIO()
    logging.getLogger("dance.gan").addHandler(logging.StreamHandler(log))
    if node in gpu_nodes:
        simulated_gpu.start(simulated_gpu.build())
        torch.set_default_device("cuda:1")
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(4), timeout_s=30.0)
    torch.manual_seed(node + os.getpid())
    is_blended = uses_sectors and layout == "model-parallel"
    g = mlp(4, 8, 3)
    d = mlp(3, 8, 1, norm=torch.nn.BatchNorm1d if is_blended else torch.nn.Identity)
    g_adam, d_adam = adams(g, d)
    every = None if is_blended else 2
    try:
        gan = attach(g, d, g_adam, d_adam, layout=layout, every=every, members=members)
        trained = []
        for epoch in range(1 if ends_early and ends_early.exists() else EPOCHS):
            for step in gan.batches(range(STEPS) if node else None):
                fake = g(torch.randn(BATCH, 4))
                if uses_sectors:  # each site keeps its third of the line, whoever is lost
                    thirds = 3 * torch.special.ndtr(gan.randn(BATCH, 1, dtype=torch.float64))
                    assert node - 1.001 < thirds.min() < thirds.max() < node + 0.001
                if step == 2 and node == 1:
                    say(epoch)
                    while hear() == "wait for a site" and not members.waiting():
                        say("none yet")
                    say("goes on")
                descend(d_adam, d_loss(d(torch.randn(BATCH, 3)), d(fake.detach())))
                descend(g_adam, -d(fake).mean())
                trained.append(epoch)
        weights = torch.cat([each.detach().flatten() for each in (d if node else g).parameters()])
        result = {**gan.stats(), "trained": trained, "weights": weights.tolist(), "log": log.getvalue()}
        gan.close()
        assert node not in gpu_nodes or simulated_gpu.faults() == []
    except PeerError as error:
        result = str(error)
    say(result)


def go_on(running, epoch, action=lambda: None, word="go on"):
    assert running.next(1) == [epoch]
    action()
    running.tell(word, 1)
    while running.next(1) != ["goes on"]:
        running.tell(word, 1)


@pytest.mark.parametrize("layout", ["model-parallel", "data-parallel"])
@pytest.mark.parametrize(("uses_sectors", "gpu_nodes"), [(False, ()), (True, ()), (False, (0, 2, 3))])
def test_a_killed_site_is_dropped_and_returns_in_the_epoch_of_the_others(layout, uses_sectors, gpu_nodes):
    if gpu_nodes:
        simulated_gpu.require()
    with faults.nodes(partial(script, layout, uses_sectors, gpu_nodes=gpu_nodes), 0, 1, 2, 3) as running:
        go_on(running, 0, lambda: running.signal(signal.SIGKILL, 2))
        go_on(running, 1)
        go_on(running, 2, lambda: running.start(2), "wait for a site")
        go_on(running, 3)
        go_on(running, 4)
        main, first, returned, third = running.next(0, 1, 2, 3)
    for each in (main, first, returned, third):
        assert each["nodes"] == (0, 1, 2, 3)
        assert each["steps"] == STEPS * EPOCHS
    assert first["trained"] == third["trained"] == [epoch for epoch in range(EPOCHS) for _ in range(STEPS)]
    assert returned["trained"][-2 * STEPS :] == [3] * STEPS + [4] * STEPS
    assert min(returned["trained"]) >= 2
    # Its own random weights would differ by 0.3; Adam's steps of 0.01 leave the sites a few steps apart.
    steps_apart = 10 if uses_sectors else 4
    apart = torch.tensor(returned["weights"]) - torch.tensor(first["weights"])
    assert apart.abs().mean() < (0.01 * steps_apart if layout == "model-parallel" else 1e-9)


def test_a_returning_site_that_skips_all_its_epochs_holds_nobody_up(tmp_path):
    flag = tmp_path / "ends early"
    with faults.nodes(partial(script, "model-parallel", False, ends_early=flag), 0, 1, 2, 3) as running:
        go_on(running, 0, lambda: running.signal(signal.SIGKILL, 2))
        go_on(running, 1, flag.touch)
        go_on(running, 2, lambda: running.start(2), "wait for a site")
        go_on(running, 3)
        go_on(running, 4)
        main, _, returned, _ = running.next(0, 1, 2, 3)
    assert returned["trained"] == []
    assert "loop over range(gan.epoch, epochs)" in returned["log"]
    assert (main["steps"], main["nodes"]) == (STEPS * EPOCHS, (0, 1, 3))


def test_sites_say_that_the_g_node_is_lost():
    with faults.nodes(partial(script, "model-parallel", False), 0, 1, 2, 3) as running:
        go_on(running, 0, lambda: running.signal(signal.SIGKILL, 0))
        for message in running.next(1, 2, 3):
            assert "G-Node (rank 0) was lost" in message


def measure_epoch(port, rank, say, hear):
    """Site 2 dies before it has told the length of its loader, and is back before the others ask."""
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(3), timeout_s=faults.SILENCE_S)
    networks = mlp(2, 2), mlp(2, 1)
    gan = attach(*networks, *adams(*networks), members=members)
    say("has attached")
    if rank == 2:
        hear()
    wait_for(members.waiting)
    say(len(gan.batches(range(3 + rank))))
    hear()


def test_the_length_of_an_epoch_awaits_no_site_that_waits_to_be_admitted():
    with faults.nodes(measure_epoch, 0, 1, 2) as running:
        running.next(0, 1, 2)
        running.signal(signal.SIGKILL, 2)
        running.start(2)
        assert running.next(0, 1) == [4, 4]
