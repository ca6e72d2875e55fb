"""Loads a dataset into memory, by name or path: detects its format, and calls the reader for it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path

from dance.base.progress import track_progress
from dance.data.common.folder_tree import Folder, scan_folder
from dance.data.common.images import ImageData, format_count
from dance.data.common.label_text import clean_folder_names
from dance.data.common.pages import Page, PageFailure, allow_large_images, list_pages, read_page
from dance.data.common.picture import Fit
from dance.data.common.reading import map_in_threads
from dance.data.sets import cifar, idx
from dance.data.sets.array_files import has_pixel_table, open_arrays
from dance.data.sets.arrays import from_arrays
from dance.data.sets.pixels import ImageCollector, StoredArray
from dance.data.sets.sources import BUILT_IN, SOURCES, find_folder, list_dataset_names
from dance.data.surveys import guess_set_table
from dance.errors import DanceError

FORMATS = (
    "folders of images; IDX files (MNIST); CIFAR-10 and CIFAR-100; arrays in .npz, .npy, .pt, "
    ".safetensors or .pkl files; pixels in .csv files"
)
_MAX_FAILURES_IN_ERROR = 10


def load_as_before(text: str, fit: Fit, had_labels: bool | None) -> ImageData:
    """Like `load`, for a run that may know whether its images had labels (see `apply_label_tables`)."""
    if text in BUILT_IN:
        if fit != Fit():
            raise ValueError(
                f"data {text!r}: image_size, image_channels and image_range do not apply; drop them"
            )
        return BUILT_IN[text]()
    source = SOURCES.get(text)
    if source is not None:
        folder = find_folder(source)
        return source.read(text, folder) if fit == Fit() else source.read(text, folder, fit)
    path = Path(text).expanduser()
    if path.exists():
        return load_path(path, fit, had_labels)
    raise ValueError(
        f"unknown data {text!r}: no such path or dataset; known: {', '.join(list_dataset_names())}. Paths: "
        f"{FORMATS}"
    )


def load_path(path: Path, fit: Fit, had_labels: bool | None = None) -> ImageData:
    """Reads a folder or a file of any form in `FORMATS`. Raises DanceError naming the file at fault."""
    source = path
    if path.is_file() and idx.is_idx(path):  # A file of labels stands for the images that it belongs to.
        source = idx.find_related_files(path).images
    data = _load_directory(path, fit, had_labels) if path.is_dir() else _load_file(path, fit, had_labels)
    return replace(data, source=source.absolute())


def load_with_labels_first(data: ImageData, fit: Fit) -> ImageData | None:
    """Reads a pixel table again, with its first column as labels. Returns None for other data."""
    path = data.source
    if path is None or not has_pixel_table(path):
        return None
    arrays = open_arrays(path, has_labels_first=True)
    return replace(from_arrays(data.name, str(path), arrays, fit), source=path)


def _load_file(path: Path, fit: Fit, had_labels: bool | None) -> ImageData:
    """Reads an IDX file, a CIFAR archive or a file of arrays."""
    name = path.name.split(".")[0]
    if idx.is_idx(path):
        return idx.load_idx(name, idx.find_related_files(path), fit)
    if cifar.find_cifar(path) is not None:
        return cifar.load_cifar(name, path, fit)
    return from_arrays(name, str(path), _open_as_before(path, had_labels), fit)


def _open_as_before(path: Path, had_labels: bool | None) -> dict[str, StoredArray]:
    """Returns the arrays at a path; without doubtful labels if the resumed run had none."""
    arrays = open_arrays(path)
    if had_labels is False:
        return {key: array for key, array in arrays.items() if not array.is_doubtful}
    return arrays


def _load_directory(path: Path, fit: Fit, had_labels: bool | None) -> ImageData:
    """Reads a folder of IDX files, CIFAR batches, images or, if it has none of these, files of arrays."""
    name = path.resolve().name
    idx_datasets = idx.find_idx(path)
    cifar_path = cifar.find_cifar(path)
    if idx_datasets and cifar_path is not None:  # as below the root of torchvision's downloads
        idx_path = idx_datasets[0].images.parent
        raise DanceError(f"{path}: holds several datasets, {idx_path} and {cifar_path}; give the path of one")
    if idx_datasets:
        return idx.load_folder_of_idx(name, path, fit)
    if cifar_path is not None:
        return cifar.load_cifar(name, cifar_path, fit)
    tree = scan_folder(str(path))
    if not any(tree.iterate_images()):  # `num_images` would cache a count that still includes masks.
        arrays = _open_as_before(path, had_labels)
        if arrays:
            return from_arrays(name, str(path), arrays, fit)
    return _load_images(tree, fit, had_labels)


def _load_images(tree: Folder, fit: Fit, had_labels: bool | None) -> ImageData:
    """Reads every image of a scanned folder, with labels from its sub-folders or from tables."""
    path = Path(tree.path)
    table = guess_set_table(tree, had_labels)
    numbers = {name: number for number, name in enumerate(table.class_names)}
    pages: list[Page] = []
    split_sizes = []
    labels = []
    with allow_large_images():
        for _, rows in groupby(table.rows, lambda row: row.split):
            classes = {page: row.class_name for row in rows for page in list_pages(row.path)}
            pages += classes
            split_sizes.append(len(classes))
            labels.append([numbers[name] for name in classes.values()] if any(classes.values()) else None)
        collector = ImageCollector(tree.path, fit, split_sizes)
        num_animations = _read_pages(pages, fit, collector)
    left_out = list(table.left_out)
    if num_animations:
        left_out.append(f"the later frames of {format_count(num_animations, 'animation')}")
    return collector.build_dataset(
        path.resolve().name, labels, class_names=clean_folder_names(table.class_names), left_out=left_out
    )


def _read_pages(pages: Sequence[Page], fit: Fit, collector: ImageCollector) -> int:
    """Adds all pages to `collector`, and returns how many of them are the first frame of an animation.

    It goes on after a failure, so that one DanceError can name all bad files.
    """
    failures = []
    num_animations = 0
    results = map_in_threads(partial(read_page, fit=fit), pages)
    for page, result in track_progress(zip(pages, results, strict=True), len(pages), "reading images"):
        if isinstance(result, PageFailure):
            failures.append(result.message)
            continue
        collector.add(page.path, result.image)
        if result.is_animation:
            num_animations += 1
    if failures:
        raise DanceError(_describe_failures(failures))
    return num_animations


def _describe_failures(failures: Sequence[str]) -> str:
    if len(failures) == 1:
        return failures[0]
    lines = [f"{len(failures):,} images cannot be read:", *failures[:_MAX_FAILURES_IN_ERROR]]
    if len(failures) > _MAX_FAILURES_IN_ERROR:
        lines.append(f"and {len(failures) - _MAX_FAILURES_IN_ERROR:,} more")
    return "\n  ".join(lines)
