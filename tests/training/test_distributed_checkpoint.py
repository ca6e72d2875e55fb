"""What docs/saving.md shows of torch itself runs as it is printed."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from ddp_terms import Terms, backward, coefficients, same, wrap
from processes import run_ranks

import dance

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PAGE = Path(__file__).parents[2] / "docs" / "saving.md"


def blocks(section: str) -> list[str]:
    _, _, rest = PAGE.read_text().partition(f"\n## {section}\n")
    found: list[str] = re.findall(r"```python\n(.*?)```", rest.partition("\n## ")[0], re.DOTALL)
    return [each.replace('codec="int8"', 'codec="int8", min_bytes=0') for each in found]


def test_checkpoints_and_copies_as_the_page_has_them(tmp_path: Path) -> None:
    for answers in run_ranks(_run, 2, str(tmp_path)):
        assert all(answers.values()), answers


def _run(rank: int, folder: str) -> dict[str, bool]:
    save, load = blocks("torch.distributed.checkpoint")
    (copies,) = blocks("Copies")
    first: dict[str, Any] = {"dance": dance, "ddp": wrap(Terms()), "folder": folder}
    again = {**first, "ddp": wrap(Terms())}
    first["train"] = lambda: [backward(first["ddp"], coefficients(rank, step)) for step in range(2)]
    exec(save.replace("...\n", "train()\n"), first)
    again["dcp"] = first["dcp"]
    exec(load, again)
    owed = [each["state"].state_dict()["residuals"]["residuals"] for each in (first, again)]
    exec(f"import copy, torch\n{copies}", first)
    steps = [backward(first[name], coefficients(rank, 2)) for name in ("ddp", "second")]
    return {"owed": bool(owed[0]) and same(*owed), "copied": same(*steps)}
