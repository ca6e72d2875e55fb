"""`rice` carries the messages of a GAN if the script names it."""

import pytest
import torch
from processes import run_ranks
from torch import nn

from dance.gan import attach

pytestmark = pytest.mark.processes


def train(rank, codec, **options):
    torch.manual_seed(0)
    generator = nn.Linear(32, 64)
    discriminator = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
    initial = generator.weight.detach().clone()
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.05) for network in (generator, discriminator))
    gan = attach(generator, discriminator, g_sgd, d_sgd, method="ac-gan", codec=codec, every=2, **options)
    torch.manual_seed(rank)
    batches = list(torch.randn(8, 16, 64) + rank)
    for real, fake in gan.samples(batches, lambda real: torch.randn(len(real), 32)):
        d_sgd.zero_grad()
        (discriminator(fake.detach()) - discriminator(real)).mean().backward()
        d_sgd.step()
        g_sgd.zero_grad()
        (-discriminator(fake).mean()).backward()
        g_sgd.step()
    codecs = gan.stats()["codecs"]
    gan.close()
    return (generator.weight.detach() - initial if rank == 0 else None), codecs


def check_codecs(rank, pipeline):
    exact_change, _ = train(rank, "none", pipeline=pipeline)
    for text, gossip_text, max_error in (
        ("rice:error=0.003", "rice:error=0.003", 0.05),
        ("rice:error=0.1", "rice:error=0.1", 0.2),
        ("rice:bits=2.5", "eden:bits=1", 0.6),  # which gossip tolerates
    ):
        change, codecs = train(rank, text, pipeline=pipeline)
        assert codecs["discriminator"] == gossip_text
        if rank == 0:
            assert 0 < (change - exact_change).norm() < max_error * exact_change.norm()
        else:
            assert codecs["feedback"] == text
    with pytest.raises(ValueError, match="take rice with an error below 1"):
        train(rank, {"discriminator": "rice:bits=2"}, pipeline=pipeline)


@pytest.mark.parametrize("pipeline", [None, 1])
def test_the_generator_learns_as_without_compression(pipeline):
    run_ranks(check_codecs, 3, pipeline)
