"""The results of a comparison: report.html, report.md, compare.png, compare.json, and the printed table."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from os.path import relpath
from pathlib import Path
from statistics import fmean

from dance.base.files import to_json_value, write_file
from dance.base.write_text import escape_invisible, print_rows, to_rich_text
from dance.gan.builtin.compare.curves import COSTS, Cost, average_seeds, draw_picture, measure_cost_ratio
from dance.gan.builtin.compare.folder import Finished
from dance.gan.builtin.config.data_paths import make_placeholder
from dance.gan.builtin.config.named_settings import list_given
from dance.gan.builtin.output.report import SCORES_NOTE, Line, list_remarks, list_values, tabulate
from dance.gan.common.report import PAGE, PICTURE, Page, Section

Methods = Mapping[str, Sequence[Finished]]  # the runs by label

_UNLISTED = ("out", "resume", "seed", "evaluate_at")


def write_report(runs: Sequence[Finished], command: str, out: Path) -> None:
    """Writes the files, and prints the table."""
    methods = {run.label: [each for each in runs if each.label == run.label] for run in runs}
    summaries = {label: [run.summary for run in seeds] for label, seeds in methods.items()}
    is_comparable = len({run.config.data for run in runs}) == 1
    lead = _name_winner(summaries) if is_comparable else "The data differ, so the scores are not comparable."
    columns = tabulate(summaries)
    notes = ["Cells have the mean and the standard deviation over seeds.", SCORES_NOTE]
    if is_comparable and len(methods) > 1:
        columns += [_list_ratios(methods, cost) for cost in COSTS]
        notes.append(
            f"Bytes and time are what {runs[0].label} needs to reach the best FID of a row, divided by what "
            "that row needs."
        )
    table = list(zip(*columns, strict=True))
    remarks = [text for run in runs for text in list_remarks(run.label, run.config.seed, run.summary)]
    samples = {label: seeds[0].folder / PICTURE for label, seeds in methods.items()}
    samples = {label: path for label, path in samples.items() if path.exists()}

    chart = out / "compare.png"
    write_file(chart, draw_picture(methods))
    sections = [
        Section("FID by bytes and by time", pictures={"the mean of the seeds, and their range": chart}),
        Section("Results", notes, table),
        Section("Samples", ["They are of each method's first seed."], pictures=samples),
        Section("Settings", _list_settings(methods), code=command),
    ]
    page = Page("dance compare", lead, sections, warnings=list(dict.fromkeys(remarks)), names=list(methods))
    page.write(out)
    write_file(out / "report.md", page.to_markdown(out).encode())
    records = [
        {"label": run.label, "diverged": run.summary.get("error"), "folder": relpath(run.folder, out)}
        | dict(run.summary)
        for run in runs
    ]
    write_file(out / "compare.json", json.dumps(to_json_value(records), indent=2).encode())

    print_rows(table[0], [list(map(to_rich_text, row)) for row in table[1:]])
    for text in (*notes, *page.warnings, lead, f"Look at {out / PAGE}"):
        print(escape_invisible(text))


def _list_ratios(methods: Methods, cost: Cost) -> list[str]:
    """Returns a column that sets the first method against each other one."""
    first, *rivals = (average_seeds(label, runs, cost) for label, runs in methods.items())
    column = [cost, ""]
    for rival in rivals:
        ratio = measure_cost_ratio(first, rival) if first and rival else None
        column.append("-" if ratio is None else "never" if ratio == math.inf else f"{ratio:#.2g}".rstrip("."))
    return column


def _name_winner(summaries: Mapping[str, Sequence[Line]]) -> str:
    fids = {label: values for label, seeds in summaries.items() if (values := list_values(seeds, "fid"))}
    if len(fids) < 2:
        return "Fewer than two methods have an FID."
    best, *others = sorted(fids, key=lambda label: fmean(fids[label]))
    close = [label for label in others if min(fids[label]) <= max(fids[best])]
    return f"{best} ends with the lowest FID" + (
        f", but its seeds overlap with {', '.join(close)}." if close else "."
    )


def _list_settings(methods: Methods) -> list[str]:
    """Returns the settings that are not at their defaults: those of all methods, and then each one's own."""
    changes = {}
    for label, (run, *_) in methods.items():
        values = list_given(run.config, ["algorithm"]) | {"data": make_placeholder(run.config.data)}
        changes[label] = [f"{name}={value}" for name, value in values.items() if name not in _UNLISTED]
    common = [text for text in changes[label] if all(text in texts for texts in changes.values())]
    own = [(label, [text for text in texts if text not in common]) for label, texts in changes.items()]
    return [f"{name}: {'; '.join(texts)}" for name, texts in [("all methods", common), *own] if texts]
