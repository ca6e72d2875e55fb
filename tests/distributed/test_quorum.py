"""Which new processes may restart a run that has ended. Node 1 has closed it, after saving step 4."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dance.distributed.members.generation import Generation
from dance.distributed.members.quorum import Quorum
from dance.distributed.members.records import History, Ready, parse_history

CLOSED = History(trained_in=2, finished_in=2, checkpoint=4, is_resumable=True)
KILLED = History(trained_in=2, checkpoint=4)
DROPPED = History(trained_in=1, checkpoint=4)


@pytest.mark.parametrize(
    ("node", "first", "second", "leader", "resumes"),
    [
        pytest.param(0, KILLED, CLOSED, None, True, id="equal checkpoint"),
        pytest.param(0, replace(KILLED, checkpoint=3), CLOSED, None, False, id="older checkpoint"),
        pytest.param(0, KILLED, replace(CLOSED, is_resumable=False), None, False, id="complete"),
        pytest.param(0, KILLED, CLOSED, 1, False, id="without the leader"),
        pytest.param(0, DROPPED, CLOSED, None, False, id="dropped before further rounds"),
        pytest.param(0, DROPPED, replace(CLOSED, is_saved=True), None, True, id="dropped at the last step"),
        pytest.param(1, DROPPED, CLOSED, None, True, id="last to train"),
        pytest.param(1, DROPPED, replace(CLOSED, is_resumable=False), None, True, id="trains longer"),
        pytest.param(1, History(), History(trained_in=2, finished_in=2), None, False, id="complete, unsaved"),
    ],
)
def test_a_node_alone_resumes_only_with_the_last_work(
    node: int, first: History, second: History, leader: int | None, resumes: bool
) -> None:
    starts = {0: 1, 1: 2} if first.trained_in == 2 else {1: 2}
    quorum = Quorum(
        latest=Generation(number=2, starts=starts, holders=tuple(starts), start_number=1),
        requests={node: Ready(generation=3, joins=True)},
        members=frozenset(),
        histories={0: first, 1: second},
        known_nodes=frozenset({0, 1}),
        leader=leader,
    )
    assert quorum.find_obstacle(has_waited=False)
    assert (quorum.find_obstacle(has_waited=True) == "") == resumes


def test_a_history_of_version_0_6_is_read() -> None:
    assert parse_history(b"[2, 2, 0, 4]") == parse_history(CLOSED.to_text().encode()) == CLOSED
