"""The card beside drawn images: that they are generated, by which run, in which units, with which scores."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import dance
from dance.base.files import write_file
from dance.base.write_text import escape_invisible
from dance.gan.common.trained import TrainedGenerator, fits_16_bits
from dance.gan.fitting.history import History
from dance.gan.fitting.report import format_scores, list_copy_warnings
from dance.gan.styled.crossing import describe_unlinked_sites, list_lacking_classes
from dance.gan.styled.runs import RunInfo

CARD = "README.txt"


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
        notes.append("no real image supports these pairs of site and class, so nobody could check them:")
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
    out: Path,
    run: Path,
    info: RunInfo,
    generator: TrainedGenerator,
    names: Sequence[str],
    notes: Sequence[str],
) -> None:
    """``names`` are those of the sites whose styles were drawn."""
    lines = [
        "These images are generated. They show no real patient, and are not fit for diagnosis.",
        "They may still resemble training images; there is no privacy guarantee.",
        "",
        f"Generator: run {info.number:08x} ({run.resolve().name}) of dance fit, at step {generator.round:,}.",
        f"Drawn by dance {dance.__version__}, in the style of: {', '.join(names)}.",
    ]
    if info.parent is not None:
        lines += [f"It has started from run {info.parent.number:08x}, whose sites have contributed too."]
    lines += [note[0].upper() + note[1:] + ("" if note.endswith(":") else ".") for note in notes]
    lines += ["", *(_list_scores(run, info, generator.round) or ["No site has scored this generator."])]
    write_file(out / CARD, "".join(f"{escape_invisible(line)}\n" for line in lines).encode())


def _list_scores(run: Path, info: RunInfo, step: int) -> list[str]:
    history = History.read(run, info)
    if step not in history.scores:
        return []
    lines = [format_scores(info.sites[rank - 1], row) for rank, row in history.scores[step].sites.items()]
    if step == max(history.scores):
        lines += [f"  warning: {text}" for text in list_copy_warnings(history.findings.class_copies)]
        lines += [f"  {lesson.conclude()}" for lesson in history.findings.lessons]
    return ["The sites' scores; real images have a KID of 0 and a coverage of 0.97:", *lines] if lines else []
