"""`--acgan.sectors`: each D-Node trains its own sector of the noise, and no discriminator travels."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from tiny_gan import BASE, SHAPE, name_nodes

from dance.gan import load_generator
from dance.gan.builtin.config.settings import AcganConfig
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.run import train

pytestmark = pytest.mark.usefixtures("one_thread")
SECTORS = replace(
    BASE, acgan=AcganConfig(sectors=True), simulate=True, evaluate_images=16, image_range=(-1, 1)
)


@pytest.mark.slow
@pytest.mark.parametrize("simulate", [True, pytest.param(False, marks=pytest.mark.processes)])
def test_each_half_of_the_noise_learns_the_images_of_one_node(simulate, tmp_path):
    config = replace(SECTORS, d_nodes=2, latent=1, g_learning_rate=0.01, d_learning_rate=0.01, ema=0.0)
    config = replace(config, partition="folders", rounds=200, simulate=simulate, out=str(tmp_path))
    images = [torch.full((20, *SHAPE), brightness) for brightness in (-0.6, 0.6)]
    summary = train(config, data=name_nodes(images)).summary
    dark, bright = load_generator(tmp_path)(torch.tensor([[-1.0], [1.0]])).mean((1, 2, 3)).sort().values
    assert dark < -0.3 < 0.3 < bright  # each is nearer to its node's images than to the blur
    assert not summary["bytes_sent_by_kind"].get("gossip")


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
