"""Growing networks: each size against a network made for it, what lies between two sizes, and runs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.nn.functional import avg_pool2d

from dance.gan import RunConfig, load_generator, run
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.growing import grow, size_at_round

pytestmark = [pytest.mark.slow]

CONFIG = RunConfig(model="sngan", grow_rounds=8, channels=4, latent=5)
SHAPE = (3, 32, 40)  # of sizes 4 x 5, 8 x 10, 16 x 20 and 32 x 40


def larger(images: Tensor, times: int) -> Tensor:
    return images.repeat_interleave(times, 2).repeat_interleave(times, 3)


def smaller_net(make: Any, net: Any, size: int) -> Any:
    """A network for images of a size from 1, with the parameters that `net` has for it."""
    small = make(CONFIG, (3, 4 * 2**size, 5 * 2**size))
    given = net.state_dict()
    small.load_state_dict({name: given[name] for name in small.state_dict()})
    return small


@pytest.mark.parametrize("size", [1, 2, 3])
def test_each_size_is_the_network_of_such_images(size: int) -> None:
    check_models(CONFIG, SHAPE)
    g: Any = build_generator(CONFIG, SHAPE)
    d: Any = build_discriminator(CONFIG, SHAPE)
    g.grown = d.grown = float(size)
    noise, images, times = torch.randn(3, 5), torch.rand(3, *SHAPE), 2 ** (3 - size)
    torch.testing.assert_close(g(noise), larger(smaller_net(build_generator, g, size)(noise), times))
    small = smaller_net(build_discriminator, d, size)
    torch.testing.assert_close(d(images), small(avg_pool2d(images, times)))
    torch.testing.assert_close(d(larger(avg_pool2d(images, times), times)), d(images))


@pytest.mark.parametrize("size", [0, 1, 2])
def test_between_two_sizes_the_old_network_fades_into_the_new_one(size: int) -> None:
    g: Any = build_generator(CONFIG, SHAPE)
    noise = torch.randn(3, 5)

    def at(place: float) -> Tensor:
        g.grown = place
        images: Tensor = g(noise)
        return images

    old, new = at(size), at(size + 1)
    assert not torch.allclose(old, new, atol=1e-3)
    torch.testing.assert_close(at(size + 0.25), 0.75 * old + 0.25 * new)
    torch.testing.assert_close(at(size + 1 - 2**-20), new, rtol=0, atol=1e-5)


def test_a_discriminator_fades_from_its_old_first_layer_to_the_new_ones() -> None:
    d: Any = build_discriminator(replace(CONFIG, d_norm="none"), SHAPE)
    images = torch.rand(3, *SHAPE)
    d.grown = 2.0
    old = d(images)
    d.grown = 3.0
    new = d(images)
    for place, logits in ((2 + 2**-20, old), (3 - 2**-20, new)):
        d.grown = place
        torch.testing.assert_close(d(images), logits, rtol=1e-4, atol=1e-4)


def test_half_of_the_time_a_size_is_kept_then_the_next_one_fades_in() -> None:
    """Two doublings in 8 rounds: four rounds each, of which two keep the size."""
    assert [size_at_round(2, 8, r) for r in range(10)] == [0, 0, 0, 0.5, 1, 1, 1, 1.5, 2, 2]
    net = build_generator(CONFIG, (1, 16, 16))
    grow(net, 8, 7)
    assert net.grown == 1.5


def tensors(folder: Path) -> dict[str, Tensor]:
    return {
        f"{file.stem} {name}": tensor
        for file in sorted(folder.glob("checkpoints/round-00000008/finished.safetensors"))
        for name, tensor in load_file(file).items()
    }


@pytest.mark.exhaustive
def test_a_run_grows_saves_its_size_and_goes_on_from_there(tmp_path: Path) -> None:
    config = replace(CONFIG, grow_rounds=6, layout="model-parallel", simulate=True, d_nodes=2, rounds=8)
    config = replace(config, evaluate_images=64, checkpoint_every=2, out=str(tmp_path / "whole"))
    run(config)
    late = load_generator(tmp_path / "whole").sample(2)
    assert not torch.allclose(late, larger(avg_pool2d(late, 2), 2))
    program = torch.export.load(tmp_path / "whole/generator.pt2").module()
    noise = torch.randn(2, 5)
    torch.testing.assert_close(program(noise), load_generator(tmp_path / "whole")(noise))
    run(replace(config, rounds=3, out=str(tmp_path / "parts")))
    early = load_generator(tmp_path / "parts").sample(2)
    assert torch.equal(early, larger(avg_pool2d(early, 2), 2))
    run(RunConfig(resume=str(tmp_path / "parts"), rounds=8))
    whole, parts = tensors(tmp_path / "whole"), tensors(tmp_path / "parts")
    assert whole.keys() == parts.keys()
    assert all(torch.equal(whole[name], parts[name]) for name in whole)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"model": "dcgan"}, "--model sngan, or drop --grow-rounds"),
        ({"discriminator": "nets:judge"}, "--model sngan"),
        ({"attention": True}, "drop --attention or --grow-rounds"),
        ({"algorithm": "experts"}, "use --algorithm standalone"),
    ],
)
def test_what_does_not_grow_is_refused(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=f"--grow-rounds: .*{words}"):
        validate(replace(CONFIG, simulate=True, **changes))
