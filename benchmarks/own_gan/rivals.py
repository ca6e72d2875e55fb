"""Central training, a site alone, FL-GAN and MD-GAN, in one process. They send float32, which is counted."""

from __future__ import annotations

import random
from collections.abc import Iterator

import torch
from torch import Tensor

from benchmarks.own_gan.dcgan import BATCH, SITES, Gan, batches, images_of


def alone(seed: int, steps: int, site: int | None) -> Gan:
    gan = Gan(seed)
    for real in batches(site, steps):
        gan.step(real)
    return gan


def fl_gan(seed: int, steps: int, most_nbytes: float) -> tuple[Gan, int]:
    """Averages whole GANs at a server as often as ``most_nbytes`` a site allow; returns the bytes, too."""
    gans = [Gan(seed) for _ in range(SITES)]
    states = [[each for net in (gan.g, gan.d) for each in net.state_dict().values()] for gan in gans]
    round_nbytes = 2 * sum(each.nbytes for each in states[0])
    rounds = max(1, min(steps, round(most_nbytes / round_nbytes)))
    for number in range(rounds):
        for site, gan in enumerate(gans):
            for real in batches(site, steps * (number + 1) // rounds - steps * number // rounds):
                gan.step(real)
        for copies in zip(*states, strict=True):
            mean = torch.stack(copies).double().mean(0)
            for each in copies:
                each.copy_(mean)
    return gans[0], rounds * round_nbytes


def md_gan(seed: int, steps: int) -> Iterator[tuple[Gan, int]]:
    """Yields the server's GAN and the bytes of a site after each step of Hardy et al. 2019, with k = 2."""
    gans = [Gan(seed) for _ in range(SITES)]
    server, nbytes, epoch = gans[0], 0, len(images_of(0)) // BATCH
    for step, reals in enumerate(zip(*(batches(site, steps) for site in range(SITES)), strict=True), 1):
        fakes: list[Tensor] = [server.generate(BATCH), server.generate(BATCH)]
        for site, gan in enumerate(gans):
            gan.discriminator_step(reals[site], fakes[(site + 1) % 2])
        server.g_adam.zero_grad()
        losses = [gan.loss(fakes[site % 2], 1.0) for site, gan in enumerate(gans)]
        torch.autograd.backward(torch.stack(losses).mean())
        server.g_adam.step()
        nbytes += 3 * fakes[0].nbytes  # two batches, and the feedback for one
        if step % epoch == 0:  # the discriminators swap places
            pairs = random.Random(seed + step).sample([(gan.d, gan.d_adam) for gan in gans], SITES)
            for gan, (d, adam) in zip(gans, pairs, strict=True):
                gan.d, gan.d_adam = d, adam
            nbytes += 2 * sum(each.nbytes for each in server.d.parameters())
        yield server, nbytes
