"""The hub of a private run: it receives the noisy sums of all nodes, stage by stage, and answers them."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from dance.errors import DanceError
from dance.gan.algorithms.moments import sums
from dance.gan.algorithms.moments.fit import Fit, counted
from dance.gan.algorithms.moments.generator import Fitted
from dance.gan.algorithms.moments.masks import LARGEST
from dance.gan.algorithms.moments.stages import PrivacyParams, Sizes
from dance.gan.algorithms.moments.sums import dct_basis, dct_weights


class Hub:
    """The hub of a run, which reads no image. Calls of `hear` and `answer` alternate.

    class_names: for the error about a class whose images drown in the noise; None: such classes are left out.
    seed: of its own random choices. After the last stage `fitted` is the generator.
    """

    def __init__(self, params: PrivacyParams, class_names: Sequence[str] | None, seed: int) -> None:
        self.params = params
        self.fitted: Fitted | None = None
        self._names = class_names
        self._seed = seed
        self._done = 0
        self._fit: Fit | None = None

    @property
    def sizes(self) -> Sizes | None:
        return None if self._fit is None else self._fit.sizes

    @property
    def counts(self) -> Tensor:
        """Noisy numbers of images, (c,); 0 of classes that are left out."""
        assert self._fit is not None
        return self._fit.start.counts

    def hear(self, sent: Sequence[Tensor]) -> None:
        """Processes all nodes' sums of a stage, or only their total, as integer multiples of `unit`."""
        fit = self._fit
        stage, noise = self.params.noises(1 if fit is None else fit.sizes.parts)[self._done]
        self._done += 1
        each = torch.stack([*sent]).double() * noise * self.params.unit
        noise *= self.params.heard_noise
        if fit is None:
            self._fit = self._first(each, noise)
            return
        radius = fit.radius
        if stage == "second":
            _, frequencies, _ = fit.sizes
            spread = sums.unpacked(each.sum(0)[0], frequencies) * radius**2
            fit.turn(spread, noise * math.sqrt(len(each)) * radius**2)
            return
        total = (each * fit.held_parts.unsqueeze(2)).sum(0)
        if stage == "step":
            one, _, vector = sums.STEP
            fit.move(sums.read_means(total, radius, sums.STEP), noise / one, noise / vector * radius)
            return
        one, vector, product = sums.LAST
        self.fitted = fit.finish(
            sums.read_spreads(total, radius, fit.sizes.directions),
            (noise / one, noise / vector * radius, noise / product * radius**2),
            dct_basis(self.params.image_shape, self.params.frequencies),
        )

    def _first(self, each: Tensor, noise: float) -> Fit:
        one, _, vector = sums.FIRST
        radius = self.params.first_radius
        nodes = [sums.read_means(own, radius, sums.FIRST) for own in each]
        whole = self.params.whole_noise * self.params.heard_noise
        start = counted(nodes, noise / one, noise / vector * radius, whole)
        if start.unclear and (self._names or len(start.unclear) == len(start.counts)):
            names = ", ".join((self._names or [*map(str, start.unclear)])[number] for number in start.unclear)
            raise DanceError(
                f"too few images of class {names} for epsilon {self.params.epsilon:g}: their number drowns "
                "in the noise; take a larger --epsilon or more images, or leave the class out"
            )
        _, least = self.params.noises(start.sizes.parts)[-1]
        if self.params.secure and start.counts.sum() / (least * self.params.unit) > LARGEST:
            raise DanceError(
                f"{start.counts.sum():,.0f} images are too many for secure sums with epsilon "
                f"{self.params.epsilon:g}; take a smaller one, or leave out --secure-sums"
            )
        return Fit(start, dct_weights(self.params.image_shape, self.params.frequencies), self._seed)

    def answer(self) -> Tensor:
        """Returns the values that the nodes need for their next sum, float32."""
        fit = self._fit
        assert fit is not None
        parts = [torch.tensor([fit.radius], dtype=torch.float64)]
        if self._done == 1:
            parts += [torch.tensor(fit.sizes, dtype=torch.float64), fit.start.means.flatten()]
        elif self._done == 2:
            parts += [fit.directions.flatten(), fit.centres.flatten()]
        else:
            parts += [fit.centres.flatten()]
        return torch.cat(parts).float()
