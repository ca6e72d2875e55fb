"""The core's layers against torch's, which compute in float64. test_critic.py has the whole heads."""

import os
import subprocess
import sys

import pytest
import torch
import torch.nn.functional as F  # noqa: N812
from grains import small_grains
from processes import HANGS_S

from dance.codecs import _native
from dance.gan.styled import Critic, Discriminator, Generator, core_layers
from dance.gan.styled.generator import FusedGenerator

EPSILON = torch.finfo(torch.float32).eps
# Inputs, outputs, kernel, stride, padding and side. The first three take Winograd's way.
GEOMETRIES = [
    (16, 16, 3, 1, 1, 8),
    (32, 80, 3, 1, 1, 12),
    (112, 16, 3, 1, 1, 16),
    (16, 16, 3, 1, 1, 10),
    (3, 64, 7, 2, 3, 16),
    (27, 33, 2, 1, 0, 9),
    (32, 70, 3, 2, 0, 20),
    (5, 1, 1, 2, 0, 6),
    (48, 128, 4, 1, 0, 4),
    (1, 7, 3, 1, 2, 1),
]


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def make_layer(inputs, outputs, kernel, stride, padding):
    weight = torch.randn(outputs, inputs, kernel, kernel) / (kernel * inputs**0.5)
    return core_layers.Layer(weight, torch.randn(outputs), stride, padding)


def assert_near(actual, expected):
    """Rounding adds up like the root of up to 1,000 terms, and Winograd's factors multiply it by up to 30.

    A missing term would give 0.03.
    """
    assert actual.shape == expected.shape
    assert (actual - expected).abs().max() <= 1000 * EPSILON * expected.abs().max()


@pytest.mark.parametrize("geometry", GEOMETRIES, ids=str)
@pytest.mark.parametrize("count", [1, 7])
def test_oracle_of_a_filter_in_both_directions(geometry, count):
    *shape, side = geometry
    layer = make_layer(*shape)
    maps, maps_addend, gate = torch.randn(3, count, shape[0], side, side).unbind()
    exact_maps = maps.double().requires_grad_()
    output = F.conv2d(exact_maps, layer.weight.double(), layer.bias.double(), layer.stride, layer.padding)
    grad, addend = torch.randn(2, *output.shape).unbind()
    [maps_grad] = torch.autograd.grad(output, exact_maps, grad.double())

    forward = core_layers.Filter(layer, side, is_backward=False)
    assert_near(forward.apply(maps, None, None, 1), output)
    assert_near(forward.apply(maps, addend, None, 0.2), F.leaky_relu(output + addend, 0.2))
    backward = core_layers.Filter(layer, side, is_backward=True)
    assert_near(backward.apply(grad, None, None, 1), maps_grad)
    assert_near(backward.apply(grad, maps_addend, gate, 0), (maps_grad + maps_addend) * (gate > 0))


@pytest.mark.parametrize(("inputs", "side", "count"), [(1, 5, 2), (27, 21, 6)])
def test_oracle_of_a_head(inputs, side, count):
    layers = [make_layer(inputs, 19, 2, 1, 1), make_layer(19, 48, 3, 2, 0)]
    maps, last = torch.randn(count, inputs, side, side), torch.randn(count, 48) / 4
    tensors = [maps, last, *(layer.weight for layer in layers), *(layer.bias for layer in layers)]
    hidden, exact_last, *parameters = exact = [tensor.double().requires_grad_() for tensor in tensors]
    for layer, weight, bias in zip(layers, parameters[:2], parameters[2:], strict=True):
        hidden = F.leaky_relu(F.conv2d(hidden, weight, bias, layer.stride, layer.padding), 0.2)
    logits = torch.einsum("nchw,nc->nhw", hidden, exact_last)
    real_logits, fake_logits = logits.chunk(2)
    loss = (F.relu(1 - real_logits) + F.relu(1 + fake_logits)).mean()

    grads = core_layers.find_head_grads(layers, maps, last, 0.2)
    assert_near(torch.tensor(grads.loss), loss)
    expected_grads = torch.autograd.grad(loss, exact[1:], retain_graph=True)
    actual_grads = [grads.last_grad, *grads.weight_grads, *grads.bias_grads]
    for grad, expected in zip(actual_grads, expected_grads, strict=True):
        assert_near(grad, expected)
    generator_loss, maps_grad = core_layers.find_maps_grad(layers, maps, last, 0.2)
    assert generator_loss == pytest.approx(-logits.mean().item(), abs=1000 * EPSILON)
    assert_near(maps_grad, *torch.autograd.grad(-logits.mean(), exact[0]))


@pytest.mark.parametrize(("width", "side", "gain"), [(24, 32, 1), (8, 3, 1), (64, 5, 100)])
def test_oracle_of_a_norm(width, side, gain):
    tensors = [5 + torch.randn(3, width, side, side), gain * torch.randn(3, width), torch.randn(3, width)]
    tensors = [tensor.requires_grad_() for tensor in tensors]
    maps, gains, offsets = exact = [tensor.detach().double().requires_grad_() for tensor in tensors]
    expected = F.silu(F.group_norm(maps, 8) * gains[:, :, None, None] + offsets[:, :, None, None])
    output = core_layers.normalize(*tensors, torch.nn.GroupNorm(8, width))
    assert_near(output, expected)
    grad = torch.randn(output.shape)
    grads = torch.autograd.grad(output, tensors, grad), torch.autograd.grad(expected, exact, grad.double())
    for pair in zip(*grads, strict=True):
        assert_near(*pair)


@pytest.mark.parametrize(("channels", "size"), [(3, 64), (1, 33)])
def test_the_fused_generator_is_the_plain_one(channels, size):
    plain, fused = Generator(channels, size, 2, 3).double(), FusedGenerator(channels, size, 2, 3)
    with torch.no_grad():
        for parameter in fused.parameters():
            parameter += 0.05 * torch.randn_like(parameter)
    plain.load_state_dict(fused.state_dict())
    noise, sites, labels = torch.randn(2, 64), torch.tensor([0, 1]), torch.tensor([2, 0])
    images, expected = fused(noise, sites, labels), plain(noise.double(), sites, labels)
    assert_near(images, expected)
    images.square().sum().backward()
    expected.square().sum().backward()
    for parameter, twin in zip(fused.parameters(), plain.parameters(), strict=True):
        assert_near(parameter.grad, twin.grad)


@pytest.mark.parametrize("flaw", [torch.nan, torch.inf])
def test_a_flaw_reaches_the_result_so_that_the_site_notices_it(flaw):
    maps = torch.randn(2, 16, 8, 8)
    maps[1, 3, 4, 4] = flaw
    layer = make_layer(16, 16, 3, 1, 1)
    results = [
        core_layers.Filter(layer, 8, is_backward=False).apply(maps, None, None, 0),
        core_layers.normalize(maps, *torch.ones(2, 2, 16), torch.nn.GroupNorm(8, 16)),
    ]
    for result in results:
        assert result.isfinite().flatten(1).all(1).tolist() == [True, False]
    assert not core_layers.find_head_grads([layer], maps, torch.ones(2, 16), 0.2).last_grad.isfinite().all()


def test_threads_do_not_change_the_bits():
    layers = [make_layer(16, 16, 3, 1, 1), make_layer(16, 32, 3, 2, 1)]
    maps, last = torch.randn(6, 16, 12, 12), torch.randn(6, 32)

    def run():
        normalized = core_layers.normalize(maps, last[:, :16], last[:, 16:], torch.nn.GroupNorm(8, 16))
        grads = core_layers.find_head_grads(layers, maps, last, 0.2)
        return normalized, grads, core_layers.find_maps_grad(layers, maps, last, 0.2)

    with _native.num_threads(1):
        expected = run()
    with _native.num_threads(5), small_grains() as count_parts:
        torch.testing.assert_close(run(), expected, rtol=0, atol=0)
        assert count_parts() > 0


@pytest.mark.parametrize(("channels", "num_sites"), [(1, 2), (3, 3)])
def test_a_wrong_shape_does_not_reach_the_core(networks, channels, num_sites):
    discriminator = Discriminator(3, 32, 2)
    critic = Critic(discriminator, torch.optim.Adam(discriminator.parameters()))
    with pytest.raises(ValueError, match="images of its channels, and a site for each"):
        critic.step(*torch.rand(2, 2, channels, 32, 32), torch.zeros(num_sites, dtype=torch.long))


@pytest.mark.processes
@pytest.mark.parametrize("target", _native.info()["cpu_targets"][:-1])
def test_the_narrower_cpu_targets(target, tmp_path):
    if target == "avx2" and torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"):
        target = "baseline"
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", __file__, "-k", "oracle"]
    # In the root of the source tree, `python -m` would hide an installed or sanitized build.
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"DANCE_CPU": target}, timeout=HANGS_S, check=True)
