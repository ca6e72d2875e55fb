"""Writes the files of a comparison: report.html, report.md with the same numbers, and compare.json.

Labels and settings come from the user, so their control characters and their markup are escaped. jinja2 and
PIL are optional, and are imported where they are needed.
"""

from __future__ import annotations

import base64
import json
import statistics
from collections.abc import Mapping, Sequence
from os.path import relpath
from pathlib import Path
from typing import NamedTuple

from dance.base import charts
from dance.base.files import make_folder, to_json_value, write_atomic
from dance.base.write_text import escape_invisible, escape_markdown, format_code_block, path_to_url
from dance.gan.builtin.compare.contents import Contents
from dance.gan.builtin.compare.curves import curves_of
from dance.gan.builtin.compare.folder import Finished, by_label
from dance.gan.builtin.compare.tables import ResultTable
from dance.gan.common.page import assign_css_classes, load_template
from dance.gan.common.pictures import png_of

_PICTURE_PIXELS = 440


class CodecSpan(NamedTuple):
    """A range of rounds in which one kind of message had one codec."""

    start: float
    end: float
    codec: str


def write(contents: Contents, out: Path) -> None:
    """Writes the report to `out`. Raises DanceError if writing fails."""
    make_folder(out)
    write_atomic(out / "report.html", render_html(contents).encode())
    write_atomic(out / "report.md", render_markdown(contents, out).encode())
    rows = [
        {"label": run.label, "diverged": run.diverged, "folder": relpath(run.folder, out), **run.summary}
        for run in contents.runs
    ]
    json_text = json.dumps(to_json_value(rows), indent=2) + "\n"
    write_atomic(out / "compare.json", json_text.encode())


def render_markdown(contents: Contents, out: Path) -> str:
    """Returns report.md, whose links to images are relative to the folder `out`."""
    paragraphs = [
        f"# {escape_markdown(contents.title)}",
        escape_markdown(contents.lead),
        escape_markdown(contents.note),
    ]
    paragraphs.append(_markdown_table(contents.results))
    if contents.diverged:
        divergences = [f"{escape_markdown(label)} ({seeds})" for label, seeds in contents.diverged.items()]
        paragraphs.append(f"Ended in NaN or infinity: {'; '.join(divergences)}.")
    if contents.at_bytes.rows:
        paragraphs += ["## FID at equal bytes", "The last evaluation within each number of bytes per D-Node."]
        paragraphs.append(_markdown_table(contents.at_bytes))

    pictures = []
    for label, run in _find_runs_with_samples(contents.runs).items():
        caption = escape_markdown(label)
        url = path_to_url(relpath(run.folder / "samples.png", out))
        pictures.append(f"{caption}:\n\n![{caption}]({url})")
    if pictures:
        paragraphs += ["## Generated images", *pictures]

    settings = [f"- {escape_markdown(name)}: {escape_markdown(value)}" for name, value in contents.settings]
    paragraphs += ["## Settings", "\n".join(settings)]
    paragraphs.append(
        escape_markdown("; ".join(f"{name} {value}" for name, value in contents.machine.items()))
    )
    paragraphs += [
        "## Command",
        format_code_block(contents.command),
        "Curves and class histograms: report.html.",
    ]
    return "\n\n".join(paragraphs) + "\n"


def _markdown_table(table: ResultTable) -> str:
    header = ["method", *table.columns]
    alignments = [":--"] + ["--:"] * len(table.columns)
    rows = [header, alignments]
    for label, cells in table.rows.items():
        texts = [f"**{cell.text}**" if cell.is_best else cell.text for cell in cells]
        rows.append([escape_markdown(label), *texts])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def render_html(contents: Contents) -> str:
    """Returns report.html, with its images and style inside."""
    runs_by_label = by_label(contents.runs)
    spans_by_label = {}
    codecs: list[str] = []
    for label, method_runs in runs_by_label.items():
        spans_by_kind = find_codec_spans(method_runs[0].lines)
        if spans_by_kind:
            spans_by_label[label] = spans_by_kind
        for spans in spans_by_kind.values():
            codecs.extend(span.codec for span in spans)
    return load_template(Path(__file__).with_name("report.html.jinja")).render(
        vars(contents),
        methods=runs_by_label,
        colours=assign_css_classes(runs_by_label),
        sampled=_find_runs_with_samples(contents.runs),
        to_data_url=_to_data_url,
        shares=_average_class_shares(contents.runs),
        spans=spans_by_label,
        codecs=assign_css_classes(codecs),
        command=escape_invisible(contents.command, lines=True),
        charts=charts,
        curves_of=curves_of,
        zip=zip,
    )


def _find_runs_with_samples(runs: Sequence[Finished]) -> dict[str, Finished]:
    """Returns the first run of each method that has a picture of samples."""
    runs_by_label = by_label([run for run in runs if (run.folder / "samples.png").exists()])
    return {label: method_runs[0] for label, method_runs in runs_by_label.items()}


def _average_class_shares(runs: Sequence[Finished]) -> dict[str, list[float]]:
    """Returns the class histogram of each method that has one, as a mean over its seeds."""
    shares_by_label = {}
    for label, method_runs in by_label(runs).items():
        histograms = [
            run.summary["class_histogram"] for run in method_runs if run.summary.get("class_histogram")
        ]
        if histograms:
            shares_by_label[label] = [statistics.fmean(shares) for shares in zip(*histograms, strict=True)]
    return shares_by_label


def find_codec_spans(lines: Sequence[Mapping[str, object]]) -> dict[str, list[CodecSpan]]:
    """Returns the spans of each kind of message, from the lines of metrics.jsonl.

    The codec at an evaluation is taken to have been in use since the previous evaluation.
    """
    spans_by_kind: dict[str, list[CodecSpan]] = {}
    previous_round = 0.0
    for line in lines:
        codecs = line.get("codecs")
        round_index = line.get("round")
        if not isinstance(codecs, Mapping) or not isinstance(round_index, (int, float)):
            continue
        for kind, codec in codecs.items():
            spans = spans_by_kind.setdefault(str(kind), [])
            if spans and spans[-1].end == previous_round and spans[-1].codec == codec:
                spans[-1] = spans[-1]._replace(end=float(round_index))
            else:
                spans.append(CodecSpan(previous_round, float(round_index), str(codec)))
        previous_round = float(round_index)
    return spans_by_kind


def _to_data_url(path: Path) -> str:
    """Returns the image as a data URL, no larger than it is shown."""
    from PIL import Image

    with Image.open(path) as image:
        image.thumbnail((_PICTURE_PIXELS, _PICTURE_PIXELS), Image.Resampling.LANCZOS)
        return f"data:image/png;base64,{base64.b64encode(png_of(image)).decode()}"
