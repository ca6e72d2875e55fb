"""The card beside drawn images: that they are generated, by which run, and with which scores and checks."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import dance
from dance.base.files import write_file
from dance.base.read_text import read_text
from dance.base.write_text import escape_invisible
from dance.data.common.reading import reading
from dance.gan.common.trained import TrainedGenerator, fits_16_bits
from dance.gan.fitting.history import History
from dance.gan.fitting.report import format_scores, has_copies, list_copy_warnings
from dance.gan.styled.crossing import describe_unlinked_sites, list_lacking_classes
from dance.gan.styled.runs import RunInfo

CARD = "README.txt"
_HEAD = (
    "These images are generated, and are not fit for diagnosis.",
    "They may resemble or copy training images; there is no privacy guarantee.",
)
_CHECKS = "Checks of these files by the sites; a passed test is no guarantee:"
_ORIGIN = "For dance check: "


@dataclass(frozen=True)
class OriginSite:
    name: str
    has_labels: bool
    holds_out: bool
    value_range: list[float] | None


@dataclass(frozen=True)
class Origin:
    """What a site must know of the run to read its folder in the same way."""

    run: int
    pad: bool
    sites: list[OriginSite]

    @staticmethod
    def describe(info: RunInfo) -> Origin:
        sites = [OriginSite(x.name, bool(x.class_names), x.holds_out, x.value_range) for x in info.sites]
        return Origin(info.number, info.pad, sites)


def describe_values(
    info: RunInfo, generator: TrainedGenerator, names: Sequence[str], out: Path
) -> str | None:
    """Returns how the values in the drawn files relate to those of the real images, unless both are bytes."""
    if generator.value_range is None:
        if any(site.value_range for site in info.sites if site.name in names):
            return "the files have 8 bits, since the sites' ranges differ; --site NAME keeps that site's"
        return None
    black, white = generator.value_range
    units = "Hounsfield units" if generator.unit else "the units of the training images"
    is_png = out.suffix == ".png" or (out.suffix != ".npz" and not (generator.unit and info.channels == 1))
    has_16_bits = out.suffix != ".png" and info.channels == 1
    if not is_png or (has_16_bits and fits_16_bits(generator.value_range)):
        return f"the values are in {units}, from black at {black:g} to white at {white:g}"
    return f"the files' 0 to {65535 if has_16_bits else 255} stand for {black:g} to {white:g} in {units}"


def describe_crossing(
    info: RunInfo, site_names: Sequence[str], class_names: Sequence[str], *, all_classes: bool
) -> list[str]:
    """Returns the notes on classes that the drawn sites lack. No ``class_names`` stand for all."""
    lacking = list_lacking_classes(info, site_names, class_names)
    class_sets = {tuple(lacking.get(name, ())) for name in site_names}
    num_classes = len(set(class_names or info.class_names))
    notes = []
    if all_classes and lacking:
        notes.append("these sites never trained on these classes, so nobody could check those samples:")
        notes += [f"  {site}: {', '.join(names)}" for site, names in lacking.items()]
    elif not all_classes and sum(len(names) < num_classes for names in class_sets) > 1:
        notes.append(
            "warning: the classes differ by site, so a network may learn to recognize the site instead of "
            "the class; --all-classes draws each class in each style"
        )
    if notes and (warning := describe_unlinked_sites(info.sites)):
        notes.append(f"warning: {warning}")
    return notes


def write_card(
    path: Path,
    run: Path,
    info: RunInfo,
    generator: TrainedGenerator,
    names: Sequence[str],
    notes: Sequence[str],
) -> None:
    """``names`` are those of the sites whose styles were drawn."""
    history = History.read(run, info)
    lines = [
        *_HEAD,
        "",
        *(f"Warning: {text}." for text in warn_of_copies(history, info, generator.round)),
        f"Generator: run {info.number:08x} ({run.resolve().name}) of dance fit, at step {generator.round:,}.",
        f"Drawn by dance {dance.__version__}, in the style of: {', '.join(names)}.",
    ]
    if info.parent is not None:
        lines += [f"It has started from run {info.parent.number:08x}, whose sites have contributed too."]
    lines += [note[0].upper() + note[1:] + ("" if note.endswith(":") else ".") for note in notes]
    lines += ["", *(_list_scores(history, info, generator.round) or ["No site has scored this generator."])]
    lines += ["", _CHECKS, f"Not checked by: {', '.join(site.name for site in info.sites)}."]
    _write_lines(path, [*lines, "", _ORIGIN + json.dumps(asdict(Origin.describe(info)))])


def warn_of_copies(history: History, info: RunInfo, step: int) -> list[str]:
    """Returns what the sites have found in other samples, at their last scores up to this step."""
    scored_step = max((scored_step for scored_step in history.scores if scored_step <= step), default=None)
    if scored_step is None:
        return []
    texts = [
        f"{row.copies:.0%} of {info.sites[rank - 1].name}'s samples copy its training images"
        for rank, row in history.scores[scored_step].sites.items()
        if has_copies(row)
    ]
    if scored_step == max(history.scores):
        texts += list_copy_warnings(history.findings.class_copies)
    return [f"at step {scored_step:,}, {text}; `dance check` finds them in this set" for text in texts]


def read_origin(folder: Path) -> Origin | None:
    """Returns None without a card, and for one of version 0.12."""
    text = read_section(folder, _ORIGIN)
    if text is None:
        return None
    with reading(folder / CARD, "get it from the hub again"):
        stored = json.loads(text)
        return Origin(int(stored["run"]), stored["pad"], [OriginSite(**site) for site in stored["sites"]])


def read_section(folder: Path, prefix: str) -> str | None:
    """Returns the rest of the card's line that begins so."""
    return next((x.removeprefix(prefix) for x in _read_lines(folder) if x.startswith(prefix)), None)


def renew_checks(folder: Path, checks: Sequence[str], last_line: str) -> None:
    """Replaces the card's checks, and the head of version 0.12, which claimed too much."""
    lines = _read_lines(folder)
    origin = [line for line in lines if line.startswith(_ORIGIN)]
    start = len(_HEAD) if lines[:1] and lines[0].startswith("These images are generated") else 0
    body = lines[start : lines.index(_CHECKS) if _CHECKS in lines else None]
    gap = [] if body[-1:] == [""] else [""]
    _write_lines(folder / CARD, [*_HEAD, *body, *gap, _CHECKS, *checks, "", *origin, last_line])


def _read_lines(folder: Path) -> list[str]:
    if not (folder / CARD).exists():
        return []
    with reading(folder / CARD, "get it from the hub again"):
        return read_text(folder / CARD).splitlines()


def _write_lines(path: Path, lines: Sequence[str]) -> None:
    write_file(path, "".join(f"{escape_invisible(line)}\n" for line in lines).encode())


def _list_scores(history: History, info: RunInfo, step: int) -> list[str]:
    rows = history.scores[step].sites if step in history.scores else {}
    if not rows:
        return []
    lines = ["The sites' scores of other samples; real images have a KID of 0 and a coverage of 0.97:"]
    for rank, site in enumerate(info.sites, 1):
        lines.append(format_scores(site, rows[rank]) if rank in rows else f"  {site.name}: no scores")
    if step == max(history.scores):
        lines += [f"  {lesson.conclude()}" for lesson in history.findings.lessons]
    return lines
