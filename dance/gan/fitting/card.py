"""The card beside drawn images: that they are generated, by which run, and with which scores and checks."""

from __future__ import annotations

import json
import re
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
from dance.gan.fitting.known_copies import describe_copies
from dance.gan.fitting.report import format_scores
from dance.gan.styled.crossing import describe_unlinked_sites, list_lacking_classes
from dance.gan.styled.runs import RunInfo

CARD = "README.txt"
_MARK = "These images are generated"
_HEAD = (
    f"{_MARK}, and are not fit for diagnosis.",
    "They may resemble or copy training images; there is no privacy guarantee.",
)
_CHECKS = "Checks of these files by the sites; a passed test is no guarantee:"
_ORIGIN = "For dance check: "
STATE = "For dance clear: "
_FORMER_CLAIM = f"{_MARK}. They show no real patient, and"  # of version 0.12
_CHECK_LINE = re.compile(
    r"Do not publish this set: |(Not c|C)hecked by: |It is unknown which other sites |"
    r"  .*, (copies|control|membership): |Without the copies that |Its digest is |An AUC of 0.5 means "
)


@dataclass(frozen=True)
class OriginSite:
    name: str
    has_labels: bool
    holds_out: bool
    value_range: list[float] | None
    has_layout: bool = False


@dataclass(frozen=True)
class Origin:
    """What a site must know of the run to read its folder in the same way."""

    run: int
    pad: bool
    sites: list[OriginSite]

    @staticmethod
    def describe(info: RunInfo) -> Origin:
        sites = [
            OriginSite(x.name, bool(x.class_names), x.holds_out, x.value_range, x.has_layout)
            for x in info.sites
        ]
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
    if not (all_classes and lacking):
        return []
    notes = ["these sites never trained on these classes, so nobody could check those samples:"]
    notes += [f"  {site}: {', '.join(names)}" for site, names in lacking.items()]
    if problem := describe_unlinked_sites(info.sites):
        notes.append(f"warning: {problem}")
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
        *(f"Warning: {text}." for text in describe_copies(history, info, generator.round)),
        f"Generator: run {info.number:08x} ({run.resolve().name}) of dance fit, at step {generator.round:,}.",
        f"Drawn by dance {dance.__version__}, in the style of: {', '.join(names)}.",
    ]
    if info.parent is not None:
        lines += [f"It has started from run {info.parent.number:08x}, whose sites have contributed too."]
    lines += [note[0].upper() + note[1:] + ("" if note.endswith(":") else ".") for note in notes]
    lines += ["", *(_list_scores(history, info, generator.round) or ["No site has scored this generator."])]
    lines += ["", _CHECKS, f"Not checked by: {', '.join(site.name for site in info.sites)}."]
    _write_lines(path, [*lines, "", _ORIGIN + json.dumps(asdict(Origin.describe(info)))])


def write_plain_card(path: Path, run: Path, generator: TrainedGenerator) -> None:
    """Describes the samples of a run of `dance train`."""
    origin = f"Generator: {run.resolve().name} of dance train, at round {generator.round:,}."
    _write_lines(path, [*_HEAD, "", origin, f"Drawn by dance {dance.__version__}."])


def locate_outer_card(folder: Path) -> Path:
    folder = folder.resolve()
    return folder.with_name(f"{folder.name}.{CARD}")


def find_card(folder: Path) -> Path | None:
    """Returns the card within a set or beside it. Only a folder that `dance sample` has written has one."""
    return next(filter(is_card, (folder / CARD, locate_outer_card(folder))), None)


def is_card(path: Path) -> bool:
    with reading(path, "get it from the hub again"):
        return path.is_file() and _MARK.encode() in path.read_bytes().replace(b"\0", b"")  # also in UTF-16


def read_origin(folder: Path) -> Origin | None:
    """Returns None without a card, and for one of `dance train` or of version 0.12."""
    card = find_card(folder)
    if card is None or (text := read_section(card, _ORIGIN)) is None:
        return None
    with reading(card, "get it from the hub again"):
        stored = json.loads(text)
        return Origin(int(stored["run"]), stored["pad"], [OriginSite(**site) for site in stored["sites"]])


def read_section(card: Path, prefix: str) -> str | None:
    """Returns the rest of the line that begins so."""
    return next((x.removeprefix(prefix) for x in _read_lines(card) if x.startswith(prefix)), None)


def renew_checks(card: Path | None, checks: Sequence[str], state: str) -> bytes:
    """Returns the card with other checks, and with all lines that a user has added. None begins a card."""
    lines = _read_lines(card) if card else list(_HEAD)
    lines[0] = lines[0].replace(_FORMER_CLAIM, f"{_MARK}, and")
    if _CHECKS not in lines:
        lines += ["", _CHECKS, ""]
    start = lines.index(_CHECKS) + 1
    end = next(
        (row for row in range(start, len(lines)) if lines[row].startswith((_ORIGIN, STATE))), len(lines)
    )
    own_lines = [line for line in lines[start:end] if not _CHECK_LINE.match(line)]
    lines[start:end] = [*map(escape_invisible, checks), *own_lines]
    lines = [*(line for line in lines if not line.startswith(STATE)), STATE + state]
    return "".join(f"{line}\n" for line in lines).encode()


def _read_lines(card: Path) -> list[str]:
    with reading(card, "get it from the hub again"):
        return read_text(card).split("\n")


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
