"""The networks of a GAN: multilayer perceptrons, DCGAN, a residual SNGAN, the painter, and the user's own."""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.gan.models.custom import Models
    from dance.gan.models.flat import FlatModule
    from dance.gan.models.layers import NetShape, SpectralConv2d, SpectralLinear

__all__ = ["FlatModule", "Models", "NetShape", "SpectralConv2d", "SpectralLinear"]
