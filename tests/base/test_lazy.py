"""The packages that import their names on first access offer all of them, and list nothing else."""

import importlib
import subprocess
import sys

import pytest
from processes import HANGS_S

import dance

PACKAGES = [
    "dance",
    "dance.bandwidth",
    "dance.data",
    "dance.distributed.exchange",
    "dance.gan",
    "dance.gan.styled",
    "dance.gossip",
    "dance.policy",
]


@pytest.mark.parametrize("name", PACKAGES)
def test_every_listed_name_exists_and_no_module_hides_a_function(name):
    package = importlib.import_module(name)
    assert set(package.__all__) <= set(dir(package))
    modules = {member for member in dir(package) if isinstance(getattr(package, member), type(sys))}
    assert modules.isdisjoint(package.__all__)


def test_dir_lists_no_inner_module():
    assert {"attach", "distributed", "gan"} <= set(dir(dance))
    assert set(dir(dance)).isdisjoint(["base", "cli", "feedback", "step_hooks", "sys"])


@pytest.mark.parametrize("name", ["missing", "_missing", "missing.part", ""])
def test_an_unknown_name_is_an_attribute_error(name):
    with pytest.raises(AttributeError, match="module 'dance' has no"):
        getattr(dance, name)


@pytest.mark.processes
def test_a_submodule_is_imported_on_first_access():
    code = """
import sys, dance
assert "dance.bandwidth" not in sys.modules
assert dance.bandwidth.LinkMeter
"""
    subprocess.run([sys.executable, "-c", code], timeout=HANGS_S, check=True)
