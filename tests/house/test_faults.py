"""`python -m benchmarks.faults`: runs survive the faults of its quick form."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.benchmarks]

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.shaped
def test_the_quick_form_tells_of_survivors(tmp_path: Path) -> None:
    results = tmp_path / "faults.json"
    command = [sys.executable, "-m", "benchmarks.faults", "--quick", "--out", str(results)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    records = json.loads(results.read_text())["records"]
    assert records[0]["fault"] == "process killed"
    rows = [[cell.strip() for cell in line.split("|")[1:3]] for line in done.stdout.splitlines()]
    for record in records:
        assert (record["survived"], record["lost"], record["back"]) == (True, 0, True)
        assert [record["mode"], record["fault"]] in rows


def test_unknown_faults_are_told() -> None:
    command = [sys.executable, "-m", "benchmarks.faults", "--faults", "flood"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "unknown 'flood'; choose from process killed, " in done.stderr
