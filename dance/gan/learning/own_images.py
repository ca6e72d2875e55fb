"""A site's folder, read as the run did: with the same layout, range, classes and held-out images."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from dance.data import Fit, FolderDataset, FolderIndex
from dance.data.common.class_names import match_spellings
from dance.data.common.reading import thin_out
from dance.data.sites.folder_index import IndexedImage
from dance.data.sites.held_out import Split, hold_out
from dance.data.sites.layout import Layout, is_table, locate_site, override_layout
from dance.data.sites.mask_classes import format_code
from dance.data.surveys import Survey
from dance.gan.fitting.folders import say_notes
from dance.gan.fitting.site import read_examples, share_out
from dance.gan.learning.config import LearnConfig
from dance.gan.learning.ranges import are_clipped, find_stray, measure_levels
from dance.gan.styled.crossing import join_names
from dance.gan.styled.legend import adopt_numbers, list_mask_classes
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.runs import RunInfo, SiteInfo
from dance.gan.styled.site_records import keep_training_side, read_settings
from dance.gan.styled.students import Examples, Symmetry

_MAX_TRAIN_IMAGES = 10_000
_MAX_TEST_IMAGES = 2000


@dataclass(frozen=True)
class OwnImages:
    """A site without masks has no ``train`` for a segmenter, but its ``images`` still give its colours."""

    train: Examples | None
    held_out: Examples | None
    images: Examples


def find_style(config: LearnConfig, info: RunInfo) -> SiteInfo:
    """Raises ValueError unless a flag, the copy or the folder's name tells the site."""
    if name := config.site or info.recipient:
        return info.find_style(name)
    path = locate_site(config.folder).as_posix()
    sites = [site for site in info.sites if path.endswith(f"/{site.name}")] or info.sites
    if len(sites) > 1:
        names = join_names([site.name for site in sites])
        raise ValueError(f"--site: {config.folder} is named like no site of the run; choose from {names}")
    return sites[0]


def find_symmetry(config: LearnConfig, info: RunInfo, site: SiteInfo, default: Symmetry) -> Symmetry:
    settings = read_settings(Path(config.run), info.number, info.find_site(site.name))
    mirrors = settings.get("mirror", default.mirrors) if config.mirror is None else config.mirror
    turns = settings.get("turn", default.turns) if config.turn is None else config.turn
    return Symmetry(bool(mirrors), bool(turns))


def find_layout(config: LearnConfig, info: RunInfo, site: SiteInfo) -> Layout:
    """Returns the site's layout in the run, with the flags that are given now."""
    settings = read_settings(Path(config.run), info.number, info.find_site(site.name))
    return override_layout(
        asdict(info.layout or Layout()) | settings, config, is_table=is_table(config.folder)
    )


def index_new_images(config: LearnConfig, folder: str, info: RunInfo, site: SiteInfo) -> FolderIndex:
    """Takes only the choice of scans from the site's layout. Raises ValueError for another range."""
    layout = find_layout(config, info, site)
    value_range = config.image_range or site.black_and_white
    survey = Survey(folder, value_range, Layout(modality=layout.modality, channel=layout.channel))
    index = _check_index(folder, site, survey.make_index(False, screens=False))
    if config.image_range is not None or index.value_range is None:
        return index
    if levels := [x for x in measure_levels(index, count=None) if x.takes_range]:
        own_index = Survey(config.folder, site.black_and_white, layout).make_index(False, screens=False)
        if stray := find_stray(levels, measure_levels(own_index)):
            black, white = index.value_range
            raise ValueError(
                f"--predict: in the range {black:g} to {white:g}, {stray} than those of {config.folder}; "
                "give the new images' black and white with --image-range LOW HIGH, even if they are these, "
                "and keep each depth in a folder of its own"
            )
    return index


def _check_index(folder: str, site: SiteInfo, index: FolderIndex) -> FolderIndex:
    say_notes(folder, index)
    if index.unit != site.unit:
        raise ValueError(
            f"{folder} has {index.unit or 'no unit'}, but {site.name} has {site.unit or 'none'} in the run; "
            "give images of the same kind"
        )
    return index


def read_own_images(config: LearnConfig, info: RunInfo, site: SiteInfo, pairs: Pairs | None) -> OwnImages:
    """Raises ValueError for a class that the run lacks, or annotations that lie on no image."""
    layout = find_layout(config, info, site)
    segments = pairs is not None
    value_range = (config.predict is None and config.image_range) or site.black_and_white
    survey = Survey(config.folder, value_range, layout, wants_masks=segments)
    index = _check_index(config.folder, site, survey.make_index(bool(site.class_names)))
    if index.refusal:
        raise ValueError(index.refusal)
    if value_range and are_clipped(measure_levels(index)):
        black, white = value_range
        raise ValueError(
            f"most images of {config.folder} lie outside of the range {black:g} to {white:g}; "
            "give theirs with --image-range LOW HIGH, and without --predict"
        )
    if pairs is not None:
        index = _number_like_run(config.folder, adopt_numbers(index, info), pairs)
    index = keep_training_side(index, Path(config.run), info.number, info.find_site(site.name))
    split = hold_out(index) if site.holds_out else Split(index.train, [], "the run has trained on all")
    train = split.train
    held_out = sorted({*split.held_out, *thin_out(index.test, _MAX_TEST_IMAGES)})  # also of other classes
    if not segments:
        train, held_out = _spell_classes(config.folder, info, train, held_out)
    fit = Fit(size=info.image_size, channels=info.channels, value_range=index.value_range, pad=info.pad)

    def read(images: Sequence[IndexedImage], *, masks: bool) -> Examples | None:
        images = [image for image in images if not masks or index.has_mask(image.page)]
        if not images:
            return None
        dataset = FolderDataset(images, fit, () if segments else info.class_names)
        pages = {row: image.page for row, image in enumerate(images)}
        return read_examples(dataset, pages, index, fit, masks=masks)

    train_examples = read(_limit(train, index), masks=segments)
    any_examples = train_examples or read(thin_out(train, _MAX_TEST_IMAGES), masks=False)
    assert any_examples is not None
    return OwnImages(train_examples, read(held_out, masks=segments), any_examples)


def _number_like_run(folder: str, index: FolderIndex, pairs: Pairs) -> FolderIndex:
    numbers = {0: 0}
    for mask_class in list_mask_classes(index, pairs.info):
        number = pairs.legend.find(mask_class)
        if number is None or number >= len(pairs.class_names):
            name = mask_class.name or format_code(mask_class.value or 0)
            raise ValueError(
                f"{folder} has masks with the class {name}, but the run has only "
                f"{join_names(pairs.class_names)}; repeat `dance fit` with --masks at this site"
            )
        numbers[mask_class.number] = number
    return replace(index, mask_classes={code: numbers[x] for code, x in index.mask_classes.items()})


def _spell_classes(
    folder: str, info: RunInfo, train: Sequence[IndexedImage], held_out: Sequence[IndexedImage]
) -> tuple[list[IndexedImage], list[IndexedImage]]:
    spellings = match_spellings({image.class_name for image in (*train, *held_out)}, info.class_names)
    if unknown_names := sorted({image.class_name for image in train} - spellings.keys()):
        raise ValueError(
            f"{folder} has the classes {join_names(unknown_names)}, but the run has only "
            f"{join_names(info.class_names)}; rename them, or leave them out with --skip-files"
        )
    first, second = (
        [x._replace(class_name=spellings[x.class_name]) for x in images if x.class_name in spellings]
        for images in (train, held_out)
    )
    return first, second


def _limit(images: Sequence[IndexedImage], index: FolderIndex) -> list[IndexedImage]:
    """Keeps small classes whole, and likewise the images with masks if they are few."""
    groups: dict[tuple[str, bool], list[int]] = {}
    for row, image in enumerate(images):
        groups.setdefault((image.class_name, index.has_mask(image.page)), []).append(row)
    return [images[row] for row in sorted(share_out(list(groups.values()), _MAX_TRAIN_IMAGES))]
