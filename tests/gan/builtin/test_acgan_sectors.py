"""`--acgan.sectors`: each D-Node trains its own sector of the noise, and no discriminator travels."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from tiny_gan import BASE, SHAPE, parts

from dance.distributed.exchange import SimulatedExchange
from dance.gan.builtin.algorithms.acgan import ModelParallel
from dance.gan.builtin.config.settings import AcganConfig
from dance.gan.builtin.config.validation import validate

pytestmark = pytest.mark.usefixtures("one_thread")
SECTORS = replace(BASE, acgan=AcganConfig(sectors=True))


@pytest.mark.parametrize("sign", [1, -1])
def test_each_half_of_the_noise_learns_the_images_of_one_node(sign):
    config = replace(SECTORS, d_nodes=2, latent=1, g_learning_rate=0.01, d_learning_rate=0.01)
    images = [torch.full((20, *SHAPE), sign * brightness) for brightness in (-0.6, 0.6)]
    nodes = ModelParallel(config, SimulatedExchange(3), images)
    for round_index in range(200):
        nodes.round(round_index)
    dark, bright = nodes.generator.module(raw=True)(sign * torch.tensor([[-1.0], [1.0]]))
    assert dark.mean() < -0.3 < 0.3 < bright.mean()  # each is nearer to its node's images than to the blur


@pytest.mark.parametrize("changes", [{}, {"codec": "auto"}, {"g_nodes": 2}, {"mixture": 2}], ids=str)
def test_d_nodes_send_only_feedback(changes):
    config = replace(SECTORS, **changes)
    validate(config)
    nodes = ModelParallel(config, SimulatedExchange(config.num_nodes), parts(config))
    nodes.round(0)
    for node in nodes.discriminators:
        assert list(nodes.codecs(node)) == ["feedback"]


def test_the_loss_of_a_node_moves_no_sector():
    batches = []
    for lost in (frozenset(), frozenset({2})):
        exchange = SimulatedExchange(SECTORS.num_nodes)
        exchange.lost = lost
        nodes = ModelParallel(SECTORS, exchange, parts(SECTORS))
        batches.append(nodes.generators[0].generate(0, [1, 3]))
    torch.testing.assert_close(*batches, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"layout": "adaptive"}, "use --layout model-parallel"),
        ({"conditional": True}, "drop --conditional"),
        ({"topology": "ring"}, "drop --topology"),
        ({"model": "painter", "latent": 64}, "use --model dcgan"),
        ({"acgan": AcganConfig(sectors=True, period=5)}, "drop --acgan.period"),
        ({"acgan": AcganConfig(sectors=True, feedback_weights="f2u")}, "drop --acgan.feedback-weights"),
    ],
)
def test_settings_that_contradict_sectors_are_refused(changes, remedy):
    with pytest.raises(ValueError, match=f"sectors.*{remedy}"):
        validate(replace(SECTORS, **changes))
