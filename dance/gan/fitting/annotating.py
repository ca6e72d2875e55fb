"""Masks for samples. A site's segmenter stays there, and annotates the samples in that site's style."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import fmean

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.base.transcript import say
from dance.data.sites.mask_classes import IGNORED, MaskClass
from dance.gan.attached import AttachedGan
from dance.gan.common.rows import join_rows
from dance.gan.common.trained import BLOCK
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.findings import Area, are_shares
from dance.gan.fitting.questions import MAX_ANNOTATED_SAMPLES, Respondent, check_images
from dance.gan.fitting.site import Site
from dance.gan.styled import Generator
from dance.gan.styled.legend import Legend, join_classes
from dance.gan.styled.runs import RunInfo, draw_for_site
from dance.gan.styled.students import Examples, to_bytes, train_student

_MAX_SEGMENTER_STEPS = 1200
MAX_MASK_CLASSES = 256
_MAX_NAME_LENGTH = 1000
_AREA_WEIGHT = 20.0
_CONTRAST_WEIGHT = 10.0
_SURROUNDING_CELLS = 8  # per side
_LEAST_AREA = 1e-4  # the root has no slope at 0
_LEAST_ODDS = 0.1  # of a class against the background, in a pixel that it may take


def count_segmenter_steps(config: FitConfig) -> int:
    return min(config.steps, _MAX_SEGMENTER_STEPS)


def measure_contrasts(images: Tensor, masks: Tensor) -> Tensor:
    """Returns the colour within each soft mask, minus that around it: (n, masks, channels)."""
    blurred = F.interpolate(
        F.adaptive_avg_pool2d(masks, _SURROUNDING_CELLS), masks.shape[2:], mode="bilinear"
    )
    inside = masks.flatten(2)
    around = (blurred * (1 - masks)).flatten(2)
    pixels = images.flatten(2).mT
    area = inside.sum(2, keepdim=True)
    background = F.normalize(around, p=1, dim=2) @ pixels
    return torch.div(inside @ pixels - area * background, area + 1)  # an empty mask gives 0


def draw_masks(batches: Iterable[Tensor], real_areas: Sequence[float | None]) -> tuple[Tensor, list[float]]:
    """Returns the masks of votes, and the area that the segmenter itself gives each class.

    A class below its real area also gets the most doubtful pixels of background, since a segmenter is less
    sure of generated objects than of real ones. Its plain masks miss their rims, and would teach a network
    to do the same.
    """
    parts = ((votes.argmax(1), *(votes[:, 1:] / votes[:, :1]).max(1)) for votes in map(Tensor.cpu, batches))
    masks, odds, rivals = join_rows(parts)
    areas = _measure_areas(masks, 1 + len(real_areas))
    is_doubtful = (masks == 0) & (odds > _LEAST_ODDS)
    for label, area in enumerate(real_areas, 1):
        num_missing = round((area or 0) * masks.numel()) - int((masks == label).sum())
        pixels = (is_doubtful & (rivals == label - 1)).flatten().nonzero()[:, 0]
        order = odds.flatten()[pixels].argsort(descending=True)
        masks.view(-1)[pixels[order[: max(num_missing, 0)]]] = label
    return masks.byte(), areas


class Annotator:
    """A site's part. ``examples`` are its training images that have masks."""

    def __init__(self, site: Site, examples: Examples, config: FitConfig) -> None:
        self._classes = site.mask_classes
        num_classes = 1 + max([1, *(mask_class.number for mask_class in self._classes)])
        steps = count_segmenter_steps(config)
        self.segmenter = train_student(examples, num_classes, steps, site.symmetry, site.device)
        self._symmetry = site.symmetry
        areas = _measure_areas(examples.targets, num_classes)
        self._areas: Sequence[float | None] = areas if config.share_scores else [None] * len(areas)

    def compute_generator_loss(self, real: Tensor, fake: Tensor) -> Tensor:
        """Small lesions fade from the samples, unless they must be as large and as distinct as real ones."""
        with torch.no_grad():
            real_sizes, real_contrasts = self._rank_objects(real)
        sizes, contrasts = self._rank_objects(fake)
        size_loss = F.l1_loss(sizes, real_sizes)
        return _AREA_WEIGHT * size_loss + _CONTRAST_WEIGHT * F.l1_loss(contrasts, real_contrasts)

    def _rank_objects(self, images: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the roots of the classes' areas and of that in doubt, and the contrasts, each sorted."""
        shares = self.segmenter(images).softmax(1)
        areas = torch.cat([shares[:, 1:], 1 - shares.amax(1, keepdim=True)], 1).mean((2, 3))
        sizes = (areas + _LEAST_AREA).sqrt()
        return sizes.sort(0).values, measure_contrasts(images, shares[:, 1:].detach()).sort(0).values

    def tell_areas(self, _: object) -> list[object]:
        return [self._areas, [list(mask_class) for mask_class in self._classes]]

    def annotate(self, shape: tuple[int, ...], question: object) -> list[object] | None:
        """Returns the masks and the areas of samples, if the hub has sent any. Raises QuestionError."""
        if question is None:
            return None
        samples = check_images(question, shape)
        return list(draw_masks(self.segmenter.vote(samples, self._symmetry), self._areas))


@dataclass
class Annotations:
    """By the number of a site: the masks of the first samples of `draw_for_site`, and the classes' areas.

    The masks have the run's numbers, and the areas are in the order of the site's own.
    """

    legend: Legend = field(default_factory=Legend)
    classes: dict[int, list[MaskClass]] = field(default_factory=dict)
    masks: dict[int, Tensor] = field(default_factory=dict)
    block_areas: dict[int, list[list[float]]] = field(default_factory=dict)
    real_areas: dict[int, list[float | None]] = field(default_factory=dict)

    def add_block(self, number: int, masks: Tensor, areas: list[float]) -> None:
        masks = renumber(masks, self.classes[number], self.legend)
        self.masks[number] = torch.cat([self.masks[number], masks]) if number in self.masks else masks
        self.block_areas.setdefault(number, []).append(areas)

    def list_areas(self, info: RunInfo) -> list[Area]:
        rows = []
        for number, blocks in self.block_areas.items():
            for mask_class in self.classes[number]:
                name = self.legend.name(self.legend.find(mask_class) or 0)
                area = fmean(block[mask_class.number - 1] for block in blocks)
                rows.append(
                    Area(info.sites[number].name, name, area, self.real_areas[number][mask_class.number - 1])
                )
        return rows


def renumber(masks: Tensor, classes: Sequence[MaskClass], legend: Legend) -> Tensor:
    """Gives a site's masks the run's numbers."""
    numbers = torch.zeros(MAX_MASK_CLASSES, dtype=torch.uint8)
    numbers[IGNORED] = IGNORED
    for mask_class in classes:
        numbers[mask_class.number] = legend.find(mask_class) or 0
    return numbers[masks.int()]


def annotate_at_site(
    respondent: Respondent, config: FitConfig, info: RunInfo, annotator: Annotator | None
) -> None:
    shape = (BLOCK, info.channels, info.image_size, info.image_size)
    respondent.answer("areas", annotator.tell_areas if annotator else None)
    for _ in range(_count_blocks(config)):
        respondent.answer("masks", partial(annotator.annotate, shape) if annotator else None)


def annotate_at_hub(gan: AttachedGan, config: FitConfig, info: RunInfo, average: Generator) -> Annotations:
    """Asks block by block, so that a site which is lost meanwhile leaves the masks that it has sent."""
    result = Annotations()
    for rank, answer in sorted(gan.ask(lambda rank: None).items()):
        match answer:
            case [list() as areas, list() as rows] if _describes_classes(areas, rows):
                result.real_areas[rank - 1] = areas
                result.classes[rank - 1] = [MaskClass(*row) for row in rows]
    classes_by_site = {info.sites[number].name: x for number, x in result.classes.items()}
    result.legend, warnings = join_classes(classes_by_site, joins=config.binary_masks)
    for text in (*map("warning: {}".format, warnings), *result.legend.describe_values()):
        say(text)
    count = BLOCK * _count_blocks(config)
    streams = {number: draw_for_site(average, info, number, count) for number in result.real_areas}
    if streams:
        say(f"annotating {count:,} samples at each of: {', '.join(info.sites[n].name for n in streams)}")
    for start in range(0, count, BLOCK):
        answers = gan.ask(partial(_draw_block, streams))
        for number in list(streams):
            match answers.get(number + 1):
                case [Tensor() as masks, list() as areas] if _is_block(
                    masks, areas, info, len(result.real_areas[number])
                ):
                    result.add_block(number, masks, areas)
                    continue
            del streams[number]
            name = info.sites[number].name
            say(f"warning: {name} has annotated only {start:,} samples; the same command asks it again")
    return result


def _describes_classes(areas: list[object], rows: list[object]) -> bool:
    def is_class(row: object) -> bool:
        match row:
            case [int(number), str(name), int() | None]:
                return 0 < number <= len(areas) and len(name) <= _MAX_NAME_LENGTH
        return False

    return are_shares(areas) and len(rows) <= len(areas) < IGNORED and all(map(is_class, rows))


def _draw_block(streams: dict[int, Iterator[tuple[Tensor, Tensor | None]]], rank: int) -> Tensor | None:
    return to_bytes(next(streams[rank - 1])[0]).cpu() if rank - 1 in streams else None


def _count_blocks(config: FitConfig) -> int:
    """A short trial annotates fewer samples."""
    return -(-min(config.steps, MAX_ANNOTATED_SAMPLES) // BLOCK)


def _is_block(masks: Tensor, areas: list[object], info: RunInfo, last_class: int) -> bool:
    has_form = masks.shape == (BLOCK, info.image_size, info.image_size) and masks.dtype == torch.uint8
    return has_form and int(masks.max()) <= last_class and are_shares(areas, last_class) and None not in areas


def _measure_areas(masks: Tensor, num_classes: int) -> list[float]:
    """Returns each class's share of the pixels that are not ignored."""
    counts = masks.flatten().bincount(minlength=num_classes)[:num_classes].tolist()
    return [count / max(sum(counts), 1) for count in counts[1:]]
