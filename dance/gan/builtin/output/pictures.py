"""The pictures of a run: samples, real images of the same classes, and interpolations."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from dance.base.files import write_atomic, write_file, write_private_file
from dance.data import ImageData
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.common.pictures import are_points, column_names, columns_for, samples_png, sheets_png
from dance.gan.common.report import PICTURE
from dance.gan.common.settings import PRIVATE
from dance.gan.common.torch_defaults import rng, seeded

STEPS = 10  # from one image of an interpolation to the other
_IMAGES = 100
_POINTS = 2000  # for data in the plane


class Pictures:
    """``images`` is from `describe_images`. The ``real`` images appear only in the subfolder `private`."""

    def __init__(self, run: Path, images: Mapping[str, Any], data: ImageData | None) -> None:
        self._run = run
        self._class_names = images["class_names"]
        self._layout = (columns_for(len(self._class_names), about=10), column_names(self._class_names))
        self._are_points = are_points(images["shape"])
        self._count = _POINTS if self._are_points else _IMAGES - _IMAGES % self._layout[0]
        self.real = None if data is None else real_images(data, self._count, by_class=bool(self._class_names))

    def draw_latest(self, generator: FinishedGenerator, rounds_done: int) -> Tensor:
        """Writes latest.png, a copy in pictures/, and one beside real images. Returns the samples."""
        images = generator.sample(self._count)
        title = f"generated, after round {rounds_done}"
        data = sheets_png({title: images}, *self._layout)
        write_file(self._run / "pictures" / f"round-{rounds_done:08d}.png", data)
        write_atomic(self._run / "latest.png", data)
        if self.real is not None:
            both = sheets_png({title: images, "real": self.real}, *self._layout)
            write_private_file(self._run / PRIVATE / "latest.png", both)
        return images

    def draw_last(self, generator: FinishedGenerator) -> None:
        """Writes samples.png, private/real.png and interpolation.png."""
        write_atomic(self._run / PICTURE, samples_png(generator.sample(self._count), *self._layout))
        if self.real is not None:
            write_private_file(self._run / PRIVATE / "real.png", samples_png(self.real, *self._layout))
        if not self._are_points:
            rows = interpolate(generator.module(), generator.config.seed, len(self._class_names))
            write_atomic(self._run / "interpolation.png", samples_png(rows, STEPS))


def real_images(data: ImageData, num_images: int, *, by_class: bool) -> Tensor:
    """Returns real images, the same in each call; by_class: of the classes 0, 1, ..., 0, 1, ... in turn."""
    order = torch.randperm(len(data.test_images), generator=rng(0, 0, 0, "real", "picture"))
    if by_class and data.test_labels is not None:
        labels = data.test_labels[order]
        class_indices = [order[labels == label] for label in range(data.num_classes)]
        if all(len(indices) > 0 for indices in class_indices):
            picks = []
            for position in range(num_images):
                turn, label = divmod(position, data.num_classes)
                indices = class_indices[label]
                picks.append(indices[turn % len(indices)])  # a small class repeats its images
            order = torch.stack(picks)
    return data.test_images[order[:num_images]]


def interpolate(module: nn.Module, seed: int, num_classes: int) -> Tensor:
    """Returns rows of spherical interpolations between two noise vectors; a row keeps its class or expert."""
    rows = columns_for(num_classes)
    noise_size = int(module.noise_size)  # type: ignore[arg-type]
    latent = int(getattr(module, "latent", noise_size))
    endpoints = torch.randn(2, rows, 1, noise_size, generator=rng(seed, 0, 0, "noise", "interpolation"))
    start, end = endpoints[..., :latent]
    # The columns after `latent` choose the class or expert, and keep their values from the start.
    noise = endpoints[0].repeat(1, STEPS, 1)
    t = torch.linspace(0, 1, STEPS).view(1, -1, 1)
    angle = torch.cosine_similarity(start, end, -1).acos().unsqueeze(-1).clamp_min(1e-4)
    noise[..., :latent] = (((1 - t) * angle).sin() * start + (t * angle).sin() * end) / angle.sin()
    inputs = [noise.flatten(0, 1)]
    if num_classes:
        inputs.append((torch.arange(rows) % num_classes).repeat_interleave(STEPS))
    with torch.no_grad(), seeded(seed):
        images: Tensor = module(*inputs)
    return images
