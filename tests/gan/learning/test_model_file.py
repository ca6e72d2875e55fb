"""dance reads the file of a learned network as torch does, but runs no code in it."""

import json
import pickle
import zipfile
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from dance.errors import DanceError
from dance.gan import evaluate
from dance.gan.learning.colours import Colours
from dance.gan.learning.model import About, SiteModel, load_model, save_model
from dance.gan.styled.students import Student, Symmetry

pytestmark = pytest.mark.medium


class Marker:
    def __reduce__(self):
        return open, ("marker", "w")


def write_model(path, symmetry, segments, side):
    torch.manual_seed(0)
    student = Student(3, 2, segments=segments).to(memory_format=torch.channels_last)
    model = SiteModel(Colours.standardize(torch.rand(4, 3, 8, 8) ** 2), student, symmetry, side)
    about = About(7, "a", ["ill", "well"], segments, [3, 96, 96])
    save_model(model.requires_grad_(False).eval(), about, path)
    return about


@pytest.mark.parametrize(
    ("symmetry", "segments", "side"),
    [
        (Symmetry(), True, 64),
        (Symmetry(mirrors=True), False, 32),
        pytest.param(Symmetry(turns=True), False, 64, marks=pytest.mark.slow),
    ],
)
def test_the_network_is_the_one_that_torch_loads(symmetry, segments, side, tmp_path):
    about = write_model(tmp_path / "model.pt2", symmetry, segments, side)
    files = {"about.json": ""}
    expected = torch.export.load(tmp_path / "model.pt2", extra_files=files).module()
    network, found_about = load_model(tmp_path / "model.pt2")
    images = torch.randn(3, 3, 45, 45)
    torch.testing.assert_close(network(images), expected(images))
    assert found_about == about
    assert json.loads(files["about.json"])["torch_version"] == torch.__version__


def test_a_pickle_in_a_file_never_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(Path("clean.pt2"), Symmetry(), False, 32)
    with zipfile.ZipFile("clean.pt2") as clean, zipfile.ZipFile("generator.pt2", "w") as marked:
        for name in clean.namelist():
            marked.writestr(name, pickle.dumps(Marker(), 2) if name.endswith(".pt") else clean.read(name))
    with suppress(DanceError):  # before torch 2.9, the weights are one of those parts
        load_model(Path("generator.pt2"))
    Path("generator.safetensors").touch()
    for source in ("generator.pt2", "generator.safetensors", "."):
        with pytest.raises(DanceError, match=r"could run any code.*the folder of its run"):
            evaluate(source, "photos")
    assert not Path("marker").exists()

    with suppress(Exception):
        torch.export.load("generator.pt2")
    assert Path("marker").exists(), "torch no longer runs the marker, so this test shows nothing"


def test_another_file_is_named(tmp_path):
    torch.save({"weight": torch.zeros(1)}, tmp_path / "model.pt2")
    with pytest.raises(DanceError, match=r"model\.pt2: damaged file \(it lacks /about\.json\)"):
        load_model(tmp_path / "model.pt2")
