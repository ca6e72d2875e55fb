"""Sites of a pipeline are killed, and return, while samples, feedback and gossip are on their way."""

import os
import signal
from functools import partial

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import BATCH, adams, d_loss, descend, mlp
from processes import wait_for

from dance.distributed.members import Members
from dance.errors import PeerError
from dance.gan import attach

pytestmark = pytest.mark.processes
STEPS, EPOCHS, LAG = 12, 4, 2


def script(main_has_data, pause_at, port, node, say, hear):
    """Site 1 pauses in the first two epochs. In the last one the discriminators only gossip."""
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(4), timeout_s=faults.SILENCE_S)
    torch.manual_seed(os.getpid())
    g, d = mlp(4, 8, 3), mlp(3, 8, 1)
    g_adam, d_adam = adams(g, d)
    options = {"members": members, "main_has_data": main_has_data, "every": 1, "codec": "none"}
    steps = []
    try:
        gan = attach(g, d, g_adam, d_adam, method="ac-gan", pipeline=LAG, **options)
        for epoch in range(gan.epoch, EPOCHS):
            for index, fake in gan.samples(
                range(STEPS) if node or main_has_data else None, lambda _: gan.randn(BATCH, 4)
            ):
                if (node, index) == (1, pause_at) and epoch < 2:
                    say("pauses")
                    if hear() == "await a site":
                        wait_for(members.waiting)
                if epoch < EPOCHS - 1:
                    descend(d_adam, d_loss(d(torch.randn(BATCH, 3)), d(fake.detach())))
                descend(g_adam, -d(fake).mean())
                steps.append((gan.step, index))
        result = {**gan.stats(), "trained": steps, "weights": d[0].weight.tolist()}
        gan.close()
    except PeerError as error:
        result = str(error)
    say(result)


@pytest.mark.parametrize(
    ("main_has_data", "pause_at"),
    [
        (False, 1),
        (True, STEPS - 1),
        pytest.param(True, 1, marks=pytest.mark.slow),
        pytest.param(False, STEPS - 2, marks=pytest.mark.slow),
    ],
)
def test_a_killed_site_is_dropped_and_returns(main_has_data, pause_at):
    with faults.nodes(partial(script, main_has_data, pause_at), 0, 1, 2, 3) as running:
        running.next(1)
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", 1)
        running.next(1)
        running.start(2)
        running.tell("await a site", 1)
        results = running.next(0, 1, 2, 3)
    for result in results:
        assert (result["nodes"], result["steps"]) == ((0, 1, 2, 3), STEPS * EPOCHS)
    _, first, returned, third = results
    everything = [(step, step % STEPS) for step in range(STEPS * EPOCHS)]
    for survivor in (first, third):
        assert survivor["trained"] == sorted(set(survivor["trained"]) & set(everything))
        # An epoch whose end has been announced is not taken up again.
        assert all(index >= STEPS - LAG - 1 for _, index in set(everything) - set(survivor["trained"]))
    assert returned["trained"][-STEPS:] == everything[-STEPS:]
    # Adam leaves them at most 12 steps of 0.01 apart, and three rounds on a ring of four a third each time.
    assert (torch.tensor(returned["weights"]) - torch.tensor(first["weights"])).abs().mean() < 0.12 / 27


@pytest.mark.slow
def test_sites_say_that_the_g_node_is_lost():
    with faults.nodes(partial(script, False, 1), 0, 1, 2, 3) as running:
        running.next(1)
        running.signal(signal.SIGKILL, 0)
        running.tell("go on", 1)
        for message in running.next(1, 2, 3):
            assert "G-Node (rank 0) was lost" in message
