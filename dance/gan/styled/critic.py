"""`Critic`: a step of the discriminator and the generator's loss, in few operators.

With the small batches of a site, the fixed cost of each operator matters more than the arithmetic. So real
images and samples share their passes, all spectral norms come at once, and on a CPU the core runs the layers.

Oracle: the losses of `Discriminator`. Test: tests/gan/fitting/test_critic.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.styled import core_layers
from dance.gan.styled.discriminator import Discriminator
from dance.gan.styled.features import Features
from dance.gan.styled.heads import CoreHeads, Heads, HeadWeights
from dance.gan.styled.teacher import Teacher

_WEIGHT = "parametrizations.weight.original"
_LEFT = "parametrizations.weight.0._u"
_RIGHT = "parametrizations.weight.0._v"


class Critic:
    """Trains a `Discriminator` as its two losses do, in less time.

    Args:
        discriminator: The network, in float32 and on its final device. Its hooks do not run.
        optimizer: That of the discriminator, and of the teacher.
        teacher: If given, both of its losses are added.

    Raises:
        ValueError: ``discriminator`` is wrapped, or has another dtype.

    Example::

        g_optimizer.zero_grad()
        critic.step(real, fake, sites).backward()
        g_optimizer.step()
    """

    def __init__(
        self, discriminator: Discriminator, optimizer: Optimizer, *, teacher: Teacher | None = None
    ) -> None:
        if not isinstance(discriminator, Discriminator) or discriminator.common.dtype != torch.float32:
            raise ValueError(
                f"Critic: expected a Discriminator in float32, got a {type(discriminator).__name__} in "
                f"{next(discriminator.parameters()).dtype}; unwrap it, or call its two losses instead"
            )
        self._discriminator = discriminator
        self._optimizer = optimizer
        self._teacher = teacher
        self._features = Features()
        heads = [
            [layer for layer in head.modules() if isinstance(layer, nn.Conv2d)]
            for head in discriminator.heads
        ]
        self._heads = CoreHeads(heads) if core_layers.can_run(discriminator.common) else Heads(heads)
        convs = [conv for head in heads for conv in head]
        self._weights: list[Tensor] = [conv.get_parameter(_WEIGHT) for conv in convs]
        self._biases = [conv.get_parameter("bias") for conv in convs]
        self._lefts = [conv.get_buffer(_LEFT) for conv in convs]
        self._rights = [conv.get_buffer(_RIGHT) for conv in convs]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def step(self, real: Tensor, fake: Tensor, sites: Tensor, labels: Tensor | None = None) -> Tensor:
        """Steps the discriminator on its hinge loss, and returns the generator's loss under the new weights.

        That loss reuses the spectral norms from before the step. It has no second derivative.

        Args:
            real, fake: Batches of equal shape (n, channels, size, size), in [-1, 1]. They are converted to
                float32, also under autocast. Only ``fake`` gets gradients.
            sites, labels: Those of both batches, (n,).

        Raises:
            ValueError: The batches differ in shape.
        """
        if real.shape != fake.shape:
            raise ValueError(
                f"Critic: got real images {tuple(real.shape)} and samples {tuple(fake.shape)}; draw a sample "
                "of the same size for each image"
            )
        with torch.autocast(fake.device.type, enabled=False):
            maps, fake_maps = self._features.extract_pair(real.detach().float(), fake.float())
            norms = self._iterate_norms()
            self._train(maps, norms, sites, labels)
            with torch.no_grad():
                weights = torch._foreach_div(self._weights, norms)
                last = self._discriminator.compose_last_layers(sites, labels)
            biases = [bias.data for bias in self._biases]
            loss = self._heads.compute_generator_loss(fake_maps, HeadWeights(weights, biases, last))
            if self._teacher is None or labels is None:
                return loss
            return loss + self._teacher.compute_generator_loss(fake_maps, labels)

    def _train(
        self, maps: Sequence[Tensor], norms: Sequence[Tensor], sites: Tensor, labels: Tensor | None
    ) -> None:
        weights = _Normalize.apply(norms, self._lefts, self._rights, *self._weights)
        last = self._discriminator.compose_last_layers(sites, labels)
        loss = self._heads.compute_loss(maps, HeadWeights(weights, self._biases, last.repeat(1, 2, 1)))
        if self._teacher is not None and labels is not None:
            loss = loss + self._teacher.compute_loss([both[: len(labels)] for both in maps], labels)
        self._optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()

    @torch.no_grad()
    def _iterate_norms(self) -> list[Tensor]:
        """Takes one power iteration, as torch's `spectral_norm` does, and returns the norms."""
        matrices = [weight.flatten(1) for weight in self._weights]
        for matrix, left, right in zip(matrices, self._lefts, self._rights, strict=True):
            torch.mv(matrix, right, out=left)
        torch._foreach_div_(self._lefts, torch._foreach_norm(self._lefts))
        for matrix, left, right in zip(matrices, self._lefts, self._rights, strict=True):
            torch.mv(matrix.T, left, out=right)
        norms = torch._foreach_norm(self._rights)
        torch._foreach_div_(self._rights, norms)
        return list(norms)


class _Normalize(torch.autograd.Function):
    """Divides weights by their spectral norms, each of which is ``left @ weight @ right``."""

    @staticmethod
    def forward(
        ctx: Any, norms: list[Tensor], lefts: list[Tensor], rights: list[Tensor], *weights: Tensor
    ) -> tuple[Tensor, ...]:
        normalized = torch._foreach_div(weights, norms)
        ctx.factors = (norms, lefts, rights)
        ctx.save_for_backward(*normalized)
        return tuple(normalized)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        norms, lefts, rights = ctx.factors
        scaled = torch._foreach_div([grad.contiguous() for grad in grads], norms)
        for grad, weight, left, right in zip(scaled, ctx.saved_tensors, lefts, rights, strict=True):
            overlap = grad.view(-1) @ weight.view(-1)
            grad.flatten(1).addr_(overlap * left, right, alpha=-1)
        return None, None, None, *scaled
