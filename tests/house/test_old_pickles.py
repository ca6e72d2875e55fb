"""Pickles of earlier versions find the classes that have moved."""

import importlib
import pickle
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from processes import HANGS_S
from released import archives

from dance.base.moved import iterate_moves


def refer_to(full_name):
    """Returns the pickle of a class."""
    module, _, name = full_name.rpartition(".")
    return f"c{module}\n{name}\n.".encode()


def run_python(code, data=b""):
    subprocess.run([sys.executable, "-c", code], input=data, timeout=HANGS_S, check=True)


@pytest.mark.parametrize(("former_name", "name"), list(iterate_moves()))
def test_a_former_name_leads_to_the_class(former_name, name):
    found = pickle.loads(refer_to(former_name))
    assert f"{found.__module__}.{found.__name__}" == name


@pytest.mark.processes
def test_a_process_that_has_not_imported_dance_finds_a_class():
    code = "import pickle, sys; assert pickle.load(sys.stdin.buffer).__name__ == 'AcganConfig'"
    run_python(code, refer_to("dance.gan.config.settings.AcganConfig"))


def test_pickled_generators_draw_what_they_drew(tmp_path):
    """Versions 0.2, 0.8 and 0.10 have pickled the results of `load_generator`, and saved their outputs."""
    archives.unpack(Path(__file__).parents[1] / "released" / "pickled_generators.tar.xz", tmp_path)
    paths = sorted(tmp_path.glob("*.pickle"))
    assert len(paths) == 14
    for path in paths:
        inputs, expected = torch.load(path.with_suffix(".pt"))
        generator = pickle.loads(path.read_bytes())
        torch.testing.assert_close(generator(*inputs), expected, msg=path.name)


def test_a_former_module_offers_nothing_else():
    assert not hasattr(importlib.import_module("dance.feedback"), "reshard")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("dance.gan.nodes")


LOAD_SETTINGS = """
import io, torch, zipfile
from dance.gan import RunConfig
file, former_file = io.BytesIO(), io.BytesIO()
torch.save(RunConfig(seed=3), file)
with zipfile.ZipFile(file) as archive, zipfile.ZipFile(former_file, "w") as former:
    for name in archive.namelist():
        former.writestr(name, archive.read(name).replace(b"dance.gan.builtin.config", b"dance.gan.config"))
assert torch.load(io.BytesIO(former_file.getvalue()), weights_only=True) == RunConfig(seed=3)
"""


@pytest.mark.processes
def test_torch_opens_settings_under_their_former_names():
    run_python(LOAD_SETTINGS)
