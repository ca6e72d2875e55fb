"""The folder of a run: metrics.jsonl, summary.json, pictures, the live line, full disks."""

from __future__ import annotations

import io
import json
import math
import os
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest
import torch

from dance.base.changes import change_files
from dance.errors import DanceError
from dance.gan.builtin.output import curves, report
from dance.gan.builtin.output.progress import describe_metrics
from dance.gan.builtin.output.report import RunWriter
from dance.gan.common import pictures
from dance.gan.common.trained import TrainedGenerator
from dance.gan.sampling import add_output, write_sample

Image = pytest.importorskip("PIL.Image")


def line(round_: int) -> dict[str, object]:
    return {
        "round": round_,
        "wall_s": 0.5 * round_,
        "bytes_sent": 1000 * round_,
        "raw_bytes": 26_000 * round_,
        "bytes_sent_by_kind": {"image": 400 * round_, "gossip": 500 * round_, "feedback": 100 * round_},
        "d_loss": 1.3 - 0.001 * round_,
        "g_loss": 0.7 + 0.001 * round_,
        "score": 1 + round_ / 100,
        "fid": 500 / (1 + round_),
    }


def test_numbers_are_kept_as_they_are(tmp_path: Path) -> None:
    writer = RunWriter(tmp_path / "run", {"rounds": 7, "widths": (1, 2), "out": tmp_path})
    big = 2**60 + 1
    writer.metrics({"round": np.int64(3), "bytes_sent": big, "t": torch.tensor(5), "fid": np.float32(0.5)})
    writer.metrics({"round": 4, "nan": math.nan, "list": [math.inf, 1], "vector": np.arange(3)})
    first, second = (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()
    assert first == f'{{"round": 3, "bytes_sent": {big}, "t": 5, "fid": 0.5}}'
    assert json.loads(second) == {"round": 4, "nan": None, "list": [None, 1], "vector": [0, 1, 2]}
    config = json.loads((tmp_path / "run" / "config.json").read_text())
    assert config == {"rounds": 7, "widths": [1, 2], "out": str(tmp_path)}
    writer.summary({"bytes_sent": big})
    assert f"{big}" in (tmp_path / "run" / "summary.json").read_text()
    with pytest.raises(ValueError, match="not a JSON value"):
        writer.metrics({"x": object()})


def test_a_new_run_moves_the_old_one_aside(tmp_path: Path) -> None:
    for run in range(3):
        writer = RunWriter(tmp_path, {"run": run})
        writer.metrics({"round": run})
    assert writer.lines() == [{"round": 2}]
    assert [
        json.loads((tmp_path / f"previous-{n}" / "metrics.jsonl").read_text())["round"] for n in (1, 2)
    ] == [0, 1]
    assert json.loads((tmp_path / "config.json").read_text()) == {"run": 2}


def test_resume_drops_what_came_after_the_checkpoint(tmp_path: Path) -> None:
    writer = RunWriter(tmp_path, {})
    for round_ in (10, 20, 30):
        writer.metrics(line(round_))
    with open(tmp_path / "metrics.jsonl", "a") as file:
        file.write('{"round": 40, "bytes_s')  # the process died here
    again = RunWriter(tmp_path, {}, resumes=True)
    again.continue_after(20)
    again.metrics(line(30))
    assert [entry["round"] for entry in again.lines()] == [10, 20, 30]
    assert not (tmp_path / "previous-1").exists()


def test_a_damaged_line_is_named(tmp_path: Path) -> None:
    (tmp_path / "metrics.jsonl").write_text('{"round": 1}\nnonsense\n{"round": 3}\n')
    with pytest.raises(DanceError, match="line 2"):
        report.read_metrics(tmp_path / "metrics.jsonl")


@pytest.mark.parametrize(
    ("shape", "mode"), [((100, 1, 8, 8), "L"), ((7, 1, 28, 28), "L"), ((10, 3, 32, 32), "RGB")]
)
def test_samples(tmp_path: Path, shape: tuple[int, ...], mode: str) -> None:
    # Image i is a ramp along its columns that ends at its own grey: cubic interpolation gives ramps back.
    size = shape[3]
    ends = torch.linspace(0.2, 0.9, shape[0])[:, None, None, None]
    images = (ends * torch.linspace(-1, 1, size)).expand(shape)
    path = RunWriter(tmp_path, {}).samples(images)
    picture = Image.open(path)
    assert picture.mode == mode
    scale = -(-56 // shape[2])
    side = shape[2] * scale
    columns = math.ceil(math.sqrt(shape[0]))
    assert picture.size[0] == columns * (side + 4) + 4
    for index in (0, shape[0] - 1):
        row, column = divmod(index, columns)
        top, left = 4 + row * (side + 4), 4 + column * (side + 4)
        tile = np.asarray(picture)[top : top + side, left : left + side].reshape(side, side, -1) / 127.5 - 1
        places = (np.arange(side) + 0.5) / scale - 0.5  # of the enlarged pixels among the image's columns
        expected = np.interp(places, np.arange(size), images[index, 0, 0].numpy())
        inside = slice(2 * scale, side - 2 * scale)  # at its border the kernel is cut
        # One grey of rounding before enlarging, one after.
        assert np.abs(tile[:, inside] - expected[inside][None, :, None]).max() <= 2 / 127.5


def test_samples_that_are_no_pictures() -> None:
    assert (
        Image.open(io.BytesIO(pictures.grid_png(torch.full((2, 1, 8, 8), math.nan)))).getextrema()[1] <= 128
    )
    for shape in ((8, 8), (0, 1, 8, 8), (4, 2, 8, 8)):
        with pytest.raises(ValueError, match="expected images"):
            pictures.grid_png(torch.zeros(shape))


@pytest.mark.parametrize(
    ("rounds", "missing", "panels"),
    [
        ((), (), 1),
        ((10,), (), 4),
        (range(10, 1000, 10), (), 4),
        ((10, 20), ("score",), 3),
        ((10, 20), ("score", "fid"), 2),
    ],
)
def test_curves_of_what_was_measured(
    tmp_path: Path, rounds: Sequence[int], missing: Sequence[str], panels: int
) -> None:
    writer = RunWriter(tmp_path, {})
    for round_ in rounds:
        writer.metrics(line(round_) | dict.fromkeys(missing))
    picture = Image.open(writer.curves())
    assert picture.size == (440 * panels, 385)
    assert (len(np.unique(np.asarray(picture.convert("L")))) > 10) == bool(rounds)


def test_curves_leave_out_gaps_and_join_their_neighbours(tmp_path: Path) -> None:
    writer = RunWriter(tmp_path, {})
    for round_, d_loss, fid in ((1, None, 9.0), (2, 1.5, math.nan), (3, 1.25, 7.0)):
        writer.metrics({"round": round_, "d_loss": d_loss, "score": None, "fid": fid, "raw_bytes": 0})
    panels = curves.list_panels(writer.lines())
    drawn = {title: [(curve.x, curve.mean) for curve in panel] for title, panel in panels.items()}
    assert drawn == {"losses": [((2, 3), (1.5, 1.25))], "FID (lower is better)": [((1, 3), (9, 7))]}


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 32 KiB, where this user may mount one."""
    folder = tmp_path / "small"
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=32k", "none", str(folder)]
    if os.geteuid() != 0 or subprocess.run(command, capture_output=True, check=False).returncode != 0:
        pytest.skip("needs root to mount a small file system")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


@pytest.mark.processes
def test_full_disk(small_disk: Path) -> None:
    writer = RunWriter(small_disk / "run", {})
    for round_ in range(60):  # some 300 bytes each
        writer.metrics(line(round_))
    with pytest.raises(DanceError, match=r"metrics\.jsonl.*disk is full"):
        writer.metrics({"round": 100, "text": "x" * 40_000})
    with pytest.raises(DanceError, match=r"samples\.png.*disk is full.*another path"):
        writer.samples(torch.rand(100, 1, 28, 28))
    assert not (small_disk / "run" / "samples.png").exists()


def test_a_folder_that_cannot_be(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    with pytest.raises(DanceError, match="choose another path"):
        RunWriter(tmp_path / "file", {})
    with pytest.raises(DanceError, match="choose another path"):
        RunWriter(tmp_path / "file" / "run", {})
    with pytest.raises(DanceError, match="/proc"):
        RunWriter(Path("/proc/run"), {})


def test_the_line_of_an_evaluation() -> None:
    metrics = {"d_loss": 1.38, "g_loss": 0.7, "score": None, "fid": 98.71, "bytes_sent": 100_000}
    metrics |= {"raw_bytes": 2_600_000, "codecs": {"gossip": "none", "image": "int8"}}
    metrics |= {"link_rate_mbps": {"0->1": 9.5, "0->2": 8.25, "0->3": None}}
    assert describe_metrics(metrics) == (
        "loss D 1.38 G 0.70  FID 98.7  sent 100.00 kB of 2.60 MB  slowest link 8.25 Mbit/s  "
        "gossip exact, image int8"
    )


@pytest.mark.processes
def test_images_that_fill_the_disk(small_disk: Path) -> None:
    module = torch.nn.Unflatten(1, (1, 8, 8))
    module.noise_size = 64  # type: ignore[assignment]
    generator = TrainedGenerator(module, (1, 8, 8))
    for out in (small_disk, small_disk / "drawn", small_disk / "drawn.npz"):
        with pytest.raises(DanceError, match="the disk is full"), change_files(out) as change:
            write_sample(generator, add_output(change, out), 5000)
        assert not list(small_disk.iterdir())
