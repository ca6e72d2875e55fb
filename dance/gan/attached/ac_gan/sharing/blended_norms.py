"""Lets the BatchNorm before the head of a site's discriminator see where a batch lies.

BatchNorm subtracts the mean of a batch. At a site that mean is what sets its data apart, so its discriminator
cannot tell the generator where the sector belongs. So in the layers before a head
(`dance.batch_norm.heads`) the running statistics, which cover real and generated batches, stand in for the
rows of the other sites.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor, nn

from dance.base.patching import PatchSet
from dance.batch_norm.blended import normalize_blended
from dance.gan.attached.base.forward_stub import ForwardStub
from dance.gan.attached.base.model_set import ModelSet, list_head_norms
from dance.gan.attached.base.rules import Options, resolve_method
from dance.gan.noise.sectors import Sectors

# The share of the batch in the statistics is 1 / sqrt(sites), within these bounds. With 0.1 training fails.
_MIN_SHARE = 0.25
_MAX_SHARE = 0.5


class BlendedNorms:
    """Replaces the ``forward`` of those layers during an epoch. Without sectors they compute as usual."""

    def __init__(self, discriminators: ModelSet, options: Options, sectors: Sectors) -> None:
        self._options = options
        self._sectors = sectors
        may_blend = options.fullest_method.blending and not options.has_replicas
        layers = list_head_norms(discriminators) if may_blend else []
        self._stubs = {layer: ForwardStub(layer, partial(self._forward, layer)) for layer in layers}
        self._overrides = PatchSet()

    def start_batch(self, step: int) -> None:
        """The first batch has yet to show whether the noise has sectors."""
        self.remove()
        if step == 0 or self._sectors.is_used:
            for layer, stub in self._stubs.items():
                self._overrides.set(layer, "forward", stub)

    def remove(self) -> None:
        self._overrides.undo()

    def _forward(self, layer: nn.BatchNorm1d, input: Tensor) -> Tensor:  # the name of torch's argument
        if layer.training and resolve_method(self._options, self._sectors).blending:
            share = len(self._sectors.weights) ** -0.5
            return normalize_blended(layer, input, min(max(share, _MIN_SHARE), _MAX_SHARE))
        return nn.BatchNorm1d.forward(layer, input)
