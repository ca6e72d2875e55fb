"""The generator of a saved run: as a module, as files that open without dance, and its images as files."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from processes import HANGS_S
from safetensors.torch import load_file
from torch import Tensor

from dance import cli
from dance.data import Fit, ImageData, load
from dance.errors import DanceError
from dance.gan import RunConfig, load_generator, run
from dance.gan.common.trained import TrainedGenerator
from dance.gan.sampling import png, to_pixel_values, write_sample

Image = pytest.importorskip("PIL.Image")
pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("one_thread"), pytest.mark.slow]

RELEASED = sorted((Path(__file__).parents[2] / "released").glob("*/runs/*"))
TINY = RunConfig(
    layout="model-parallel",
    d_nodes=2,
    rounds=3,
    latent=5,
    g_widths=(6,),
    d_widths=(4,),
    simulate=True,
    evaluate_images=50,
)


def perceptron(noise: Tensor, layers: list[tuple[Tensor, Tensor]]) -> Tensor:
    """The default generator, written out."""
    for weight, bias in layers[:-1]:
        noise = torch.relu(noise @ weight.T + bias)
    weight, bias = layers[-1]
    return torch.tanh(noise @ weight.T + bias)


@pytest.fixture(scope="module")
def labelled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run with labels, on 12 bits."""
    images = torch.tensor([-1.0, 1.0]).repeat(40)[:, None, None, None].expand(80, 1, 4, 6).contiguous()
    labels = torch.arange(80) % 2
    data = ImageData(
        name="halves",
        images=images,
        labels=labels,
        test_images=images,
        test_labels=labels,
        num_classes=2,
        class_names=("black cat", "white dog"),
        value_range=(0.0, 4095.0),
    )
    out = tmp_path_factory.mktemp("labelled") / "run"
    config = replace(TINY, conditional=True, out=str(out))
    run(config, data=data)
    return out


@pytest.mark.parametrize("path", RELEASED, ids=lambda path: path.name)
@pytest.mark.released
def test_released_runs_open(path: Path) -> None:
    """Their generator has layers 8, 8, 64, whose parameters lie in the order of their names."""
    generator = load_generator(path)
    assert generator.image_shape == (1, 8, 8)
    state = load_file(next(path.glob("checkpoints/*/node-000.safetensors")))
    noise = torch.randn(9, generator.noise_size, generator=torch.Generator().manual_seed(1))
    for flat, module in ((state["ema.average"], generator), (state["w"], load_generator(path, raw=True))):
        b0, w0, b1, w1 = torch.split(flat, [8, 64, 64, 512])
        expected = perceptron(noise, [(w0.view(8, 8), b0), (w1.view(64, 8), b1)])
        torch.testing.assert_close(module(noise), expected.view(9, 1, 8, 8))


def test_files_open_without_dance(labelled: Path) -> None:
    code = (
        "import sys, torch\n"
        "sys.modules['dance'] = None\n"
        "about = {'about.json': ''}\n"
        f"generator = torch.export.load({str(labelled / 'generator.pt2')!r}, extra_files=about).module()\n"
        "torch.manual_seed(3)\n"
        "for n in (1, 7):\n"
        "    print(generator(torch.randn(n, 6), torch.arange(n) % 2).flatten().tolist())\n"
        "print(about['about.json'])\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=HANGS_S, check=True
    )
    one, seven, about = map(json.loads, done.stdout.splitlines())
    assert about == {
        "noise_size": 6,
        "image_shape": [1, 4, 6],
        "class_names": ["black cat", "white dog"],
        "value_range": [0.0, 4095.0],
        "round": 3,
        "torch_version": torch.__version__,
    }
    weights = load_file(labelled / "generator.safetensors")
    layers = [(weights[f"layers.{k}.weight"], weights[f"layers.{k}.bias"]) for k in (0, 2)]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(3)
        for n, found in ((1, one), (7, seven)):
            noise, labels = torch.randn(n, 6), torch.arange(n) % 2
            given = torch.cat([noise[:, :5], torch.nn.functional.one_hot(labels, 2)], 1)
            torch.testing.assert_close(torch.tensor(found), perceptron(given, layers).flatten())


def test_a_folder_of_images_is_a_data_set(labelled: Path, tmp_path: Path) -> None:
    assert cli.main(["sample", str(labelled), "-n", "30", "--out", str(tmp_path / "drawn")]) == 0
    picture = Image.open(tmp_path / "drawn" / "white dog" / "0001.png")
    assert (picture.size, picture.mode) == ((6, 4), "I;16")
    data = load(tmp_path / "drawn", Fit(value_range=(0, 4095)))
    assert data.class_names == ("black cat", "white dog")
    assert data.shape == (1, 4, 6)
    drawn = load_generator(labelled).sample(30)
    assert (data.images - torch.cat([drawn[::2], drawn[1::2]])).abs().max() <= 1.01 / 4095


def test_images_follow_from_the_seed_alone(labelled: Path, tmp_path: Path) -> None:
    generator = load_generator(labelled)
    many = generator.sample(230, seed=4)
    assert torch.equal(many[:105], generator.sample(105, seed=4))
    assert not torch.equal(many[:100], many[100:200])
    assert not torch.equal(many, generator.sample(230, seed=5))
    arguments = ["sample", str(labelled), "--classes", "white dog", "--out", str(tmp_path / "a.npz")]
    assert cli.main([*arguments, "-n", "105", "--seed", "4"]) == 0
    with np.load(tmp_path / "a.npz") as arrays:
        assert (arrays["images"].shape, arrays["images"].dtype) == ((105, 4, 6), np.uint16)
        assert arrays["labels"].tolist() == [1] * 105
        scaled = (many[1:100:2, 0].double() + 1) * (4095 / 2)
        assert np.abs(arrays["images"][1:100:2] - scaled.numpy()).max() <= 0.5


@pytest.mark.parametrize(
    ("value_range", "dtype", "most"),
    [
        (None, np.uint8, 255),
        ((0, 4095), np.uint16, 4095),
        ((0, 1), np.float32, 1),
        ((-160, 240), np.float32, 240),
    ],
)
def test_values_are_those_of_the_data(
    value_range: tuple[float, float] | None, dtype: type, most: int
) -> None:
    ramp = torch.linspace(-1, 1, 20).view(1, 1, 4, 5)
    image = to_pixel_values(ramp, value_range)[0]
    assert image.dtype == dtype
    assert image[0, 0] == (value_range or (0,))[0]
    assert image[-1, -1] == most
    again = np.asarray(Image.open(io.BytesIO(png(image, value_range)))).astype(np.float64)
    black, white = again[0, 0], again[-1, -1]
    assert white == {255: 255, 4095: 4095}.get(most, 65535)
    # One rounding, to a level of the file.
    assert np.abs((again - black) / (white - black) * 2 - 1 - ramp[0, 0].numpy()).max() <= 1.01 / white


def test_places_that_are_taken_and_runs_without_generator(
    labelled: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter.txt").write_text("mine")
    (tmp_path / "model.safetensors").write_text("mine")
    (tmp_path / "begun").mkdir()
    (tmp_path / "begun" / "config.json").write_text("{}")
    for run_, out, text in (
        (labelled, "full", "has files in it"),
        (labelled, "full/letter.txt", "exists"),
        (labelled, "model.pt2", "model.safetensors exists"),
        (labelled, "grid.jpg", "cannot write .jpg"),
        (tmp_path / "none", "new", "does not exist"),
        (tmp_path / "full", "new", "holds no generator"),
        (tmp_path / "begun", "new", "saved no round yet"),
    ):
        assert cli.main(["sample", str(run_), "--out", str(tmp_path / out)]) == 1
        error = capsys.readouterr().err
        assert text in error
        assert error.count("\n") == 1
    assert os.listdir(tmp_path / "full") == ["letter.txt"]
    assert not (tmp_path / "new").exists()
    assert cli.main(["sample", str(labelled), "--classes", "white dgo", "--out", str(tmp_path / "new")]) == 2
    assert "did you mean 'white dog'" in capsys.readouterr().err


def test_a_short_flag_ends_the_classes(labelled: Path, tmp_path: Path) -> None:
    words = ["sample", str(labelled), "--classes=1", "-n", "3", "--classes", "0"]
    assert cli.main([*words, "--out", str(tmp_path / "a.npz")]) == 0
    with np.load(tmp_path / "a.npz") as arrays:
        assert arrays["labels"].tolist() == [1, 0, 1]


def test_points_are_no_pictures(tmp_path: Path) -> None:
    module = torch.nn.Unflatten(1, (1, 1, 2))
    module.noise_size = 2  # type: ignore[assignment]
    generator = TrainedGenerator(module, (1, 1, 2))
    with pytest.raises(DanceError, match="npz"):
        write_sample(generator, tmp_path / "folder", 5)
    for name in ("points.png", "points.npz"):
        write_sample(generator, tmp_path / name, 5)
    assert sorted(os.listdir(tmp_path)) == ["points.npz", "points.png"]


def test_the_manual_opens_the_generator_of_a_default_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    text = (Path(__file__).parents[3] / "docs/train.md").read_text()
    section = text.partition("## Use the generator")[2].partition("\n## ")[0]
    (block,) = re.findall(r"```py\n(.*?)```", section, re.S)
    monkeypatch.chdir(tmp_path)
    flags = ["--d-nodes", "2", "--evaluate-images", "20", "--evaluate-accuracy", "off", "--simulate"]
    assert cli.main(["train", *flags, "--out", "runs/first"]) == 0
    names: dict[str, Any] = {}
    exec(block, names)
    assert names["images"].shape == (16, 1, 8, 8)
    assert "algorithm: gaussians" in capsys.readouterr().out  # as in the quickstart


LOAD = """
import sys
from dance.gan import load_generator
for run in sys.argv[1:]:
    load_generator(run).sample(1)
print(*sys.modules)
"""


@pytest.mark.processes
def test_loading_a_run_imports_no_algorithm_and_no_training_step() -> None:
    release = Path(__file__).parents[2] / "released" / "0.13.0"
    runs = [path.parent for path in release.glob("*/*/config.json") if (path.parent / "checkpoints").exists()]
    assert {"adaptive", "experts", "distilled", "gaussians", "moments"} <= {run.name for run in runs}
    modules = subprocess.check_output([sys.executable, "-c", LOAD, *runs], text=True, timeout=HANGS_S)
    assert "dance.gan.builtin.output.finished" in modules
    assert not re.findall(r"dance\.gan\.(?:one_shot|builtin\.(?:algorithms|runner|steps|session))", modules)
