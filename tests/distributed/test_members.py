"""Members of a run: real processes that are killed, frozen and started again."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from signal import SIGCONT, SIGKILL, SIGSTOP
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from faults import SILENCE_S, nodes
from ports import reserved_port

from dance.distributed.members import Members, host
from dance.distributed.members.connection import Meeting, listens
from dance.errors import PeerError

pytestmark = pytest.mark.processes

ALL = (0, 1, 2, 3)


def _adds_up(
    port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any], timeout_s: float = SILENCE_S
) -> None:
    """Adds up the nodes' numbers until an operation fails; says who is there and why it failed."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    members = Members(store, node, ALL, timeout_s=timeout_s)
    reason = ""
    while True:
        group = members.regroup()
        members.joins = False
        total = torch.tensor([float(node)])
        dist.all_reduce(total, group=group.process_group)
        assert dist.get_rank(group.process_group) == group.nodes.index(node)
        say((group.nodes, group.joined, total.item(), reason))
        try:
            while not members.waiting():
                dist.all_reduce(torch.zeros(1000), group=group.process_group)
                time.sleep(0.01)
        except RuntimeError as error:
            explained = members.explain(error)
            assert isinstance(explained, PeerError)
            reason = str(explained)


def test_killed_nodes_are_named_and_return() -> None:
    with nodes(_adds_up, *ALL) as run:
        assert run.next(*ALL) == [(ALL, (), 6.0, "")] * 4
        run.signal(SIGKILL, 2)
        assert run.next(0, 1, 3) == [((0, 1, 3), (), 4.0, "node 2 is lost: its process has ended")] * 3
        run.start(2)
        assert [answer[:3] for answer in run.next(*ALL)] == [(ALL, (2,), 6.0)] * 4
        run.signal(SIGKILL, 0, 3)  # at once
        assert [answer[:3] for answer in run.next(1, 2)] == [((1, 2), (), 3.0)] * 2


@pytest.mark.slow
def test_a_frozen_node_is_left_out_and_returns() -> None:
    with nodes(partial(_adds_up, timeout_s=5.0), *ALL) as run:
        run.next(*ALL)
        run.signal(SIGSTOP, 1)
        for answer in run.next(0, 2, 3):
            assert answer[:3] == ((0, 2, 3), (), 5.0)
            assert answer[3].startswith("node 1 is lost: no heartbeat for ")
        run.signal(SIGCONT, 1)
        assert [answer[:3] for answer in run.next(*ALL)] == [(ALL, (1,), 6.0)] * 4


def _alone(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Regroups with each set of options that it hears; says the group's nodes, or why there is none."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    members = Members(store, node, [node])
    while True:
        options = hear()
        try:
            say(members.regroup(**options).nodes)
        except PeerError as error:
            say(str(error))


@pytest.mark.slow
def test_regroup_waits_for_min_nodes() -> None:
    with nodes(_alone, 0) as run:
        run.tell({"min_nodes": 1}, 0)
        assert run.next(0) == [(0,)]
        run.tell({"min_nodes": 2, "timeout_s": 2.0}, 0)
        assert run.next(0)[0].endswith("only nodes [0] are left, and at least 2 must be")


def _from_env(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    os.environ |= {"RANK": str(node), "WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": hear()}
    members = Members.from_env()
    say(members.regroup().nodes)
    if node == 0:
        hear()
    try:
        dist.barrier()  # over the default group
    except RuntimeError as error:
        say(str(members.explain(error)))
        say(members.regroup().nodes)
        dist.barrier()
    members.close()
    say("left")


@pytest.mark.slow
def test_the_store_outlives_the_node_that_started_it() -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    with nodes(_from_env, 0, 1, 2) as run:
        run.tell(port, 0, 1, 2)
        assert run.next(0, 1, 2) == [(0, 1, 2)] * 3
        run.signal(SIGKILL, 0)
        assert run.next(1, 2) == ["node 0 is lost: its process has ended"] * 2
        assert run.next(1, 2) == [(1, 2)] * 2
        assert run.next(1, 2) == ["left"] * 2  # then the store ends, too


def test_the_store_outlives_a_node_that_is_killed_before_its_first_heartbeat(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        if not slept:  # a node takes a process number, and writes nothing more
            client = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
            Meeting(client, 60.0).connect().add("starts", 1)
        slept.append(seconds)

    monkeypatch.setattr(host, "time", SimpleNamespace(sleep=sleep))
    with reserved_port() as port:
        host.serve("127.0.0.1", port)
    assert sum(slept) >= host._IDLE_S


def _second_copy(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Process 2 takes itself for node 1, too."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    try:
        members = Members(store, min(node, 1), (0, 1), timeout_s=10.0)
    except ValueError as error:
        say(str(error))
        return
    group = members.regroup()
    say(group.nodes)
    hear()
    dist.barrier(group.process_group)
    say((members.lost(), members.waiting()))
    hear()


def test_a_second_copy_of_a_node_is_refused_and_disturbs_nobody() -> None:
    with nodes(_second_copy, 0, 1) as run:
        assert run.next(0, 1) == [(0, 1)] * 2
        run.start(2)
        assert "node 1 is running already" in run.next(2)[0]
        run.tell(None, 0, 1)
        assert run.next(0, 1) == [({}, ())] * 2


def _hosts_or_comes_twice(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Node 0 has the store. Node 1 gives up while it moves to a new one, and then comes as a new member."""
    connect = partial(dist.TCPStore, "127.0.0.1", hear(), is_master=node == 0, wait_for_workers=False)
    store = connect()
    if node == 1:
        members = Members(store, node, (0, 1))
    say("there")
    hear()
    while not members.is_cut_off():
        time.sleep(0.01)
    store = connect()

    def is_moving() -> bool:
        while not store.check(["dance/members"]):
            pass
        return True

    with suppress(PeerError):
        members.regroup(unless=is_moving)
    members.close()
    time.sleep(1.0)  # in which a thread that is left over would give heartbeats
    with closing(Members(store, node, (0, 1))) as again:
        say(again.alive())


def test_a_member_that_is_closed_while_it_moves_to_a_new_store_has_left() -> None:
    with reserved_port() as port, nodes(_hosts_or_comes_twice, 0, 1) as run:
        run.tell(port, 0, 1)
        assert run.next(0, 1) == ["there"] * 2
        run.signal(SIGKILL, 0)
        while listens("127.0.0.1", port, 1.0):
            time.sleep(0.01)
        run.start(0)
        run.tell(port, 0)
        assert run.next(0) == ["there"]
        run.tell("go on", 1)
        assert run.next(1) == [(1,)]


def _runs_twice(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Node 1 is added to the first run of node 0."""
    store = dist.TCPStore("127.0.0.1", port)
    with closing(Members(store, node, [0], joins=node == 1)) as members:
        say(members.regroup(min_nodes=2).nodes)
        hear()
    say("left")
    hear()
    say(Members(store, node, [0]).regroup().nodes)


@pytest.mark.slow
def test_a_new_run_does_not_wait_for_nodes_that_were_added_to_the_last() -> None:
    with nodes(_runs_twice, 0, 1) as run:
        assert run.next(0, 1) == [(0, 1)] * 2
        run.tell(None, 0, 1)
        assert run.next(0, 1) == ["left"] * 2
        run.tell(None, 0)
        assert run.next(0) == [(0,)]
