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
from dance.base.charts import Curve
from dance.errors import DanceError
from dance.gan.builtin.output import files
from dance.gan.builtin.output.report import describe_metrics, list_points, write_report
from dance.gan.common import pictures
from dance.gan.common.curves import Chart, draw_charts, list_charts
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


def read_rounds(run: Path) -> list[int]:
    return [entry["round"] for entry in files.read_metrics(run / "metrics.jsonl")]


def test_numbers_are_kept_as_they_are(tmp_path: Path) -> None:
    big = 2**60 + 1
    values = {"round": np.int64(3), "bytes_sent": big, "t": torch.tensor(5), "fid": np.float32(0.5)}
    files.add_metrics(tmp_path, values)
    files.add_metrics(tmp_path, {"round": 4, "nan": math.nan, "list": [math.inf, 1], "vector": np.arange(3)})
    first, second = (tmp_path / "metrics.jsonl").read_text().splitlines()
    assert first == f'{{"round": 3, "bytes_sent": {big}, "t": 5, "fid": 0.5}}'
    assert json.loads(second) == {"round": 4, "nan": None, "list": [None, 1], "vector": [0, 1, 2]}
    files.write_json(tmp_path / "config.json", {"rounds": big, "widths": (1, 2), "out": tmp_path})
    config = json.loads((tmp_path / "config.json").read_text())
    assert config == {"rounds": big, "widths": [1, 2], "out": str(tmp_path)}
    with pytest.raises(ValueError, match="not a JSON value"):
        files.add_metrics(tmp_path, {"round": 5, "x": object()})


def test_a_new_run_moves_the_old_one_aside(tmp_path: Path) -> None:
    for run in range(3):
        files.claim_folder(tmp_path, resumes=False)
        files.add_metrics(tmp_path, {"round": run})
    assert [read_rounds(tmp_path / name) for name in ("previous-1", "previous-2", "")] == [[0], [1], [2]]


def test_resume_drops_what_came_after_the_checkpoint(tmp_path: Path) -> None:
    for round_ in (10, 20, 30):
        files.add_metrics(tmp_path, line(round_))
    with open(tmp_path / "metrics.jsonl", "a") as file:
        file.write('{"round": 40, "bytes_s')  # the process died here
    files.claim_folder(tmp_path, resumes=True)
    files.continue_after(tmp_path, 20)
    for round_ in (20, 25):  # The first replaces the line of its round.
        files.add_metrics(tmp_path, line(round_))
    assert read_rounds(tmp_path) == [10, 20, 25]
    assert not (tmp_path / "previous-1").exists()


def test_the_page_of_a_run_has_its_results_and_replaces_no_page_of_the_user(tmp_path: Path) -> None:
    (tmp_path / "samples.png").write_bytes(pictures.samples_png(torch.zeros(4, 1, 8, 8)))
    (tmp_path / "report.html").write_text("mine")
    summary = {"algorithm": "ac-gan", "rounds": 20, "seed": 0, "fid": 12.34, "collapsed": "it is <b>grey"}
    for _ in range(2):
        write_report(tmp_path, summary, [line(10), line(20)])
    page = (tmp_path / "report.html").read_text()
    assert page.count("data:image/png") == 2
    assert "<td>12.3</td>" in page
    assert "it is &lt;b&gt;grey" in page
    assert [path.read_text() for path in (tmp_path / "private").iterdir()] == ["mine"]


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("count", [1, 60])
def test_the_legend_of_many_odd_names_leaves_room_for_the_charts(count: int) -> None:
    """matplotlib warns if its layout fails."""
    names = [f"_{number} $\\frac$ 好中球 \x1b" * 5 for number in range(count)]
    curves = [Curve(label=name, x=(1, 2), mean=(1, 2), low=(1, 2), high=(1, 2)) for name in names]
    picture = Image.open(io.BytesIO(draw_charts([Chart("step", "KID", curves)] * 2, names)))
    assert picture.size == (880, int(110 * (3.5 + count / 4)))


def test_a_damaged_line_is_named(tmp_path: Path) -> None:
    (tmp_path / "metrics.jsonl").write_text('{"round": 1}\nnonsense\n{"round": 3}\n')
    with pytest.raises(DanceError, match="line 2"):
        files.read_metrics(tmp_path / "metrics.jsonl")


@pytest.mark.parametrize(
    ("shape", "mode"), [((100, 1, 8, 8), "L"), ((7, 1, 28, 28), "L"), ((10, 3, 32, 32), "RGB")]
)
def test_samples(shape: tuple[int, ...], mode: str) -> None:
    # Image i is a ramp along its columns that ends at its own grey: cubic interpolation gives ramps back.
    size = shape[3]
    ends = torch.linspace(0.2, 0.9, shape[0])[:, None, None, None]
    images = (ends * torch.linspace(-1, 1, size)).expand(shape)
    picture = Image.open(io.BytesIO(pictures.samples_png(images)))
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
        Image.open(io.BytesIO(pictures.samples_png(torch.full((2, 1, 8, 8), math.nan)))).getextrema()[1]
        <= 128
    )
    for shape in ((8, 8), (0, 1, 8, 8), (4, 2, 8, 8)):
        with pytest.raises(ValueError, match="expected images"):
            pictures.samples_png(torch.zeros(shape))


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
def test_curves_of_what_was_measured(rounds: Sequence[int], missing: Sequence[str], panels: int) -> None:
    lines = [line(round_) | dict.fromkeys(missing) for round_ in rounds]
    picture = Image.open(io.BytesIO(draw_charts(list_charts(list_points(lines), "round"))))
    assert picture.size == (440 * panels, 385)
    assert (len(np.unique(np.asarray(picture.convert("L")))) > 10) == bool(rounds)


def test_curves_leave_out_gaps_and_join_their_neighbours() -> None:
    lines = [
        {"round": round_, "d_loss": d_loss, "score": None, "fid": fid, "raw_bytes": 0}
        for round_, d_loss, fid in ((1, None, 9.0), (2, 1.5, math.nan), (3, 1.25, 7.0))
    ]
    charts = list_charts(list_points(lines), "round")
    drawn = {chart.y_title: [(curve.x, curve.mean) for curve in chart.curves] for chart in charts}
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
    for round_ in range(60):  # some 300 bytes each
        files.add_metrics(small_disk, line(round_))
    with pytest.raises(DanceError, match=r"metrics\.jsonl.*disk is full"):
        files.add_metrics(small_disk, {"round": 100, "text": "x" * 40_000})
    with pytest.raises(DanceError, match=r"summary\.json.*disk is full.*another path"):
        files.write_json(small_disk / "summary.json", {"text": "x" * 40_000})
    assert not (small_disk / "summary.json").exists()


def test_a_folder_that_cannot_be(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    for path in (tmp_path / "file", tmp_path / "file" / "run"):
        with pytest.raises(DanceError, match="choose another path"):
            files.claim_folder(path, resumes=False)
    with pytest.raises(DanceError, match="/proc"):
        files.claim_folder(Path("/proc/run"), resumes=False)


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
