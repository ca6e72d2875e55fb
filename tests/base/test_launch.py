"""What the launcher says of a process that a signal ended."""

import os
import signal
from pathlib import Path

import pytest

from dance.base import launch
from dance.errors import DanceError


@pytest.mark.processes
@pytest.mark.parametrize(("number", "hint"), [(signal.SIGKILL, False), (signal.SIGUSR1, True)])
def test_a_signal_is_named_and_no_cause_is_guessed(number, hint, tmp_path: Path) -> None:
    (tmp_path / "ends.py").write_text(f"import os\nos.kill(os.getpid(), {int(number)})\n")
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with pytest.raises(DanceError, match=f"node 0 of 1 was ended by signal {int(number)} ") as raised:
        launch.launch("ends", [], num_processes=1, environment={"PYTHONPATH": path})
    assert "memory" not in str(raised.value)
    assert ("PYTHONFAULTHANDLER" in str(raised.value)) == hint


def test_memory_is_named_once_the_kernel_has_counted_a_kill() -> None:
    assert launch.describe_fatal_signal(signal.SIGKILL, ["oom_kill -1"], "; do less").endswith(
        "what it killed; do less"
    )
