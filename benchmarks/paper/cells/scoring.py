"""Scores each laboratory's samples against its own held-out images, in the features of DINOv2."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean

import torch
from torch import Tensor

from benchmarks.paper.cells.task import SIDE, Cells
from benchmarks.paper.previews import encode_preview
from benchmarks.paper.runs import Snapshot
from dance.gan.scores import features as dinov2
from dance.gan.scores.copies import isolation_in_pixels, share_of_copies
from dance.gan.scores.distances import measure_coverage, measure_kid
from dance.gan.styled import Generator

SAMPLES = 100
JUDGE_SIDE = 56
_PREVIEW_SAMPLES = 2


@dataclass(frozen=True, kw_only=True)
class Scores:
    kids: list[float]
    """By site."""
    pooled_kid: float
    coverage: float
    copies: float

    @property
    def kid(self) -> float:
        return fmean(self.kids)


class Judge:
    def __init__(self, task: Cells) -> None:
        self._network = dinov2.load_dinov2(dinov2.check_judge())
        self._train = [images.pixels for images in task.divide()]
        features = [self._extract(pixels) for pixels in task.hold_out()]
        self._std, self._mean = torch.std_mean(torch.cat(features), 0)
        self._reals = [(rows - self._mean) / self._std for rows in features]
        self._unseen_isolations = self._measure_isolations(task.hold_out())

    def score(self, snapshot: Snapshot) -> Scores:
        samples = [self._draw(snapshot, site) for site in range(len(self._reals))]
        fakes = [(self._extract(pixels) - self._mean) / self._std for pixels in samples]
        counts = [min(len(rows), SAMPLES) for rows in self._reals]
        pooled_kid, _ = measure_kid(_pool(self._reals, counts), _pool(fakes, counts))
        isolations = self._measure_isolations(samples)
        copies = map(share_of_copies, isolations, self._unseen_isolations, map(len, self._train))
        return Scores(
            kids=[round(kid, 3) for kid, _ in map(measure_kid, self._reals, fakes)],
            pooled_kid=round(pooled_kid, 3),
            coverage=round(fmean(map(measure_coverage, self._reals, fakes)), 3),
            copies=round(fmean(copies), 3),
        )

    def draw_preview(self, snapshot: Snapshot) -> str:
        samples = [self._draw(snapshot, site)[:_PREVIEW_SAMPLES] for site in range(len(self._reals))]
        return encode_preview(torch.cat(samples))

    @torch.no_grad()
    def _draw(self, snapshot: Snapshot, site: int) -> Tensor:
        """A snapshot has one generator, or one for each site."""
        generator = Generator(3, SIDE, len(self._reals))
        generator.load_state_dict(snapshot[site % len(snapshot)])
        noise = torch.randn(SAMPLES, generator.noise_size, generator=torch.Generator().manual_seed(site))
        return torch.clamp(generator(noise, torch.full((SAMPLES,), site)), -1, 1).contiguous()

    @torch.no_grad()
    def _extract(self, pixels: Tensor) -> Tensor:
        return dinov2.extract_features(self._network, pixels, JUDGE_SIDE)

    def _measure_isolations(self, samples: list[Tensor]) -> list[Tensor]:
        pairs = zip(samples, self._train, strict=True)
        return [isolation_in_pixels(pixels, train, turns=True) for pixels, train in pairs]


def _pool(parts: list[Tensor], counts: list[int]) -> Tensor:
    return torch.cat([rows[:count] for rows, count in zip(parts, counts, strict=True)])
