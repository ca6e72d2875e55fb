"""`run_ranks` reports a rank that fails, crashes or hangs, and says where."""

from __future__ import annotations

import os
import signal
import threading
from multiprocessing.connection import wait
from multiprocessing.synchronize import Event

import processes
import pytest
from processes import HANGS_S, dump_stacks, forkserver, run_ranks

pytestmark = pytest.mark.processes


def _rank_1_ends(rank: int, how: str) -> object:
    if rank == 0:
        threading.Event().wait()
    if how == "crashes":
        os.kill(os.getpid(), signal.SIGSEGV)
    if how == "exits":
        os._exit(0)
    return threading.Lock() if how == "returns a lock" else 1 / 0


@pytest.mark.parametrize(
    ("how", "message"),
    [
        ("raises", "rank 1:.*ZeroDivisionError"),
        ("crashes", "rank 1 ended with exit code -11.*in _rank_1_ends"),
        ("exits", "rank 1 ended with exit code 0"),
        ("returns a lock", "rank 1:.*cannot pickle"),
    ],
)
def test_a_failure_is_reported_while_another_rank_waits(how: str, message: str) -> None:
    with pytest.raises(AssertionError, match=f"(?s){message}"):
        run_ranks(_rank_1_ends, 2, how)


def _hang(rank: int, has_begun: Event) -> None:
    has_begun.set()
    threading.Event().wait()


def test_ranks_that_hang_show_their_stacks(monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun = forkserver().Event()

    def dump_once_it_hangs(workers: list[object]) -> None:
        assert has_begun.wait(HANGS_S)
        dump_stacks(workers)

    def give_up(handles: list[object], timeout_s: float) -> list[object]:
        assert timeout_s <= HANGS_S
        return wait(handles, 0.1)

    monkeypatch.setattr(processes, "dump_stacks", dump_once_it_hangs)
    monkeypatch.setattr(processes, "wait", give_up)
    with pytest.raises(
        AssertionError, match=rf"(?s)no answer from ranks \[0\] in {HANGS_S:g} s.*in _hang.*in _work"
    ):
        run_ranks(_hang, 1, has_begun)


def test_a_test_without_the_marker_starts_no_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "unmarked", "test_x")
    with pytest.raises(AssertionError, match="test_x starts processes"):
        run_ranks(_rank_1_ends, 1, "raises")
