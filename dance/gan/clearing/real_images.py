"""A site's folder, read as the run did, and divided into the images that it trained on and the others."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from dance.base.transcript import say
from dance.data import Fit, FolderDataset, index_folder
from dance.data.sites.folder_index import IndexedImage
from dance.data.sites.held_out import group_by_patient, hold_out
from dance.data.sites.layout import Layout, copy_layout, is_table, locate_site, override_layout
from dance.gan.clearing.config import CheckConfig
from dance.gan.fitting.card import Origin, OriginSite, read_origin
from dance.gan.fitting.folders import say_notes
from dance.gan.styled.crossing import join_names
from dance.gan.styled.runs import read_info
from dance.gan.styled.site_records import keep_training_side, read_settings

MAX_IMAGES = 100_000


@dataclass(frozen=True)
class RealImages:
    """``members`` and ``outsiders`` are rows of ``images``. No patient is in both."""

    images: Sequence[IndexedImage]
    dataset: FolderDataset
    patients: Sequence[str]
    unit: str  # "patient", or "volume" or "file" where the patients are unknown
    members: Sequence[int]
    outsiders: Sequence[int]


def find_origin(config: CheckConfig) -> Origin | None:
    """A set of version 0.12 does not tell its run."""
    origin = read_origin(Path(config.drawn))
    if origin is not None or config.run is None:
        return origin
    info = read_info(Path(config.run))
    if info is None:
        raise ValueError(f"--run: {config.drawn} has no card, and {config.run} no fit.json; drop the flag")
    return Origin.describe(info)


def find_site(config: CheckConfig, origin: Origin | None) -> OriginSite:
    """A site that has not taken part may check a set too."""
    path = locate_site(config.folder)
    sites = origin.sites if origin else []
    for site in sites:
        if site.name == config.site or (config.site is None and path.as_posix().endswith(f"/{site.name}")):
            return site
    if origin is not None and config.run is not None and config.site is None:
        recorded = [x for n, x in enumerate(sites) if read_settings(Path(config.run), origin.run, n)]
        if len(recorded) == 1:
            return recorded[0]
    if sites and config.site is None:
        names = join_names([site.name for site in sites])
        raise ValueError(
            f"--site: {config.folder} is named like no site of the run; choose from {names}, or give another "
            "name if this site has not taken part"
        )
    if sites:
        say(f"{config.site} is no site of the run")
    return OriginSite(config.site or path.name, any(site.has_labels for site in sites), True, None)


def read_real_images(config: CheckConfig, origin: Origin | None, site: OriginSite, side: int) -> RealImages:
    layout = _find_layout(config, origin, site)
    value_range = (site.value_range[0], site.value_range[1]) if site.value_range else None
    labels = (site.has_labels or layout.names_classes) if config.labels is None else config.labels
    index = index_folder(
        config.folder, labels=labels, value_range=config.image_range or value_range, layout=layout
    )
    say_notes(config.folder, index)
    if index.refusal:
        raise ValueError(index.refusal)
    if origin is not None and config.run is not None and site in origin.sites:
        index = keep_training_side(index, Path(config.run), origin.run, origin.sites.index(site))
    images = sorted([*index.train, *index.test, *index.set_aside])
    if len(images) > MAX_IMAGES:
        raise ValueError(
            f"{config.folder} has {len(images):,} images, and a check takes {MAX_IMAGES:,}; check each part "
            "under another --site"
        )
    trained = set(hold_out(index).train if site.holds_out else index.train)
    groups, _ = group_by_patient(images, index)
    patients = {image: name for name, group in groups.items() for image in group}
    _, unit = group_by_patient(index.train, index)
    trained_patients = {patients[image] for image in trained}
    pad = origin is not None and origin.pad
    return RealImages(
        images,
        FolderDataset(images, Fit(size=side, channels=3, value_range=index.value_range, pad=pad)),
        [patients[image] for image in images],
        unit,
        [row for row, image in enumerate(images) if image in trained],
        [
            row
            for row, image in enumerate(images)
            if patients[image] not in trained_patients and image not in index.set_aside
        ],
    )


def _find_layout(config: CheckConfig, origin: Origin | None, site: OriginSite) -> Layout:
    if origin is None:
        say(
            f"no card tells the run of {config.drawn}, so real images are cropped, and some count as held out"
        )
    if origin is None or site not in origin.sites:
        return copy_layout(config)
    if config.run is None:
        if site.has_layout and copy_layout(config) == Layout() and not is_table(config.folder):
            raise ValueError(
                f"the run has read {site.name} by a table or by flags such as --patient-column; give that "
                "table, or pass --run with the site's --out folder of `dance fit`"
            )
        return copy_layout(config)
    settings = read_settings(Path(config.run), origin.run, origin.sites.index(site))
    if not settings:
        raise ValueError(
            f"--run: {config.run} has no record of {site.name} in the run {origin.run:08x}; give the --out "
            "folder that this site has trained with, or repeat its flags instead"
        )
    return override_layout(settings, config, is_table=is_table(config.folder))
