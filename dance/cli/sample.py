"""The command `dance sample`: images, or pairs of image and mask, with their card."""

from __future__ import annotations

import difflib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from dance.base.changes import Change, change_files
from dance.base.files import write_file
from dance.base.progress import Progress
from dance.base.threads import limit_torch_threads
from dance.base.write_text import escape_invisible
from dance.cli.parsing import parse
from dance.errors import DanceError

if TYPE_CHECKING:
    import torch

    from dance.gan.common.trained import TrainedGenerator
    from dance.gan.styled.runs import RunInfo

_MAX_CLASSES_IN_ERROR = 20


@dataclass(frozen=True, kw_only=True)
class SampleConfig:
    run: str
    """Folder of a run, or of one of its checkpoints (RUN/checkpoints/round-00000500)."""
    number: int = 100
    """Number of images; -n for short."""
    out: str | None = None
    """Output: a folder for PNG files (a subfolder per class), FILE.npz for an array, FILE.png for a
    grid, or FILE.pt2 for the generator itself; None: RUN/generated."""
    seed: int = 0
    """Random seed; the same seed gives the same images."""
    classes: tuple[str, ...] = ()
    """Classes to generate, by name or number, from a run with --conditional or labels; if not given, all
    equally."""
    site: str | None = None
    """Site whose images to draw, from a run of `dance fit`; None: all equally."""
    all_classes: bool | None = None
    """Draw each class in each style of a run of `dance fit --labels`, also where a site lacks the class. With
    this flag FILE.png has two samples of each pair, in labelled rows. None: if the styles would otherwise
    differ in their classes."""
    allow_copies: bool = False
    """Draw even if the run's scores have found training images among its samples."""
    masks: bool = True
    """Draw masks too, in nnU-Net's layout, if the run is one of `dance fit --masks`."""
    card_inside: bool = True
    """Write the card of a run of `dance fit` into the folder, as README.txt; otherwise beside it."""
    device: str = "cpu"
    """Where to draw: cpu, cuda, cuda:1, or auto for a GPU if there is one. A GPU rounds differently, so its
    pixels may differ by a level."""


@dataclass(frozen=True)
class _Drawn:
    generator: TrainedGenerator
    site_names: Sequence[str] = ()
    all_classes: bool = False
    notes: Sequence[str] = ()


def sample(arguments: list[str]) -> int:
    description = """Generate images from the newest checkpoint of a run, also while it trains. They have the
size and the channels of the training images, and their values where the format can hold them.

examples:
  dance sample runs/first -n 1000 --out digits
  dance sample runs/first -n 1000 --out digits.npz --seed 1
  dance sample run -n 100 --site raabin --out drawn
  dance sample run -n 3000 --out Dataset001_Cells    # after dance fit --masks
  dance sample runs/first --out generator.pt2    # for torch.export.load, without dance"""
    config = parse(SampleConfig, "dance sample", description, arguments)
    if config.number < 1:
        raise ValueError(f"--number: expected at least 1, got {config.number}")
    from dance.gan.common.devices import choose_device
    from dance.gan.common.settings import PRIVATE
    from dance.gan.fitting.card import locate_outer_card
    from dance.gan.sampling import FILE_FORMATS, add_output
    from dance.gan.styled.crossing import check_all_classes
    from dance.gan.styled.runs import read_info

    device = choose_device(config.device, None)
    limit_torch_threads()
    run = Path(config.run).expanduser()
    out = Path(config.out or run / "generated")
    if not run.exists():
        raise DanceError(f"{run} does not exist; give the --out folder of a run")
    info = read_info(run)
    if config.all_classes:
        check_all_classes(run, info)
    with change_files(out) as change:
        is_beside = out.suffix not in FILE_FORMATS and (info is None or not config.card_inside)
        card = _add_outer_card(change, out, is_needed=info is not None) if is_beside else None
        lines = _draw(config, run, info, out, add_output(change, out), card, device)
        if (
            card
            and (earlier := locate_outer_card(out)).exists()
            and earlier.read_bytes() != card.read_bytes()
        ):
            lines.insert(0, f"the earlier card is now {change.keep(earlier, earlier.parent / PRIVATE)}")
    for line in lines:
        print(escape_invisible(line))
    return 0


def _add_outer_card(change: Change, out: Path, *, is_needed: bool) -> Path | None:
    """Returns where to write the card beside a folder. It replaces only that of an earlier set."""
    from dance.gan.fitting.card import is_card, locate_outer_card

    card = locate_outer_card(out)
    if not is_needed and not os.access(card.parent, os.W_OK):
        return None
    return change.add(card, replaces=is_card(card))


def _draw(
    config: SampleConfig,
    run: Path,
    info: RunInfo | None,
    out: Path,
    path: Path,
    outer_card: Path | None,
    device: torch.device,
) -> list[str]:
    """Writes to ``path`` what will become ``out``, and returns the lines to print."""
    from dance.gan.fitting.card import CARD, write_plain_card
    from dance.gan.styled.pairs import PAIRS

    is_class_grid = config.all_classes and out.suffix == ".png" and not (config.site or config.classes)
    if info is not None and is_class_grid:
        step, lines = _draw_class_grid(config, run, info, path)
        return [*lines, f"the classes in all styles, after {step} rounds of training: {out}"]
    if info is not None and config.masks and (run / PAIRS).exists() and out.suffix not in (".png", ".pt2"):
        drawn = _draw_pairs(config, run, info, path, device)
    else:
        drawn = _draw_images(config, run, info, path, device)
    lines = []
    if info is not None and out.suffix != ".pt2":
        lines = _describe_files(config, run, info, drawn, out, outer_card or path / CARD)
    elif outer_card is not None:
        write_plain_card(outer_card, run, drawn.generator)
    content = "the generator" if out.suffix == ".pt2" else f"{config.number:,} images"
    return [*lines, f"{content}, after {drawn.generator.round} rounds of training: {out}"]


def _draw_class_grid(config: SampleConfig, run: Path, info: RunInfo, out: Path) -> tuple[int, list[str]]:
    """Returns the step, and the lines to print."""
    from dance.gan.fitting.known_copies import refuse_copies
    from dance.gan.fitting.outputs import draw_class_grid
    from dance.gan.styled.crossing import describe_unlinked_sites
    from dance.gan.styled.runs import load_network

    net, step = load_network(run, info)
    if not config.allow_copies:
        refuse_copies(run, info, step)
    write_file(out, draw_class_grid(net, info))
    lines = ["each site has a row, and a frame marks a class that it lacks, which nobody could check"]
    if warning := describe_unlinked_sites(info.sites):
        lines.insert(0, f"warning: {warning}")
    return step, lines


def _draw_images(
    config: SampleConfig, run: Path, info: RunInfo | None, out: Path, device: torch.device
) -> _Drawn:
    from dance.gan.loading import load_generator
    from dance.gan.sampling import write_sample

    names = [site.name for site in info.styles if config.site in (None, site.name)] if info else []
    all_classes = info is not None and _choose_all_classes(config, info, names)
    generator = load_generator(
        run, site=config.site, all_classes=all_classes, allow_copies=config.allow_copies
    )
    classes = [_parse_class(text, generator.class_names) for text in config.classes]
    if out.suffix != ".pt2":  # an exported program must open without a GPU
        generator.to(device)
    with Progress("sampling", config.number) as progress:
        write_sample(
            generator, out, config.number, seed=config.seed, classes=classes, progress=progress.update
        )
    return _Drawn(generator.cpu(), names, all_classes)


def _choose_all_classes(config: SampleConfig, info: RunInfo, site_names: Sequence[str]) -> bool:
    from dance.gan.styled.crossing import choose_all_classes

    class_names = [info.class_names[_parse_class(text, info.class_names)] for text in config.classes]
    return choose_all_classes(info, site_names, class_names, config.all_classes)


def _draw_pairs(config: SampleConfig, run: Path, info: RunInfo, out: Path, device: torch.device) -> _Drawn:
    from dance.gan.fitting.known_copies import refuse_copies
    from dance.gan.fitting.pair_files import write_pairs
    from dance.gan.sampling import check_fits_memory
    from dance.gan.styled.pairs import Pairs
    from dance.gan.styled.runs import load_network, wrap_generator

    pairs = Pairs.load(run, info)
    if not config.allow_copies:
        refuse_copies(run, info, pairs.step)
    site_names = [info.sites[number].name for number in pairs.list_sites(config.site, ())]
    all_classes = _choose_all_classes(config, info, site_names)
    generator = wrap_generator(pairs.net, info, pairs.step, config.site, all_classes=all_classes)
    classes = [_parse_class(text, generator.class_names) for text in config.classes]
    check_fits_memory(generator, out, config.number)
    sites = pairs.list_sites(config.site, classes, all_classes=all_classes)
    pairs.net.to(device)
    pairs.segmenter.to(device)
    blocks = pairs.draw(config.number, sites, config.seed, classes, all_classes=all_classes)
    with Progress("sampling", config.number) as progress:
        cases = write_pairs(pairs, generator, blocks, out, progress.update)
    num_from_sites = sum(case.is_from_site for case in cases)
    note = f"{num_from_sites:,} masks are from the sites' own segmenters"
    if len(cases) > num_from_sites:
        note += f", and {len(cases) - num_from_sites:,} from the hub's, which has learned from those"
    notes = [note, *pairs.legend.describe_values()]
    drawn_names = {name for number in sites for name in info.sites[number].class_names}
    missing_names = [name for name in info.class_names if name not in drawn_names]
    if missing_names and not (all_classes or config.classes or config.site):
        notes.append(
            f"no site with masks has the classes {', '.join(missing_names)}, so the pairs lack "
            "them; --all-classes draws them"
        )
    if (step := load_network(run, info)[1]) != pairs.step:
        notes.append(f"the run is at step {step}; for its pairs, finish `dance fit --masks`")
    site_names = list(dict.fromkeys(case.site for case in cases))
    return _Drawn(generator.cpu(), site_names, all_classes, notes)


def _describe_files(
    config: SampleConfig, run: Path, info: RunInfo, drawn: _Drawn, out: Path, card: Path
) -> list[str]:
    """Writes the card of a folder, and returns the lines to print."""
    from dance.gan.fitting.card import CARD, describe_crossing, describe_values, locate_outer_card, write_card
    from dance.gan.fitting.failures import find_failures
    from dance.gan.fitting.history import History
    from dance.gan.fitting.known_copies import describe_copies
    from dance.gan.sampling import FILE_FORMATS
    from dance.gan.styled import Generator

    net = drawn.generator.get_submodule("module.net")
    assert isinstance(net, Generator)
    names = drawn.generator.class_names
    class_names = [names[_parse_class(text, names)] for text in config.classes]
    history = History.read(run, info)
    failures = find_failures(
        net,
        info,
        history,
        drawn.generator.round,
        drawn.site_names,
        class_names,
        all_classes=drawn.all_classes,
    )
    warnings = [*describe_copies(history, info, drawn.generator.round), *failures.describe(run)]
    is_folder = out.suffix not in FILE_FORMATS
    values = describe_values(info, drawn.generator, drawn.site_names, out)
    notes = [*drawn.notes, *filter(None, [values])]
    if is_folder and drawn.generator.value_range is not None and info.channels == 1:
        notes.append(
            "the files have more than 8 bits, which the default loader of ImageFolder clips at 255; give it "
            "loader=PIL.Image.open"
        )
    notes += describe_crossing(info, drawn.site_names, class_names, all_classes=drawn.all_classes)
    lines = [*(f"warning: {text}" for text in warnings), *notes]
    if not is_folder:
        return lines
    notes += [f"warning: {text}" for text in failures.describe(Path(run.resolve().name))]
    write_card(card, run, info, drawn.generator, drawn.site_names, notes)
    if config.card_inside:
        return [*lines, f"{out / CARD} describes the images; --no-card-inside leaves only images there"]
    return [*lines, f"{locate_outer_card(out)} describes the images"]


def _parse_class(text: str, names: Sequence[str]) -> int:
    """Returns the index of a class that is given by its name or its number."""
    if not names:
        raise ValueError(
            "--classes: the generator is unconditional; train with --conditional, or drop it; "
            "`dance fit` has --labels"
        )
    if text in names:
        return names.index(text)
    if text.isdecimal() and int(text) < len(names):
        return int(text)
    matches = difflib.get_close_matches(text, names, n=1)
    if matches:
        raise ValueError(f"--classes: unknown {text!r}; did you mean {matches[0]!r}?")
    raise ValueError(f"--classes: unknown {text!r}; choose from {', '.join(names[:_MAX_CLASSES_IN_ERROR])}")
