"""Faults that users have reported of other fault-tolerant trainers, tried on local SGD and gossip.

Nothing is learned: the first processes have weights of 1, and those that were started again begin at 1000.
"""

from __future__ import annotations

import importlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from signal import SIGKILL
from typing import Any

import pytest
import torch
import torch.distributed as dist
from faults import Nodes, nodes
from processes import HANGS_S

import dance
from dance.distributed.members import Members
from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]
both = pytest.mark.parametrize("method", ["local SGD", "gossip"])

ALL = (0, 1, 2)


def _node(method: str, folder: Path, port: int, node: int, say: Callable[[Any], None], hear: Any) -> None:
    """Says the nodes and the largest weight when asked, and does what the test orders through files."""
    members = Members(dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False), node, ALL)
    noise = 0.001 * torch.rand(200_000, generator=torch.Generator().manual_seed(0))  # fills several chunks
    weights = noise + (1000.0 if (folder / f"begun-{node}").exists() else 1.0)
    trainer: Any
    if method == "gossip":
        trainer = dance.ChocoGossip({"w": weights}, dance.topology.ring(3), "int8", members=members)
        recovery = trainer._replica.recovery
    else:
        trainer = LocalSGD({"w": weights}, every=1, members=members)
        recovery = trainer._replica.recovery
    (folder / f"begun-{node}").touch()
    while True:
        trainer.step()
        time.sleep(0.05)
        if (order := folder / f"order-{node}").exists():
            order.unlink()
            say(hear()(recovery, weights, say, hear))


class Run:
    def __init__(self, running: Nodes, folder: Path) -> None:
        self.nodes, self._folder = running, folder

    def order(self, action: Callable[..., Any], node: int) -> Any:
        """Returns the first answer of ``action(recovery, weights, say, hear)``, called between two steps."""
        self.nodes.tell(action, node)
        (self._folder / f"order-{node}").touch()
        return self.nodes.next(node)[0]

    def train_together(self, *wanted: int) -> None:
        """Waits until just these nodes train, and checks that they have the model of the run."""
        deadline_s = time.monotonic() + HANGS_S
        for node in wanted:
            while (state := self.order(_state, node))[0] != wanted:
                assert time.monotonic() < deadline_s, f"node {node} trains with {state[0]}"
            assert state[1:] == pytest.approx((1.0, 1.0), abs=0.01)


@contextmanager
def _running(method: str, folder: Path) -> Iterator[Run]:
    with nodes(partial(_node, method, folder), *ALL) as running:
        run = Run(running, folder)
        run.train_together(*ALL)
        yield run


def _state(recovery: Any, weights: torch.Tensor, *_: Any) -> tuple[Any, ...]:
    return recovery.roster.nodes, weights.min().item(), weights.max().item()


@both
def test_most_nodes_return_at_once_and_take_the_model_of_the_only_survivor(
    method: str, tmp_path: Path
) -> None:
    """hivemind 169 and 415: newcomers copied each other's outdated state."""
    with _running(method, tmp_path) as run:
        run.nodes.signal(SIGKILL, 0, 1)
        run.nodes.start(0, 1)
        run.train_together(*ALL)


def _die_while_donating(*_: Any) -> None:
    transfer = importlib.import_module("dance.distributed.recovery.transfer")
    send_packed, split = transfer._send_packed, transfer._split

    def send_first_chunk(group: Any, ranks: list[int], packed: bytearray) -> None:
        assert len(packed) > transfer._CHUNK_NBYTES
        transfer._split = lambda data: split(data)[:1]
        send_packed(group, ranks, packed)
        os.kill(os.getpid(), SIGKILL)

    transfer._send_packed = send_first_chunk


def test_a_donor_dies_after_half_of_its_state(tmp_path: Path) -> None:
    """hivemind 624: a peer is lost in the middle of a transfer."""
    with _running("local SGD", tmp_path) as run:
        run.nodes.signal(SIGKILL, 2)
        run.train_together(0, 1)
        run.order(_die_while_donating, 0)
        run.nodes.start(2)
        run.train_together(1, 2)


def _fail(*_: Any) -> None:
    raise MemoryError("in the user's step")


@both
def test_an_exception_in_one_training_loop_ends_only_its_node(method: str, tmp_path: Path) -> None:
    """Flower 1244: the server went on waiting for clients that had failed."""
    with _running(method, tmp_path) as run:
        with pytest.raises(AssertionError, match="in the user's step"):
            run.order(_fail, 0)
        run.train_together(1, 2)


def _fork_a_loader(*_: Any) -> int:
    if (child := os.fork()) == 0:
        threading.Event().wait()
    return child


@both
def test_a_node_restarts_at_once_while_its_data_loader_holds_its_sockets(method: str, tmp_path: Path) -> None:
    """PyTorch 147064: a quick restart went unnoticed. Here no connection closes either."""
    with _running(method, tmp_path) as run:
        loader = run.order(_fork_a_loader, 1)
        try:
            run.nodes.signal(SIGKILL, 1)
            run.nodes.start(1)
            assert run.order(_state, 1)[0] == ALL
            run.train_together(*ALL)
        finally:
            os.kill(loader, SIGKILL)


def _wait(seconds: float, recovery: Any, *_: Any) -> None:
    recovery._wait_s = seconds


def _evaluate(recovery: Any, weights: torch.Tensor, say: Any, hear: Any) -> None:
    say(None)
    hear()


@both
def test_a_busy_node_does_not_end_the_run(method: str, tmp_path: Path) -> None:
    """Flower 775, PyTorch 111646: a node lives but is away for long, in an evaluation or a deadlock."""
    with _running(method, tmp_path) as run:
        run.order(partial(_wait, 8.0), 0)
        run.order(_evaluate, 1)
        run.nodes.signal(SIGKILL, 2)
        run.train_together(0)
        run.order(partial(_wait, HANGS_S), 0)
        run.nodes.tell(None, 1)
        run.nodes.next(1)
        run.train_together(0, 1)
