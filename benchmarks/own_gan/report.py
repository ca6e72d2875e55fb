"""The tables of all studies, and the picture of samples."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from pathlib import Path

import torch
from matplotlib.figure import Figure

from benchmarks.findings import Findings, heading
from benchmarks.markdown import table, write_page
from benchmarks.own_gan.runs import Run
from benchmarks.own_gan.scores import draw_samples
from benchmarks.own_gan.studies import STUDIES
from benchmarks.own_gan.tasks import load_data

_COLUMNS = {
    "kid": ("KID", ".2f"),
    "kid_eval": ("KID, eval()", ".2f"),
    "fid": ("FID", ".0f"),
    "fid_eval": ("FID, eval()", ".0f"),
    "rarest": ("rarest class", ".1%"),
    "accuracy": ("right label", ".0%"),
    "copies": ("copies", ".1%"),
}
_LEGEND = """\
Within a table all methods have the same networks, optimizers, steps and images per step. dance trains with
`gan.randn` unless its row says otherwise, and all generators are sampled with `torch.randn`. A score is the
mean of the generators after 80, 90 and 100 % of the steps. Parentheses hold the single seeds.

- KID is that of `dance evaluate`, in the features of DINOv2: 150 samples against 400 test images.
- FID is in the features of dance's classifier, so it sees missing classes: 1,000 samples against all test
  images. That classifier also finds the share of the rarest class, which should be 10 %.
- MB per site are the bytes that all nodes send, divided by the sites. For dance the kernel counts them."""
_SIDE = 8  # images in a row of a panel
_PANELS_PER_ROW = 4


def write_tables(results: Findings, path: Path) -> None:
    parts = [heading(results), _LEGEND]
    for name in results.values("study"):
        steps = results.of(study=name)[0]["steps"]
        parts += [f"## {name}, {steps:,} steps", STUDIES[name].description, _make_table(results, name)]
    write_page(path, "Your own GAN over sites", *parts)


def _make_table(results: Findings, study: str) -> str:
    records = results.of(study=study)
    measures = [measure for measure in _COLUMNS if measure in records[0]]
    rows = []
    for method in dict.fromkeys(record["method"] for record in records):
        runs = results.of(study=study, method=method)
        cells = [_format_cell(measure, [run[measure] for run in runs]) for measure in measures]
        megabytes = statistics.mean(run["nbytes"] for run in runs) / 1e6
        rows.append([method, *cells, f"{megabytes:.1f}"])
    titles = [_COLUMNS[measure][0] for measure in measures]
    return table(["method", *titles, "MB per site"], rows, left=1)


def _format_cell(measure: str, values: Sequence[float]) -> str:
    _, form = _COLUMNS[measure]
    text = format(statistics.mean(values), form)
    if len(values) > 1 and measure in ("kid", "fid"):
        text += f" ({', '.join(format(value, form) for value in values)})"
    return text


def draw_picture(runs: Sequence[Run], path: Path) -> None:
    """Draws real images, and the first samples of each run's last generator in `eval()` mode."""
    panels = {"real": load_data(runs[0].task.data).test_images}
    for run in runs:
        panels[run.method] = draw_samples(run.task, run.train().snapshots[-1], training=False).images
    num_rows = math.ceil(len(panels) / _PANELS_PER_ROW)
    figure = Figure(figsize=(3 * _PANELS_PER_ROW, 3.2 * num_rows), layout="constrained")
    for position, (title, images) in enumerate(panels.items(), 1):
        rows = [torch.hstack(list(row)) for row in images[: _SIDE**2, 0].chunk(_SIDE)]
        axes = figure.add_subplot(num_rows, _PANELS_PER_ROW, position)
        axes.imshow(torch.vstack(rows).numpy(), cmap="gray_r", vmin=-1, vmax=1)
        axes.set(title=title, xticks=[], yticks=[])
    figure.savefig(path, dpi=90)
