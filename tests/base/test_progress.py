"""Progress is a bar in a terminal, and a few plain lines in a log."""

import os
import pty
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from dance.base import progress
from dance.base.progress import Progress, track_progress


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    return clock


def test_a_log_gets_few_plain_lines(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    for _ in track_progress(range(100), 100, "a\x1b[2J"):
        clock.now_s += 1
    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.startswith("a\\x1b[2J: 5 of 100, 5%, 0:01:35 left\n")
    assert [int(line.split()[1]) for line in printed.err.splitlines()] == [5, 10, 15, 23, 35, 53, 80]


def test_the_time_left_of_resumed_work_counts_only_the_new_part(clock: SimpleNamespace) -> None:
    lines: list[str] = []
    resumed = Progress("run", 100, done=50, report=lines.append)
    clock.now_s = 10
    resumed.update(60)
    assert lines == ["run: 60%, 0:00:40 left"]


@pytest.mark.processes
def test_a_terminal_gets_a_bar_and_a_pipe_keeps_the_output() -> None:
    code = """if True:
        from dance.base.progress import Progress
        with Progress("[red] :smile:", 4) as bar:
            bar.update(1, note="[/x]")
            print("result")"""
    reader, terminal = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100"}
    done = subprocess.run(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=terminal, env=environment, check=True
    )
    os.close(terminal)
    shown = b""
    with open(reader, "rb", buffering=0) as screen, suppress(OSError):  # Linux ends it with an error.
        while chunk := screen.read(4096):
            shown += chunk
    assert done.stdout == b"result\n"
    assert b"[red] :smile:: [/x], 25%" in shown
