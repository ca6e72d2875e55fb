"""The script of docs/ac_gan.md, as it is printed, under `dance join`."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from test_commands import Sites, log, logs, sites  # noqa: F401 - a fixture

from dance.cli import main

pytestmark = pytest.mark.processes


def test_the_shortest_example_trains_at_invited_sites(sites: Sites) -> None:  # noqa: F811
    Path("train.py").write_text((Path(__file__).parents[2] / "examples" / "points_sites.py").read_text())
    main(["invite", sites.address, "a", "b"])
    for name in ("a", "b", "hub"):
        sites.start(name, "join", f"{name}.invitation", "train.py")
    assert sites.codes("a", "b", "hub") == [0, 0, 0], logs()
    assert torch.load("generator.pt")["1.num_batches_tracked"] == 50  # one joint batch a step
