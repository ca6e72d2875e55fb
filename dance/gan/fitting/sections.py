"""The sections of the report of `dance fit`. Each function leaves out those that have nothing to show."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from dance.gan.common.curves import Point, draw_charts, list_charts
from dance.gan.common.report import Section
from dance.gan.fitting.findings import Findings
from dance.gan.fitting.history import History
from dance.gan.fitting.outputs import MAX_GRID_SIDE
from dance.gan.styled.crossing import describe_unlinked_sites
from dance.gan.styled.runs import RunInfo

_LACKING = (
    f"Each class in each style, for up to {MAX_GRID_SIDE} of both. An orange frame marks a class of which "
    "that site has no image, so nobody could check these samples. “dance sample” draws them, and “dance "
    "learn” trains a site's network on them."
)
_SCORES = (
    "Each site compares samples with its own held-out images; ± is a standard error. Real images would have "
    "a KID of 0, a coverage of 0.97, and up to 0.02 copies. A low share of copies does not prove privacy."
)
_LESSONS = (
    "The hub has trained a small network on samples alone. Each site has tested it on its held-out images, "
    "beside one from its own training images. Those have the home advantage, and usually do far worse at "
    "other sites. A figure from fewer than ten images is rough."
)


def list_picture_sections(samples: Path, class_grid: bytes, info: RunInfo) -> Iterator[Section]:
    """A generator that copies training images has no file of ``samples``, and then shows no picture."""
    if not samples.exists():
        return
    note = "They are not selected. A column has the same noise at all sites."
    yield Section("Samples", [note], pictures={"a row of generated images for each site": samples})
    if class_grid:
        problem = describe_unlinked_sites(info.sites)
        notes = [_LACKING, f"Warning: {problem}."] if problem else [_LACKING]
        pictures = {"generated images of each class at each site": class_grid}
        yield Section("Classes that a site lacks", notes, pictures=pictures)


def list_score_sections(history: History, info: RunInfo) -> Iterator[Section]:
    latest = history.scores[max(history.scores)]
    if latest.mean is None:
        yield Section("Scores", ["No site has shared scores."])
    else:
        mean = latest.mean.format_cells()
        rows = []
        for rank, site in enumerate(info.sites, 1):
            if rank not in latest.sites:
                rows.append([site.name, *"-" * len(mean), "away, too small, or keeps its scores"])
                continue
            remarks = ["worst"] if rank == latest.worst_site and len(latest.sites) > 1 else []
            remarks += [] if site.holds_out else ["against its training images"]
            rows.append([site.name, *latest.sites[rank].format_cells().values(), ", ".join(remarks)])
        yield Section("Scores", [_SCORES], [["site", *mean, ""], *rows, ["mean", *mean.values(), ""]])
    if history.best_step is not None:
        names = [site.name for site in info.sites]
        chart = draw_charts(list_charts(_list_points(history, names), "step"), names, as_svg=True)
        note = f"The folder “best” has the generator of step {history.best_step}, with the lowest mean KID."
        yield Section("Scores over time", [note], chart=chart)


def _list_points(history: History, names: list[str]) -> Iterator[Point]:
    for step, scores in history.scores.items():
        for rank, row in scores.sites.items():
            yield Point("KID (lower is better)", names[rank - 1], step, row.kid, row.kid_error)
            yield Point(
                "coverage (higher is better)", names[rank - 1], step, row.coverage, row.coverage_error
            )
            yield Point("colour (lower is better)", names[rank - 1], step, row.colour)


def list_finding_sections(findings: Findings) -> Iterator[Section]:
    if findings.lessons:
        table = [["site", "class", "score", "from samples", "from own images", "held-out images"]]
        for lesson in findings.lessons:
            score = "Dice" if lesson.segments else "recall"
            for row in lesson.classes:
                shares = [f"{row.from_samples:.0%}", f"{row.from_own:.0%}"]
                table.append([lesson.site, row.class_name, score, *shares, str(row.count)])
        conclusions = [f"{lesson.conclude()}." for lesson in findings.lessons]
        yield Section("What the samples teach", [_LESSONS, *conclusions], table)
    if findings.areas:
        table = [["site", "class", "in samples", "in real images"]]
        for area in sorted(findings.areas, key=lambda area: area.site):
            generated = f"faded: {area.generated:.1%}" if area.has_faded else f"{area.generated:.1%}"
            real = "-" if area.real is None else f"{area.real:.1%}"
            table.append([area.site, area.class_name, generated, real])
        note = "The share of all pixels that each class covers. Small lesions tend to fade from samples."
        yield Section("Masks", [note], table)


def make_traffic_section(
    counts: Mapping[str, Mapping[str, int]], step_shares: Mapping[int, float]
) -> Section:
    """``counts`` are by site, in the order of the ranks."""
    table = [["site", "sent, MB", "received, MB", "share of the steps"]]
    for rank, (name, own) in enumerate(counts.items(), 1):
        sizes = [f"{own[key] / 1e6:.1f}" if own else "-" for key in ("bytes_sent", "bytes_received")]
        table.append([name, *sizes, f"{step_shares[rank]:.0%}" if rank in step_shares else "-"])
    return Section(
        "Traffic", ["Samples, feedback and gossip, without the scores and the headers of TCP."], table
    )
