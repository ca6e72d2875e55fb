"""`import dance` and the collectives load no training method (ARCHITECTURE.md)."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

ALL_REDUCE = """
import torch, dance.distributed
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
dance.distributed.all_reduce(torch.ones(1 << 16), codec="int8")
"""
CODECS = {"_core", "base", "codecs", "errors"}


def list_modules(script, folder):
    command = [sys.executable, "-c", f"{script}\nimport sys; print(*sys.modules)"]
    return subprocess.check_output(command, cwd=folder, text=True).split()


def find_packages(modules):
    return {name.split(".")[1] for name in modules if name.startswith("dance.")}


def test_dance_loads_only_the_codecs(tmp_path):
    modules = list_modules("import dance", tmp_path)
    assert find_packages(modules) == CODECS
    assert "torch" not in modules


def test_a_collective_loads_only_communication(tmp_path):
    packages = find_packages(list_modules(ALL_REDUCE, tmp_path))
    assert packages - CODECS == {"distributed", "plan"}
