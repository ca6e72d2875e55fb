"""The notebook runs as Jupyter would run it, and prints what is stored in it."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from processes import HANGS_S

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NOTEBOOK = Path(__file__).parents[2] / "docs" / "slow_links.ipynb"


def run_cells(notebook: dict[str, Any], folder: Path) -> list[str]:
    """Returns what each cell of code prints. Beside Python there are `%%writefile` and lines with `!`."""
    names: dict[str, Any] = {"__name__": "__main__"}
    printed = []
    for cell in notebook["cells"]:
        source = "".join(cell["source"])
        if cell["cell_type"] != "code":
            continue
        if source.startswith("%%writefile "):
            first, _, text = source.partition("\n")
            name = first.removeprefix("%%writefile ")
            (folder / name).write_text(text + "\n")
            printed.append(f"Writing {name}\n")
        elif source.startswith("!"):
            path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
            done = subprocess.run(
                source[1:],
                shell=True,
                cwd=folder,
                env={**os.environ, "PATH": path, "OMP_NUM_THREADS": "1"},
                capture_output=True,
                text=True,
                timeout=HANGS_S,
                check=False,
            )
            assert done.returncode == 0, done.stderr
            printed.append(done.stdout)
        else:
            with contextlib.redirect_stdout(io.StringIO()) as output:
                exec(compile(source, "cell", "exec"), names)
            printed.append(output.getvalue())
    return printed


@pytest.mark.exhaustive
def test_it_prints_what_is_stored(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    notebook = json.loads(NOTEBOOK.read_text())
    stored = [
        "".join(line for output in cell["outputs"] for line in output["text"])
        for cell in notebook["cells"]
        if cell["cell_type"] == "code"
    ]
    printed = run_cells(notebook, tmp_path)
    # CPUs round differently, so that the share of right answers may be another.
    share = re.compile(r"([\d.]+)% right")
    assert [share.sub("", text) for text in printed] == [share.sub("", text) for text in stored]
    alone, ddp, local = (float(each) for text in printed for each in share.findall(text))
    assert min(ddp, local) > alone
