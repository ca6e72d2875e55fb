"""The hub of a private run: it receives the noisy sums of all nodes, stage by stage, and answers them.

The stage "first" gives the counts and means of the classes, "second" the principal directions, each "step"
better centres for the components, and "last" their covariances. Nodes divide their vectors by the radius, and
weight the terms of a sum; the hub undoes both, in the sums and in the standard deviation of their noise.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from dance.errors import DanceError
from dance.gan.builtin.models.normals import Fitted
from dance.gan.one_shot.private import sums
from dance.gan.one_shot.private.fit import ClassEstimates, Fit, estimate_classes
from dance.gan.one_shot.private.masks import MAX_MAGNITUDE
from dance.gan.one_shot.private.stages import PrivacyParams, Sizes
from dance.gan.one_shot.private.sums import dct_basis, dct_weights


class Hub:
    """The hub of a run, which reads no image. Calls of `hear` and `answer` alternate.

    class_names: for the error about a class whose images drown in the noise; None: such classes are left out.
    seed: of its own random choices. After the last stage `fitted` is the generator.
    """

    def __init__(self, params: PrivacyParams, class_names: Sequence[str] | None, seed: int) -> None:
        self.params = params
        self.fitted: Fitted | None = None
        self._class_names = class_names
        self._seed = seed
        self._stages_done = 0
        self._fit: Fit | None = None

    @property
    def sizes(self) -> Sizes | None:
        return None if self._fit is None else self._fit.sizes

    @property
    def counts(self) -> Tensor:
        """Noisy numbers of images, (c,); 0 of classes that are left out."""
        assert self._fit is not None
        return self._fit.classes.counts

    def hear(self, messages: Sequence[Tensor]) -> None:
        """Processes all nodes' sums of a stage, or only their total, as integer multiples of `unit`."""
        fit = self._fit
        num_parts = 1 if fit is None else fit.sizes.parts  # the first stage is the same for any number
        stage, noise = self.params.noises(num_parts)[self._stages_done]
        self._stages_done += 1
        node_sums = torch.stack(list(messages)).double() * noise * self.params.unit
        noise *= self.params.received_noise
        if fit is None:
            self._fit = self._start_fit(node_sums, noise)
            return
        radius = fit.radius
        if stage == "second":
            products = sums.unpack_symmetric(node_sums.sum(0)[0], fit.sizes.frequencies) * radius**2
            fit.choose_directions(products, noise * math.sqrt(len(node_sums)) * radius**2)
            return
        # A node without images of a class would only add noise to its sums.
        total = (node_sums * fit.part_holders.unsqueeze(2)).sum(0)
        if stage == "step":
            fit.move_centres(
                sums.read_means(total, radius, sums.STEP),
                count_noise=noise / sums.STEP.constant,
                vector_noise=noise / sums.STEP.vector * radius,
            )
            return
        self.fitted = fit.finish(
            sums.read_spreads(total, radius, fit.sizes.directions),
            dct_basis(self.params.image_shape, self.params.frequencies),
            count_noise=noise / sums.LAST.constant,
            vector_noise=noise / sums.LAST.vector * radius,
            product_noise=noise / sums.LAST.product * radius**2,
        )

    def _start_fit(self, node_sums: Tensor, noise: float) -> Fit:
        """Estimates the classes from the first sums, (nodes, classes, 2 + frequencies)."""
        params = self.params
        radius = params.first_radius
        estimates = estimate_classes(
            [sums.read_means(node_sum, radius, sums.FIRST) for node_sum in node_sums],
            noise=noise / sums.FIRST.constant,
            vector_noise=noise / sums.FIRST.vector * radius,
            unit=params.full_budget_noise * params.received_noise,
        )
        self._check_counts(estimates)
        return Fit(estimates, dct_weights(params.image_shape, params.frequencies), self._seed)

    def _check_counts(self, estimates: ClassEstimates) -> None:
        """Raises DanceError if a required class drowns in the noise, or secure sums could overflow."""
        weak_classes = estimates.weak_classes
        all_are_weak = len(weak_classes) == len(estimates.counts)
        if weak_classes and (self._class_names or all_are_weak):
            class_names = self._class_names or [str(label) for label in range(len(estimates.counts))]
            names = ", ".join(class_names[label] for label in weak_classes)
            raise DanceError(
                f"too few images of class {names} for epsilon {self.params.epsilon:g}: their number drowns "
                "in the noise; take a larger --epsilon or more images, or leave the class out"
            )
        # The last stage has the least noise, hence the finest unit and the largest integers.
        last_stage = self.params.noises(estimates.sizes.parts)[-1]
        num_images = estimates.counts.sum()
        if self.params.secure and num_images / (last_stage.noise * self.params.unit) > MAX_MAGNITUDE:
            raise DanceError(
                f"{num_images:,.0f} images are too many for secure sums with epsilon "
                f"{self.params.epsilon:g}; take a smaller one, or leave out --secure-sums"
            )

    def answer(self) -> Tensor:
        """Returns the values that the nodes need for their next sum, float32."""
        fit = self._fit
        assert fit is not None
        fields = [torch.tensor([fit.radius], dtype=torch.float64)]
        if self._stages_done == 1:
            fields += [torch.tensor(fit.sizes, dtype=torch.float64), fit.classes.means.flatten()]
        elif self._stages_done == 2:
            fields += [fit.directions.flatten(), fit.centres.flatten()]
        else:
            fields += [fit.centres.flatten()]
        return torch.cat(fields).float()
