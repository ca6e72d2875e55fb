"""The recipe: half of each batch is samples of all classes in all styles, and half is the site's own."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor

from dance.base.progress import track_progress
from dance.gan.common.torch_defaults import seeded
from dance.gan.fitting.known_copies import refuse_copies
from dance.gan.learning.colours import Colours
from dance.gan.learning.config import LearnConfig
from dance.gan.learning.own_images import find_style, find_symmetry, read_own_images
from dance.gan.learning.pools import EXCLUDED, Pool, join_batches, measure_colours, pool_site
from dance.gan.styled.crossing import describe_unlinked_sites
from dance.gan.styled.generator import exaggerate_classes
from dance.gan.styled.pairs import PAIRS, Pairs
from dance.gan.styled.runs import RunInfo, draw_for_site, load_network, read_info
from dance.gan.styled.students import Batch, Examples, Symmetry, choose_side, weigh_evenly

_SAMPLES = 4000  # of all styles together
_OWN_STYLE_WEIGHT = 3.0
_CLASS_GAINS = (1.0, 1.4, 1.8, 1.8)  # a class is faint in a style that has never shown it
_PART_SIZES = {False: 16, True: 4}  # of a classifier's batch, and of a segmenter's


def open_run(run: str) -> RunInfo:
    info = read_info(Path(run))
    if info is None:
        raise ValueError(
            f"{run} holds no generator of `dance fit`; give the hub's --out, or a site's after a run with "
            "--share-generator"
        )
    return info


def has_masks(config: LearnConfig) -> bool:
    return config.masks and Path(config.run, PAIRS).exists()


class Recipe:
    """Reads the site's folder, and draws the samples."""

    def __init__(self, config: LearnConfig) -> None:
        info = open_run(config.run)
        self.site = find_style(config, info)
        pairs = Pairs.load(Path(config.run), info) if has_masks(config) else None
        if pairs is None and len(info.class_names) < 2:
            raise ValueError(
                f"{config.run} has neither two classes nor masks; finish `dance fit` with --labels or --masks"
            )
        if not config.allow_copies:
            refuse_copies(
                Path(config.run), info, pairs.step if pairs else load_network(Path(config.run), info)[1]
            )
        if pairs is None and not config.all_classes and (problem := describe_unlinked_sites(info.sites)):
            raise ValueError(
                f"{problem}, or pass --all-classes (all_classes=True) if their images look alike"
            )
        self.segments = pairs is not None
        self.side = choose_side(info.image_size, self.segments)
        self.class_names = list(info.class_names)
        if pairs is not None:
            self.class_names = pairs.class_names
        self.symmetry = find_symmetry(config, info, self.site, pairs.symmetry if pairs else Symmetry())
        self.standardizes = config.standardize and not self.site.unit
        self.own = read_own_images(config, info, self.site, pairs)
        with seeded(config.seed):
            self.colours = self._measure_colours(self.own.images, weigh_evenly(self.own.images))
            self._samples = self._pool_pairs(pairs) if pairs else self._pool_classes(config, info)

    def draw_batches(self) -> Iterator[Batch]:
        return self._draw([self._samples, *self._pool_own(EXCLUDED)])

    def draw_without_samples(self) -> Iterator[Batch]:
        """Yields batches of the same size, of the site's own images and with a softmax over all classes."""
        return self._draw(2 * self._pool_own(0.0))

    def _draw(self, pools: Sequence[Pool]) -> Iterator[Batch]:
        count = 2 * _PART_SIZES[self.segments] // len(pools)
        while True:
            yield join_batches([x.draw(count, self.symmetry, changes_stain=self.standardizes) for x in pools])

    def _pool_own(self, offset: float) -> list[Pool]:
        train = self.own.train
        return [pool_site(train, self.colours, len(self.class_names), offset)] if train else []

    def _measure_colours(self, examples: Examples, weights: Tensor) -> Colours:
        return measure_colours(examples, weights) if self.standardizes else Colours(examples.images.shape[1])

    def _pool_classes(self, config: LearnConfig, info: RunInfo) -> Pool:
        """A style's colours are those of its own classes, as are those of a site's real images.

        The site's own style comes more often, and so does a class that few sites have.
        """
        net, _ = load_network(Path(config.run), info)
        classes = range(len(info.class_names))
        nets = [exaggerate_classes(net, gain) for gain in _CLASS_GAINS]
        count = max(len(classes), _SAMPLES // (len(info.styles) * len(nets)))
        owners = Counter(name for site in info.sites for name in site.class_names)
        class_weights = torch.tensor([owners[name] ** -0.5 for name in info.class_names])
        parts = []
        colours = []
        weights = []
        for style in track_progress(info.styles, len(info.styles), "drawing samples"):
            number = info.find_site(style.name)
            blocks = chain.from_iterable(
                draw_for_site(variant, info, number, count, seed, classes)
                for seed, variant in enumerate(nets, config.seed)
            )
            parts.append(Examples.collect((images, x) for images, x in blocks if x is not None))
            is_own = torch.tensor([name in style.class_names for name in info.class_names])
            colours.append(self._measure_colours(parts[-1], is_own[parts[-1].targets].float()))
            style_weight = _OWN_STYLE_WEIGHT if style == self.site else 1.0
            weights.append(style_weight * class_weights[parts[-1].targets] * weigh_evenly(parts[-1]))
        return Pool(parts, colours, torch.cat(weights), torch.zeros(len(classes)))

    def _pool_pairs(self, pairs: Pairs) -> Pool:
        """Takes the samples that sites have annotated, and the style of this site in any case."""
        numbers = sorted({*pairs.masks, pairs.info.find_site(self.site.name)})
        parts = []
        for number in track_progress(numbers, len(numbers), "drawing samples"):
            count = max(1, _SAMPLES // len(numbers))
            blocks = pairs.draw(min(count, len(pairs.masks.get(number, ())) or count), [number], 0, ())
            parts.append(Examples.collect((block.images, block.masks) for block in blocks))
        all_weights = [weigh_evenly(part) for part in parts]
        colours = list(map(self._measure_colours, parts, all_weights))
        weights = torch.cat([weights / weights.sum() for weights in all_weights])
        return Pool(parts, colours, weights, torch.zeros(len(self.class_names)))
