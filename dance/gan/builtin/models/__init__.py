"""The networks of a GAN: multilayer perceptrons, DCGAN, a residual SNGAN, the painter, and the user's own.

build, checks                  the networks of a RunConfig, and whether they fit the images
mlp, dcgan, sngan, growing     the architectures; `layers` has their building blocks
gaussians, painter             a mixture of Gaussians, and the network that paints its sketches
mixture, smoothed, normals     the generators of experts, of Gaussians and of private runs
custom, adapting, from_noise   the user's own networks, and one interface for all generators
weights, copies                stored weights, and copies of networks
losses                         losses and penalties
"""

from dance.errors import needed_by

with needed_by("dance.gan.models"):
    from dance.gan.builtin.models.custom import Models
    from dance.gan.builtin.models.layers import NetShape

__all__ = ["Models", "NetShape"]
