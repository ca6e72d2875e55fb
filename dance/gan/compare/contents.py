"""The tables, settings and machine that all forms of a comparison's report show."""

from __future__ import annotations

import json
import math
import platform
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

import dance
from dance.base.threads import usable_cores
from dance.data.images import counted
from dance.gan.compare.curves import MEGABYTES, ROUNDS, VIRTUAL, WALL, Axis, at_most, marks_of
from dance.gan.compare.folder import Finished, by_label
from dance.gan.config import RunConfig
from dance.gan.config.named_settings import flat
from dance.gan.output.progress import megabytes

# A metric of a run; None: it was not measured.
Figure = Callable[[Finished], float | None]
# A class with a smaller share of the generated images does not count.
_DRAWN_SHARE = 0.02
# Not settings of a method, or named elsewhere.
_NOT_LISTED = ("out", "resume", "seed", "algorithm", "checkpoint_every")
_ALWAYS_LISTED = {"data": "data", "partition": "partition", "d_nodes": "D-Nodes"}


@dataclass(frozen=True, kw_only=True)
class Contents:
    """The numbers and texts that all forms of a report show.

    results: the final metrics. at_bytes: the FID at equal bytes, without empty rows.
    diverged: the seeds of each method that ended in NaN or infinity.
    """

    title: str
    lead: str
    note: str
    runs: tuple[Finished, ...]
    results: ResultTable
    at_bytes: ResultTable
    diverged: Mapping[str, str]
    axes: tuple[Axis, ...]
    settings: Sequence[tuple[str, str]]
    machine: Mapping[str, str]
    command: str


def contents_of(runs: Sequence[Finished], command: str, beside: Sequence[Finished] = ()) -> Contents:
    """Returns the report of runs. beside: further rows of the table of results."""
    methods = by_label(runs)
    seeds = sorted({run.seed for run in runs})
    # Folders of `dance train` may differ in settings that the runs of a comparison share.
    data, partition, d_nodes = (_common(runs, name) for name in _ALWAYS_LISTED)
    lead = [
        counted(len(methods), "method"),
        *([counted(d_nodes, "D-Node")] if d_nodes else []),
        *([f"data split {partition}"] if partition else []),
        *([] if data else ["different data (scores and FIDs are not comparable)"]),
        _seeds(seeds),
        _budget(runs),
    ]
    spread = "Mean ± standard deviation over seeds. " if len(seeds) > 1 else ""
    diverged = {
        label: [run.seed for run in own if run.diverged is not None] for label, own in methods.items()
    }
    promises = dict.fromkeys(
        f" {run.label}: {text.removesuffix('.')}."
        for run in runs
        for text in filter(None, map(run.summary.get, ("privacy", "fid_doubt", "collapsed")))
    )
    return Contents(
        title=f"{f'{Path(data).name}: ' if data else ''}{' · '.join(methods)}",
        lead=f"{', '.join(lead)}.",
        note=f"{spread}Score and FID are of our own classifier: compare them only with each other."
        + "".join(promises),
        runs=tuple(runs),
        results=results_of(runs, beside),
        at_bytes=_at_bytes(runs),
        diverged={label: _seeds(ended) for label, ended in diverged.items() if ended},
        axes=(ROUNDS, MEGABYTES, VIRTUAL if any(run.has_clock for run in runs) else WALL),
        settings=_settings(runs),
        machine=machine(),
        command=command,
    )


def machine() -> dict[str, str]:
    """Returns the CPU, the usable cores and the versions."""
    import torch

    cpu = None
    with suppress(OSError):
        cpu = re.search(r"^model name\s*: *(.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "CPU": cpu[1].strip() if cpu else platform.processor() or platform.machine(),
        "cores": str(usable_cores()),
        "dance": dance.__version__,
        "torch": str(torch.__version__),
        "Python": platform.python_version(),
    }


def _at_bytes(runs: Sequence[Finished]) -> ResultTable:

    def column(mark: float) -> Column:
        def fid(run: Finished) -> float | None:
            return at_most(run.lines, "fid", MEGABYTES, mark)

        return Column(name=megabytes(mark * 1e6), figure=fid, form=short, least=True)

    table = table_of(runs, [*map(column, marks_of(runs, MEGABYTES))])
    rows = {label: cells for label, cells in table.rows.items() if any(text != "-" for text, _ in cells)}
    return replace(table, rows=rows)


def _common(runs: Sequence[Finished], name: str) -> Any:
    """Returns the value of a setting at all runs; None where they differ."""
    values = {getattr(run.config, name) for run in runs}
    return values.pop() if len(values) == 1 else None


def _seeds(seeds: Sequence[int]) -> str:
    return f"seed{'s' * (len(seeds) > 1)} {', '.join(map(str, seeds))}"


def _budget(runs: Sequence[Finished]) -> str:
    first = runs[0].config
    limits = []
    if first.megabytes is not None:
        limits.append(f"{first.megabytes:g} MB per D-Node")
    if first.virtual_seconds is not None:
        limits.append(f"{first.virtual_seconds:g} s of the virtual clock")
    if not limits:
        rounds = [run.config.rounds for run in runs if not run.config.spec.one_round] or [1]
        limits.append(f"{'-'.join(map(str, sorted({min(rounds), max(rounds)})))} rounds")
    links = f" on links of {first.links}" if first.links else ""
    return f"budget {' or '.join(limits)}{links}"


def _settings(runs: Sequence[Finished]) -> list[tuple[str, str]]:
    """Returns the non-default settings: common ones, then those of each method."""
    default = flat(RunConfig().to_json())
    methods = {label: flat(own[0].config.to_json()) for label, own in by_label(runs).items()}
    common: list[tuple[str, str]] = []
    own = {label: [values["algorithm"]] for label, values in methods.items()}
    for name in dict.fromkeys([*_ALWAYS_LISTED, *default, *chain(*methods.values())]):
        if name in _NOT_LISTED:
            continue
        values = {label: settings.get(name) for label, settings in methods.items()}
        listed = {
            label: " ".join(map(str, value)) if isinstance(value, (list, tuple)) else str(value)
            for label, value in values.items()
            if name in _ALWAYS_LISTED or value != default.get(name)
        }
        if listed and len({json.dumps(value) for value in values.values()}) == 1:
            common.append((_ALWAYS_LISTED.get(name, name), next(iter(listed.values()))))
        else:
            for label, text in listed.items():
                own[label].append(f"{name} {text}")
    return [*common, *((label, ", ".join(texts)) for label, texts in own.items())]


@dataclass(frozen=True, kw_only=True)
class Column:
    """A metric and its format; least: whether lower is better, None: neither."""

    name: str
    figure: Figure
    form: Callable[[float], str]
    least: bool | None = None


@dataclass(frozen=True, kw_only=True)
class Cell:
    """Mean and standard deviation over the seeds (None: one seed); mean None: not measured."""

    mean: float | None
    deviation: float | None = None


@dataclass(frozen=True, kw_only=True)
class ResultTable:
    """Names of columns, and a row for each method: each text, and whether it is the best of its column."""

    columns: list[str]
    rows: dict[str, list[tuple[str, bool]]]


def results_of(methods: Sequence[Finished], beside: Sequence[Finished] = ()) -> ResultTable:
    runs = [*methods, *beside]
    virtual = any(run.has_clock for run in runs)
    columns = (
        Column(name="DINOv2 KID ↓", figure=_summary("dino_kid"), form="{:.2f}".format, least=True),
        Column(name="coverage ↑", figure=_summary("dino_coverage"), form="{:.2f}".format, least=False),
        Column(name="recall ↑", figure=_summary("dino_recall"), form="{:.2f}".format, least=False),
        Column(name="copies", figure=_summary("dino_copies"), form="{:.3f}".format),
        Column(name="FID ↓", figure=_summary("fid"), form=short, least=True),
        Column(name="FID of raw G ↓", figure=_summary("fid_raw"), form=short, least=True),
        Column(name="score ↑", figure=_summary("score"), form="{:.2f}".format, least=False),
        Column(name="classes ↑", figure=_classes_drawn, form=short, least=False),
        Column(name="accuracy ↑", figure=_summary("accuracy"), form="{:.3f}".format, least=False),
        Column(name="members found", figure=_summary("membership"), form="{:.2f}".format),
        Column(name="epsilon", figure=_summary("epsilon"), form=short),
        Column(name="bytes per D-Node ↓", figure=_bytes, form=megabytes, least=True),
        Column(name="uncompressed / sent", figure=_factor, form="{:.1f}x".format),
        Column(name="rounds", figure=_summary("rounds"), form="{:.0f}".format),
        Column(name="seconds (links) ↓", figure=_summary("virtual_s"), form="{:.0f}".format, least=True)
        if virtual
        else Column(name="seconds (wall)", figure=_summary("seconds"), form="{:.0f}".format),
    )
    judged = any(_summary("dino_kid")(run) is not None for run in runs)  # its scores may be 0
    shown = [each for k, each in enumerate(columns) if (judged and k < 4) or any(map(each.figure, runs))]
    table = table_of(runs, shown, len({run.label for run in methods}))
    rows = {label: [(str(len(own)), False), *table.rows[label]] for label, own in by_label(runs).items()}
    return ResultTable(columns=["seeds", *table.columns], rows=rows)


def table_of(runs: Sequence[Finished], columns: Sequence[Column], ranked: int | None = None) -> ResultTable:
    """Returns the means of these metrics, a row for each label in order; the first `ranked` can be best."""
    methods = by_label(runs)
    rows: dict[str, list[tuple[str, bool]]] = {label: [] for label in methods}
    one_data = len({run.config.data for run in runs}) == 1  # metrics on different data are not comparable
    for column in columns:
        cells = [cell_of([column.figure(run) for run in own]) for own in methods.values()]
        best = best_of(cells[:ranked], column.least) if one_data else set()
        for k, (row, cell) in enumerate(zip(rows.values(), cells, strict=True)):
            row.append((text_of(cell, column.form), k in best))
    return ResultTable(columns=[column.name for column in columns], rows=rows)


def cell_of(values: Sequence[float | None]) -> Cell:
    """Returns mean and sample deviation of the values that were measured."""
    known = [value for value in values if value is not None]
    return Cell(
        mean=statistics.fmean(known) if known else None,
        deviation=statistics.stdev(known) if len(known) > 1 else None,
    )


def text_of(cell: Cell, form: Callable[[float], str]) -> str:
    """Returns 116 ± 13, or a dash where nothing was measured."""
    if cell.mean is None:
        return "-"
    text = form(cell.mean)
    number, _, unit = text.partition(" ")
    digits = number.rstrip("x%")
    decimals = len(digits.partition(".")[2])
    scale = cell.mean / float(digits) if float(digits) else 1.0  # 2,000,000 is 2 MB
    if cell.deviation is None or round(cell.deviation / scale, decimals) == 0.0:
        return text
    return f"{number} ± {cell.deviation / scale:.{decimals}f} {unit}".rstrip()


def short(value: float) -> str:
    """Returns three significant digits, or all integer digits: 116, 41.2, 8.66."""
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def best_of(cells: Sequence[Cell], least: bool | None) -> set[int]:
    """Returns the cells with the best mean; none if all are equal. If lower is better, 0 does not count."""
    known = {
        k: cell.mean for k, cell in enumerate(cells) if cell.mean is not None and (cell.mean or not least)
    }
    if least is None or len(set(known.values())) < 2:
        return set()
    best = (min if least else max)(known.values())
    return {k for k, mean in known.items() if mean == best}


def _summary(name: str) -> Figure:
    """Returns the function for a metric of summary.json, for runs that did not diverge."""

    def figure(run: Finished) -> float | None:
        value = None if run.diverged else run.summary.get(name)
        return float(value) if isinstance(value, (int, float)) and math.isfinite(value) else None

    return figure


def _classes_drawn(run: Finished) -> float | None:
    """Returns how many classes make up over 2 % of the generated images."""
    histogram = None if run.diverged else run.summary.get("class_histogram")
    return None if histogram is None else float(sum(share > _DRAWN_SHARE for share in histogram))


def _bytes(run: Finished) -> float | None:
    return None if run.config.spec.pooled else _summary("bytes_per_node")(run)


def _factor(run: Finished) -> float | None:
    sent, raw = _summary("bytes_sent")(run), _summary("raw_bytes")(run)
    return raw / sent if sent and raw else None
