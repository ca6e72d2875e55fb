"""The tables of a comparison, with a row per method and a column per metric.

A cell shows the mean and the standard deviation over a method's seeds.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

from dance.base.write_text import format_bytes
from dance.gan.builtin.compare.curves import MEGABYTES, choose_budgets, metric_at_budget
from dance.gan.builtin.compare.folder import Finished, by_label

# Returns a number for a run, or None if it was not measured.
Metric = Callable[[Finished], float | None]
# The end of a metric's range that is best, or None if neither is.
Goal = Literal["min", "max"] | None

_NOT_MEASURED = "-"
# A class with a smaller share of the generated images does not count.
_MIN_CLASS_SHARE = 0.02


@dataclass(frozen=True)
class Column:
    """A metric, and how a table shows and ranks it."""

    name: str
    metric: Metric
    formatter: Callable[[float], str]
    goal: Goal = None


class Cell(NamedTuple):
    text: str
    is_best: bool = False


@dataclass(frozen=True, kw_only=True)
class ResultTable:
    """The names of the columns, and the cells of each method by its label."""

    columns: list[str]
    rows: dict[str, list[Cell]]


def build_results_table(runs: Sequence[Finished], references: Sequence[Finished] = ()) -> ResultTable:
    """Returns the final metrics. `references` are further rows, which are never marked as the best."""
    all_runs = [*runs, *references]
    table = _build_table(all_runs, _choose_columns(all_runs), ranked_labels={run.label for run in runs})
    rows = {}
    for label, method_runs in by_label(all_runs).items():
        num_seeds = len(method_runs)
        rows[label] = [Cell(str(num_seeds)), *table.rows[label]]
    return ResultTable(columns=["seeds", *table.columns], rows=rows)


def build_equal_bytes_table(runs: Sequence[Finished]) -> ResultTable:
    """Returns the FID that each method had reached at several budgets of bytes, without empty rows."""
    columns = []
    for budget_mb in choose_budgets(runs, MEGABYTES):
        metric = partial(_fid_at_budget, budget_mb=budget_mb)
        columns.append(Column(format_bytes(budget_mb * 1e6), metric, _format_short, "min"))
    table = _build_table(runs, columns, ranked_labels={run.label for run in runs})
    rows = {label: cells for label, cells in table.rows.items() if set(cells) - {Cell(_NOT_MEASURED)}}
    return ResultTable(columns=table.columns, rows=rows)


def _choose_columns(runs: Sequence[Finished]) -> list[Column]:
    """Returns the columns of results in which some run has a value other than 0."""
    dino_columns = [
        Column("DINOv2 KID ↓", _summary_metric("dino_kid"), "{:.2f}".format, "min"),
        Column("coverage ↑", _summary_metric("dino_coverage"), "{:.2f}".format, "max"),
        Column("recall ↑", _summary_metric("dino_recall"), "{:.2f}".format, "max"),
        Column("copies", _summary_metric("dino_copies"), "{:.3f}".format),
    ]
    candidates = [
        *dino_columns,
        Column("FID ↓", _summary_metric("fid"), _format_short, "min"),
        Column("FID of raw G ↓", _summary_metric("fid_raw"), _format_short, "min"),
        Column("score ↑", _summary_metric("score"), "{:.2f}".format, "max"),
        Column("classes ↑", _count_drawn_classes, _format_short, "max"),
        Column("accuracy ↑", _summary_metric("accuracy"), "{:.3f}".format, "max"),
        Column("members found", _summary_metric("membership"), "{:.2f}".format),
        Column("epsilon", _summary_metric("epsilon"), _format_short),
        Column("bytes per D-Node ↓", _bytes_per_node, format_bytes, "min"),
        Column("uncompressed / sent", _compression_ratio, "{:.1f}x".format),
        Column("rounds", _summary_metric("rounds"), "{:.0f}".format),
    ]
    if any(run.has_clock for run in runs):
        candidates.append(Column("seconds (links) ↓", _summary_metric("virtual_s"), "{:.0f}".format, "min"))
    else:
        candidates.append(Column("seconds (wall)", _summary_metric("seconds"), "{:.0f}".format))

    # If DINOv2 has run, its scores are shown even if they are 0.
    has_dino_scores = any(_read_summary(run, "dino_kid") is not None for run in runs)
    columns = []
    for column in candidates:
        has_values = any(column.metric(run) for run in runs)
        if has_values or (has_dino_scores and column in dino_columns):
            columns.append(column)
    return columns


def _build_table(runs: Sequence[Finished], columns: Sequence[Column], ranked_labels: set[str]) -> ResultTable:
    """Returns a row for each label, in order. Only the `ranked_labels` compete for being the best."""
    runs_by_label = by_label(runs)
    is_comparable = len({run.config.data for run in runs}) == 1  # metrics on different data are not
    rows: dict[str, list[Cell]] = {label: [] for label in runs_by_label}
    for column in columns:
        texts = {}
        ranked_means = {}
        for label, method_runs in runs_by_label.items():
            values = [value for value in map(column.metric, method_runs) if value is not None]
            texts[label] = _format_mean(values, column.formatter)
            if values and is_comparable and label in ranked_labels:
                ranked_means[label] = statistics.fmean(values)
        best_labels = _find_best(ranked_means, column.goal)
        for label, text in texts.items():
            rows[label].append(Cell(text, is_best=label in best_labels))
    return ResultTable(columns=[column.name for column in columns], rows=rows)


def _find_best(means: Mapping[str, float], goal: Goal) -> set[str]:
    """Returns the labels with the best mean; none if all are equal. If lower is better, 0 does not count."""
    if goal == "min":
        means = {label: mean for label, mean in means.items() if mean != 0}
    if goal is None or len(set(means.values())) < 2:
        return set()
    best_mean = min(means.values()) if goal == "min" else max(means.values())
    return {label for label, mean in means.items() if mean == best_mean}


def _format_mean(values: Sequence[float], formatter: Callable[[float], str]) -> str:
    """Returns the mean and the sample deviation, as in "116 ± 13" or "2.1 ± 0.3 MB"; a dash for no values."""
    if not values:
        return _NOT_MEASURED
    mean = statistics.fmean(values)
    text = formatter(mean)
    if len(values) == 1:
        return text

    # The deviation gets the unit and the decimals that the formatter has chosen for the mean.
    number, _, unit = text.partition(" ")
    digits = number.rstrip("x%").replace(",", "")
    _, _, fraction = digits.partition(".")
    decimals = len(fraction)
    unit_size = mean / float(digits) if float(digits) else 1.0  # about 1e6 for MB
    deviation = statistics.stdev(values) / unit_size
    if round(deviation, decimals) == 0.0:
        return text
    return f"{number} ± {deviation:.{decimals}f} {unit}".rstrip()


def _format_short(value: float) -> str:
    """Returns three significant digits, or all integer digits: 116, 41.2, 8.66."""
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def _summary_metric(key: str) -> Metric:
    return partial(_read_summary, key=key)


def _read_summary(run: Finished, key: str) -> float | None:
    """Returns a number of summary.json; None if it is missing or not finite, or if the run diverged."""
    value = run.summary.get(key)
    if run.diverged or not isinstance(value, (int, float)) or not math.isfinite(value):
        return None
    return float(value)


def _fid_at_budget(run: Finished, budget_mb: float) -> float | None:
    return metric_at_budget(run.lines, "fid", MEGABYTES, budget_mb)


def _count_drawn_classes(run: Finished) -> float | None:
    """Returns how many classes make up over 2 % of the generated images."""
    histogram = run.summary.get("class_histogram")
    if run.diverged or histogram is None:
        return None
    return float(sum(share > _MIN_CLASS_SHARE for share in histogram))


def _bytes_per_node(run: Finished) -> float | None:
    if run.config.spec.pooled:  # one node has all images, and sends nothing
        return None
    return _read_summary(run, "bytes_per_node")


def _compression_ratio(run: Finished) -> float | None:
    sent_bytes = _read_summary(run, "bytes_sent")
    raw_bytes = _read_summary(run, "raw_bytes")
    if not sent_bytes or not raw_bytes:
        return None
    return raw_bytes / sent_bytes
