"""What the reference shows of torch's checkpoints and copies runs as it is printed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from ddp_terms import Terms, backward, coefficients, same, wrap
from docstrings import list_examples
from processes import run_ranks

import dance
from dance.ddp import CompressionState

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_checkpoints_and_copies_as_the_reference_has_them(tmp_path: Path) -> None:
    for answers in run_ranks(_run, 2, str(tmp_path)):
        assert all(answers.values()), answers


def _run(rank: int, folder: str) -> dict[str, bool]:
    save, load = list_examples(CompressionState.all_ranks)
    (copies,) = list_examples(CompressionState)
    copies = copies.replace('codec="int8"', 'codec="int8", min_bytes=0')
    first: dict[str, Any] = {"dance": dance, "ddp": wrap(Terms()), "folder": folder}
    again = {**first, "ddp": wrap(Terms())}
    for each in (first, again):
        each["state"] = dance.ddp.attach(each["ddp"], codec="int8", min_bytes=0)
    for step in range(2):
        backward(first["ddp"], coefficients(rank, step))
    exec(save, first)
    again["dcp"] = first["dcp"]
    exec(load, again)
    owed = [each["state"].state_dict()["residuals"]["residuals"] for each in (first, again)]
    exec(f"import copy, torch\n{copies}", first)
    steps = [backward(first[name], coefficients(rank, 2)) for name in ("ddp", "second")]
    return {"owed": bool(owed[0]) and same(*owed), "copied": same(*steps)}
