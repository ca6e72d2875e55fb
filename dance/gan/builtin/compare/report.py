"""The results of a comparison: report.html, report.md, compare.png, compare.json, and the printed table."""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from os.path import relpath
from pathlib import Path
from statistics import fmean, stdev

from dance.base import charts
from dance.base.files import make_folder, to_json_value, write_file
from dance.base.write_text import (
    escape_invisible,
    escape_markdown,
    format_code_block,
    path_to_url,
    print_rows,
    to_rich_text,
)
from dance.gan.builtin.compare.curves import COSTS, average_seeds, draw_picture, measure_cost_ratio
from dance.gan.builtin.compare.folder import Finished
from dance.gan.builtin.config.data_paths import make_placeholder
from dance.gan.builtin.config.named_settings import list_given
from dance.gan.common.page import assign_css_classes, load_template

Methods = Mapping[str, Sequence[Finished]]  # the runs by label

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
_UNLISTED = ("out", "resume", "seed", "evaluate_at")


def write_report(runs: Sequence[Finished], command: str, out: Path) -> None:
    """Writes the files, and prints the table. Labels and settings are the user's text, and are escaped."""
    methods = {run.label: [each for each in runs if each.label == run.label] for run in runs}
    is_comparable = len({run.config.data for run in runs}) == 1
    lead = _name_winner(methods) if is_comparable else "The data differ, so the scores are not comparable."
    table = _build_table(methods) | (_build_ratios(methods) if is_comparable else {})
    notes = list(dict.fromkeys(_list_notes(methods, has_ratios="time" in table)))
    header = list(table)
    rows = list(zip(*table.values(), strict=True))
    settings = _list_settings(methods)
    pictures = {label: each[0].folder / "samples.png" for label, each in methods.items()}
    pictures = {label: path for label, path in pictures.items() if path.exists()}
    chart = draw_picture(methods)

    page = load_template(Path(__file__).with_name("report.html.jinja")).render(
        title="dance compare",
        lead=lead,
        header=header,
        rows=rows,
        notes=notes,
        settings=settings,
        command=escape_invisible(command, lines=True),
        colours=assign_css_classes(methods),
        chart=base64.b64encode(chart).decode(),
        pictures={label: base64.b64encode(path.read_bytes()).decode() for label, path in pictures.items()},
        summaries={label: each[0].summary for label, each in methods.items()},
        draw_shares=charts.draw_shares,
    )
    lines = [
        "# dance compare",
        "",
        escape_markdown(lead),
        "",
        "![the FID by bytes and by time](compare.png)",
        "",
    ]
    cells = [header, [":--"] + ["--:"] * (len(header) - 1), *(map(escape_markdown, row) for row in rows)]
    lines += [f"| {' | '.join(row)} |" for row in cells]
    lines += ["", " ".join(map(escape_markdown, notes)), "", "## Samples", ""]
    for label, path in pictures.items():
        lines += [f"{escape_markdown(label)}: ![samples]({path_to_url(relpath(path, out))})", ""]
    lines += [
        "## Settings",
        "",
        *(f"- **{escape_markdown(name)}**: {escape_markdown(text)}" for name, text in settings),
    ]
    lines += ["", format_code_block(command), ""]
    records = [
        {"label": run.label, "diverged": run.summary.get("error"), "folder": relpath(run.folder, out)}
        | dict(run.summary)
        for run in runs
    ]
    make_folder(out)
    write_file(out / "compare.png", chart)
    write_file(out / "report.html", page.encode())
    write_file(out / "report.md", "\n".join(lines).encode())
    write_file(out / "compare.json", json.dumps(to_json_value(records), indent=2).encode())

    print_rows(header, [list(map(to_rich_text, row)) for row in rows])
    for text in (*notes, lead, f"Look at {out / 'report.html'}"):
        print(escape_invisible(text))


def _list_values(runs: Sequence[Finished], key: str) -> list[float]:
    values = [run.summary.get(key) for run in runs]
    return [value for value in values if isinstance(value, (int, float)) and math.isfinite(value)]


def _build_table(methods: Methods) -> dict[str, list[str]]:
    """Returns the columns by title, without those in which nothing was measured."""
    table = {"method": list(methods), "seeds": [str(len(runs)) for runs in methods.values()]}
    for key, (title, unit, decimals) in _COLUMNS.items():
        samples = [[value / unit for value in _list_values(runs, key)] for runs in methods.values()]
        if any(round(value, decimals) for values in samples for value in values):
            table[title] = [_format_mean(values, decimals) for values in samples]
    return table


def _format_mean(values: Sequence[float], decimals: int) -> str:
    if len(values) > 1 and round(stdev(values), decimals):
        return f"{fmean(values):.{decimals}f} ± {stdev(values):.{decimals}f}"
    return f"{fmean(values):.{decimals}f}" if values else "-"


def _build_ratios(methods: Methods) -> dict[str, list[str]]:
    """Returns a column for each cost, which sets the first method against each other one."""
    table: dict[str, list[str]] = {}
    for cost in COSTS if len(methods) > 1 else ():
        first, *rivals = (average_seeds(label, runs, cost) for label, runs in methods.items())
        table[cost] = [""]
        for rival in rivals:
            ratio = measure_cost_ratio(first, rival) if first and rival else None
            table[cost].append(
                "-" if ratio is None else "never" if ratio == math.inf else f"{ratio:#.2g}".rstrip(".")
            )
    return table


def _name_winner(methods: Methods) -> str:
    fids = {label: values for label, runs in methods.items() if (values := _list_values(runs, "fid"))}
    if len(fids) < 2:
        return "Fewer than two methods have an FID."
    best, *others = sorted(fids, key=lambda label: fmean(fids[label]))
    close = [label for label in others if min(fids[label]) <= max(fids[best])]
    return f"{best} ends with the lowest FID" + (
        f", but its seeds overlap with {', '.join(close)}." if close else "."
    )


def _list_notes(methods: Methods, *, has_ratios: bool) -> Iterator[str]:
    yield "Cells have the mean and the standard deviation over seeds. FID and score use a small classifier."
    if has_ratios:
        yield (
            f"Bytes and time are what {next(iter(methods))} needs to reach the best FID of a row, divided by "
            "what that row needs."
        )
    for label, runs in methods.items():
        for run in runs:
            for key, sentence in _REMARKS.items():
                if remark := run.summary.get(key):
                    yield sentence.format(label, str(remark).removesuffix("."), seed=run.config.seed)


def _list_settings(methods: Methods) -> list[tuple[str, str]]:
    """Returns the settings that are not at their defaults: those of all methods, and then each one's own."""
    changes = {}
    for label, (run, *_) in methods.items():
        values = list_given(run.config, ["algorithm"]) | {"data": make_placeholder(run.config.data)}
        changes[label] = [f"{name}={value}" for name, value in values.items() if name not in _UNLISTED]
    common = [text for text in changes[label] if all(text in texts for texts in changes.values())]
    own = [(label, [text for text in texts if text not in common]) for label, texts in changes.items()]
    return [(name, "; ".join(texts)) for name, texts in [("all methods", common), *own] if texts]
