"""PyTorch's own distributed tests pass under `compress_all` if they pass without it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_distributed_tests_of_the_installed_torch(tmp_path: Path) -> None:
    pytest.importorskip("expecttest")
    command = [sys.executable, Path(__file__).with_name("torch_suite.py")]
    log = tmp_path / "log.txt"
    with log.open("w") as stderr:
        tests = json.loads(subprocess.check_output(command, cwd=tmp_path, stderr=stderr))
    print({verdict: len(names) for verdict, names in tests.items()})
    assert tests.get("failed", []) == [], f"see {log}"
    assert len(tests["compressed"]) >= 60  # or the suite has changed so much that this test shows nothing
