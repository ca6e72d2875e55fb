"""Messages of which a part has travelled when their peer freezes: gloo itself would wait for the rest."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from signal import SIGSTOP
from typing import Any

import pytest
import torch
from faults import nodes
from torch._C._distributed_c10d import TCPStore

import dance
from dance.distributed.exchange import Expected, Message, ProcessGroupExchange
from dance.distributed.members import Group, Members
from dance.errors import PeerError

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NUMEL = 20_000_000  # far more than sockets hold
PART_NBYTES = 1_000_000


def _both_ways(group: Group, node: int) -> None:
    exchange = ProcessGroupExchange(group.process_group)
    packet = dance.encode(torch.ones(NUMEL), "none")
    expected = Expected(source=1 - node, target=node, kind="model", shape=(NUMEL,))
    exchange.deliver([Message(source=node, target=1 - node, kind="model", packet=packet)], [expected])


def _all_reduce(group: Group, node: int) -> None:
    dance.distributed.all_reduce(torch.ones(NUMEL), codec="fp16", group=group.process_group)


def _moved() -> int:
    """Bytes that this process has read and written so far, to sockets too."""
    lines = Path("/proc/self/io").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines[:2])


def _freeze_midway() -> None:
    before = _moved()
    while _moved() < before + PART_NBYTES:
        pass
    os.kill(os.getpid(), SIGSTOP)


def _node(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    store = TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    members = Members(store, node, range(2), timeout_s=5.0, group_timeout=timedelta(days=1))
    group, operation = members.regroup(), {"_both_ways": _both_ways, "_all_reduce": _all_reduce}[hear()]
    if node == 1:
        threading.Thread(target=_freeze_midway, daemon=True).start()
    try:
        operation(group, node)
    except PeerError as error:
        say(str(members.explain(error)).partition(" for ")[0])
        say(members.regroup().nodes)


@pytest.mark.parametrize("operation", [_both_ways, _all_reduce])
def test_nobody_waits_for_the_rest_of_a_message_from_a_lost_node(operation: Callable[..., None]) -> None:
    with nodes(_node, 0, 1) as run:
        run.tell(operation.__name__, 0, 1)
        assert run.next(0) == ["node 1 is lost: no heartbeat"]
        assert run.next(0) == [(0,)]
