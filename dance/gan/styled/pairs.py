"""Samples with their masks, which a run of `dance fit --masks` keeps in one file.

The file has the masks that the sites have drawn, and the generator that draws their images again. Its
segmenter has learned from these pairs, and annotates any further samples.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from dance.data.common.reading import reading
from dance.errors import DanceError
from dance.gan.common.stored import read_stored, write_stored
from dance.gan.common.trained import BLOCK
from dance.gan.styled.generator import Generator
from dance.gan.styled.legend import Legend
from dance.gan.styled.runs import RunInfo, draw_for_site
from dance.gan.styled.students import Student, Symmetry, to_bytes

PAIRS = "pairs.safetensors"


class PairBlock(NamedTuple):
    site: int
    images: Tensor
    labels: Tensor | None
    masks: Tensor
    is_from_site: bool  # otherwise the hub's segmenter has drawn the masks


@dataclass(frozen=True)
class Pairs:
    info: RunInfo
    step: int
    net: Generator
    masks: Mapping[int, Tensor]  # by the number of a site
    segmenter: Student
    symmetry: Symmetry
    legend: Legend = field(default_factory=Legend)

    @property
    def class_names(self) -> list[str]:
        return self.legend.list_names(self.segmenter.num_classes)

    def keep_earlier_masks(self, folder: Path) -> Pairs:
        """Adds the stored masks of this generator, of sites that have sent fewer this time."""
        with suppress(DanceError):  # there are none
            earlier = Pairs.load(folder, self.info)
            is_same = (earlier.step, earlier.segmenter.num_classes) == (self.step, self.segmenter.num_classes)
            if is_same and (earlier.legend.extends(self.legend) or earlier.legend == Legend()):
                more = {
                    n: masks for n, masks in earlier.masks.items() if len(masks) > len(self.masks.get(n, ()))
                }
                return replace(self, masks={**self.masks, **more}, legend=earlier.legend) if more else self
        return self

    def save(self, folder: Path) -> None:
        networks = nn.ModuleDict({"generator": self.net, "segmenter": self.segmenter})
        tensors = networks.state_dict() | {f"masks.{number}": masks for number, masks in self.masks.items()}
        about = {"step": self.step, "classes": self.segmenter.num_classes, "symmetry": asdict(self.symmetry)}
        about["legend"] = asdict(self.legend)
        write_stored(folder / PAIRS, tensors, {"about": about})

    @staticmethod
    def load(folder: Path, info: RunInfo) -> Pairs:
        remedy = "repeat `dance fit --masks`, or draw with --no-masks"
        stored = read_stored(folder / PAIRS, remedy)
        with reading(folder / PAIRS, remedy), torch.random.fork_rng(devices=[]):
            about = stored.meta["about"]
            net = info.build_generator()
            segmenter = Student(info.channels, about["classes"], segments=True)
            networks = nn.ModuleDict({"generator": net, "segmenter": segmenter}).requires_grad_(False)
            networks.load_state_dict({name: stored.tensors[name] for name in networks.state_dict()})
            names = {number: f"masks.{number}" for number in range(len(info.sites))}
            masks = {number: stored.tensors[name] for number, name in names.items() if name in stored.tensors}
            symmetry, legend = Symmetry(**about["symmetry"]), Legend(**about.get("legend", {}))
            return Pairs(info, about["step"], net, masks, segmenter, symmetry, legend)

    def list_sites(self, site: str | None, classes: Sequence[int], *, all_classes: bool = False) -> list[int]:
        """Returns that site, or those that have annotated. Raises ValueError if none has these classes."""
        numbers = sorted(self.masks) or [self.info.find_site(style.name) for style in self.info.styles]
        if site is not None:
            numbers = [self.info.find_site(site)]
        if classes and not all_classes:
            numbers = [number for number in numbers if self._keep_classes(number, classes)]
        if not numbers:
            raise ValueError(
                "--classes: no chosen site with masks has them; change --site, or pass --all-classes"
            )
        return numbers

    def draw(
        self,
        count: int,
        sites: Sequence[int],
        seed: int,
        classes: Sequence[int],
        *,
        all_classes: bool = False,
    ) -> Iterator[PairBlock]:
        """Yields ``count`` pairs, of one site after the other. The sites' masks belong to the seed 0."""
        if all_classes:
            classes = classes or range(len(self.info.class_names))
        for position, number in enumerate(sites):
            own_count = (count + len(sites) - 1 - position) // len(sites)
            site_masks = self.masks.get(number, ()) if seed == 0 and not classes else ()
            own_classes = classes if all_classes else self._keep_classes(number, classes)
            blocks = (
                draw_for_site(self.net, self.info, number, own_count, seed, own_classes) if own_count else ()
            )
            for start, (images, labels) in zip(range(0, own_count, BLOCK), blocks, strict=True):
                if start < len(site_masks):
                    yield PairBlock(number, images, labels, self.masks[number][start:][: len(images)], True)
                else:
                    masks = self.segmenter.predict(to_bytes(images), self.symmetry).byte()
                    yield PairBlock(number, images, labels, masks, False)

    def _keep_classes(self, number: int, classes: Sequence[int]) -> list[int]:
        return [
            label for label in classes if self.info.class_names[label] in self.info.sites[number].class_names
        ]
