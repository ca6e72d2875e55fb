"""The node's side of a private run: a noisy sum for each stage, and the handling of the hub's answers."""

from __future__ import annotations

import torch
from torch import Tensor

from dance.errors import DanceError
from dance.gan.algorithms.moments import sums
from dance.gan.algorithms.moments.noise import Draw, from_system, released
from dance.gan.algorithms.moments.stages import MOST_PARTS, SECURE_STEPS, PrivacyParams, Sizes
from dance.gan.algorithms.moments.sums import dct_basis, dct_weights
from dance.gan.nodes.node_data import NodeData

_ROWS = 1024  # images that are transformed together
# Pixels are rounded to multiples of 1 / _LEVELS. Those of 8 bits lie on this grid, so they come out the same
# however the reader has scaled them, which depends on whether another image has more bits.
_LEVELS = 255 * 128


class Node:
    """A node with its private images. `next_sum` and `hear` alternate through the stages.

    Any other order is refused, so that a node never spends more than the epsilon of its params.
    """

    def __init__(self, data: NodeData, params: PrivacyParams, draw: Draw = from_system) -> None:
        if data.labels is None:
            raise DanceError("moments: a node's images need labels")
        if not bool(torch.isfinite(data.images).all()):
            raise DanceError("moments: a node's images hold NaN or infinity; correct or remove them")
        self.params = params
        self.sizes: Sizes | None = None
        self._draw = draw
        self._sent = self._heard = 0
        self._labels = data.labels
        place = params.image_shape, params.frequencies
        basis = dct_basis(*place) * dct_weights(*place) / (2 * _LEVELS)
        rows = torch.split(data.images.detach().flatten(1), _ROWS)
        pixels = ((part.double().clamp(-1, 1) * _LEVELS).round() for part in rows)
        self._coefficients = torch.cat([sums.matmul(part, basis) for part in pixels])
        self._radius = params.first_radius
        self._means = self._directions = self._centres = torch.zeros(0)

    @property
    def _stages(self) -> list[tuple[str, float]]:
        return self.params.noises(1 if self.sizes is None else self.sizes.parts)

    def next_sum(self) -> Tensor:
        """Returns the sum of the next stage, as integer multiples of `PrivacyParams.unit`, float32."""
        if self._sent != self._heard:
            raise _unfit(f"a sum is requested after {self._sent} sums and {self._heard} answers")
        stage, noise = self._stages[self._sent]
        self._sent += 1
        steps = SECURE_STEPS if self.params.secure else 1
        return released(self._sum(stage), noise * self.params.part_of_noise, self._draw, steps)

    def _sum(self, stage: str) -> Tensor:
        if self.sizes is None:
            return sums.means(self._coefficients, self._labels, self.params.classes, self._radius, sums.FIRST)
        if stage == "second":
            away = self._coefficients[:, : self.sizes.frequencies] - self._means[self._labels]
            return sums.products(away, self._radius).unsqueeze(0)
        parts = self.sizes.parts
        points = sums.matmul(self._coefficients[:, : self.sizes.frequencies], self._directions)
        nearest = torch.empty(len(points), dtype=torch.int64)
        for number, centres in enumerate(self._centres.view(-1, parts, self.sizes.directions)):
            own = self._labels == number
            distances = centres.square().sum(1) - 2 * sums.matmul(points[own], centres.T)  # minus |point|^2
            nearest[own] = distances.argmin(1) + number * parts
        away, slots = points - self._centres[nearest], self.params.classes * parts
        if stage == "step":
            return sums.means(away, nearest, slots, self._radius, sums.STEP)
        return sums.spreads(away, nearest, slots, self._radius)

    def hear(self, answer: Tensor) -> None:
        """Applies the hub's answer. No answer can make the next sum exceed its privacy budget."""
        answer = answer.flatten().float().double()  # a copy, in a range in which no product overflows
        if self._heard == len(self._stages) - 1:
            raise _unfit("the hub answers after the last stage")
        numel = self.params.answer_numel(self._stages[self._heard][0], self.sizes)
        if len(answer) != numel or not bool(torch.isfinite(answer).all()) or answer[0] <= 0:
            raise _unfit(f"the hub's answer is damaged: expected {numel} finite numbers, the first above 0")
        radius, rest = float(answer[0]), answer[1:]
        if self.sizes is None:
            count = len(Sizes._fields)
            self.sizes = self._checked(Sizes(*map(int, rest[:count].tolist())))
            self._means = rest[count:].view(self.params.classes, -1)[:, : self.sizes.frequencies]
        else:
            _, frequencies, directions = self.sizes
            if not len(self._directions):
                self._directions = rest[: frequencies * directions].view(frequencies, directions)
                rest = rest[frequencies * directions :]
            self._centres = rest.view(-1, directions)
        self._radius = radius
        self._heard += 1

    def _checked(self, sizes: Sizes) -> Sizes:
        fits = sizes.directions <= sizes.frequencies <= self.params.frequencies and sizes.parts <= MOST_PARTS
        if min(sizes) < 1 or not fits:
            raise _unfit(f"the hub asks for {sizes}")
        return sizes


def _unfit(what: str) -> DanceError:
    return DanceError(f"moments: {what}; use the same version of dance everywhere")
