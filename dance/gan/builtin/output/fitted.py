"""The real images and the samples with which `evaluate` scores a run of `dance fit`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor

from dance.data import Fit, FolderDataset, index_folder
from dance.data.folder_index import IndexedImage
from dance.data.held_out import hold_out, thin_out
from dance.gan.styled.runs import RunInfo, load_fitted

_MAX_TRAIN_IMAGES = 2500


@dataclass(frozen=True)
class SiteImages:
    train: Tensor
    held_out: Tensor | None
    shares: Mapping[str, float]  # of each site in the images that samples are compared with

    def draw_samples(self, run: Path, info: RunInfo, count: int, seed: int) -> Tensor:
        """Returns at least ``count`` samples, in which the sites have the same shares."""
        parts = [
            load_fitted(run, info, site).sample(math.ceil(share * count), seed=seed + number)
            for number, (site, share) in enumerate(self.shares.items())
            if share > 0
        ]
        return torch.cat(parts)


def find_folders(info: RunInfo, site: str | None) -> dict[str, str]:
    """Returns the folder of one site or of all, by name. Raises ValueError unless they are here."""
    numbers = range(len(info.sites)) if site is None else [info.find_site(site)]
    if not info.folders or not all(Path(info.folders[number]).is_dir() for number in numbers):
        raise ValueError(
            "the run's images are not here; its report.html has the sites' own scores, and --site NAME "
            "--data FOLDER scores one site's images"
        )
    return {info.sites[number].name: info.folders[number] for number in numbers}


def load_site_images(
    info: RunInfo, folders: Mapping[str, str], value_range: Sequence[float] | None
) -> SiteImages:
    """Reads the folders as the run did, and holds the same images out."""
    train = {}
    held_out = {}
    for name, folder in folders.items():
        site = info.sites[info.find_site(name)]
        bounds = value_range or site.value_range
        index = index_folder(
            folder, labels=bool(site.class_names), value_range=(bounds[0], bounds[1]) if bounds else None
        )
        fit = Fit(size=info.image_size, channels=info.channels, value_range=index.value_range, pad=info.pad)
        if site.holds_out:
            split = hold_out(index)
            index = replace(index, train=split.train, test=split.held_out)
        train[name] = _read(thin_out(index.train, _MAX_TRAIN_IMAGES // len(folders)), fit)
        if index.test:
            held_out[name] = _read(thin_out(index.test, _MAX_TRAIN_IMAGES // len(folders)), fit)
    references = held_out or train
    total = sum(map(len, references.values()))
    return SiteImages(
        train=torch.cat(list(train.values())),
        held_out=torch.cat(list(held_out.values())) if held_out else None,
        shares={name: len(images) / total for name, images in references.items()},
    )


def _read(images: Sequence[IndexedImage], fit: Fit) -> Tensor:
    dataset = FolderDataset(images, fit)
    return torch.stack([dataset[row][0] for row in range(len(dataset))])
