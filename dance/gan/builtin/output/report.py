"""What people read of a run: the line of an evaluation, curves.png and report.html.

The table and the remarks take the summaries of any runs, so `dance compare` has the same ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from dance.base.files import write_atomic
from dance.base.write_text import format_bytes
from dance.gan.common.curves import Point, draw_charts, list_charts
from dance.gan.common.report import PICTURE, Page, Section

Line = Mapping[str, Any]  # of metrics.jsonl, or a summary.json

SCORES_NOTE = "FID and score use a small classifier, so compare them only on the same data."
# For each key of summary.json, the column's title, its unit and its decimals.
_COLUMNS = {
    "fid": ("FID", 1, 1),
    "score": ("score", 1, 2),
    "accuracy": ("accuracy", 1, 3),
    "epsilon": ("epsilon", 1, 2),
    "bytes_per_node": ("MB per site", 1e6, 2),
    "rounds": ("rounds", 1, 0),
    "virtual_s": ("simulated seconds", 1, 0),
    "seconds": ("seconds", 1, 0),
}
_REMARKS = {
    **dict.fromkeys(("error", "collapsed", "evaluation_error"), "{}, seed {seed}: {}."),
    "privacy": "{}: {}.",
    "fid_doubt": "The FID cannot be trusted: {1}.",
    "interrupted": "{}, seed {seed}, was stopped early.",
}
# A higher rate is that of one machine's memory, or of a simulation without links.
_FASTEST_MBPS = 1e6


def describe_metrics(metrics: Line) -> str:
    """Returns the losses, scores, traffic and codecs of a line of metrics.jsonl."""
    metrics = {name: value for name, value in metrics.items() if value is not None}
    parts = []
    if "d_loss" in metrics and "g_loss" in metrics:
        parts.append(f"loss D {metrics['d_loss']:.2f} G {metrics['g_loss']:.2f}")
    if "score" in metrics:
        parts.append(f"score {metrics['score']:.2f}")
    if "fid" in metrics:
        parts.append(f"FID {metrics['fid']:.3g}")
    if metrics.get("bytes_sent"):
        parts.append(f"sent {format_bytes(metrics['bytes_sent'])} of {format_bytes(metrics['raw_bytes'])}")
    rate = min(filter(None, metrics.get("link_rate_mbps", {}).values()), default=_FASTEST_MBPS)
    if rate < _FASTEST_MBPS:
        parts.append(f"slowest link {rate:.3g} Mbit/s")
    if codecs := metrics.get("codecs"):
        names = {kind: "exact" if codec == "none" else codec for kind, codec in codecs.items()}
        parts.append(", ".join(f"{kind} {name}" for kind, name in names.items()))
    return "  ".join(parts)


def write_report(run: Path, summary: Line, lines: Sequence[Line]) -> None:
    """Writes report.html, and curves.png unless there are no ``lines``."""
    label = summary["algorithm"]
    sections = [
        Section("Samples", pictures={"generated images, not selected": run / PICTURE}),
        Section("Results", [SCORES_NOTE], list(zip(*tabulate({label: [summary]}), strict=True))),
    ]
    if lines:
        write_atomic(run / "curves.png", draw_charts(list_charts(list_points(lines), "round")))
        sections.append(Section("Scores over time", pictures={"at each evaluation": run / "curves.png"}))
    lead = f"The generator of {label} after round {summary['rounds']:,}."
    warnings = list(list_remarks(label, summary["seed"], summary))
    Page("dance train", lead, sections, warnings=warnings).write(run)


def list_points(lines: Sequence[Line]) -> Iterator[Point]:
    for line in lines:
        x = line["round"]
        yield Point("losses", "discriminator", x, line.get("d_loss"))
        yield Point("losses", "generator", x, line.get("g_loss"))
        yield Point("score (higher is better)", "score", x, line.get("score"))
        yield Point("FID (lower is better)", "FID", x, line.get("fid"))
        totals = {"all": line.get("bytes_sent"), "uncompressed": line.get("raw_bytes")}
        for kind, nbytes in (totals | line.get("bytes_sent_by_kind", {})).items():
            yield Point("MB that all nodes have sent", kind, x, nbytes / 1e6 if nbytes else None)


def list_values(summaries: Sequence[Line], key: str) -> list[float]:
    values = [summary.get(key) for summary in summaries]
    return [value for value in values if isinstance(value, (int, float)) and math.isfinite(value)]


def tabulate(methods: Mapping[str, Sequence[Line]]) -> list[list[str]]:
    """Takes the summaries of each method's seeds. Returns the columns, without those that are empty."""
    columns = [["method", *methods], ["seeds", *(str(len(seeds)) for seeds in methods.values())]]
    for key, (title, unit, decimals) in _COLUMNS.items():
        samples = [[value / unit for value in list_values(seeds, key)] for seeds in methods.values()]
        if any(round(value, decimals) for values in samples for value in values):
            columns.append([title, *(_format_mean(values, decimals) for values in samples)])
    return columns


def _format_mean(values: Sequence[float], decimals: int) -> str:
    if len(values) > 1 and round(stdev(values), decimals):
        return f"{fmean(values):.{decimals}f} ± {stdev(values):.{decimals}f}"
    return f"{fmean(values):.{decimals}f}" if values else "-"


def list_remarks(label: str, seed: int, summary: Line) -> Iterator[str]:
    for key, sentence in _REMARKS.items():
        if remark := summary.get(key):
            yield sentence.format(label, str(remark).removesuffix("."), seed=seed)
