"""With members, local SGD and gossip have one step and one model, whatever is loaded or lost."""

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
from processes import wait_for
from torch import nn

import dance
from dance.distributed.groups.torch_internals import get_timeout
from dance.distributed.members import Members
from dance.local_sgd import LocalSGD
from dance.local_sgd.message import Message

pytestmark = [pytest.mark.processes, pytest.mark.slow]
Say = Callable[[Any], None]
Hear = Callable[[], Any]


def make_node(port: int, node: int, world: int = 2) -> tuple[nn.Linear, Members]:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model, Members(dist.TCPStore("127.0.0.1", port), node, range(world), timeout_s=30.0)


def make_method(name: str, model: nn.Module, members: Members) -> Any:
    if name == "gossip":
        return dance.ChocoGossip(model, dance.topology.ring(2), "none", members=members)
    return LocalSGD(model, every=1, codec="none", members=members)


def load(path: Path, model: nn.Module, method: Any) -> None:
    model_state, method_state = torch.load(path, weights_only=False)
    method.load_state_dict(method_state)
    model.load_state_dict(model_state)


def restart(name: str, folder: Path, port: int, node: int, say: Say, hear: Hear) -> None:
    """Each step adds 1. Node 0 saves after two steps, and node 1 after six."""
    model, members = make_node(port, node)
    method = make_method(name, model, members)
    path = folder / str(node)
    if path.exists():
        load(path, model, method)
        while method.round < 10:
            method.step()
    while method.round < 6:
        model.weight.data += 1.0
        method.step()
        if method.round == (2, 6)[node]:
            torch.save((model.state_dict(), method.state_dict()), path)
    say(model.weight.item())
    hear()


@pytest.mark.parametrize("name", ["local SGD", "gossip"])
def test_an_older_checkpoint_of_the_script_does_not_dilute_a_newer_one(name: str, tmp_path: Path) -> None:
    for _ in range(2):
        with nodes(partial(restart, name, tmp_path), 0, 1) as run:
            assert run.next(0, 1) == [6.0, 6.0]


def resume_gossip(folder: Path, port: int, node: int, say: Say, hear: Hear) -> None:
    _, members = make_node(port, node)
    model = nn.Linear(8, 8)
    gossip = dance.ChocoGossip(model, dance.topology.ring(2), "sign", members=members)
    path = folder / str(node)
    if path.exists():
        load(path, model, gossip)
    while gossip.round < 6:
        torch.manual_seed(2 * gossip.round + node)
        model.weight.data += torch.randn(8, 8)
        gossip.step()
        if gossip.round == 3:
            torch.save((model.state_dict(), gossip.state_dict()), path)
    say(model.weight.tolist())
    hear()


def test_gossip_resumes_bit_exactly_if_all_members_load_the_same_round(tmp_path: Path) -> None:
    weights = []
    for _ in range(2):
        with nodes(partial(resume_gossip, tmp_path), 0, 1) as run:
            weights.append(run.next(0, 1))
    assert weights[0] == weights[1]


def save_at_one_node(name: str, folder: Path, port: int, node: int, say: Say, hear: Hear) -> None:
    model, members = make_node(port, node)
    method = make_method(name, model, members)
    checkpoints = dance.elastic.Checkpoints(folder, model=model, method=method)
    checkpoints.resume()
    say(model.weight.item())
    model.weight.data += 1.0
    method.step()
    if node == 1:
        checkpoints.save(method.round)
    say("saved")
    hear()


@pytest.mark.parametrize("name", ["local SGD", "gossip"])
def test_a_node_without_a_checkpoint_has_the_model_when_resume_returns(name: str, tmp_path: Path) -> None:
    for weight in (0.0, 1.0):
        with nodes(partial(save_at_one_node, name, tmp_path), 0, 1) as run:
            assert run.next(0, 1) == [weight, weight]
            assert run.next(0, 1) == ["saved", "saved"]


def come_back(name: str, folder: Path, port: int, node: int, say: Say, hear: Hear) -> None:
    """Node 1 saves after two steps, and returns when node 0 has a weight of 8."""
    model, members = make_node(port, node)
    method = make_method(name, model, members)
    first_group = dist.group.WORLD
    checkpoints = dance.elastic.Checkpoints(folder, model=model, method=method)
    if checkpoints.resume():
        say((dist.group.WORLD is first_group, model.weight.item()))
    else:
        for step in range(8):
            if (node, step) == (1, 2):
                checkpoints.save(step)
                say("saved")
                hear()
            model.weight.data += 1.0
            method.step()
        say("waits")
        wait_for(members.waiting)
    while method.round < 20:
        method.step()
    say((model.weight.item(), getattr(method, "steps", method.round)))
    hear()


@pytest.mark.parametrize("name", ["local SGD", "gossip"])
def test_a_returning_node_resumes_at_the_step_of_the_run_in_one_group(name: str, tmp_path: Path) -> None:
    with nodes(partial(come_back, name, tmp_path), 0, 1) as run:
        assert run.next(1) == ["saved"]
        run.signal(SIGKILL, 1)
        assert run.next(0) == ["waits"]
        run.start(1)
        assert run.next(1) == [(True, 8.0)]
        assert run.next(0, 1) == [(8.0, 20)] * 2


def lose_last_message(ending: str, port: int, node: int, say: Say, hear: Hear) -> None:
    """The last message reaches only node 0, because node 2 dies."""
    model, members = make_node(port, node, world=3)
    local = LocalSGD(model, every=1, codec="none", members=members)
    wait = Message.wait

    def wait_and_fail(message: Message) -> None:
        Message.wait = wait
        wait(message)
        say("arrived")
        hear()
        if node == 2:
            os.kill(os.getpid(), SIGKILL)
        if node == 1:
            raise RuntimeError("Connection closed by peer")

    Message.wait = wait_and_fail
    model.weight.data += (3.0, 6.0, 27.0)[node]
    if ending == "sync":
        local.sync()
        members.close()
    else:
        local.step()
        local.close()
    say(model.weight.item())


@pytest.mark.parametrize("ending", ["sync", "close"])
def test_a_fault_in_the_last_message_leaves_one_model(ending: str) -> None:
    with nodes(partial(lose_last_message, ending), 0, 1, 2) as run:
        run.next(0, 1, 2)
        run.tell(None, 0, 1, 2)
        assert run.next(0, 1) == [12.0, 12.0]


def miss_steps(by_hand: bool, port: int, node: int, say: Say, hear: Hear) -> None:
    """Node 1 is left out from step 5 to step 25."""
    model, members = make_node(port, node)
    local = LocalSGD(model, every=2, delay=1, extra_steps=2, members=members)
    count = 0
    while (count if by_hand else local.steps) < 40:
        model.weight.data += 1.0
        local.step()
        if local.is_late:
            continue
        count += 1
        if (node, count) == (1, 5):
            say("pauses")
            hear()
        if (node, count) == (0, 5):
            hear()
            members.expel({1: "it pauses"})
            local._replica._meet()
        if (node, count) == (0, 25):
            say("waits")
            wait_for(members.waiting)
    steps = local.steps
    local.sync()
    assert get_timeout(dist.group.WORLD) == dist.default_pg_timeout
    say((steps, count))
    hear()


@pytest.mark.parametrize("by_hand", [True, False])
def test_loops_end_at_the_same_step_after_an_outage(by_hand: bool) -> None:
    with nodes(partial(miss_steps, by_hand), 0, 1) as run:
        assert run.next(1) == ["pauses"]
        run.tell(None, 0)
        assert run.next(0) == ["waits"]
        run.tell(None, 1)
        assert run.next(0) == [(40, 40)]
        [(steps, count)] = run.next(1)
        assert steps == 40
        assert count in ((40,) if by_hand else (21, 22))  # it may take step 6 before it notices


def block_in_a_collective(has_members: bool, port: int, node: int, say: Say, hear: Hear) -> None:
    """Node 0 ends its loop first, as if it had counted extra steps."""
    members = None
    if has_members:
        _, members = make_node(port, node)
    else:
        dist.init_process_group("gloo", store=dist.TCPStore("127.0.0.1", port), rank=node, world_size=2)
    local = LocalSGD(nn.Linear(4, 4), every=2, delay=1, extra_steps=2, members=members)
    try:
        for _ in range((2, 20)[node]):
            local.step()
        work = dist.barrier(async_op=has_members)
        work.wait()
    except (RuntimeError, ValueError) as error:
        say(str(error))


@pytest.mark.parametrize("has_members", [False, True])
def test_a_collective_without_a_partner_ends_all_ranks_and_names_the_cause(has_members: bool) -> None:
    with nodes(partial(block_in_a_collective, has_members), 0, 1) as run:
        _, error = run.next(0, 1)
        assert "is_late" in error
        assert "rank 0 waits in a collective" in error
        run.join()
