"""The test for copies in a run with labels. It takes each class alone, since a rare one is copied first."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from statistics import fmean

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from dance.gan.fitting.findings import ClassCopies, are_shares
from dance.gan.fitting.questions import check_images
from dance.gan.fitting.site import Site
from dance.gan.scores.at_sites.table import SiteScores
from dance.gan.scores.copies import (
    MIN_RELIABLE_IMAGES,
    THUMBNAIL_SIDE,
    estimate_share_error,
    find_copies,
    make_thumbnails,
)
from dance.gan.styled import Generator
from dance.gan.styled.runs import RunInfo, SiteInfo, draw_for_site
from dance.gan.styled.students import from_bytes

_SAMPLES = 150
_MIN_CLASS_SAMPLES = 10
_BATCH_SIZE = 100


def draw_thumbnails(average: Generator, info: RunInfo, rank: int) -> Tensor:
    """At the hub, returns the question for a site: samples of each of its classes in turn."""
    site = info.sites[rank - 1]
    count = _count_class_samples(site) * len(site.class_names)
    return torch.cat([make_thumbnails(images) for images, _ in draw_for_site(average, info, rank - 1, count)])


class CopyTest:
    """A site's part."""

    def __init__(self, site: Site, info: RunInfo) -> None:
        self._site = site
        self._site_info = info.sites[site.number]

    @cached_property
    def _train_thumbnails(self) -> Tensor:
        batches = DataLoader(self._site.copy_sources, _BATCH_SIZE)
        return from_bytes(torch.cat([make_thumbnails(images) for images, _ in batches]))

    def measure(self, question: object) -> list[float] | None:
        """Returns the share of copies in each class. Raises QuestionError."""
        num_classes = len(self._site_info.class_names)
        count = num_classes * _count_class_samples(self._site_info)
        thumbnails = check_images(question, (count, 1, THUMBNAIL_SIDE, THUMBNAIL_SIDE))
        if self._site.held_out is None or len(self._site.copy_sources) < MIN_RELIABLE_IMAGES:
            return None
        are_copies = find_copies(from_bytes(thumbnails), self._train_thumbnails)
        return [float(share) for share in are_copies.view(-1, num_classes).double().mean(0)]


def read_copies(info: RunInfo, answers: Mapping[int, object]) -> list[ClassCopies]:
    rows = []
    for rank, shares in answers.items():
        site = info.sites[rank - 1]
        if isinstance(shares, list) and are_shares(shares, len(site.class_names)) and None not in shares:
            names = sorted(site.class_names, key=info.class_names.index)
            count = _count_class_samples(site)
            rows += [ClassCopies(site.name, *pair, count) for pair in zip(names, shares, strict=True)]
    return rows


def add_copies(scores: SiteScores, site: SiteInfo, all_rows: list[ClassCopies]) -> SiteScores:
    """Gives a site's scores the share of copies in what `dance sample` draws."""
    rows = [row for row in all_rows if row.site == site.name]
    if not rows:
        return scores
    share = fmean(row.share for row in rows)
    return replace(scores, copies=share, copies_error=estimate_share_error(share, len(rows) * rows[0].count))


def _count_class_samples(site: SiteInfo) -> int:
    return max(_MIN_CLASS_SAMPLES, _SAMPLES // len(site.class_names))
