"""The node's side of a private run: a noisy sum for each stage, and the handling of the hub's answers.

The stage "first" sums the images' DCT coefficients per class, and "second" their outer products around the
class means. "step" and "last" project the images onto the hub's directions, and sum their offsets from the
nearest centre of their class.
"""

from __future__ import annotations

import torch
from torch import Tensor

from dance.errors import DanceError
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.one_shot.private import sums
from dance.gan.one_shot.private.noise import Draw, from_system, released
from dance.gan.one_shot.private.stages import MOST_PARTS, SECURE_STEPS, PrivacyParams, Sizes, Stage
from dance.gan.one_shot.private.sums import dct_basis, dct_weights

_BATCH_SIZE = 1024  # images that are transformed together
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
        self._num_sums = 0
        self._num_answers = 0
        self._labels = data.labels
        self._coefficients = _transform(data.images, params)
        # The hub's answers replace these.
        self._radius = params.first_radius
        self._means = torch.zeros(0)
        self._directions = torch.zeros(0)
        self._centres = torch.zeros(0)

    @property
    def _stages(self) -> list[Stage]:
        """All stages of the run. The first does not depend on the sizes, which its answer brings."""
        return self.params.noises(1 if self.sizes is None else self.sizes.parts)

    def next_sum(self) -> Tensor:
        """Returns the sum of the next stage, as integer multiples of `PrivacyParams.unit`, float32."""
        if self._num_sums != self._num_answers:
            raise _protocol_error(
                f"a sum is requested after {self._num_sums} sums and {self._num_answers} answers"
            )
        stage, noise = self._stages[self._num_sums]
        self._num_sums += 1
        steps = SECURE_STEPS if self.params.secure else 1
        return released(self._sum(stage), noise * self.params.node_noise_fraction, self._draw, steps)

    def _sum(self, stage: str) -> Tensor:
        """Returns a stage's sum of clipped vectors, without noise. It must not leave the node like this."""
        if self.sizes is None:
            return sums.sum_means(
                self._coefficients, self._labels, self.params.classes, self._radius, sums.FIRST
            )
        if stage == "second":
            offsets = self._coefficients[:, : self.sizes.frequencies] - self._means[self._labels]
            return sums.sum_products(offsets, self._radius).unsqueeze(0)
        points = sums.matmul(self._coefficients[:, : self.sizes.frequencies], self._directions)
        centre_ids = self._find_nearest_centres(points, self.sizes)
        offsets = points - self._centres[centre_ids]
        num_centres = self.params.classes * self.sizes.parts
        if stage == "step":
            return sums.sum_means(offsets, centre_ids, num_centres, self._radius, sums.STEP)
        return sums.sum_spreads(offsets, centre_ids, num_centres, self._radius)

    def _find_nearest_centres(self, points: Tensor, sizes: Sizes) -> Tensor:
        """Returns for each image the row of `_centres` that is nearest among those of its class."""
        centre_ids = torch.empty(len(points), dtype=torch.int64)
        for label, centres in enumerate(self._centres.view(-1, sizes.parts, sizes.directions)):
            in_class = self._labels == label
            # Squared distances minus |point|^2. In `sums.matmul` no image affects the rounding of another.
            distances = centres.square().sum(1) - 2 * sums.matmul(points[in_class], centres.T)
            centre_ids[in_class] = distances.argmin(1) + label * sizes.parts
        return centre_ids

    def hear(self, answer: Tensor) -> None:
        """Applies the hub's answer. No answer can make the next sum exceed its privacy budget."""
        answer = answer.flatten().float().double()  # a copy, in a range in which no product overflows
        if self._num_answers == len(self._stages) - 1:
            raise _protocol_error("the hub answers after the last stage")
        numel = self.params.answer_numel(self._stages[self._num_answers].name, self.sizes)
        if len(answer) != numel or not bool(torch.isfinite(answer).all()) or answer[0] <= 0:
            raise _protocol_error(
                f"the hub's answer is damaged: expected {numel} finite numbers, the first above 0"
            )
        radius = float(answer[0])
        payload = answer[1:]
        if self.sizes is None:
            self._read_first_answer(payload)
        else:
            self._read_later_answer(payload, self.sizes)
        self._radius = radius
        self._num_answers += 1

    def _read_first_answer(self, payload: Tensor) -> None:
        """Reads and checks the sizes, which the class means follow."""
        num_sizes = len(Sizes._fields)
        sizes = Sizes(*map(int, payload[:num_sizes].tolist()))
        dimensions_fit = sizes.directions <= sizes.frequencies <= self.params.frequencies
        if min(sizes) < 1 or not dimensions_fit or sizes.parts > MOST_PARTS:
            raise _protocol_error(f"the hub asks for {sizes}")
        self.sizes = sizes
        self._means = payload[num_sizes:].view(self.params.classes, -1)[:, : sizes.frequencies]

    def _read_later_answer(self, payload: Tensor, sizes: Sizes) -> None:
        """Reads the centres; in the second answer the directions precede them."""
        if len(self._directions) == 0:
            numel = sizes.frequencies * sizes.directions
            self._directions = payload[:numel].view(sizes.frequencies, sizes.directions)
            payload = payload[numel:]
        self._centres = payload.view(-1, sizes.directions)


def _transform(images: Tensor, params: PrivacyParams) -> Tensor:
    """Returns the weighted DCT coefficients (n, frequencies) of the images, scaled to [-1/2, 1/2]."""
    weights = dct_weights(params.image_shape, params.frequencies)
    basis = dct_basis(params.image_shape, params.frequencies) * weights / (2 * _LEVELS)
    coefficients = []
    for batch in torch.split(images.detach().flatten(1), _BATCH_SIZE):
        pixels = (batch.double().clamp(-1, 1) * _LEVELS).round()
        coefficients.append(sums.matmul(pixels, basis))
    return torch.cat(coefficients)


def _protocol_error(problem: str) -> DanceError:
    return DanceError(f"moments: {problem}; use the same version of dance everywhere")
