"""A rank 0 that has become a site by its loader stays one while a site is lost and returns."""

from __future__ import annotations

import signal
from functools import partial

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import adams, d_loss, descend, mlp

from dance.distributed.members import Members
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS, EPOCHS = 5, 3


def script(options, port, node, say, hear):
    """Site 1 stops at the beginning of each epoch until the test lets it go on."""
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=faults.SILENCE_S)
    torch.manual_seed(node)
    g, d = mlp(4, 8, 3), mlp(3, 8, 1)
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, every=1, members=members, **options)
    trained = set()
    for epoch in range(EPOCHS):
        for real, fake in gan.samples(torch.rand(STEPS, 8, 3), inputs=lambda real: gan.randn(len(real), 4)):
            if node == 1 and epoch not in trained:
                say(epoch)
                while hear() == "wait for a site" and not members.waiting():
                    say("none yet")
                say("goes on")
            trained.add(epoch)
            descend(d_adam, d_loss(d(real), d(fake.detach())))
            descend(g_adam, -d(fake).mean())
    nodes = gan.stats()["nodes"]
    gan.close()
    say((sorted(trained), sorted(nodes)))


@pytest.mark.parametrize("options", [{}, {"method": "ac-gan", "pipeline": 1}], ids=["auto", "pipeline"])
def test_a_returning_site_learns_that_rank_0_is_a_site(options):
    with faults.nodes(partial(script, options), 0, 1, 2) as running:
        actions = [partial(running.signal, signal.SIGKILL, 2), partial(running.start, 2), lambda: None]
        for epoch, (action, word) in enumerate(
            zip(actions, ["go on", "wait for a site", "go on"], strict=True)
        ):
            assert running.next(1) == [epoch]
            action()
            running.tell(word, 1)
            while running.next(1) != ["goes on"]:
                running.tell(word, 1)
        main, _, returned = running.next(0, 1, 2)
    assert main == ([0, 1, 2], [0, 1, 2])
    assert returned[0][-1] == EPOCHS - 1
