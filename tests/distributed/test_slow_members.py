"""A node whose link has become slow is not lost, although its heartbeats wait behind its messages."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.faults.nodes import Run
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from dance.distributed.members import Members

pytestmark = pytest.mark.processes

MBPS, NBYTES = 0.05, 60_000  # a message takes 9.6 s, and a node may be silent for 5 s


def _gathers(address: str, port: int, node: int, nodes: Sequence[int], say: Any) -> None:
    store = dist.TCPStore(address, port, is_master=False, wait_for_workers=False)
    members = Members(store, node, nodes)
    group, number = members.regroup(), 0
    own, rows = torch.zeros(NBYTES, dtype=torch.uint8), torch.zeros(2 * NBYTES, dtype=torch.uint8)
    while True:
        try:
            dist.all_gather_into_tensor(rows, own, group=group.process_group)
        except RuntimeError as error:
            raise members.explain(error) from error
        number += 1
        say(number, group.nodes)


@pytest.mark.shaped
@pytest.mark.slow
def test_a_slow_node_stays() -> None:
    if (reason := why_unavailable()) is not None:
        pytest.skip(f"no shaped links: {reason}")
    with Testbed(3, rate_mbps=100.0) as bed:
        run = Run(_gathers, 2, bed)
        try:
            assert run.listen(lambda: all(run.rounds.values()) or bool(run.errors), 600.0)
            bed.set_rate_of(1, MBPS)
            run.listen(lambda: False, 0.1)
            before = {node: len(rounds) for node, rounds in run.rounds.items()}

            def went_on() -> bool:
                return all(len(run.rounds[node]) > count for node, count in before.items())

            assert run.listen(lambda: went_on() or bool(run.errors), 600.0)
            assert not run.errors
        finally:
            run.close()
