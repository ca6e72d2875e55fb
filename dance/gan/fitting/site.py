"""The images of one site, as batches for training and as sets for scores."""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import batched

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Subset, default_collate

from dance.base.progress import track_progress
from dance.base.transcript import say
from dance.data import Fit, FolderDataset, FolderIndex
from dance.data.common.pages import Page
from dance.data.common.reading import thin_out
from dance.data.scans.slices import Slice
from dance.data.sites.folder_dataset import MaskReader
from dance.data.sites.folder_index import IndexedImage
from dance.data.sites.held_out import Split
from dance.data.sites.mask_classes import IGNORED
from dance.distributed.devices.streams import upload
from dance.errors import DanceError
from dance.gan.fitting.folders import has_scans
from dance.gan.fitting.order import Order, weigh_classes_evenly
from dance.gan.fitting.preparing import Work
from dance.gan.fitting.sent import SentRecord
from dance.gan.styled import Generator
from dance.gan.styled.legend import list_mask_classes
from dance.gan.styled.runs import RunInfo
from dance.gan.styled.students import Examples, Symmetry

_MAX_STAND_INS = 200  # training images, at a site that holds none out
_MAX_SOURCES = 2000  # training images, for students and for the test for copies
_MIN_EVEN_IMAGES = 50
_READ_ROWS = 50


class Site:
    def __init__(
        self,
        work: Work,
        info: RunInfo,
        name: str,
        index: FolderIndex,
        split: Split,
        device: torch.device,
        record: SentRecord,
    ) -> None:
        config = work.config
        fit = Fit(
            size=config.image_size, channels=info.channels, value_range=index.value_range, pad=config.pad
        )
        images = [*split.train, *split.held_out]
        dataset = FolderDataset(images, fit, info.class_names)
        rows = _convert_scans(dataset, images, name) if has_scans(index) else range(len(images))
        train_rows = [row for row in rows if row < len(split.train)]
        held_out_rows = rows[len(train_rows) :] or thin_out(train_rows, _MAX_STAND_INS)
        if not config.share_scores:
            held_out_rows = _even_out(_group_by_class(held_out_rows, images))
        self.held_out = _select(dataset, held_out_rows) if work.gives_scores else None
        self._source_rows = share_out(_group_by_class(train_rows, images), _MAX_SOURCES)
        self.copy_sources = _select(dataset, self._source_rows)
        self._train_rows = train_rows
        self._held_out_rows = rows[len(train_rows) :] if work.gives_scores else []
        self._dataset = dataset
        self._pages = [image.page for image in images]
        self._index = index
        self._fit = fit
        self._images = _select(dataset, train_rows)
        class_names = [images[row].class_name for row in train_rows]
        self._chances = weigh_classes_evenly(class_names) if info.teaches_classes else None
        # A hub that knew the order could count the images by their labels.
        self._rng = np.random.default_rng(None if config.invitation else [config.seed, info.find_site(name)])
        self._noise_rng = torch.Generator().manual_seed(secrets.randbits(63)) if config.invitation else None
        self.number = info.find_site(name)
        self.record = record
        self.mask_classes = list_mask_classes(index, info)
        self.shares_style = work.shares_style
        self.symmetry = Symmetry(config.mirror, config.turn)
        self._config = config
        self.device = device
        self._loader: DataLoader[tuple[Tensor, int]] | None = None

    def make_loader(self, steps: int) -> DataLoader[tuple[Tensor, int]]:
        """Equal epochs get the same object, so that a slow site continues it without reading it again."""
        if self._loader is None or len(self._loader) != steps:
            self._loader = self._build_loader(steps)
        return self._loader

    def _build_loader(self, steps: int) -> DataLoader[tuple[Tensor, int]]:
        batch_size = self._config.batch_size
        sampler = Order(self._rng, len(self._images), self._chances, steps * batch_size)
        return DataLoader(self._images, batch_size, sampler=sampler, collate_fn=self._collate)

    def _collate(self, items: Sequence[tuple[Tensor, int]]) -> list[Tensor]:
        """The labels stay on the host, from where orders are sent."""
        images, labels = default_collate([(self._augment(image), label) for image, label in items])
        return [upload(images, self.device), labels]

    def _augment(self, image: Tensor) -> Tensor:
        if (self._config.mirror or self._config.turn) and self._rng.integers(2):
            image = image.flip(2)
        return image.rot90(int(self._rng.integers(4)), (1, 2)) if self._config.turn else image

    def make_order(self, batch: Sequence[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """As `make_inputs`, with noise from which a distant hub cannot infer any other random number."""
        return self.make_inputs(batch, self._noise_rng)

    def make_inputs(
        self, batch: Sequence[Tensor], rng: torch.Generator | None = None
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Returns the generator's arguments for a batch of images and labels."""
        _, labels = batch
        noise = upload(torch.randn(len(labels), Generator.noise_size, generator=rng), labels.device)
        return noise, torch.full_like(labels, self.number), labels

    def read_examples(self, *, masks: bool, held_out: bool) -> Examples | None:
        """Returns images with their classes or masks, for a student. None if the site has no such images."""
        rows = self._held_out_rows if held_out else self._source_rows
        if masks:
            all_rows = self._held_out_rows if held_out else self._train_rows
            rows = thin_out([row for row in all_rows if self._index.has_mask(self._pages[row])], _MAX_SOURCES)
        if not rows:
            return None
        pages = {row: self._pages[row] for row in rows}
        return read_examples(self._dataset, pages, self._index, self._fit, masks=masks)


def read_examples(
    dataset: FolderDataset, pages: Mapping[int, Page | Slice], index: FolderIndex, fit: Fit, *, masks: bool
) -> Examples:
    """Reads the images of some rows, whose ``pages`` these are, with their classes or their masks."""
    reader = MaskReader(list(pages.values()), index, fit, IGNORED)

    def read_batch(rows: Sequence[int]) -> tuple[Tensor, Tensor]:
        images, labels = default_collate([dataset[row] for row in rows])
        if masks:
            return images, torch.tensor(np.array([reader.read(pages[row]) for row in rows]))
        return images, labels

    rows = track_progress(pages, len(pages), "reading images")
    return Examples.collect(map(read_batch, batched(rows, _READ_ROWS, strict=False)))


def _group_by_class(rows: Sequence[int], images: Sequence[IndexedImage]) -> list[list[int]]:
    rows_by_class = defaultdict(list)
    for row in rows:
        rows_by_class[images[row].class_name].append(row)
    return list(rows_by_class.values())


def _even_out(groups: Sequence[Sequence[int]]) -> list[int]:
    """A site that keeps its scores orders all classes equally often, and so compares them with even ones."""
    return sorted(share_out(groups, max(_MIN_EVEN_IMAGES, len(groups) * min(map(len, groups)))))


def _select(dataset: FolderDataset, rows: Sequence[int]) -> Subset[tuple[Tensor, int]]:
    return Subset(dataset, rows)  # type: ignore[arg-type]  # it needs only a length and items


def _convert_scans(dataset: FolderDataset, images: Sequence[IndexedImage], name: str) -> list[int]:
    """Decodes each file now, so that no step waits for one. Returns the rows that can be read."""
    first_rows = {image.page.path: row for row, image in enumerate(images)}
    files = track_progress(first_rows.items(), len(first_rows), "converting scans")
    damaged_paths = {path for path, row in files if not _try_to_read(dataset, row, name)}
    return [row for row, image in enumerate(images) if image.page.path not in damaged_paths]


def _try_to_read(dataset: FolderDataset, row: int, name: str) -> bool:
    try:
        dataset[row]
    except DanceError as error:
        if isinstance(error.__cause__, OSError) and error.__cause__.errno:  # such as a full disk
            raise
        say(f"{name}: left out: {str(error).removesuffix(', and start again')}")
        return False
    return True


def share_out(groups: Sequence[Sequence[int]], count: int) -> list[int]:
    """Returns up to ``count`` rows, among which small groups are whole."""
    rows: list[int] = []
    for number, group in enumerate(sorted(groups, key=len)):
        rows += thin_out(group, (count - len(rows)) // (len(groups) - number))
    return rows
