"""Gaussians as an algorithm: simulated, in processes and by files, with labels, resumed and exported."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tiers import mark_released
from torch import Tensor

from dance import cli
from dance.codecs.packet import Packet
from dance.errors import DanceError
from dance.gan import RunConfig, by_hand, load_generator
from dance.gan.builtin import run as engine
from dance.gan.builtin.config.settings import Algorithm, ExpertsConfig
from dance.gan.builtin.output.reports import Result
from dance.gan.builtin.run import run, train
from dance.gan.one_shot.container import read, write
from dance.gan.one_shot.gaussians import layout_of

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
Capture = pytest.CaptureFixture[str]
SHADES = {"dark": 60, "dim": 120, "light": 180}
HELD = ({"dark": 40, "dim": 20}, {"dim": 40, "light": 100}, {"light": 50})


@pytest.fixture
def config(tmp_path: Path) -> RunConfig:
    """Of two nodes, and the folders of three. An image is a square of its class's shade on black."""
    from PIL import Image

    random = np.random.default_rng(0)
    for node, held in enumerate(HELD, start=1):
        for name, shade in SHADES.items():
            (folder := tmp_path / "data" / f"node-{node}" / name).mkdir(parents=True)
            for number in range(held.get(name, 0)):
                pixels = np.pad(shade + random.integers(-15, 15, (6, 6)), 2).astype(np.uint8)
                Image.fromarray(pixels).save(folder / f"{number}.png")
    places = {"data": str(tmp_path / "data"), "out": str(tmp_path / "run")}
    return RunConfig(algorithm="gaussians", partition="folders", d_nodes=2, simulate=True, **places)


def classes_of(images: Tensor) -> Tensor:
    return ((images[..., 2:8, 2:8].mean((1, 2, 3)) + 1) * 127.5 / 60).round().long() - 1


def shares(folder: Path) -> list[float]:
    """Returns the shares of the classes; of 4,000 images each is within 5 deviations, 0.04."""
    generator = load_generator(folder)
    noise = torch.randn(4000, generator.noise_size, generator=torch.Generator().manual_seed(0))
    return (torch.bincount(classes_of(generator(noise / 2)), minlength=3) / 4000).tolist()


@pytest.mark.parametrize("conditional", mark_released([False, True], True))
def test_a_run_draws_its_classes_on_clean_black_and_is_exported(config: RunConfig, conditional: bool) -> None:
    result = run(replace(config, conditional=conditional))
    generator, program = load_generator(result.folder), torch.export.load(result.folder / "generator.pt2")
    given = [torch.randn(30, generator.noise_size, generator=torch.Generator().manual_seed(0))]
    given += [torch.arange(30) % 3] * conditional
    images = generator(*given)
    assert result.rounds == 1
    assert torch.equal(program.module()(*given), images)
    assert float(images[..., :1, :].max()) == -1
    if conditional:
        assert torch.equal(classes_of(images), given[1])
        assert shares(result.folder) == pytest.approx([0.2, 0.3, 0.5], abs=0.04)


def test_resuming_sends_nothing_and_takes_a_new_node(config: RunConfig) -> None:
    first = train(replace(config, conditional=True))
    again = train(RunConfig(resume=config.out))
    assert (again.rounds, again.bytes_sent) == (1, first.bytes_sent)
    train(RunConfig(resume=config.out, d_nodes=3))
    assert shares(first.folder) == pytest.approx([0.16, 0.24, 0.6], abs=0.04)


def test_a_class_that_no_node_has_is_refused(config: RunConfig) -> None:
    with pytest.raises(DanceError, match="no node has sent class 'light'"):
        train(replace(config, d_nodes=1, conditional=True))


@pytest.mark.parametrize(
    ("settings", "algorithm"),
    [
        ({}, "gaussians"),
        ({"conditional": True, "mirror": True}, "gaussians"),
        ({"image_size": 8, "image_channels": 1}, "gaussians"),
        ({"image_size": 33}, "experts"),
        ({"image_channels": 3}, "experts"),
        ({"rounds": 2000}, "experts"),
        ({"ema": 0.9}, "experts"),
        ({"conditional": True, "data": "digits", "partition": "iid", "d_nodes": 60}, "ac-gan"),
    ],
)
def test_they_are_the_default_for_small_grey_images_without_settings_of_networks(
    config: RunConfig,
    settings: dict[str, Any],
    algorithm: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: Capture,
) -> None:
    def started(config: RunConfig, *_: object) -> Result:
        return Result(folder=config.folder, rounds=0, interrupted=False)

    monkeypatch.chdir(config.data)
    monkeypatch.setattr(engine, "_train_nodes", started)
    given = replace(config, algorithm=RunConfig().algorithm, out=None, **settings)
    assert run(given, named=settings, choose=True).folder.name.startswith(algorithm)
    assert re.findall(r"algorithm: ([\w-]+)", capsys.readouterr().out) == [algorithm]
    assert len([*Path("runs").glob("*")]) <= 1


@pytest.mark.parametrize("algorithm", ["experts", "gaussians"])
def test_resume_auto_finds_the_folder_of_either_default(
    config: RunConfig, algorithm: Algorithm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(config.data)
    first = train(
        replace(
            config,
            algorithm=algorithm,
            out=None,
            rounds=2,
            experts=ExpertsConfig(previews=algorithm == "experts"),
        )
    )
    given = replace(config, algorithm=RunConfig().algorithm, out=None, resume="auto")
    monkeypatch.setattr(
        engine,
        "_train_nodes",
        lambda config, *_: Result(folder=Path(config.resume), rounds=0, interrupted=False),
    )
    assert run(given, named=["resume"], choose=True).folder == first.folder


@pytest.mark.processes
def test_processes_give_the_bits_of_a_simulation(config: RunConfig, tmp_path: Path) -> None:
    real = train(replace(config, simulate=False, conditional=True, out=str(tmp_path / "real")))
    simulated = train(replace(config, conditional=True))
    assert torch.equal(*(load_generator(each.folder).sample(50) for each in (real, simulated)))
    assert json.loads((real.folder / "sent-1.json").read_text())["1"]["directions"]["messages"] == 1


@pytest.mark.parametrize(
    ("shape", "classes", "megabytes"),
    [((1, 28, 28), 0, None), ((1, 28, 28), 100, None), ((3, 128, 128), 0, None), ((3, 32, 32), 10, 1.0)],
)
def test_a_message_fits_its_bytes(shape: tuple[int, ...], classes: int, megabytes: float | None) -> None:
    config = RunConfig(conditional=bool(classes), num_classes=classes, megabytes=megabytes)
    layout = layout_of(config, shape, 100_000)
    assert 0.8 < layout.nbytes / ((megabytes or 0.25) * 1e6) <= 1
    assert layout.clusters >= classes
    with pytest.raises(ValueError, match=r"use --megabytes \d"):
        layout_of(replace(config, megabytes=0.001), shape, 100_000)


def test_files_of_nodes_with_other_classes_are_joined(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(config.data)
    Path("node-2/dark").rmdir()  # so that it numbers its classes differently
    for name in "12":
        assert (
            cli.main(["by-hand", "gaussians", "--data", f"node-{name}", "--name", name, "--conditional"]) == 0
        )
    assert "2, of 20 to 40 images" in by_hand.show("1.gaussians")
    by_hand.join(["2.gaussians"], "joined")
    assert by_hand.join(["1.gaussians"], "joined").names == ("1", "2")
    generator = load_generator("joined")
    assert generator.class_names == tuple(SHADES)
    assert torch.equal(classes_of(generator.sample(30)), torch.arange(30) % 3)
    by_hand.gaussians("node-3", "3", "3.gaussians")
    with pytest.raises(DanceError, match=r"has labels, and 3.gaussians has none; make all files with --cond"):
        by_hand.join(["3.gaussians"], "joined")
    file = read("1.gaussians")
    for change in ({"classes": ["dark"]}, {"clusters": 10**9}, {"rank": 3}):
        packets = [*map(Packet.from_bytes, file.packets)]
        write(Path("bad.gaussians"), file.kind, {**file.metadata, **change}, packets)
        with pytest.raises(DanceError, match="is not a valid file of Gaussians"):
            by_hand.show("bad.gaussians")


def test_a_node_needs_ten_images_and_no_batch(config: RunConfig) -> None:
    few = replace(config, data=f"{config.data}/node-3", partition="iid", evaluate_images=50)
    with pytest.raises(ValueError, match="needs 10 images, but D-Node 3 of 6 holds only 8"):
        train(replace(few, d_nodes=6))
    folder = train(replace(few, d_nodes=5, evaluate_accuracy="off")).folder
    with pytest.raises(ValueError, match=r"megabytes is None .* start a new run"):
        train(RunConfig(resume=str(folder), megabytes=0.01))


def test_files_name_the_classes_left_out_and_keep_the_padding(
    config: RunConfig, tmp_path: Path, capsys: Capture
) -> None:
    own = Path(config.data) / "node-1"
    (own / "dim" / "0.png").rename(own / "light" / "0.png")
    settings = RunConfig(conditional=True, image_size=8, image_fit="pad")
    file = by_hand.gaussians(own, "1", tmp_path / "1.gaussians", settings)
    assert "left out, with fewer than 10 images: light\n" in capsys.readouterr().out
    saved = json.loads((by_hand.join([file], config.folder).folder / "config.json").read_text())
    assert (saved["image_size"], saved["image_fit"]) == (8, "pad")
