"""One ordinary generator from the generators of all nodes, which learns to draw what they draw.

An expert's image is a function of its noise, so that there is one right answer for every noise and expert. No
kind of images is lost, as it may be where a discriminator judges.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import torch

from dance.codecs.packet import derive_seed
from dance.gan.algorithms.experts.mixture import Mixture
from dance.gan.config import RunConfig
from dance.gan.config.device import node_device
from dance.gan.models import FlatModule
from dance.gan.models.build import g_learning_rate, seeded_generator
from dance.gan.models.written import written_generator
from dance.gan.nodes.optimizers import Rates, decayed, make_optimizer

BATCH = 128
# Times the rate of a GAN, whose generator follows a discriminator that moves.
_FASTER = 3


def new_student(config: RunConfig, image_shape: Sequence[int], num_experts: int) -> FlatModule:
    """Returns a generator that nothing has trained; as labels it is given the experts' numbers.

    Its first layer has weights for each expert, and all others are shared. Networks of one's own are told the
    number as a class.
    """
    if ":" in (config.generator or config.model):
        config = dataclasses.replace(config, conditional=True, num_classes=num_experts)
    else:
        config = dataclasses.replace(config, mixture=num_experts)
    seed = derive_seed(config.seed, 0, 0, "w", "init")
    return seeded_generator(seed, config, image_shape, node_device(config))


def taught(mixture: Mixture, config: RunConfig, image_shape: Sequence[int]) -> FlatModule:
    """Returns the generator after `config.experts.distil` rounds; the same for the same mixture and seed."""
    net, rounds = new_student(config, image_shape, len(mixture.experts)), config.experts.distil
    rates = Rates(learning_rate=_FASTER * g_learning_rate(config), beta1=0.9, beta2=0.99)
    optimizer = make_optimizer("adam", net.sizes, rates, net.theta.device)
    written = written_generator(net)
    for round_index in range(rounds):
        seed = derive_seed(config.seed, round_index, 0, "noise", "student")
        noise = torch.randn(BATCH, mixture.noise_size, generator=torch.Generator().manual_seed(seed))
        noise = noise.to(net.theta.device)
        with torch.no_grad():
            wanted = mixture(noise)
        given = noise[:, : mixture.latent], mixture.choice(noise[:, mixture.latent])
        # The gradient of the distance |x - y|: the squared one forgives small errors, and images blur.
        if written is not None:
            written.backward((written(*given) - wanted).sign_() / BATCH)
        else:
            images = net.module(*given)
            net.backward(images, (images.detach() - wanted).sign_() / BATCH)
        optimizer.step(net.theta, net.gradient, decayed(round_index, rounds))
    return net
