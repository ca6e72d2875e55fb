"""With ``topology="hub"`` rank 0 averages the discriminators."""

from __future__ import annotations

import pytest
import torch
from processes import run_ranks
from torch import nn

from dance.gan import attach

STEPS = 12
MOVES = torch.randn(4, 300, generator=torch.Generator().manual_seed(0))  # of each rank's weights, per step


def make_gan(**options):
    generator, discriminator = nn.Linear(4, 2), nn.Linear(300, 1, bias=False)
    nn.init.zeros_(discriminator.weight)
    optimizers = [torch.optim.SGD(network.parameters(), 1.0) for network in (generator, discriminator)]
    return attach(generator, discriminator, *optimizers, topology="hub", **options), discriminator, optimizers


def record_weights(rank, every):
    gan, discriminator, optimizers = make_gan(pipeline=0, every=every, codec="none")
    seen = []
    for _, fake in gan.samples(range(STEPS) if rank else None, inputs=lambda _: torch.randn(2, 4)):
        seen.append(discriminator.weight.detach().flatten().clone())
        discriminator.weight.grad = -MOVES[rank : rank + 1]
        fake.mean().backward()
        for optimizer in optimizers:
            optimizer.step()
    peers = [peer for peer, link in gan.stats()["links"].items() if "discriminator" in link["codecs"]]
    gan.close()
    return seen, peers


@pytest.mark.processes
@pytest.mark.parametrize("every", [1, 3])
def test_sites_take_their_mean_and_send_their_weights_only_to_rank_0(every):
    _, *sites = run_ranks(record_weights, 4, every)
    for rank, (seen, peers) in enumerate(sites, 1):
        assert peers == [0]
        for step in range(2, STEPS):  # the first step is not followed by a mean
            own_steps = step % every
            expected = (step - own_steps) * MOVES[1:].mean(0) + own_steps * MOVES[rank]
            torch.testing.assert_close(seen[step], expected)


def count_bytes(rank, codec):
    gan, discriminator, optimizers = make_gan(pipeline=0, codec={"discriminator": codec})
    for _, fake in gan.samples(range(STEPS) if rank else None, inputs=lambda _: torch.ones(2, 4)):
        discriminator.weight.grad = -MOVES[rank : rank + 1]
        fake.mean().backward()
        for optimizer in optimizers:
            optimizer.step()
    stats = gan.stats()
    gan.close()
    return stats["bytes_sent"], stats["raw_bytes"]


@pytest.mark.processes
def test_the_raw_bytes_of_a_compressed_mean_are_those_of_an_exact_one():
    exact, compressed = (run_ranks(count_bytes, 3, codec) for codec in ("none", "int4"))
    for (exact_nbytes, _), (nbytes, raw_nbytes) in zip(exact, compressed, strict=True):
        assert nbytes < 0.7 * exact_nbytes
        # Headers of some 40 bytes and reports on the link vary, beside 1,200 bytes of weights.
        assert raw_nbytes == pytest.approx(exact_nbytes, rel=0.15)


@pytest.mark.parametrize("options", [{"method": "ac-gan"}, {"extra_steps": 2}, {"method": "gossip-gan"}])
def test_methods_that_cannot_average_so_are_refused(options):
    with pytest.raises(ValueError, match=r'topology="hub" needs AC-GAN with a pipeline.*"ring"'):
        make_gan(**options)
