"""`launch_forks` starts ranks that share their imports, and treats them as `launch` does."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from processes import HANGS_S, wait_for

from dance.base.launch import launch_forks
from dance.errors import DanceError

pytestmark = pytest.mark.processes
RANK = """
import atexit, os, signal, sys, time
from pathlib import Path

def note(name):
    with open(name, "a") as file:
        print(os.getpid(), file=file)

def preload(way):
    note("preloaded")
    if way == "fails early":
        sys.exit(5)

if __name__ == "__main__":
    rank, way = os.environ["RANK"], sys.argv[1]
    is_first_start = not Path(f"started-{rank}").exists()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    atexit.register(note, f"ended-{rank}")
    note(f"started-{rank}")
    if way == "waits":
        time.sleep(3600)
    if rank == "1" and (way == "crashes" or way == "crashes once" and is_first_start):
        os.kill(os.getpid(), signal.SIGKILL)
    sys.exit(7 if (rank, way) == ("2", "fails") else 0)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("forked_rank.py").write_text(RANK)


def start(way):
    return launch_forks("forked_rank", [way], num_processes=3, restarts=1, memory_advice="")


def read_pids(pattern):
    return [pid for path in sorted(Path().glob(pattern)) for pid in path.read_text().split()]


@pytest.mark.parametrize(("way", "starts"), [("", 3), ("crashes once", 4)])
def test_one_process_preloads_and_each_rank_ends_by_itself(way, starts):
    assert start(way) is False
    assert len(read_pids("preloaded")) == 1
    assert len({*read_pids("preloaded"), *read_pids("started-*")}) == 1 + starts
    assert len(read_pids("ended-*")) == 3


@pytest.mark.parametrize(
    ("way", "words"),
    [
        ("fails", "node 2 of 3 failed with exit code 7"),
        ("crashes", "node 1 of 3 was ended by signal 9"),
        ("fails early", "failed with exit code 5"),
    ],
)
def test_a_failure_is_named(way, words):
    with pytest.raises(DanceError, match=words):
        start(way)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)])
def test_ranks_save_and_end_with_their_launcher(number, code):
    program = (
        "from dance.base.launch import launch_forks\n"
        "assert launch_forks('forked_rank', ['waits'], num_processes=3, restarts=1, memory_advice='')"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as launcher:
        wait_for(lambda: len(read_pids("started-*")) == 3, launcher)
        os.kill(launcher.pid, number)
        launcher.communicate(timeout=HANGS_S)  # the pipe closes with the last descendant
    assert launcher.returncode == code
    assert len(read_pids("ended-*")) == 3
