"""The real images and the samples with which `evaluate` scores a run of `dance fit`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor

from dance.data import Fit, FolderDataset, Layout
from dance.data.common.reading import thin_out
from dance.data.sites.folder_index import IndexedImage
from dance.data.sites.held_out import hold_out
from dance.data.surveys import Survey
from dance.gan.styled.runs import RunInfo, load_network, wrap_generator
from dance.gan.styled.site_records import keep_training_side

_MAX_TRAIN_IMAGES = 2500


@dataclass(frozen=True)
class SiteImages:
    train: Tensor
    held_out: Tensor | None
    shares: Mapping[str, float]  # of each site in the images that samples are compared with

    def draw_samples(self, run: Path, info: RunInfo, count: int, seed: int) -> Tensor:
        """Returns at least ``count`` samples, in which the sites have the same shares."""
        net, step = load_network(run, info)
        parts = [
            wrap_generator(net, info, step, site).eval().sample(math.ceil(share * count), seed=seed + number)
            for number, (site, share) in enumerate(self.shares.items())
        ]
        return torch.cat(parts)


def find_folders(info: RunInfo, site: str | None) -> dict[str, str]:
    """Returns the folder of one site or of all, by name. Raises ValueError unless they are here."""
    numbers = range(len(info.sites)) if site is None else [info.find_site(site)]
    if not info.folders or not all(Path(info.folders[number]).exists() for number in numbers):
        raise ValueError(
            "the run's images are not here; its report.html has the sites' own scores, and --site NAME "
            "--data FOLDER scores one site's images"
        )
    return {info.sites[number].name: info.folders[number] for number in numbers}


def load_site_images(
    run: Path, info: RunInfo, folders: Mapping[str, str], value_range: Sequence[float] | None
) -> SiteImages:
    """Reads the folders as the run did, and holds the same images out.

    Sites that hold none out are left out, unless all are such.
    """
    train = {}
    tests = {}
    for name, folder in folders.items():
        site = info.sites[info.find_site(name)]
        bounds = value_range or site.value_range
        survey = Survey(folder, (bounds[0], bounds[1]) if bounds else None, info.layout or Layout())
        index = survey.make_index(bool(site.class_names), site.class_names)
        index = keep_training_side(index, run, info.number, info.find_site(name))
        fit = Fit(size=info.image_size, channels=info.channels, value_range=index.value_range, pad=info.pad)
        if site.holds_out:
            split = hold_out(index)
            index = replace(index, train=split.train, test=split.held_out)
        train[name] = _read(thin_out(index.train, _MAX_TRAIN_IMAGES // len(folders)), fit)
        tests[name] = (index.test, fit)
    tests = {name: (images, fit) for name, (images, fit) in tests.items() if images} or tests
    train = {name: train[name] for name in tests}
    # The sites get equal shares in both sets, since training images are scored as a control.
    ratio = min(1, *(len(images) / len(train[name]) for name, (images, _) in tests.items()))
    held_out = None
    if ratio > 0:
        counts = {name: max(1, round(ratio * len(images))) for name, images in train.items()}
        held_out = torch.cat(
            [_read(thin_out(images, counts[name]), fit) for name, (images, fit) in tests.items()]
        )
    all_train = torch.cat(list(train.values()))
    return SiteImages(
        all_train, held_out, {name: len(images) / len(all_train) for name, images in train.items()}
    )


def _read(images: Sequence[IndexedImage], fit: Fit) -> Tensor:
    dataset = FolderDataset(images, fit)
    return torch.stack([dataset[row][0] for row in range(len(dataset))])
