"""The images of one site, as batches for training and as sets for scores."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.utils.data import DataLoader, RandomSampler, default_collate

from dance.data import Fit, FolderDataset
from dance.data.held_out import Split, thin_out
from dance.gan.fitting.preparing import Work
from dance.gan.styled import Generator
from dance.gan.styled.runs import RunInfo

_MAX_STAND_INS = 200  # training images, at a site that holds none out
_MAX_COPY_SOURCES = 2000


class Site:
    def __init__(self, work: Work, info: RunInfo, name: str, split: Split, device: torch.device) -> None:
        config = work.config
        value_range = work.indexes[name].value_range
        fit = Fit(size=config.image_size, channels=info.channels, value_range=value_range, pad=config.pad)
        held_out = split.held_out or thin_out(split.train, _MAX_STAND_INS)
        self.held_out = FolderDataset(held_out, fit, info.class_names) if work.gives_scores else None
        self.copy_sources = FolderDataset(thin_out(split.train, _MAX_COPY_SOURCES), fit)
        self._images = FolderDataset(split.train, fit, info.class_names)
        self._number = info.find_site(name)
        self._config = config
        self._device = device
        self._loader: DataLoader[tuple[Tensor, int]] | None = None

    def make_loader(self, steps: int) -> DataLoader[tuple[Tensor, int]]:
        """Equal epochs get the same object, so that a slow site continues it without reading it again."""
        if self._loader is None or len(self._loader) != steps:
            self._loader = self._build_loader(steps)
        return self._loader

    def _build_loader(self, steps: int) -> DataLoader[tuple[Tensor, int]]:
        batch_size = self._config.batch_size
        sampler = RandomSampler(self._images, num_samples=steps * batch_size)
        return DataLoader(self._images, batch_size, sampler=sampler, collate_fn=self._collate)  # type: ignore[arg-type]

    def _collate(self, items: Sequence[tuple[Tensor, int]]) -> list[Tensor]:
        batch = default_collate([(self._augment(image), label) for image, label in items])
        return [tensor.to(self._device) for tensor in batch]

    def _augment(self, image: Tensor) -> Tensor:
        if (self._config.mirror or self._config.turn) and torch.rand(()) < 0.5:
            image = image.flip(2)
        return image.rot90(int(torch.randint(4, ())), (1, 2)) if self._config.turn else image

    def make_inputs(self, batch: Sequence[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """Returns the generator's arguments for a batch of images and labels."""
        _, labels = batch
        noise = torch.randn(len(labels), Generator.noise_size).to(labels.device)
        return noise, torch.full_like(labels, self._number), labels
