"""The files of a comparison: report.html, report.md with the same numbers, and compare.json."""

from __future__ import annotations

import base64
import json
import statistics
from collections.abc import Iterable, Mapping, Sequence
from os.path import relpath
from pathlib import Path

from dance.base import charts
from dance.base.files import make_folder, plain, write_atomic
from dance.base.write_text import address, in_markdown, markdown_code, visible
from dance.gan.compare.contents import Contents, ResultTable
from dance.gan.compare.curves import curves_of
from dance.gan.compare.folder import Finished, by_label
from dance.gan.output.pictures import png_of

_COLOURS = 8
_PICTURE_PIXELS = 440


def write(contents: Contents, out: Path) -> None:
    """Writes the report to `out`. Raises DanceError if writing fails."""
    make_folder(out)
    write_atomic(out / "report.html", html_of(contents).encode())
    write_atomic(out / "report.md", markdown_of(contents, out).encode())
    rows = [
        {"label": run.label, "diverged": run.diverged, "folder": relpath(run.folder, out), **run.summary}
        for run in contents.runs
    ]
    write_atomic(out / "compare.json", (json.dumps(plain(rows), indent=2) + "\n").encode())


def markdown_of(contents: Contents, out: Path) -> str:
    parts = [f"# {in_markdown(contents.title)}", in_markdown(contents.lead), in_markdown(contents.note)]
    parts.append(_markdown_table(contents.results))
    if contents.diverged:
        ended = [f"{in_markdown(label)} ({seeds})" for label, seeds in contents.diverged.items()]
        parts.append(f"Ended in NaN or infinity: {'; '.join(ended)}.")
    if contents.at_bytes.rows:
        parts += ["## FID at equal bytes", "The last evaluation within each number of bytes per D-Node."]
        parts.append(_markdown_table(contents.at_bytes))
    shown = [
        f"{in_markdown(label)}:\n\n![{in_markdown(label)}]({address(relpath(path, out))})"
        for label, own in by_label(contents.runs).items()
        for _, path in _first_with(own, "samples.png")
    ]
    parts += ["## Generated images", *shown] if shown else []
    settings = [f"- {in_markdown(name)}: {in_markdown(value)}" for name, value in contents.settings]
    parts += ["## Settings", "\n".join(settings)]
    parts.append(in_markdown("; ".join(f"{name} {value}" for name, value in contents.machine.items())))
    parts += ["## Command", markdown_code(contents.command), "Curves and class histograms: report.html."]
    return "\n\n".join(parts) + "\n"


def _markdown_table(table: ResultTable) -> str:
    lines = [["method", *table.columns], [":--", *("--:" for _ in table.columns)]]
    for label, cells in table.rows.items():
        lines.append([in_markdown(label), *(f"**{text}**" if best else text for text, best in cells)])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def html_of(contents: Contents) -> str:
    """Returns report.html, with its images and style inside."""
    import jinja2

    pages = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=lambda value: value if hasattr(value, "__html__") else visible(value),
    )
    methods = by_label(contents.runs)
    images = [("real images", "", _embedded(path)) for _, path in _first_with(contents.runs, "real.png")]
    shares = {}
    for label, own in methods.items():
        images += [
            (label, f"seed {run.seed}", _embedded(path)) for run, path in _first_with(own, "samples.png")
        ]
        if seen := [run.summary["class_histogram"] for run in own if run.summary.get("class_histogram")]:
            shares[label] = [*map(statistics.fmean, zip(*seen, strict=True))]
    spans = {label: found for label, own in methods.items() if (found := spans_of(own[0].lines))}
    codecs = (codec for kinds in spans.values() for pieces in kinds.values() for _, _, codec in pieces)
    return pages.get_template("report.html.jinja").render(
        vars(contents),
        methods=methods,
        colours=_classes(methods),
        images=images,
        shares=shares,
        spans=spans,
        palette=_classes(dict.fromkeys(codecs)),
        command=visible(contents.command, lines=True),
        charts=charts,
        curves_of=curves_of,
        zip=zip,
    )


def _first_with(runs: Sequence[Finished], file: str) -> list[tuple[Finished, Path]]:
    return [(run, run.folder / file) for run in runs if (run.folder / file).exists()][:1]


def _classes(names: Iterable[str]) -> dict[str, str]:
    """Returns the style of each name: a colour, and beyond the last colour dashes too."""
    return {name: f"c{k % _COLOURS}" + " dashed" * (k >= _COLOURS) for k, name in enumerate(names)}


def spans_of(lines: Sequence[Mapping[str, object]]) -> dict[str, list[tuple[float, float, str]]]:
    """Returns for each kind of message its ranges of rounds (from, to, codec) between evaluations."""
    spans: dict[str, list[tuple[float, float, str]]] = {}
    before = 0.0
    for line in lines:
        codecs, now = line.get("codecs"), line.get("round")
        if not isinstance(codecs, Mapping) or not isinstance(now, (int, float)):
            continue
        for kind, codec in codecs.items():
            pieces = spans.setdefault(str(kind), [])
            goes_on = pieces and pieces[-1][1:] == (before, codec)
            start = pieces.pop()[0] if goes_on else before
            pieces.append((start, float(now), str(codec)))
        before = float(now)
    return spans


def _embedded(path: Path) -> str:
    """Returns the image as a data URL, no larger than it is shown."""
    from PIL import Image

    with Image.open(path) as image:
        image.thumbnail((_PICTURE_PIXELS, _PICTURE_PIXELS), Image.Resampling.LANCZOS)
        return f"data:image/png;base64,{base64.b64encode(png_of(image)).decode()}"
