"""BatchNorm over sites in whole runs: checkpoints, local steps, pix2pix, and calls without gradients."""

import shutil
import warnings
from contextlib import suppress

import pytest
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn
from torch.nn import functional

from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.filterwarnings("ignore:attach")]
SITES = 2
IMAGES = [torch.randn(4, 2, 2, 2, generator=torch.Generator().manual_seed(r)) + 3 * r for r in range(SITES)]
WAYS = {
    "synchronous": {"method": "synchronous"},
    "data-parallel": {"layout": "data-parallel"},
}


def normalize(batch):
    return functional.batch_norm(batch, None, None, training=True)


def start(g_norm, **options):
    """Both networks begin with their BatchNorm, whose weights stay."""
    generator = nn.Sequential(g_norm, nn.Conv2d(2, 2, 1))
    discriminator = nn.Sequential(nn.BatchNorm2d(2), nn.Conv2d(2, 1, 2))
    optimizers = [torch.optim.SGD(network.parameters(), 0.0) for network in (generator, discriminator)]
    gan = attach(generator, discriminator, *optimizers, main_has_data=True, codec="none", **options)
    return gan, generator, discriminator, *optimizers


def train(rank, folder, way, stop):
    """Returns the outputs of the discriminator's BatchNorm on real images."""
    torch.manual_seed(rank)
    options = {"checkpoints": folder, "batch_norm": "all-sites", **WAYS[way]}
    gan, generator, discriminator, g_sgd, d_sgd = start(nn.Identity(), **options)
    outputs = []
    discriminator[0].register_forward_hook(lambda _, __, output: outputs.append(output.detach()))
    with suppress(KeyboardInterrupt):
        for _ in gan.batches(range(50)):
            if gan.step == stop:
                raise KeyboardInterrupt
            fake = generator(torch.randn(4, 2, 2, 2))
            descend(d_sgd, (discriminator(IMAGES[rank]) - discriminator(fake.detach())).mean())
            descend(g_sgd, discriminator(fake).mean())
    gan.close()
    return outputs[::3]


def check_interruption(rank, folder, way):
    expected = normalize(torch.cat(IMAGES)).chunk(SITES)[rank]
    train(rank, folder, way, stop=35)
    outputs = train(rank, folder, way, stop=None)
    assert len(outputs) < 20
    for output in outputs:
        torch.testing.assert_close(output, expected)


@pytest.mark.parametrize(
    "way", [pytest.param(way, marks=[pytest.mark.slow] * (way != "synchronous")) for way in WAYS]
)
def test_a_checkpoint_within_an_epoch_has_the_offsets(way, tmp_path):
    run_ranks(check_interruption, SITES, tmp_path, way)


def score_twice(rank, g_norm, state=None, **options):
    """Returns how much the scores of one batch differ between the real and the generated call; the state."""
    torch.manual_seed(rank)
    gan, generator, discriminator, g_sgd, d_sgd = start(g_norm(2), **options)
    if state is not None:
        gan.load_state_dict(state)
    for is_last in gan.batches([False] * 54 + [True]):
        fake = generator(gan.randn(4, 2, 2, 2))
        real_scores = discriminator(IMAGES[rank])
        fake_scores = discriminator(IMAGES[rank] if is_last else fake.detach())
        descend(d_sgd, (real_scores - fake_scores).mean())
        descend(g_sgd, discriminator(fake).mean())
    state = gan.state_dict()
    gan.close()
    return (real_scores - fake_scores).abs().max().item(), state


def check_calls(rank, way, g_norm):
    difference, state = score_twice(rank, g_norm, **WAYS[way])
    assert difference == 0
    assert state["method"]["batch_norm"] == ("local" if g_norm is nn.Identity else "all-sites")
    assert score_twice(rank, g_norm, state, **WAYS[way])[0] == 0

    difference, state = score_twice(rank, g_norm, batch_norm="all-sites", **WAYS[way])
    assert difference > 0.01
    assert score_twice(rank, g_norm, state, batch_norm="local", **WAYS[way])[0] == 0
    # Version 0.7 has saved such offsets by default.
    difference, state = score_twice(rank, g_norm, state, **WAYS[way])
    assert difference > 0.01
    assert (state["method"]["batch_norm"], state["method"]["spares_discriminators"]) == ("all-sites", False)


@pytest.mark.parametrize(
    ("way", "g_norm"),
    [
        pytest.param("data-parallel", nn.Identity, marks=pytest.mark.slow),
        ("data-parallel", nn.BatchNorm2d),
    ],
)
@pytest.mark.slow
def test_a_discriminator_that_steps_by_itself_has_offsets_only_if_it_was_saved_with_them(way, g_norm):
    """By offsets it can tell its calls apart, and at many sites it learns that instead of the images."""
    run_ranks(check_calls, SITES, way, g_norm)


def check_lost_checkpoint(rank, folder, way):
    folder = folder / str(rank)
    score_twice(rank, nn.Identity, checkpoints=folder, batch_norm="all-sites", **WAYS[way])
    if rank == 1:
        shutil.rmtree(folder)
    difference, state = score_twice(rank, nn.Identity, checkpoints=folder, **WAYS[way])
    assert difference > 0.01
    assert state["method"]["batch_norm"] == "all-sites"


@pytest.mark.slow
def test_a_site_without_a_checkpoint_follows_the_offsets_of_the_others(tmp_path):
    run_ranks(check_lost_checkpoint, SITES, tmp_path, "data-parallel")


def translate(rank, norm, size, *, has_graph=True, **options):
    """Returns the last output of the generator's BatchNorm, and the warnings about it."""
    torch.manual_seed(rank)
    gan, generator, discriminator, g_sgd, d_sgd = start(norm, **options)
    outputs = []
    hook = norm.register_forward_hook(lambda _, __, output: outputs.append(output.detach()))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in gan.batches(range(4 if "method" in options else 22)):
            with torch.set_grad_enabled(has_graph):
                fake = generator(IMAGES[rank][:size])
            descend(d_sgd, discriminator(fake.detach()).mean())
            descend(g_sgd, discriminator(generator(IMAGES[rank][:size])).mean())
    hook.remove()
    if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
        torch.jit.script(generator)
    gan.close()
    return outputs[-1], " ".join(str(each.message) for each in caught)


def check_pix2pix(rank, way):
    for size, has_statistics in ((1, True), (4, False), (4, True)):
        joined = normalize(torch.cat([images[:size] for images in IMAGES])).chunk(SITES)[rank]
        is_spared = size == 1 or not has_statistics
        output, _ = translate(rank, nn.BatchNorm2d(2, track_running_stats=has_statistics), size, **WAYS[way])
        torch.testing.assert_close(output, normalize(IMAGES[rank][:size]) if is_spared else joined)
        norm = nn.BatchNorm2d(2, track_running_stats=has_statistics)
        torch.testing.assert_close(
            translate(rank, norm, size, batch_norm="all-sites", **WAYS[way])[0], joined
        )


@pytest.mark.parametrize("way", ["synchronous", pytest.param("data-parallel", marks=pytest.mark.slow)])
def test_generators_that_keep_their_own_statistics_at_test_time_are_left_alone_by_default(way):
    run_ranks(check_pix2pix, SITES, way)


def check_exact_without_gradients(rank):
    for has_graph in (True, False):
        options = {"method": "synchronous", "batch_norm": "exact"}
        _, said = translate(rank, nn.BatchNorm2d(2), 4, has_graph=has_graph, **options)
        assert ("torch.no_grad()" in said) != has_graph


def test_exact_statistics_warn_about_a_call_without_gradients_at_all_sites():
    run_ranks(check_exact_without_gradients, SITES)
