"""The page that tells a site how its folder was read. Only that of a dry run shows real images."""

from __future__ import annotations

import base64
import os
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, islice, zip_longest
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dance.base.files import explain_write_errors, locate_earlier, write_private_file
from dance.base.transcript import say
from dance.data.common.class_names import sort_classes
from dance.data.common.images import format_count
from dance.data.common.picture import Fit, import_pillow
from dance.data.common.reading import thin_out
from dance.data.sites.folder_dataset import ImageReader, MaskReader
from dance.data.sites.folder_index import HOUNSFIELD, FolderIndex, IndexedImage
from dance.data.sites.held_out import Split, group_by_patient, hold_out
from dance.data.sites.mask_classes import format_code, name_number
from dance.data.sites.site_table import complete_rows, format_site_table
from dance.errors import DanceError
from dance.gan.common.page import load_template
from dance.gan.common.pictures import png_of
from dance.gan.common.settings import PRIVATE
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.disclosures import KINDS, list_kinds
from dance.gan.fitting.folders import SiteFolder, has_scans

_PAGE = "images.html"
_NUM_TILES = 24
_MAX_VOLUMES = 4  # each must be decoded again
_MAX_ROWS = 200
_MASK_COLOURS = np.array(
    [
        *((230, 40, 40), (40, 200, 80), (50, 120, 255), (250, 200, 0), (220, 60, 220), (0, 220, 220)),
        *((255, 130, 0), (130, 70, 230), (170, 230, 60), (255, 150, 190), (150, 90, 40), (0, 130, 120)),
    ]
)
_MASK_OPACITY = 0.35


@dataclass(frozen=True)
class _Tile:
    image: str  # a PNG file in base64
    overlay: str | None
    file: str
    class_name: str


@dataclass(frozen=True)
class _ClassRow:
    name: str
    num_train: int
    num_held_out: int
    num_patients: int | None


@dataclass(frozen=True)
class SiteView:
    """What the page says of one site."""

    name: str
    facts: dict[str, str]
    classes: Sequence[_ClassRow]
    tiles: Sequence[_Tile]
    legend: Sequence[tuple[str, str]]
    warnings: Sequence[str]
    left_out: Sequence[str]
    shared: dict[str, str]  # the description of each kind


def view_site(config: FitConfig, folder: SiteFolder) -> SiteView:
    index = folder.index
    split = hold_out(index)
    groups, unit = group_by_patient(index.train, index)
    has_patients = unit != "file"
    patients = f"{len(groups):,}"
    if unit == "volume":
        patients += ", one for each volume"
    elif (name := min(groups)) in Path(groups[name][0].page.path).parent.parts:
        patients += f", in folders such as {name}"
    damaged = [text for text in folder.survey.files.notes.damaged[:_MAX_ROWS] if text not in index.left_out]
    tiles, failures = _draw_tiles(config, folder, _choose_images(split.train)) if config.dry_run else ([], [])
    return SiteView(
        name=folder.name,
        facts=_list_facts(index, split, patients if has_patients else None),
        classes=_count_classes(index, split, list(groups.values()) if has_patients else None)[:_MAX_ROWS],
        tiles=tiles,
        legend=_list_legend(index),
        warnings=[*index.warnings, *dict.fromkeys(failures)],
        left_out=[*index.left_out, *damaged],
        shared={kind: KINDS[kind] for kind in list_kinds(config, index)},
    )


def write_page(config: FitConfig, folders: Sequence[SiteFolder]) -> Path:
    return write_views(config, [view_site(config, folder) for folder in folders])


def write_views(config: FitConfig, views: Sequence[SiteView]) -> Path:
    path = Path(config.out, PRIVATE, _PAGE)
    content = (
        "This page shows real images, until a run in this folder replaces it."
        if config.dry_run
        else "To see some, add --dry-run and another --out. This page may name files."
    )
    page = load_template(Path(__file__).with_name("preview.html.jinja")).render(
        title=f"dance fit: the images of {', '.join(view.name for view in views)}",
        lead=f"The training gets them {'padded' if config.pad else 'cropped'} to a square of "
        f"{config.image_size} pixels. {content} Do not pass on the folder “{PRIVATE}” with a run.",
        sites=views,
    )
    write_private_file(path, page.encode())
    return path


def write_table(config: FitConfig, folder: SiteFolder) -> Path | None:
    """An earlier table may have been edited, so it is kept under another name."""
    if folder.index.is_table:
        return None
    path = Path(config.out, PRIVATE, f"{folder.name.replace('/', '-')}.csv")
    data = format_site_table(complete_rows(folder.survey.table.rows, folder.index))
    with explain_write_errors(path):
        if path.exists() and path.read_bytes() != data:
            say(f"  the earlier table is now {path.rename(locate_earlier(path))}")
    write_private_file(path, data)
    return path


def _list_facts(index: FolderIndex, split: Split, patients: str | None) -> dict[str, str]:
    images = [*index.train, *index.test]
    num_files = len({image.page.path for image in images})
    kind = "grey" if index.channels == 1 else "colour"
    facts = {
        "images": f"{len(images):,} in {format_count(num_files, 'file')}, {kind}",
        "for training": f"{len(split.train):,}",
        "for scores": split.description,
        "patients": patients or "unknown; --patient-column or --patient-pattern names them",
        "classes": _list_classes(index.class_names) if index.class_names else "none; --labels reads them",
        "values": _describe_values(index),
    }
    if index.masks:
        num_masked = sum(index.has_mask(image.page) for image in images)
        num_classes = len(set(index.mask_classes.values()) - {0})
        facts["masks"] = f"for {num_masked:,} images; classes besides the background: {num_classes}"
        if num_classes > 1:
            facts["masks"] += "; --binary-masks joins them"
        names = [name for name, _ in _list_legend(index)]
        facts["classes of masks"] = ", ".join(names[:_NUM_TILES]) + " and more" * (len(names) > _NUM_TILES)
        if index.ignored_codes and not index.outlines:
            facts["ignored"] = (
                f"pixels of the value {', '.join(map(format_code, sorted(index.ignored_codes)))}"
            )
    return facts


def _list_legend(index: FolderIndex) -> list[tuple[str, str]]:
    """Returns the title and the colour of each class of the masks."""
    rows = []
    for number, name, value in index.list_mask_classes():
        origin = "" if value is None else f" (value {format_code(value)})"
        colour = bytes(_MASK_COLOURS[(number - 1) % len(_MASK_COLOURS)].tolist())
        rows.append(((name or name_number(number)) + origin, f"#{colour.hex()}"))
    return rows


def _list_classes(names: Sequence[str]) -> str:
    return f"{len(names):,}: {', '.join(sort_classes(names)[:_NUM_TILES])}" + (
        " and more" if len(names) > _NUM_TILES else ""
    )


def _describe_values(index: FolderIndex) -> str:
    if index.value_range is None and has_scans(index):
        return "without a unit; each volume or image is scaled by its own values"
    text = "black at {:g} and white at {:g}".format(*index.value_range or (0, 255))
    return f"{text} Hounsfield units; --ct-window changes that" if index.unit == HOUNSFIELD else text


def _count_classes(
    index: FolderIndex, split: Split, patients: Sequence[Sequence[IndexedImage]] | None
) -> list[_ClassRow]:
    train = Counter(image.class_name for image in split.train)
    held_out = Counter(image.class_name for image in split.held_out)
    num_patients = Counter(
        name for images in patients or () for name in {image.class_name for image in images}
    )
    return [
        _ClassRow(name, train[name], held_out[name], None if patients is None else num_patients[name])
        for name in sort_classes(index.class_names)
    ]


def _choose_images(images: Sequence[IndexedImage]) -> list[IndexedImage]:
    """Returns images of as many classes as fit, from few volumes."""
    counts = Counter(image.page.path for image in images)
    volumes = [path for path, count in counts.items() if count > 1]
    skipped = set(volumes).difference(thin_out(volumes, _MAX_VOLUMES))
    images_by_class = defaultdict(list)
    for image in images:
        if image.page.path not in skipped:
            images_by_class[image.class_name].append(image)
    count = -(-_NUM_TILES // len(images_by_class))
    # The first slice of a volume is seldom typical.
    rows = [thin_out(own[len(own) // (2 * count) :], count) for own in images_by_class.values()]
    chosen = islice(filter(None, chain.from_iterable(zip_longest(*rows))), _NUM_TILES)
    return sorted(chosen, key=lambda image: image.class_name)


def _draw_tiles(
    config: FitConfig, folder: SiteFolder, images: Sequence[IndexedImage]
) -> tuple[list[_Tile], list[str]]:
    """Also returns the errors of files whose damage shows only when they are decoded."""
    index = folder.index
    fit = Fit(size=config.image_size, channels=index.channels, value_range=index.value_range, pad=config.pad)
    pages = [image.page for image in images]
    reader, mask_reader = ImageReader(pages, fit), MaskReader(pages, index, fit)
    tiles = []
    failures = []
    for page, class_name in images:
        try:
            values = reader.read(page)
        except DanceError as error:
            failures.append(str(error))
            continue
        pixels = (127.5 * (values + 1)).repeat(3 // values.shape[2], 2)
        mask = mask_reader.read(page)
        overlay = None if mask is None else _encode(_lay_mask(pixels, mask))
        file = os.path.relpath(page.path, folder.survey.root) + (
            f", {page.number + 1}" if page.number else ""
        )
        tiles.append(_Tile(_encode(pixels), overlay, file, class_name))
    return tiles, failures


def _lay_mask(pixels: NDArray[np.float32], mask: NDArray[np.uint8]) -> NDArray[np.float32]:
    colours = _MASK_COLOURS[(mask.astype(int) - 1) % len(_MASK_COLOURS)]
    opacity = _MASK_OPACITY * (mask > 0)[..., None]
    return np.asarray(pixels + opacity * (colours - pixels), np.float32)


def _encode(pixels: NDArray[np.float32]) -> str:
    image = import_pillow().fromarray(np.rint(pixels).astype(np.uint8))
    return base64.b64encode(png_of(image)).decode()
