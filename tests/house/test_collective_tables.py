"""The benchmarks of the collectives: what their tables say of given figures, and that runs keep figures."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from processes import run_ranks

from dance.bandwidth import LinkEstimate
from dance.policy import Auto

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from benchmarks.collectives import (  # noqa: E402
    auto_links,
    auto_tables,
)
from benchmarks.findings import load  # noqa: E402
from benchmarks.markdown import command_of, table  # noqa: E402
from benchmarks.testbed.ranks import Loopback  # noqa: E402
from benchmarks.testbed.trial import trial  # noqa: E402

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.benchmarks]


def test_a_command_is_told_without_folders() -> None:
    arguments = [
        "--out",
        "/a/b/found.json",
        "--traces=/c/d e/",
        "--rates",
        "10mbit",
        "--codecs",
        "topk:ratio=0.1",
    ]
    assert command_of(["some", *arguments]) == (
        "some --out found.json '--traces=d e' --rates 10mbit --codecs topk:ratio=0.1"
    )


def test_a_table_is_markdown() -> None:
    assert table(["a", "bb"], [["xyz", "1"]], left=1) == "| a   |  bb |\n| :-- | --: |\n| xyz |   1 |"


@pytest.mark.parametrize(
    ("codecs", "kept", "since"),
    [
        ("i n i i", "i i i i", 1),  # one trial
        ("i n n n b n", "i n n n n n", 2),
        ("i b n i i", "i i i i i", 1),  # two
        ("i b n n i i n", "i i n n i i i", 5),
        ("i i", "i i", 1),
    ],
)
def test_a_codec_is_settled_after_its_last_change_that_is_no_trial(
    codecs: str, kept: str, since: int
) -> None:
    held = auto_tables.held(codecs.split())
    assert held == kept.split()
    assert auto_tables.settled_by(held) == since


class _Clock:
    """Time that passes only while a benchmark takes notes of auto."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    perf_counter = monotonic


class _Notes:
    """The report of a trial at one rank."""

    def __init__(self) -> None:
        self.told: list[dict[str, Any]] = []

    def ask(self, what: dict[str, Any]) -> None:
        pass

    def tell(self, record: dict[str, Any]) -> None:
        self.told.append(record)


def _noted(rank: int) -> list[dict[str, Any]]:
    clock, notes = _Clock(), _Notes()

    def link_estimate(auto: Auto) -> LinkEstimate | None:
        is_noted = sys._getframe(1).f_globals is vars(auto_links)  # auto also asks itself
        clock.now_s += is_noted
        return LinkEstimate(rate_mbps=7.0, latency_s=0.0)

    auto_links.time, Auto.link_estimate = clock, link_estimate  # type: ignore[assignment,method-assign]
    work = {"what": "varying", "candidates": ["none", "int8"], "numel": 1 << 14, "calls": 6}
    auto_links.measure(work, notes)  # type: ignore[arg-type]
    assert clock.now_s > 0.0
    return notes.told


def test_what_a_benchmark_notes_of_auto_is_no_time_of_auto() -> None:
    for told in run_ranks(_noted, 2):
        assert [record["total_s"] for record in told] == [0.0] * 4
        for record in (told[0], told[-1]):
            assert len(record["believed_mbps"]) == len(record["codecs"]) == 6
            assert record["believed_mbps"][-1] == 7.0


SMALL = [
    sys.executable,
    "-m",
    "benchmarks.collectives.all_reduce",
    "--quick",
    "--ranks",
    "2",
    "--codecs",
    "int8",
]


def test_a_run_keeps_what_was_measured_before_ctrl_c(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    run = subprocess.Popen(
        [*SMALL, "--rates", *["loopback"] * 9, "--out", str(out)],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert run.stderr is not None
    begun = 0
    for line in run.stderr:
        begun += "loopback, 2 ranks" in line
        if begun == 2:
            break
    run.send_signal(signal.SIGINT)
    printed, said = run.communicate(timeout=120)
    assert run.returncode == 1, said
    found = load(out)
    assert found is not None
    assert [record["codec"] for record in found.records] == ["torch float32", "torch float16", "int8"]
    assert not found.complete
    assert "Interrupted" in printed


def test_a_trial_reports_a_rank_that_fails() -> None:
    with (
        pytest.raises(RuntimeError, match="a rank ended with status 1"),
        trial("benchmarks.no_such_module", Loopback(1), {}) as records,
    ):
        list(records)
