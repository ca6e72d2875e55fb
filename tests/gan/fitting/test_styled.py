"""The networks of `dance fit`, their optimizer, and the generator of a run."""

import pytest
import tiny_resnet
import torch

from dance.gan.common.muon import compute_update
from dance.gan.common.pretrained import normalize_for_imagenet, resnet18
from dance.gan.styled import Discriminator, Features, Generator, Muon
from dance.gan.styled.features import _cut_views
from dance.gan.styled.runs import RunInfo, SiteInfo, wrap_generator


@pytest.fixture(scope="module")
def resnet(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DANCE_PRETRAINED", str(folder := tmp_path_factory.mktemp("networks")))
        yield tiny_resnet.write(folder, width=64)


def test_the_early_maps_are_those_of_plain_layers(resnet):
    images = torch.rand(2, 3, 64, 48, generator=torch.Generator().manual_seed(0))
    first, second, *_ = resnet(normalize_for_imagenet(images))
    expected = [first, second, resnet.layer3[0](second)]
    torch.testing.assert_close(resnet18().extract_early_maps(images), expected, atol=1e-4, rtol=1e-4)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("channels", "size", "way"),
    [
        (1, 32, ""),
        (3, 33, ""),
        (3, 65, ""),
        (1, 200, ""),
        (3, 256, ""),
        (3, 64, "bfloat16"),
        (3, 32, "compile"),
    ],
)
def test_each_loss_trains_all_of_its_own_network_and_no_other(resnet, channels, size, way):
    g, d, features = Generator(channels, size, 2, 3), Discriminator(channels, size, 2, 3), Features()
    conditions = torch.tensor([0, 1]), torch.tensor([2, 0])
    with torch.autocast("cpu", enabled=way == "bfloat16"):
        draw = torch.compile(g, backend="eager", fullgraph=True) if way == "compile" else g
        fake = draw(torch.randn(2, 64), *conditions)
        maps = features(fake)
        losses = {g: d.compute_generator_loss(maps, *conditions)}
        losses[d] = d.compute_loss(features(torch.rand(fake.shape)), maps, *conditions)
    assert fake.shape == (2, channels, size, size)
    for network, loss in losses.items():
        loss.backward()
        trained = {each for each in (*g.parameters(), *d.parameters()) if each.grad is not None}
        assert trained == set(network.parameters())
        assert all(each.grad.isfinite().all() for each in trained)
        network.zero_grad()


@pytest.mark.parametrize("width", [64, 66, 80])
def test_a_view_is_a_square_of_the_reflected_image(width):
    images = torch.rand(8, 3, 64, width, generator=torch.Generator().manual_seed(0))
    padded = torch.nn.functional.pad(images, [4] * 4, "reflect")
    for image, view in zip(padded, _cut_views(images), strict=True):
        assert any(torch.equal(view, image[:, y : y + 64, x : x + 64]) for y in range(9) for x in range(9))


def test_muon_steps_convolutions_along_their_singular_vectors_and_the_rest_as_adam():
    torch.manual_seed(0)
    weight, bias, twin = (torch.zeros(shape, requires_grad=True) for shape in ((24, 8, 3, 3), (5,), (5,)))
    muon, adam = Muon([weight, bias], 0.1), torch.optim.Adam([twin], 0.1, (0.0, 0.99))
    weight.grad = torch.randn_like(weight)
    left, _, right = torch.linalg.svd(weight.grad.flatten(1), full_matrices=False)
    for _ in range(3):
        bias.grad = twin.grad = torch.randn(5)
        muon.step()
        adam.step()
        weight.grad = None
    torch.testing.assert_close(bias, twin)
    # The iteration keeps singular values between 0.68 and 1.21.
    assert torch.linalg.matrix_norm(weight.flatten(1) + left @ right, 2) < 0.33


def test_muon_steps_weights_of_one_shape_as_it_would_each_alone():
    torch.manual_seed(0)
    shapes = [(24, 8, 3, 3)] * 2 + [(32, 24, 1, 1)] + [(24, 400, 3, 3)] * 4  # the last four fill two batches
    weights = [torch.zeros(shape, requires_grad=True) for shape in shapes]
    twins = [weight.detach().clone() for weight in weights]
    momenta = [torch.zeros_like(weight) for weight in weights]
    muon = Muon(weights, 0.1)
    for _ in range(2):
        for scale, (weight, twin, momentum) in enumerate(zip(weights, twins, momenta, strict=True)):
            weight.grad = 100**scale * torch.randn_like(weight)
            twin.sub_(compute_update(weight.grad, momentum))
        muon.step()
    torch.testing.assert_close(weights, twins)


def test_a_class_is_drawn_only_in_the_styles_of_the_sites_that_have_it():
    sites = [
        SiteInfo(name=name, channels=1, class_names=list(classes), value_range=None, holds_out=True)
        for name, classes in (("dark", "ab"), ("light", "bc"))
    ]
    info = RunInfo(number=0, image_size=32, pad=False, sites=sites, folders=[])
    net = info.build_generator()
    net.tints.data.view(2).copy_(torch.tensor([-9, 9]))
    means = [float(wrap_generator(net, info, 0).sample(100, classes=[label]).mean()) for label in range(3)]
    assert means == [-1, pytest.approx(0, abs=0.3), 1]  # three standard errors
    light = wrap_generator(net, info, 0, "light")
    assert light.sample(9).min() == light(torch.randn(9, light.noise_size)).min() == 1
    with pytest.raises(ValueError, match="'a' was not learned; take a site"):
        light.sample(1, classes=[0])
