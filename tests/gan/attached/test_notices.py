"""What a run of `gan.attach` tells its sites once."""

import logging
from logging.handlers import BufferingHandler

import pytest
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn

from dance.gan import attach

pytestmark = pytest.mark.processes
PIPELINE = {"method": "ac-gan", "pipeline": 1}
INPUTS = {
    "noise": lambda _: torch.randn(2, 64, 1, 1),
    "sectors": lambda gan: gan.randn(2, 64),
}


class Generator(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs.flatten(1).float())


def train(rank, inputs, options, norm=nn.Identity):
    log = BufferingHandler(1000)
    logging.getLogger("dance.gan").addHandler(log)
    generator = Generator(64, 4)
    discriminator = nn.Sequential(nn.Linear(4, 4), norm(4), nn.ReLU(), nn.Linear(4, 1))
    g_optimizer, d_optimizer = (torch.optim.SGD(net.parameters(), 0.01) for net in (generator, discriminator))
    gan = attach(generator, discriminator, g_optimizer, d_optimizer, main_has_data=True, **options)
    for _ in range(2):
        for _, fake in gan.samples(range(4), lambda _: INPUTS[inputs](gan)):
            descend(d_optimizer, discriminator(fake.detach()).mean())
            descend(g_optimizer, discriminator(fake).mean())
    gan.close()
    return "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.parametrize(
    ("inputs", "every", "count"), [("sectors", None, 1), ("sectors", 160, 0), ("noise", None, 0)]
)
def test_rare_gossip_names_the_setting_for_sites_that_are_alike(inputs, every, count):
    logs = run_ranks(train, 2, inputs, {**PIPELINE, "every": every}, nn.BatchNorm1d)
    assert [log.count("pass every=20") for log in logs] == [count, 0]
