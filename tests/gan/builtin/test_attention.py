"""Self-attention against explicit loops, its place in the networks, and a run with it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch import nn

from dance.gan import RunConfig, load_generator, run
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.builtin.models.layers import Attention

pytestmark = [pytest.mark.slow]

Floats = NDArray[np.float64]


def in_loops(x: Floats, layers: dict[str, Floats], gamma: float) -> Floats:
    """Attention over one image's map (c, h, w); layers are matrices."""
    _, height, width = x.shape

    def at(name: str, place: Floats) -> Floats:
        return np.array([sum(row * place) for row in layers[name]])

    windows = []
    for top in range(0, height - 1, 2):
        for left in range(0, width - 1, 2):
            places = [x[:, top + i, left + j] for i in (0, 1) for j in (0, 1)]
            windows.append([np.max([at(name, p) for p in places], 0) for name in ("key", "value")])
    made = x.copy()
    for i in range(height):
        for j in range(width):
            odds = [np.exp(at("query", x[:, i, j]) @ key) for key, _ in windows]
            taken = sum(odd / sum(odds) * value for odd, (_, value) in zip(odds, windows, strict=True))
            made[:, i, j] += gamma * at("last", np.asarray(taken))
    return made


@pytest.mark.parametrize(("channels", "height", "width"), [(16, 4, 6), (3, 5, 7)])
@pytest.mark.released
def test_attention_is_that_of_loops(channels: int, height: int, width: int) -> None:
    torch.manual_seed(1)
    block = Attention(channels).double()
    x = torch.randn(2, channels, height, width, dtype=torch.float64)
    assert torch.equal(block(x), x)
    nn.init.constant_(block.gamma, 0.7)
    layers = {
        name.removesuffix(".weight"): weight.detach().numpy()[:, :, 0, 0]
        for name, weight in block.named_parameters()
        if name != "gamma"
    }
    expected = np.stack([in_loops(each, layers, 0.7) for each in x.numpy()])
    np.testing.assert_allclose(block(x).detach().numpy(), expected, rtol=1e-10, atol=1e-12)


# The sides of the image, and of the map that the block sees.
@pytest.mark.parametrize(("side", "seen"), [(8, 4), (28, 14), (64, 32), (128, 32)])
@pytest.mark.parametrize("model", ["dcgan", "sngan"])
def test_both_networks_attend_at_half_the_size(model: str, side: int, seen: int) -> None:
    config = RunConfig(model=model, channels=4, latent=3, attention=True)
    given = {build_generator: torch.zeros(1, 3), build_discriminator: torch.zeros(1, 1, side, side)}
    sides = []
    for make, each in given.items():
        net = make(config, (1, side, side))
        (block,) = (module for module in net.modules() if isinstance(module, Attention))
        block.register_forward_hook(lambda _, maps, made: sides.append(tuple(maps[0].shape[2:])))
        net(each)
    assert sides == [(seen, seen)] * 2


def test_networks_without_maps_are_refused() -> None:
    validate(RunConfig(model="mlp", discriminator="dcgan", attention=True))
    with pytest.raises(ValueError, match=r"--attention: .*--model dcgan or sngan"):
        validate(RunConfig(attention=True))


def test_a_run_learns_to_attend_and_its_generator_opens(tmp_path: Path) -> None:
    config = RunConfig(
        model="dcgan", attention=True, channels=8, d_norm="spectral", layout="model-parallel", simulate=True
    )
    config = replace(config, d_nodes=2, rounds=6, evaluate_images=64, out=str(tmp_path), ema=0.0)
    run(config)
    made = load_generator(tmp_path)
    (gamma,) = (value for name, value in made.state_dict().items() if name.endswith("gamma"))
    assert gamma.abs() > 0
    noise = torch.randn(3, made.noise_size)
    program = torch.export.load(tmp_path / "generator.pt2").module()
    torch.testing.assert_close(program(noise), made(noise))
