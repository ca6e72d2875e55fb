"""The tables and the picture of samples, from whichever runs the results file has."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from math import hypot
from pathlib import Path
from statistics import mean

from benchmarks.findings import heading, load
from benchmarks.markdown import table, write_page
from benchmarks.own_gan.records import Record, decode_preview, read_records
from benchmarks.own_gan.studies import CENTRAL, METHODS, STUDIES

_LEGEND = """\
The minutes are the CPU time of training. Unless a study says otherwise, the sites have equal parts of the
images sorted by class. All methods of a study have the same networks, losses, optimizers, steps and real
images per step. Samples come from a moving average of the generator, in `eval()` mode and with
`torch.randn`. Figures are means over the seeds shown, and parentheses hold the single seeds.

- `model-parallel` is dance's default with `gan.randn`; `ac-gan` and the layout `data-parallel` use that noise
  too. They have the codecs of a slow link: `int4` for images, `eden` at 2 bits for feedback, at 3 bits for
  averaged weights, and at 1 bit for gossip. `with-offsets` is `model-parallel` with `batch_norm="all-sites"`.
- `synchronous` has plain noise and `lowrank` at 1 bit, the rate of a slow link for these networks.
- `pooled`
  sites train alone and pool their samples. These are simulated, and send float32.
- KID compares 1,000 final samples with 1,000 held-out images in the features of DINOv2 at 56 pixels. Its
  standard error is that of the samples, not of the training.
- Distance is the Fréchet distance to 2,000 held-out images (1,000 flowers) in the features of a small
  classifier that ships with dance, averaged over 80, 90 and 100 % of the steps. Halfway is that after 50 %.
- Error is the mean absolute difference from the target, with pixels from -1 to 1.
- A ratio divides by the mean of central training. Lower is better, except for accuracies.
- MB per site are the bytes that all nodes send, divided by the sites. For dance the kernel counts them.
  Round trips per step follow from each protocol, and are not measured."""
_SCORES = {
    "kid": ("KID", ".2f"),
    "distance": ("distance", ".1f"),
    "error": ("error", ".3f"),
    "halfway_distance": ("halfway", ".1f"),
    "logistic": ("logistic regression, %", ".1f"),
    "mlp": ("MLP, %", ".1f"),
    "cnn": ("CNN, %", ".1f"),
}
_RATIOS = ("kid", "distance", "error")
# Tables 1 and 2 of "Diffusion Federated Dataset", by the scores above.
_PUBLISHED = {
    "FedGAN": (71.7, 72.4, 73.6),
    "FedDiffuse": (78.2, 77.5, 78.8),
    "PRISM": (43.1, 41.4, 45.3),
    "DfD": (78.5, 78.1, 78.9),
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
        parts += [f"## {study}, {steps:,} steps of {STUDIES[study].task.total_batch:,} images"]
        parts += [STUDIES[study].description, _make_table(study_records)]
        parts += [_list_notes(study_records), _list_missing(study_records)]
    write_page(path, "Your own GAN over sites", *parts)
    pictured = [record for record in records if record.preview]
    if pictured:
        _draw_picture(pictured, path.with_suffix(".png"))


def _rank_record(record: Record) -> tuple[int, ...]:
    study_index = list(STUDIES).index(record.study)
    return study_index, record.steps, record.sites, list(METHODS).index(record.method), record.seed


def _make_table(records: Sequence[Record]) -> str:
    central_runs = [record for record in records if record.method == CENTRAL]
    rows = []
    for _, runs in groupby(records, lambda record: (record.sites, record.method)):
        rows.append(_make_row(list(runs), central_runs))
    if STUDIES[records[0].study].measure == "accuracy":
        titles = [_SCORES[name][0] for name in ("logistic", "mlp", "cnn")]
        for method, scores in _PUBLISHED.items():
            cells = dict(zip(titles, map(str, scores), strict=True))
            rows.append({"method": f"{method}, published", "sites": "10"} | cells)
    columns = list(rows[0])
    return table(columns, [[row.get(column, "") for column in columns] for row in rows], left=1)


def _make_row(runs: Sequence[Record], central_runs: Sequence[Record]) -> dict[str, str]:
    first = runs[0]
    row = {"method": first.method, "sites": str(first.sites)}
    row["seeds"] = ", ".join(str(run.seed) for run in runs)
    for name, (title, form) in _SCORES.items():
        if name in first.scores:
            row[title] = _format_score(runs, name, form)
            if name in _RATIOS and central_runs:
                row[f"{title}, ratio"] = f"{_average(runs, name) / _average(central_runs, name):.2f}"
    row["MB per site"] = f"{mean(run.nbytes for run in runs) / 1e6:.1f}"
    row["round trips"] = f"{METHODS[first.method].round_trips:g}"
    if STUDIES[first.study].measure == "cost":
        row["rank 0, CPU ms per site and step"] = f"{mean(run.timings['main_cpu_ms'] for run in runs):.2f}"
        row["rank 0, threads"] = f"{first.timings['main_threads']:.0f}"
    return row


def _format_score(runs: Sequence[Record], name: str, form: str) -> str:
    text = format(_average(runs, name), form)
    if name == "kid":
        text += f" ± {hypot(*(run.scores['kid_error'] for run in runs)) / len(runs):{form}}"
    if len(runs) > 1 and name != "halfway_distance":
        text += f" ({', '.join(format(run.scores[name], form) for run in runs)})"
    return text


def _average(runs: Sequence[Record], name: str) -> float:
    return mean(run.scores[name] for run in runs)


def _list_notes(records: Sequence[Record]) -> str:
    lines = [f"- {each.method}, {each.sites} sites: {note}" for each in records for note in each.notes]
    return "\n".join(dict.fromkeys(lines))


def _list_missing(records: Sequence[Record]) -> str:
    measured = {(record.sites, record.method) for record in records}
    missing = []
    for sites, methods in STUDIES[records[0].study].methods_by_sites.items():
        missing += [f"{method} at {sites}" for method in methods if (sites, method) not in measured]
    return f"Not measured: {', '.join(missing)}." if missing else ""


def _draw_picture(records: Sequence[Record], path: Path) -> None:
    """Draws samples of each run, with a column for each study."""
    from matplotlib.figure import Figure  # every rank imports this module, and matplotlib loads slowly

    columns = list(dict.fromkeys((record.study, record.steps) for record in records))
    ordered = sorted(records, key=lambda record: (record.sites, list(METHODS).index(record.method)))
    rows = list(dict.fromkeys((record.sites, record.method) for record in ordered))
    figure = Figure(figsize=(2 + 4 * len(columns), 0.4 + 0.48 * len(rows)), layout="constrained")
    panels = figure.subplots(len(rows), len(columns), squeeze=False)
    for axes in panels.flat:
        axes.set(xticks=[], yticks=[], frame_on=False)
    for axes, (study, _) in zip(panels[0], columns, strict=True):
        axes.set_title(study)
    for axes, (sites, method) in zip(panels[:, 0], rows, strict=True):
        label = method if sites == 1 else f"{method}, {sites} sites"
        axes.set_ylabel(label, rotation=0, ha="right", va="center")
    for record in records:
        axes = panels[rows.index((record.sites, record.method)), columns.index((record.study, record.steps))]
        axes.imshow(decode_preview(record.preview))
    figure.savefig(path, dpi=90)
