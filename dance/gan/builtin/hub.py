"""What the hub of AC-GAN may hold in place of one generator: several, or a wrapper of it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import logsigmoid

_EXACT_NUMEL = 128  # no codec of `attach` rounds a tensor of this size


class Generators(nn.ModuleList):
    """The generators of a Stackelberg GAN (Zhang et al. 2018). They take the rows of the inputs in turn."""

    def forward(self, *inputs: Tensor) -> Tensor:
        num_rows = len(inputs[0])
        images = [
            self[index](*(tensor[index :: len(self)] for tensor in inputs))
            for index in range(min(len(self), num_rows))
        ]
        owners = torch.arange(num_rows, device=images[0].device) % len(self)
        return torch.cat(images)[owners.argsort(stable=True).argsort()]


class OrderedGenerator(nn.Module):
    """Takes short orders, and draws their noise by ``read_orders``, so that the noise need not travel."""

    def __init__(self, generator: nn.Module, read_orders: Callable[[Tensor], Sequence[Tensor]]) -> None:
        super().__init__()
        self.generator = generator
        self._read_orders = read_orders

    def forward(self, orders: Tensor) -> Any:
        return self.generator(*self._read_orders(orders))


class Verdict(NamedTuple):
    """What one site thinks of a batch of n images."""

    logits: Tensor  # (n,)
    gradient: Tensor  # of each logit at its image, (n, c, h, w)
    num_images: float  # that the site holds


@dataclass(frozen=True)
class Weighting:
    """A joint loss of several discriminators that judge the same batch (docs/train.md).

    ``loss`` is the generator's mean loss of logits (n, 1).
    """

    scheme: str
    loss: Callable[[Tensor], Tensor]
    sharpness: float = 1.0

    def compute_loss(self, logits: Tensor, shares: Tensor) -> Tensor:
        """Takes the logits (sites, n, 1), and each site's share of the real images."""
        if self.scheme == "f2u":
            return self.loss(logits.amax(0))
        if self.scheme == "f2a":
            log_weights = torch.log_softmax(self.sharpness * logits.sigmoid(), 0)
            log_real = torch.logsumexp(log_weights + logsigmoid(logits), 0)
            log_fake = torch.logsumexp(log_weights + logsigmoid(-logits), 0)
            return self.loss(log_real - log_fake)
        if self.scheme == "ua":
            return self.loss(torch.logsumexp(shares.log().view(-1, 1, 1) + logits, 0))
        losses = torch.stack([self.loss(row) for row in logits])
        sharpness = {"gman": self.sharpness, "mean": 0.0}[self.scheme]
        return torch.softmax(sharpness * losses, 0) @ losses

    def combine(self, verdicts: Sequence[Verdict]) -> Tensor:
        """Returns the gradient of the joint loss at the images, by the chain rule."""
        logits = torch.stack([verdict.logits for verdict in verdicts]).detach().requires_grad_()
        counts = logits.new_tensor([verdict.num_images for verdict in verdicts])
        with torch.enable_grad():
            [slopes] = torch.autograd.grad(
                self.compute_loss(logits[..., None], counts / counts.sum()), logits
            )
        gradients = torch.stack([verdict.gradient for verdict in verdicts])
        return torch.einsum("sn,sn...->n...", slopes, gradients)


class WeightedGenerator(nn.Module):
    """Combines the verdicts of sites that order the same batch.

    The batch comes with an empty *form*. A site fills it in as the form's gradient, which travels with the
    feedback. The hub keeps both from the generator, and steps it on a loss of its own::

        gan.add_generator_loss(weighted.compute_loss)
        for real, (fake, form) in gan.samples(loader, inputs=draw_common_noise):
            ...
            fill_in(form, discriminator(fake), num_images).backward()
            g_optimizer.step()
    """

    def __init__(self, generator: nn.Module, weighting: Weighting) -> None:
        super().__init__()
        self.generator = generator
        self._weighting = weighting
        self._batches: list[_Batch] = []  # since the last update

    def forward(self, *inputs: Tensor) -> tuple[Tensor, list[Tensor]]:
        if not self._batches or not all(map(torch.equal, inputs, self._batches[-1].inputs)):
            with torch.no_grad():
                self._batches.append(_Batch(inputs, self.generator(*inputs), []))
        batch = self._batches[-1]
        images = batch.images
        sheet = torch.cat([images.flatten(), images.new_zeros(2 + len(images))]).float().requires_grad_()
        sheet.register_hook(batch.read_sheet)  # type: ignore[no-untyped-call]
        rest = torch.split(sheet[images.numel() :], _EXACT_NUMEL)
        return sheet[: images.numel()].view_as(images), list(rest)

    def compute_loss(self, _step: int) -> Tensor | None:
        """Returns a loss that has the gradient of the joint one. It needs a lag of 0."""
        losses = [
            (self.generator(*batch.inputs) * self._weighting.combine(batch.verdicts)).sum()
            for batch in self._batches
            if batch.verdicts
        ]
        self._batches.clear()
        return torch.stack(losses).mean() if losses else None


class _Batch(NamedTuple):
    inputs: Sequence[Tensor]
    images: Tensor
    verdicts: list[Verdict]

    def read_sheet(self, sheet: Tensor) -> None:
        """Takes a site's gradients. The engine has scaled them by its share, which the first field shows."""
        gradient, share, num_images, logits = sheet.split([self.images.numel(), 1, 1, len(self.images)])  # type: ignore[no-untyped-call]
        verdict = Verdict(logits / share, gradient.view_as(self.images) / share, float(num_images / share))
        self.verdicts.append(verdict)


def fill_in(form: Sequence[Tensor], logits: Tensor, num_images: int) -> Tensor:
    """Returns the loss whose backward pass sends a site's `Verdict` to a `WeightedGenerator`."""
    fields = torch.cat([torch.tensor([1.0, num_images], device=logits.device), logits.detach().flatten()])
    return logits.sum() + torch.cat(list(form)) @ fields
