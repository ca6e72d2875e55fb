"""Outside of `private`, the folder of a run has no real image, and no name or path of a real file."""

from __future__ import annotations

import json
import shutil
import stat
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from dance.cli import main
from dance.gan import RunConfig, load_generator
from dance.gan.builtin.config.named_settings import read_config_file
from dance.gan.builtin.run import run, train

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]
GREY = 77  # of all real pixels
CONFIG = RunConfig(
    algorithm="md-gan", data="ward-Miller", out="run", d_nodes=2, rounds=2, simulate=True, evaluate_images=16
)


@pytest.fixture(autouse=True)
def _with_images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dance.gan.builtin.output.folder.Classifier", lambda *_, **__: None)  # which trains
    Path(CONFIG.data).mkdir()
    for number in range(160):
        Image.fromarray(np.full((8, 8), GREY, np.uint8)).save(f"{CONFIG.data}/Miller-{number}.png")
    Path(CONFIG.data, "Miller.dcm").write_bytes(b"skipped")


def shows_real_image(path: Path) -> bool:
    return path.suffix == ".png" and bytes([GREY] * 24) in Image.open(path).convert("L").tobytes()


def list_leaks(folder: str) -> list[str]:
    paths = [path for path in Path(folder).rglob("*") if path.is_file() and "private" not in path.parts]
    assert paths
    return [str(path) for path in paths if b"Miller" in path.read_bytes() or shows_real_image(path)]


def test_a_run_keeps_real_images_and_their_path_private() -> None:
    run(CONFIG)
    run(CONFIG)  # which sets the first one aside
    exported = Path("run/generator.pt2").read_bytes()
    assert run(RunConfig(resume="run", rounds=4)).rounds == 4
    assert Path("run/exports/before-round-00000003.pt2").read_bytes() == exported
    assert list_leaks("run") == []
    for name in ("real.png", "latest.png", "previous-1/real.png"):
        assert shows_real_image(Path("run/private", name))
    assert stat.S_IMODE(Path("run/private").stat().st_mode) == 0o700
    assert read_config_file(Path("run/config.json"))["data"] == CONFIG.data


def test_a_run_without_its_private_folder_opens_and_asks_for_its_images() -> None:
    train(CONFIG)
    shutil.rmtree("run/private")
    assert load_generator("run").round == 2
    with pytest.raises(ValueError, match="pass it as --data"):
        train(RunConfig(resume="run", rounds=4))
    assert train(RunConfig(resume="run", rounds=4, data=CONFIG.data)).rounds == 4


def test_a_resume_moves_the_real_images_of_an_earlier_release() -> None:
    train(CONFIG)
    for name in ("real.png", "latest.png", "pictures/round-00000002.png"):
        shutil.copy("run/private/real.png", Path("run", name))
    shutil.rmtree("run/private")
    Path("run/config.json").write_text(json.dumps(CONFIG.to_json()))
    assert train(RunConfig(resume="run", rounds=4)).rounds == 4
    assert list_leaks("run") == []
    assert shows_real_image(Path("run/private/earlier/pictures/round-00000002.png"))


@pytest.mark.slow
@pytest.mark.processes
def test_the_report_of_a_comparison_can_be_shared() -> None:
    flags = "--simulate --rounds 2 --d-nodes 2 --methods md-gan --seeds 0 --jobs 2 --out compared"
    for _ in range(2):  # the second finds its run done
        assert main(["compare", "--data", CONFIG.data, "--evaluate-images", "16", *flags.split()]) == 0
    assert list_leaks("compared") == []
    assert Path("compared/report.html").read_text().count("data:image/png") == 2  # the chart, and samples
    assert not list(Path("compared").rglob("previous-*"))


def test_the_folders_of_nodes_are_not_taken_for_classes() -> None:
    for name in ("node-1", "node-2"):
        shutil.copytree(CONFIG.data, f"sites/{name}")
    with pytest.raises(ValueError, match="add --partition folders"):
        train(replace(CONFIG, data="sites"))
