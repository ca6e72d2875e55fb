"""`ImageBudget`: the choice of a policy that leaves a GAN's images to their own codec."""

from __future__ import annotations

from dataclasses import dataclass

from dance.codecs.base import Codec, Layout


@dataclass(frozen=True, kw_only=True)
class ImageBudget(Codec):
    """Matched images take about ``bits`` per value, and other images at most the bytes of ``packets``.

    Tensors that are no images travel in those packets. Only `dance.gan.attach` accepts it.
    """

    name = "images"
    packets: Codec
    bits: float

    def layout(self, numel: int, dtype: int = 0) -> Layout:
        return self.packets.layout(numel, dtype)
