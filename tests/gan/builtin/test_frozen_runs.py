"""What short runs of every algorithm and layout send and learn stays as it was."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

pytest.importorskip("torch")

from frozen_runs import RUNS, short_run

FROZEN = json.loads((Path(__file__).parents[2] / "golden" / "runs.json").read_text())

pytestmark = [pytest.mark.released, pytest.mark.usefixtures("one_thread"), pytest.mark.slow]


def test_every_run_is_frozen() -> None:
    assert FROZEN.keys() == RUNS.keys()


@pytest.mark.parametrize("name", RUNS)
def test_bytes_losses_and_scores_stay(name: str) -> None:
    found = short_run(RUNS[name])
    assert found["bytes"] == FROZEN[name]["bytes"]
    assert found["figures"] == pytest.approx(FROZEN[name]["figures"], rel=1e-3)
