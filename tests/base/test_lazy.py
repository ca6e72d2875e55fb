"""The packages that offer names lazily still offer all of them, and their submodules."""

import importlib
import subprocess
import sys

import pytest
from processes import HANGS_S

PACKAGES = ["dance.bandwidth", "dance.data", "dance.distributed.exchange", "dance.gossip", "dance.policy"]


@pytest.mark.parametrize("name", PACKAGES)
def test_every_public_name_is_listed_and_is_no_module(name):
    package = importlib.import_module(name)
    assert set(package.__all__) <= set(dir(package))
    assert not any(isinstance(getattr(package, member), type(sys)) for member in package.__all__)


@pytest.mark.parametrize("name", ["missing", "_missing", "missing.part", ""])
def test_an_unknown_name_is_an_attribute_error(name):
    with pytest.raises(AttributeError, match=r"dance\.bandwidth"):
        getattr(importlib.import_module("dance.bandwidth"), name)


@pytest.mark.processes
def test_a_submodule_is_imported_on_first_access():
    code = """
import sys, dance.bandwidth
assert "dance.bandwidth.trace" not in sys.modules
assert dance.bandwidth.trace.Trace is dance.bandwidth.Trace
"""
    subprocess.run([sys.executable, "-c", code], timeout=HANGS_S, check=True)
