"""Reads the folders of this machine's sites, once for their page and for the training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from dance.base.transcript import say
from dance.data.common.value_range import UnclearRangeError
from dance.data.scans.slices import Slice
from dance.data.sites.folder_index import HOUNSFIELD, FolderIndex
from dance.data.sites.layout import copy_layout, locate_site
from dance.data.sites.structures import LACKS_SOME
from dance.data.surveys import Survey
from dance.gan.fitting.config import FitConfig

if TYPE_CHECKING:  # a dry run needs no torch
    from dance.gan.styled.runs import RunInfo, SiteInfo


@dataclass(frozen=True)
class SiteFolder:
    name: str
    survey: Survey
    index: FolderIndex

    def adopt(self, config: FitConfig) -> SiteFolder:
        """Returns the folder under the settings of a hub."""
        index = self.index
        if index.unit == HOUNSFIELD:
            index = replace(index, value_range=config.ct_window)
        if not index.has_background:  # only a run that has begun is not refused, and it goes on as it began
            index = replace(index, ignored_codes=index.ignored_codes - {LACKS_SOME})
        return replace(self, index=index)


def name_sites(config: FitConfig) -> list[str]:
    """Returns the folders' names, with as many of their parents as make them differ."""
    if config.site_names:
        return list(config.site_names)
    folders = config.folders
    paths = [locate_site(folder).parts for folder in folders]
    for depth in range(1, max(map(len, paths)) + 1):
        names = ["/".join(parts[-depth:]) for parts in paths]
        if len(set(names)) == len(names):
            return names
    raise ValueError(f"a folder occurs twice among {', '.join(folders)}; give each site once")


def read_folders(config: FitConfig, names: Sequence[str], earlier_run: RunInfo | None) -> list[SiteFolder]:
    """Raises DanceError or ValueError if a folder cannot be read, or is ambiguous."""
    for path in config.folders:
        if Path(config.out).resolve().is_relative_to(Path(path).resolve()):
            raise ValueError(f"--out: {config.out} lies among the images of {path}; choose another")
    paths = dict(zip(names, config.folders, strict=True))
    earlier_sites = {site.name: site for site in earlier_run.sites} if earlier_run else {}
    clear_folders = _read_clear_folders(config, paths, earlier_sites)
    folders = [
        clear_folders.get(name) or _read_folder(config, name, path, earlier_sites.get(name))
        for name, path in paths.items()
    ]
    if config.image_range is not None and folders and all(has_scans(folder.index) for folder in folders):
        raise ValueError(
            "--image-range: DICOM and NIfTI files do not take it; CT has --ct-window LOW HIGH, and other "
            "scans are scaled by their own values"
        )
    for path, folder in zip(config.folders, folders, strict=True):
        if config.masks and folder.survey.files.masks.doubt:
            raise ValueError(f"--masks: in {path} {folder.survey.files.masks.doubt}")
    for path, folder in zip(config.folders, folders, strict=True):
        say_notes(path, folder.index)
    if not config.dry_run:
        check_masks(config, folders, earlier_run)
    return [folder.adopt(config) for folder in folders]


def check_masks(config: FitConfig, folders: Sequence[SiteFolder], earlier_run: RunInfo | None) -> None:
    """Raises ValueError if annotations would be lost. A dry run and a run that has begun only warn."""
    for refusal in filter(None, (folder.index.refusal for folder in folders)):
        if not (config.dry_run or _has_begun(config, earlier_run)):
            raise ValueError(refusal)
        say(f"warning: a new run would not start: {refusal}")
    if config.masks and folders and not any(folder.index.list_mask_classes() for folder in folders):
        causes = [text for x in folders for text in x.survey.describe_unread_masks(x.index)]
        raise ValueError(
            f"--masks: no image in {', '.join(config.folders)} has a mask with an object; "
            f"{'; '.join(dict.fromkeys(causes))}"
        )


def _has_begun(config: FitConfig, earlier_run: RunInfo | None) -> bool:
    """An invited site knows that only by its records. A run to which --masks is added begins for them."""
    from dance.gan.styled.site_records import list_recorded_settings  # it loads torch

    records = list_recorded_settings(Path(config.out))
    are_masks_new = config.masks and any(not settings.get("masks") for settings in records)
    return (earlier_run is not None or bool(records)) and not are_masks_new


def say_notes(path: str, index: FolderIndex) -> None:
    for text in index.left_out:
        say(f"{path}: left out: {text}")
    for text in index.warnings:
        say(f"{path}: warning: {text}")


def has_scans(index: FolderIndex) -> bool:
    return isinstance(index.train[0].page, Slice)


def keep_range(index: FolderIndex, site: SiteInfo) -> tuple[FolderIndex, list[str]]:
    """A run trains in the range in which it began, since its samples have that. Also returns warnings."""
    earlier_range = site.black_and_white
    if earlier_range == index.value_range:
        return index, []
    text = f"the run began with the range {_format_range(earlier_range)}"
    remedy = f"for {_format_range(index.value_range)}, choose another --out"
    if earlier_range is None:  # deeper images cannot be read without one
        return index, [f"{text}, and its samples keep that; {remedy}"]
    return replace(index, value_range=earlier_range), [f"{text}, and keeps it; {remedy}"]


def _format_range(value_range: tuple[float, float] | None) -> str:
    return "{:g} to {:g}".format(*value_range or (0, 255))


def _read_folder(config: FitConfig, name: str, path: str, earlier_site: SiteInfo | None) -> SiteFolder:
    known_classes = earlier_site.class_names if earlier_site else ()
    try:
        return _survey(config, name, path, config.image_range, known_classes)
    except UnclearRangeError:
        if earlier_site is None or earlier_site.value_range is None:
            raise
        return _survey(config, name, path, earlier_site.black_and_white, known_classes)


def _read_clear_folders(
    config: FitConfig, paths: Mapping[str, str], earlier_sites: Mapping[str, SiteInfo]
) -> dict[str, SiteFolder]:
    """If only some folders need --image-range, it does not clip the others."""
    if config.image_range is None or len(paths) < 2:
        return {}
    folders = {}
    for name, path in paths.items():
        with suppress(UnclearRangeError):
            known_classes = earlier_sites[name].class_names if name in earlier_sites else ()
            folder = _survey(config, name, path, None, known_classes)
            if not folder.survey.files.pictures.has_little_contrast():
                folders[name] = folder
    if len(folders) == len(paths):
        return {}
    for name, folder in folders.items():
        if folder.index.value_range not in (None, config.image_range):
            text = (
                f"--image-range is not applied, as the values fill {_format_range(folder.index.value_range)}"
            )
            folders[name] = replace(
                folder, index=replace(folder.index, warnings=(*folder.index.warnings, text))
            )
    return folders


def _survey(
    config: FitConfig,
    name: str,
    path: str,
    value_range: tuple[float, float] | None,
    known_classes: Sequence[str],
) -> SiteFolder:
    survey = Survey(path, value_range, copy_layout(config), wants_masks=config.masks)
    return SiteFolder(name, survey, survey.make_index(config.labels, known_classes))
