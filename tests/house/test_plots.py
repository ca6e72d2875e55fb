"""The plots of the manual show the stored results."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from benchmarks import plots

pytestmark = [pytest.mark.slow]

ROOT = Path(__file__).parents[2]


def store(path, date="2030-01-01", **content):
    machine = {"cpu": "a CPU", "cpus": 2, "cpu_target": "avx2", "dance": "9.9", "date": date}
    path.write_text(json.dumps({"command": "python -m it", "machine": machine, **content}))


def test_bars_show_wins_and_losses_against_the_fastest_peer_in_the_newest_run(tmp_path):
    def records(kernel, **speeds):
        return [
            {"kernel": kernel, "library": name, "numel": 64, "gb_s": gb_s} for name, gb_s in speeds.items()
        ]

    newest = records("encode", a=1.0, dance=6.0, b=2.0) + records("decode", dance=4.0, a=8.0, b=3.0)
    store(tmp_path / "cpu_a.json", records=newest)
    store(tmp_path / "cpu_b.json", date="2029-01-01", records=records("encode", dance=8.0, a=8.0))
    (axes,) = plots.kernels(tmp_path).axes
    win, loss = axes.patches
    assert [bar.get_x() + bar.get_width() for bar in (win, loss)] == [3.0, 0.5]
    assert win.get_facecolor() != loss.get_facecolor()
    assert [text.get_text() for text in axes.texts] == ["3.0 x b", "0.50 x a"]


def test_times_are_medians_from_the_slowest_link_on(tmp_path):
    row = {"ranks": 2, "codec": "int8", "numel": 1000, "limit_s": None, "relative_error": 0.01}
    fast = {**row, "link": "100mbit", "seconds": [0.008, 0.009, 0.001]}
    slow = {**row, "link": "10mbit", "seconds": [0.4]}
    store(tmp_path / "collectives.json", records=[fast, slow])
    assert [axes.patches[0].get_width() for axes in plots.time_by_link(tmp_path).axes] == pytest.approx(
        [400.0, 8.0]
    )


def test_lossless_is_shown_with_its_checksum_at_its_median_speed(tmp_path):
    row = {"model": "m", "input_bytes": 4e9, "num_bytes": 3e9, "encode_s": [9, 2, 1], "decode_s": [1]}
    names = ("dance, bytes with checksum", "dance, packet", "ZipNN")
    store(tmp_path / "lossless.json", records=[{**row, "library": name} for name in names])
    widths = [[bar.get_width() for bar in axes.patches] for axes in plots.lossless(tmp_path).axes]
    assert widths == [[4, 4], [2, 2], [75, 75]]


def test_the_command_draws_the_plots_that_the_manual_shows(tmp_path):
    assert plots.main(["--out", str(tmp_path)]) == 0
    manual = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    shown = {*re.findall(r"\(images/(\w+\.svg)\)", manual)}
    assert {path.name for path in tmp_path.iterdir()} == shown
