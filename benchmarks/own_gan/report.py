"""The tables and the picture of samples, from whichever runs the results file has."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path
from statistics import mean

import numpy as np

from benchmarks.findings import heading, load
from benchmarks.markdown import table, write_page
from benchmarks.own_gan.images import SIDE
from benchmarks.own_gan.records import Record, read_records
from benchmarks.own_gan.studies import CENTRAL, METHODS, STUDIES

_LEGEND = """\
The minutes are CPU time. The sites divide 800 images of Fashion-MNIST at 14 pixels: 16 sites have two classes
each, and other numbers cut the images sorted by class. Within a study all methods have the same networks,
optimizers, steps and real images per step. Samples come from a moving average of the generator, in `eval()`
mode and with `torch.randn`. Figures are means over the seeds shown, and parentheses hold the single seeds.

- `model-parallel` and `data-parallel` are dance with `gan.randn`, data at rank 0, and no other option. Their
  codecs adapt to the loopback interface. The `-coarse` rows fix those of a slow link.
- `slow-sites` is the model parallel layout with `extra_steps=8`. After 5 % of the steps a quarter of the
  sites become four times slower. "Speed kept" compares rank 0 after and before that.
- `fl-gan` averages every 25 steps, `md-gan` swaps discriminators after each epoch, and `pooled` sites train
  alone and pool their samples. These send float32.
- Distance is the Fréchet distance of 4,000 samples to 4,000 test images in a small classifier's features,
  averaged over 80, 90 and 100 % of the steps. Ratio divides it by the mean of central training. The curve
  has it after 40, 60, 80, 90 and 100 %, and "last" for the final generator without the moving average.
- KID is that of `dance evaluate`, in the features of DINOv2, for 200 final samples of seed 0.
- AUC is how well the distance to the nearest sample tells training images from test images; 0.5 is chance.
- MB per site are the bytes that all nodes send, divided by the sites. For dance the kernel counts them.
  Size is that of all generators that sampling needs.
- Rank 0's CPU time is per site and step, and includes the networks and its own work as a site."""
_TIMINGS = {
    "main_cpu_ms": ("rank 0, CPU ms", ".2f"),
    "main_threads": ("rank 0, threads", ".0f"),
    "speed_share": ("speed kept", ".0%"),
}


def write_report(path: Path) -> None:
    """Writes the tables and the picture beside the results file, if that exists."""
    results = load(path)
    if results is None:
        return
    records = sorted(read_records(path).values(), key=_rank_record)
    parts = [heading(results), _LEGEND]
    for (study, steps), group in groupby(records, lambda record: (record.study, record.steps)):
        study_records = list(group)
        parts += [f"## {study}, {steps:,} steps", STUDIES[study].description]
        parts += [_make_table(study_records), _list_warnings(study_records), _list_missing(study_records)]
    write_page(path, "Your own GAN over sites", *parts)
    pictured = [record for record in records if record.preview and record.study != "cost"]
    if pictured:
        _draw_picture(pictured, path.with_suffix(".png"))


def _rank_record(record: Record) -> tuple[int, ...]:
    study_index = list(STUDIES).index(record.study)
    return study_index, record.steps, record.sites, list(METHODS).index(record.method), record.seed


def _make_table(records: Sequence[Record]) -> str:
    central_distances = [record.distance for record in records if record.method == CENTRAL]
    rows = []
    for _, runs in groupby(records, lambda record: (record.sites, record.method)):
        rows.append(_make_row(list(runs), central_distances))
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    return table(columns, [[row[column] for column in columns] for row in rows], left=1)


def _make_row(runs: Sequence[Record], central_distances: Sequence[float]) -> dict[str, str]:
    first = runs[0]
    distance = mean(run.distance for run in runs)
    single_distances = ", ".join(f"{run.distance:.1f}" for run in runs)
    curve = np.mean([run.distance_curve for run in runs], axis=0)
    warned_runs = sum(bool(run.warning_steps) for run in runs)
    row = {
        "method": first.method,
        "sites": str(first.sites),
        "seeds": ", ".join(str(run.seed) for run in runs),
        "distance": f"{distance:.1f} ({single_distances})" if len(runs) > 1 else single_distances,
        "ratio": f"{distance / mean(central_distances):.2f}" if central_distances else "",
        "MB per site": f"{mean(run.nbytes for run in runs) / 1e6:.1f}",
        "warned": f"{warned_runs} of {len(runs)}" if "main_cpu_ms" in first.timings else "",
        "KID": "" if first.kid is None else f"{first.kid:.2f}",
        "AUC": f"{mean(run.auc for run in runs):.2f}",
        "size, MB": f"{first.generator_nbytes / 1e6:.2f}",
        "curve": ", ".join(f"{point:.1f}" for point in curve),
        "last": f"{mean(run.last_distance for run in runs):.1f}",
    }
    for name, (title, form) in _TIMINGS.items():
        row[title] = format(mean(run.timings[name] for run in runs), form) if name in first.timings else ""
    return row


def _list_warnings(records: Sequence[Record]) -> str:
    lines = []
    for record in records:
        for text, step in record.warning_steps.items():
            lines.append(f"- {record.method}, {record.sites} sites, seed {record.seed}, step {step}: {text}")
    return "\n".join(lines)


def _list_missing(records: Sequence[Record]) -> str:
    measured = {(record.sites, record.method) for record in records}
    missing = []
    for sites, methods in STUDIES[records[0].study].methods_by_sites.items():
        missing += [f"{method} at {sites}" for method in methods if (sites, method) not in measured]
    return f"Not measured: {', '.join(missing)}." if missing else ""


def _draw_picture(records: Sequence[Record], path: Path) -> None:
    """Draws the first samples of each run, with a column for each study."""
    from matplotlib.figure import Figure  # every rank imports this module, and matplotlib loads slowly

    columns = list(dict.fromkeys((record.study, record.steps) for record in records))
    rows = sorted({(record.sites, record.method) for record in records})
    figure = Figure(figsize=(2 + 2.6 * len(columns), 0.4 + 0.36 * len(rows)), layout="constrained")
    panels = figure.subplots(len(rows), len(columns), squeeze=False)
    for axes in panels.flat:
        axes.set(xticks=[], yticks=[], frame_on=False)
    for axes, (study, _) in zip(panels[0], columns, strict=True):
        axes.set_title(study)
    for axes, (sites, method) in zip(panels[:, 0], rows, strict=True):
        label = method if sites == 1 else f"{method}, {sites} sites"
        axes.set_ylabel(label, rotation=0, ha="right", va="center")
    for record in records:
        samples = np.frombuffer(base64.b64decode(record.preview), np.uint8).reshape(-1, SIDE, SIDE)
        axes = panels[rows.index((record.sites, record.method)), columns.index((record.study, record.steps))]
        axes.imshow(np.hstack(list(samples)), cmap="gray_r", vmin=0, vmax=255)
    figure.savefig(path, dpi=90)
