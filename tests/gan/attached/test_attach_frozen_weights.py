"""Frozen weights of a discriminator neither travel nor move; those that change by themselves are named."""

import pytest
import torch
from own_gans import adams, d_loss, descend, mlp
from processes import run_ranks
from torch import nn

from dance.gan import attach
from dance.gan.attached.links.wire import pack_bytes, unpack_bytes


@pytest.mark.parametrize("length", [0, 1, 127, 128, 129, 5000])
def test_runs_of_equal_bytes_are_packed_without_loss(length):
    noise = torch.randint(256, (length,), dtype=torch.uint8).numpy().tobytes()
    for data in (noise, bytes(length), noise + 3000 * b"\x55" + noise):
        assert unpack_bytes(pack_bytes(data), len(data)).tobytes() == data


@pytest.mark.parametrize(
    "damage",
    [
        lambda packed: packed[:-1],
        lambda packed: packed[:3],
        lambda packed: packed.float(),
        lambda packed: pack_bytes(bytes(1001)),
        lambda packed: packed.index_fill(0, torch.tensor(8), 64),  # the first chunk repeats
    ],
)
def test_invalid_bytes_are_refused(damage):
    with pytest.raises(ValueError, match="bytes"):
        unpack_bytes(damage(pack_bytes(bytes(1000))), 1000)


class Codebook(nn.Module):
    def __init__(self):
        super().__init__()
        self.centre = nn.Parameter(torch.zeros(6), requires_grad=False)

    def forward(self, rows):
        self.centre.data.lerp_(rows.detach().mean(0), 0.1)
        return rows - self.centre.clone()


def train(rank, features, *, lists_all, steps=3, **options):
    """Returns the bytes that this site has sent."""
    generator, head = mlp(4, 6), mlp(features(torch.zeros(1, 6)).shape[1], 16, 1)
    discriminator = nn.Sequential(features, head)
    g_adam, d_adam = adams(generator, discriminator if lists_all else head)
    gan = attach(generator, discriminator, g_adam, d_adam, main_has_data=True, **options)
    for _ in gan.batches(range(steps)):
        fake = generator(gan.randn(8, 4))
        descend(d_adam, d_loss(discriminator(torch.randn(8, 6) + rank), discriminator(fake.detach())))
        descend(g_adam, -discriminator(fake).mean())
    gan.close()
    return gan.stats()["bytes_sent"]


def check_frozen_weights(rank):
    """There are 32 frozen weights for each trained one. They add a bit per 128 bytes, and their slices.

    The values of a slice would take 4,800 bytes. Its headers may take a tenth of that.
    """
    torch.manual_seed(0)
    features = mlp(6, 500, 500).requires_grad_(False)
    start = nn.utils.parameters_to_vector(features.parameters())
    torch.manual_seed(rank)
    for options in ({"steps": 51}, {"codec": "int8", "steps": 11}, {"every": 1}, {"method": "ac-gan"}):
        nbytes, least_nbytes = (train(rank, features, lists_all=lists, **options) for lists in (True, False))
        num_slices = 0 if "method" in options else options.get("steps", 3 * 20)
        assert nbytes < 1.5 * least_nbytes + 480 * num_slices, (options, nbytes, least_nbytes)
        assert torch.equal(nn.utils.parameters_to_vector(features.parameters()), start), options


@pytest.mark.processes
def test_frozen_weights_in_an_optimizer_stay_where_they_are():
    run_ranks(check_frozen_weights, 2)


def freeze_by_epoch(rank):
    """Returns the first layer before and after each epoch. Its tensors share blocks with trained ones."""
    torch.manual_seed(rank)
    generator, discriminator = mlp(4, 6), mlp(6, 20, 20, 1)
    g_adam, d_adam = adams(generator, discriminator)
    gan = attach(generator, discriminator, g_adam, d_adam, layout="data-parallel", codec="eden:bits=3")
    layer = discriminator[0]
    history = [layer.weight.detach().clone()]
    for training_ranks in ((), (0, 1), (), (1,)):
        for _ in gan.batches(range(12)):
            layer.requires_grad_(rank in training_ranks)
            fake = generator(gan.randn(8, 4))
            descend(d_adam, d_loss(discriminator(torch.randn(8, 6) + rank), discriminator(fake.detach())))
            layer.requires_grad_(False)
            descend(g_adam, -discriminator(fake).mean())
        history.append(layer.weight.detach().clone())
    gan.close()
    return torch.stack(history)


@pytest.mark.processes
def test_local_sgd_moves_a_layer_only_while_some_site_trains_it():
    first, second = run_ranks(freeze_by_epoch, 2)
    assert torch.equal(first, second)
    assert [bool(change.any()) for change in first.diff(dim=0)] == [False, True, False, True]


def freeze_after_training(rank, freezing_ranks):
    """Returns whether a layer has moved after step 8, for each way of sharing."""
    changes = {}
    for name, options in {"gossip": {}, "mean": {"topology": "hub"}, "swap": {"method": "md-gan"}}.items():
        torch.manual_seed(rank)
        generator, discriminator = mlp(4, 6), mlp(6, 50, 50, 1)
        g_adam, d_adam = adams(generator, discriminator)
        gan = attach(generator, discriminator, g_adam, d_adam, every=2, **options)
        layer = discriminator[0]
        for _, fake in gan.samples(range(16), inputs=lambda _, gan=gan: gan.randn(8, 4)):
            if gan.step == 8:
                layer.requires_grad_(rank not in freezing_ranks)
                frozen = layer.weight.detach().clone()
            descend(d_adam, d_loss(discriminator(torch.randn(8, 6) + rank), discriminator(fake.detach())))
            descend(g_adam, -discriminator(fake).mean())
        gan.close()
        changes[name] = not torch.equal(layer.weight, frozen)
    return changes


@pytest.mark.processes
@pytest.mark.parametrize("freezing_ranks", [(0, 1), (1,)])
def test_a_layer_that_is_frozen_after_some_training_keeps_its_values(freezing_ranks):
    for rank, has_moved in enumerate(run_ranks(freeze_after_training, 2, freezing_ranks)):
        assert has_moved == dict.fromkeys(["gossip", "mean", "swap"], rank not in freezing_ranks)
