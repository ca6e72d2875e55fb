"""A run whose last node has saved and closed resumes, although another node is gone for good."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from signal import SIGKILL
from typing import Any

import pytest
import torch
import torch.distributed as dist
from faults import nodes
from torch import nn

import dance
from dance.distributed.members import Members, proposal
from dance.gan import attach
from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def train_model(name: str, members: Members, folder: Path, rounds: int, pause: Callable[[], None]) -> int:
    model = nn.Linear(1, 1)
    if name == "gossip":
        method: Any = dance.ChocoGossip(model, dance.topology.ring(2), "none", members=members)
    else:
        method = LocalSGD(model, every=1, codec="none", members=members)
    checkpoints = dance.elastic.Checkpoints(folder, model=model, method=method)
    first_round = checkpoints.resume()
    while method.round < rounds:
        method.step()
        checkpoints.save(method.round)
        pause()
    members.close()
    return first_round


def train_gan(layout: str, members: Members, folder: Path, rounds: int, pause: Callable[[], None]) -> int:
    os.environ["WORLD_SIZE"] = "2"
    networks = [nn.Linear(1, 1), nn.Linear(1, 1)]
    optimizers = [torch.optim.SGD(network.parameters(), 0.1) for network in networks]
    gan = attach(
        *networks, *optimizers, layout=layout, main_has_data=True, members=members, checkpoints=folder
    )
    first_epoch = gan.epoch
    for _ in range(first_epoch, rounds):
        for _ in gan.batches(range(1)):
            networks[1](networks[0](torch.ones(2, 1))).sum().backward()
            for optimizer in optimizers:
                optimizer.step()
        pause()
    gan.close()
    return first_epoch


def run_node(name: str, folder: Path, port: int, node: int, say: Any, hear: Any) -> None:
    """Trains as many rounds as the test says. Node 1 waits after its first, to be killed."""
    proposal._RESTART_TIMEOUTS = 0.1
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(2), timeout_s=5.0)

    def pause() -> None:
        if node == 1:
            say("pauses")
            hear()

    train = train_gan if "parallel" in name else train_model
    say(train(name, members, folder, hear(), pause))


@pytest.mark.parametrize("name", ["local SGD", "gossip", "data-parallel", "model-parallel"])
def test_a_stopped_run_resumes_without_a_lost_node(name: str, tmp_path: Path) -> None:
    with nodes(partial(run_node, name, tmp_path), 0, 1) as run:
        run.tell(4, 0, 1)
        assert run.next(1) == ["pauses"]
        run.signal(SIGKILL, 1)
        assert run.next(0) == [0]
        run.signal(SIGKILL, 0)
        run.start(0)
        run.tell(6, 0)
        assert run.next(0) == [4]
