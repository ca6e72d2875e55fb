"""The networks of a GAN: multilayer perceptrons, DCGAN, a residual SNGAN, the painter, and the user's own."""

from dance.errors import needed_by

with needed_by("dance.gan.models"):
    from dance.gan.builtin.models.custom import Models
    from dance.gan.builtin.models.flat import FlatModule
    from dance.gan.builtin.models.layers import NetShape, SpectralConv2d, SpectralLinear

__all__ = ["FlatModule", "Models", "NetShape", "SpectralConv2d", "SpectralLinear"]
