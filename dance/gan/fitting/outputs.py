"""The files of a generator in a run's folder, and the pictures of its samples."""

from __future__ import annotations

import os
from pathlib import Path

import torch

from dance.base.files import write_file
from dance.base.transcript import say
from dance.gan.common.pictures import sheets_png
from dance.gan.common.report import PAGE, PICTURE, renew_file
from dance.gan.common.settings import BEST
from dance.gan.common.trained import PROGRAM, export, export_parameters
from dance.gan.fitting.history import HISTORY
from dance.gan.loading import load_generator
from dance.gan.styled import Generator
from dance.gan.styled.pairs import PAIRS
from dance.gan.styled.runs import DESCRIPTION, WEIGHTS, RunInfo, locate_run, read_info, wrap_generator
from dance.gan.styled.variety import draw_row

MAX_GRID_SIDE = 12  # in sites and in classes
_COLUMNS = 12
_PAIR_SAMPLES = 2
_FRAME_COLOUR = (1.0, -0.1, -1.0)
_FRAME_SHARE = 1 / 20  # of the side


def check_owned(run: Path) -> None:
    """Raises ValueError for a file that a run would replace, in a folder that no run has described."""
    generator_files = (DESCRIPTION, WEIGHTS, PROGRAM, PICTURE)
    for folder, names in ((run, (*generator_files, PAGE, HISTORY, PAIRS)), (run / BEST, generator_files)):
        paths = [folder / name for name in names if os.path.lexists(folder / name)]
        if paths and read_info(folder) is None:
            raise ValueError(f"--out: a run would replace {paths[0]}; move it, or choose another folder")


def save_generator(folder: Path, net: Generator, info: RunInfo, step: int) -> None:
    """Writes a generator that is on the CPU, and a picture with a row of its samples for each site."""
    (folder / PROGRAM).unlink(missing_ok=True)  # that of a run which has since been continued
    write_file(folder / DESCRIPTION, info.to_json().encode())  # first, as it claims the other names
    export_parameters(wrap_generator(net, info, step), folder / WEIGHTS)
    rows = {}
    for site in info.styles:
        names = site.class_names[:_COLUMNS]
        classes = torch.tensor([info.class_names.index(name) for name in names] or [0])
        labels = classes[torch.arange(_COLUMNS) * len(classes) // _COLUMNS]
        title = f"{site.name}: {', '.join(names)}" if names else site.name
        rows[title] = draw_row(net, info.find_site(site.name), labels).cpu()
    renew_file(folder / PICTURE, sheets_png(rows), locate_run(folder))


def remove_samples(folder: Path) -> None:
    """Leaves only the weights, from which dance draws nothing if they copy training images."""
    renew_file(folder / PICTURE, None, locate_run(folder))
    (folder / PROGRAM).unlink(missing_ok=True)


def export_generator(run: Path) -> None:
    """Exports what `load_generator` gives without options, or says why it gives nothing."""
    try:
        generator = load_generator(run)
    except ValueError as error:
        say(f"no {PROGRAM} is written, but `dance sample --out FILE.pt2` exports one: {error}")
        return
    export(generator, run)


def draw_class_grid(net: Generator, info: RunInfo) -> bytes:
    """Returns the PNG of each class in each style, with a frame where the site lacks the class."""
    names = [name for name in info.class_names[:MAX_GRID_SIDE] for _ in range(_PAIR_SAMPLES)]
    labels = torch.arange(len(names)) // _PAIR_SAMPLES
    width = round(_FRAME_SHARE * info.image_size)
    is_frame = torch.ones(info.image_size, info.image_size, dtype=torch.bool)
    is_frame[width:-width, width:-width] = False
    rows = {}
    for site in info.styles[:MAX_GRID_SIDE]:
        images = draw_row(net, info.find_site(site.name), labels).cpu()
        is_lacking = torch.tensor([name not in site.class_names for name in names])
        colour = torch.tensor(_FRAME_COLOUR)[:, None, None]
        rows[site.name] = torch.where(is_lacking[:, None, None, None] & is_frame, colour, images)
    return sheets_png(rows, names=names)
