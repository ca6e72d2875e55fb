"""AC-GAN in plain PyTorch and one process.

    python examples/plain_ac_gan.py

The tests compare `dance.gan.attach` and `dance.gan.run` with it.
"""

from copy import deepcopy

import torch
from torch import nn
from torch.nn.functional import softplus
from torch.nn.utils import parameters_to_vector, vector_to_parameters

STEP_SIZE = 0.5  # of gossip


class AcGan:
    """One generator, and a discriminator at each site. ``compress`` stands for the codec of the gossip."""

    def __init__(self, generator, discriminator, num_sites, make_optimizer, compress=lambda vector: vector):
        self.generator = generator
        self.discriminators = [deepcopy(discriminator) for _ in range(num_sites)]
        self.g_optimizer = make_optimizer(generator.parameters())
        self.d_optimizers = [make_optimizer(each.parameters()) for each in self.discriminators]
        self.compress = compress
        # What the neighbours of each site know of its weights.
        self.copies = [parameters_to_vector(each.parameters()).detach() for each in self.discriminators]

    def train_round(self, noises, reals):
        """Takes a batch of noise and one of real samples for each site."""
        # 1. The generator sends each site a batch.
        fakes = [self.generator(noise) for noise in noises]
        # 2. Local update: each site trains its discriminator on its own data.
        for site, discriminator in enumerate(self.discriminators):
            loss = softplus(-discriminator(reals[site])) + softplus(discriminator(fakes[site].detach()))
            self.d_optimizers[site].zero_grad()
            loss.mean().backward()
            self.d_optimizers[site].step()
        # 3. The discriminators aggregate. They lead, as in a Stackelberg game.
        self.gossip()
        # 4. The generator follows the mean of their feedback.
        losses = [softplus(-each(fake)).mean() for each, fake in zip(self.discriminators, fakes, strict=True)]
        self.g_optimizer.zero_grad()
        torch.stack(losses).mean().backward()
        self.g_optimizer.step()

    @torch.no_grad()
    def gossip(self):
        """Each site sends its neighbours on a ring what they do not know yet, and moves towards them."""
        weights = [parameters_to_vector(each.parameters()) for each in self.discriminators]
        for own, copy in zip(weights, self.copies, strict=True):
            copy += self.compress(own - copy)  # what the codec leaves out is sent later
        for site, discriminator in enumerate(self.discriminators):
            ring = {site, (site - 1) % len(weights), (site + 1) % len(weights)}
            mean = torch.stack([self.copies[peer] for peer in ring]).mean(0)
            mixed = weights[site] + STEP_SIZE * (mean - self.copies[site])
            vector_to_parameters(mixed, discriminator.parameters())


if __name__ == "__main__":
    torch.manual_seed(0)
    gan = AcGan(
        nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 2)),
        nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 1)),
        num_sites=4,
        make_optimizer=lambda parameters: torch.optim.Adam(parameters, 2e-3, (0.5, 0.99)),
        compress=lambda vector: vector.sign() * vector.abs().mean(),  # one bit per weight
    )
    for _ in range(600):
        gan.train_round(torch.randn(4, 64, 4), 2 + 0.5 * torch.randn(4, 64, 2))
    print(f"the samples have the mean {gan.generator(torch.randn(1000, 4)).mean():.1f}, and the data 2.0")
