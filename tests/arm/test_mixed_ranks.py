"""An x86-64 rank and an emulated aarch64 rank, which runs the wheel of `make wheels`, end with equal bits."""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ARM = HERE.parents[1] / "build" / "wheels" / f"aarch64-{sys.version_info.major}.{sys.version_info.minor}"


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86-64 machine")
@pytest.mark.skipif(not (ARM / "site" / "torch").exists(), reason="needs the aarch64 wheel of `make wheels`")
def test_collectives_local_sgd_and_patches_give_equal_bits(tmp_path):
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    ranks = [
        subprocess.Popen([python, HERE / "mixed_rank.py", str(rank), tmp_path], cwd=tmp_path, env=environment)
        for rank, python in enumerate((sys.executable, ARM / "python"))
    ]
    try:
        for each in ranks:
            assert each.wait(timeout=900) == 0
    finally:
        for each in ranks:
            each.kill()
    here, there = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("x86_64", "aarch64"))
    assert here == there
    assert len(set(here.values())) == 14
