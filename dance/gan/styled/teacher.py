"""A linear classifier on the maps of `Features`, whose loss makes samples show their class."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.gan.styled.features import list_zooms

_WIDTHS = (64, 128, 256)  # of ResNet's stages
_PEAK_GAIN = 1 / 3  # gives the peaks about the spread of the means
_STRENGTH = 0.5  # a stronger teacher draws caricatures


class Teacher(nn.Module):
    """Learns the classes from real images. Its optimizer and its gossip are those of the discriminator.

    Args:
        image_size, num_classes: As for the `Generator`.

    Example::

        critic = Critic(discriminator, d_optimizer, teacher=teacher)
    """

    def __init__(self, image_size: int, num_classes: int) -> None:
        super().__init__()
        self._num_zooms = len(list_zooms(image_size))
        self.weight = nn.Parameter(torch.zeros(num_classes, 2 * sum(_WIDTHS)))
        self.bias = nn.Parameter(torch.zeros(num_classes))

    def compute_loss(self, real_maps: Sequence[Tensor], labels: Tensor) -> Tensor:
        """Returns its own loss. It detaches the maps."""
        return F.cross_entropy(F.linear(self._pool(real_maps).detach(), self.weight, self.bias), labels)

    def compute_generator_loss(self, fake_maps: Sequence[Tensor], labels: Tensor) -> Tensor:
        """Returns the generator's loss, which gives the teacher no gradients."""
        logits = F.linear(self._pool(fake_maps), self.weight.detach(), self.bias.detach())
        return _STRENGTH * F.cross_entropy(logits, labels)

    def _pool(self, maps: Sequence[Tensor]) -> Tensor:
        """Takes the mean of the middle, where the subject usually is, and the peaks of the whole image."""
        columns = []
        for stage in range(len(_WIDTHS)):
            whole = maps[1 + stage * self._num_zooms]
            window = _build_window(whole.shape[2], whole.dtype, whole.device)
            columns += [
                torch.bmm(window.expand(len(whole), 1, -1), whole.flatten(2).mT)[:, 0],
                _PEAK_GAIN * F.adaptive_max_pool2d(whole, 1).flatten(1),
            ]
        return torch.cat(columns, 1)


@cache
@torch.inference_mode(False)
def _build_window(side: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Returns each pixel's weight in the mean of the middle. Slices would have a slow backward pass."""
    margin = side // 4
    middle = torch.ones(side - 2 * margin, side - 2 * margin, dtype=dtype, device=device)
    return F.pad(middle / middle.numel(), [margin] * 4).flatten()
