"""`Critic` against the two losses of `Discriminator`, which use torch's own layers and autograd."""

import copy

import pytest
import tiny_resnet
import torch
from torch.nn.utils import parameters_to_vector

from dance.gan.styled import Critic, Discriminator, Features, Teacher, core_layers
from dance.gan.styled.features import _cut_views

CONDITIONS = torch.tensor([0, 1, 1]), torch.tensor([2, 0, 1])


@pytest.fixture(scope="module", autouse=True)
def resnet(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DANCE_PRETRAINED", str(folder := tmp_path_factory.mktemp("networks")))
        yield tiny_resnet.write(folder, width=64)


def make_discriminator(channels, size):
    torch.manual_seed(0)
    discriminator = Discriminator(channels, size, 2, 3)
    torch.nn.init.normal_(discriminator.conditional, std=0.05)
    return discriminator


def assert_near(actual, expected):
    """A ReLU that rounding flips changes one of over 10^4 terms; a wrong formula would give about 1."""
    assert (actual - expected).norm() < 1e-2 * expected.norm()


def list_grads(discriminator):
    return [parameter.grad for parameter in discriminator.parameters()]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("channels", "size", "way"),
    [
        (3, 64, ""),
        (1, 33, ""),
        (3, 256, ""),
        (3, 64, "as on a GPU"),
        (3, 32, "bfloat16"),
        (3, 32, "compile"),
    ],
)
def test_a_step_has_the_gradients_of_the_two_losses(channels, size, way, monkeypatch):
    discriminator = make_discriminator(channels, size)
    twin = copy.deepcopy(discriminator)
    real, fake = torch.rand(2, 3, channels, size, size).unbind()
    fake.requires_grad_()
    if way == "as on a GPU":
        monkeypatch.setattr(core_layers, "can_run", lambda tensor: False)

    torch.manual_seed(1)
    maps = Features()(torch.cat([real, fake]))
    fake_maps = [each[3:] for each in maps]
    twin.compute_loss([each[:3] for each in maps], fake_maps, *CONDITIONS).backward()
    expected_loss = twin.eval().compute_generator_loss(fake_maps, *CONDITIONS)  # without a second iteration

    step = Critic(discriminator, torch.optim.SGD(discriminator.parameters(), 0.0)).step
    torch.manual_seed(1)
    with torch.autocast("cpu", enabled=way == "bfloat16"):
        run = torch.compile(lambda *inputs: step(*inputs), backend="eager") if way == "compile" else step
        loss = run(real, fake, *CONDITIONS)
    torch.testing.assert_close(loss, expected_loss, rtol=1e-4, atol=1e-4)
    assert_near(*torch.autograd.grad(loss, fake), *torch.autograd.grad(expected_loss, fake))
    for grad, expected in zip(list_grads(discriminator), list_grads(twin), strict=True):
        assert_near(grad, expected)
    torch.testing.assert_close(discriminator.state_dict(), twin.state_dict())


def test_the_generators_loss_sees_the_step_and_adds_no_gradient():
    images = torch.rand(2, 3, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    losses = []
    for rate in (0.0, 1e-3):
        discriminator = make_discriminator(3, 32)
        critic = Critic(discriminator, torch.optim.SGD([discriminator.common], rate))
        losses.append(critic.step(images[0], images[1].clone().requires_grad_(), *CONDITIONS))
        grads = parameters_to_vector(list_grads(discriminator))
        losses[-1].backward()
        assert torch.equal(parameters_to_vector(list_grads(discriminator)), grads)
    assert losses[0] != losses[1]


def test_unsuitable_networks_and_batches_get_a_remedy():
    discriminator = make_discriminator(3, 32)
    optimizer = torch.optim.Adam(discriminator.parameters())
    with pytest.raises(ValueError, match="draw a sample"):
        Critic(discriminator, optimizer).step(torch.rand(2, 3, 32, 32), torch.rand(3, 3, 32, 32), *CONDITIONS)
    for network in (torch.nn.DataParallel(discriminator), copy.deepcopy(discriminator).bfloat16()):
        with pytest.raises(ValueError, match="unwrap it, or call its two losses"):
            Critic(network, optimizer)


def test_views_are_shifted_copies_of_the_reflected_image():
    images = torch.rand(5, 3, 70, 70)
    torch.manual_seed(0)
    corners = torch.randint(15, (5, 2)).tolist()
    padded = torch.nn.functional.pad(images, [4] * 4, "reflect")
    torch.manual_seed(0)
    for view, image, (y, x) in zip(_cut_views(images), padded, corners, strict=True):
        assert torch.equal(view, image[:, y : y + 64, x : x + 64])


@pytest.mark.medium
@pytest.mark.parametrize("size", [32, 256])
def test_a_teacher_learns_from_real_images_only_and_adds_its_loss(size):
    real, fake = torch.rand(2, 3, 3, size, size).unbind()
    teacher = Teacher(size, 3)
    torch.nn.init.normal_(teacher.weight, std=0.02)
    losses = []
    for each in (None, teacher):
        discriminator = make_discriminator(3, size)
        critic = Critic(discriminator, torch.optim.SGD(discriminator.parameters(), 0.0), teacher=each)
        torch.manual_seed(1)
        losses.append(critic.step(real, fake.requires_grad_(), *CONDITIONS))
    losses[1].backward()
    torch.manual_seed(1)
    _, fake_maps = Features().extract_pair(real, fake)
    torch.manual_seed(1)
    real_maps = [maps[:3] for maps in Features().extract_pair(real, fake)[0]]
    torch.testing.assert_close(
        losses[1] - losses[0], teacher.compute_generator_loss(fake_maps, CONDITIONS[1])
    )
    assert_near(
        teacher.weight.grad,
        *torch.autograd.grad(teacher.compute_loss(real_maps, CONDITIONS[1]), teacher.weight),
    )
