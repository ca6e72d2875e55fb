"""Without options, a GAN trains on all data and keeps them at their sites, or an error says why not."""

from __future__ import annotations

import copy
import io
import os
import pickle
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import torch
from own_gans import adams, d_loss, descend, mlp
from processes import run_ranks
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils import parameters_to_vector

from dance.errors import PeerError
from dance.gan import attach

pytestmark = pytest.mark.processes
STEPS = 4
PIPELINE = {"method": "ac-gan", "pipeline": 1, "every": 1, "codec": "none"}
SERVED = {
    "auto": {"every": 1, "codec": "none"},
    "ac-gan": {"method": "ac-gan", "codec": "none"},
    "pipeline": PIPELINE,
}
METHODS = {
    **SERVED,
    "synchronous": {"method": "synchronous", "codec": "none"},
    "local SGD": {"layout": "data-parallel"},
}


def build(rank, norm=nn.Identity):
    torch.manual_seed(rank)
    g, d = mlp(4, 8, 3, norm=norm), mlp(3, 8, 1)
    return g, d, *adams(g, d)


def make_loader(rank):
    return list(torch.randn(STEPS, 8, 3, generator=torch.Generator().manual_seed(100 + rank)) + rank)


def train_epoch(gan, networks, loader):
    _, d, g_adam, d_adam = networks
    for real, fake in gan.samples(loader, inputs=lambda real: gan.randn(len(real), 4)):
        descend(d_adam, d_loss(d(real), d(fake.detach())))
        descend(g_adam, -d(fake).mean())


def read_weights(rank, networks):
    g, d, *_ = networks
    return parameters_to_vector([*d.parameters(), *(g.parameters() if rank == 0 else ())]).detach()


def train(rank, epochs, state=None, **options):
    networks = build(rank)
    gan = attach(*networks, **options)
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        train_epoch(gan, networks, make_loader(rank))
    state = gan.state_dict()
    gan.close()
    networks[1].state_dict()
    return read_weights(rank, networks), state


def train_with_and_without_option(rank, folder, options):
    declared, _ = train(rank, 2, main_has_data=True, **options)
    _, state = train(rank, 1, checkpoints=folder, **options)
    results = {
        "no option": train(rank, 2, **options),
        "checkpoints": train(rank, 2, checkpoints=folder, **options),
        "state": train(rank, 2, state, **options),
    }
    return [name for name, (weights, _) in results.items() if not torch.equal(weights, declared)]


@pytest.mark.parametrize("options", [SERVED["auto"], {"codec": "none"}, SERVED["ac-gan"], PIPELINE], ids=str)
def test_a_loader_makes_rank_0_a_site_as_the_option_does_also_after_a_resume(options, tmp_path):
    assert run_ranks(train_with_and_without_option, 3, tmp_path, options) == [[], [], []]


def give_loader_later(rank, folder, options):
    os.chdir(folder)
    networks = build(rank)
    gan = attach(*networks, checkpoints="run", **options)
    train_epoch(gan, networks, make_loader(rank) if rank else None)
    if rank == 0:
        with pytest.raises(ValueError, match="has begun this run without"):
            gan.batches(make_loader(0))
    gan.close()
    before = parameters_to_vector(networks[1].parameters()).detach()

    networks = build(rank)
    gan = attach(*networks, checkpoints="run", **options)
    batches = gan.samples(make_loader(rank), inputs=lambda real: gan.randn(len(real), 4))
    starts = []
    for real, _ in batches:
        starts.append(parameters_to_vector(networks[1].parameters()).detach())
        descend(networks[3], networks[1](real).mean())
    gan.close()
    return before, starts


@pytest.mark.parametrize("method", ["ac-gan", "pipeline"])
def test_a_rank_0_that_gets_data_at_a_resume_takes_a_trained_discriminator(method, tmp_path):
    (_, at_main), (trained, _) = run_ranks(give_loader_later, 2, tmp_path, SERVED[method])
    assert len(at_main) == STEPS
    torch.testing.assert_close(at_main[0], trained)


def forget_the_loop(rank, folder):
    os.chdir(folder)
    for options in METHODS.values():
        for has_first_epoch in (False, True):
            g, d, g_adam, _ = networks = build(rank)
            gan = attach(*networks, **options)
            if has_first_epoch:
                train_epoch(gan, networks, make_loader(rank))
            with pytest.raises((ValueError, RuntimeError), match=r"gan\.samples"):  # noqa: PT012
                for _ in range(2):
                    descend(g_adam, -d(g(torch.randn(8, 4))).mean())
            with suppress(PeerError):
                gan.close()


def test_a_loop_without_gan_batches_is_refused_in_every_method(tmp_path):
    run_ranks(forget_the_loop, 2, tmp_path)


def take_turns(rank, options, rest):
    g, d, g_adam, d_adam = networks = build(rank, nn.BatchNorm1d)
    gan = attach(*networks, **options)
    rest(g)
    for real, fake in gan.samples(make_loader(rank), inputs=lambda real: gan.randn(len(real), 4)):
        g.requires_grad_(True).train()
        g_adam.zero_grad()
        (-d(fake).mean()).backward()
        rest(g)
        g_adam.step()
        descend(d_adam, d_loss(d(real), d(fake.detach())))
    gan.close()
    return read_weights(rank, networks)


def compare_turns(rank):
    wrong = []
    for name, options in METHODS.items():
        plain = take_turns(rank, options, lambda g: None)
        for part, rest in {
            "all": lambda g: g.requires_grad_(False),
            "last": lambda g: g[-1].requires_grad_(False),
        }.items():
            if not torch.equal(take_turns(rank, options, rest), plain):
                wrong.append((name, part))
    return wrong


def test_a_generator_that_is_frozen_between_steps_trains_as_one_that_is_not():
    assert run_ranks(compare_turns, 2) == [[], []]


def test_a_generator_that_rests_in_eval_mode_draws_in_training_mode():
    g, d, g_adam, _ = networks = build(0, nn.BatchNorm1d)
    gan = attach(*networks)
    for _, fake in gan.samples(make_loader(0), inputs=lambda real: torch.randn(8, 4)):
        g.train()
        descend(g_adam, -d(fake).mean())
        g.eval()
    gan.close()
    assert g[1].num_batches_tracked == STEPS


def test_a_generator_that_is_set_to_eval_mode_for_good_stays_in_it():
    g, d, g_adam, _ = networks = build(0, nn.BatchNorm1d)
    gan = attach(*networks)
    for _, fake in gan.samples(make_loader(0), inputs=lambda real: torch.randn(8, 4)):
        descend(g_adam, -d(fake).mean())
        if gan.step == 2:
            g.eval()
    gan.close()
    assert g[1].num_batches_tracked == 3


def send_images(rank, options, share_data):
    """Returns the refused calls at a site, and at rank 0 the number of real images that it has seen."""
    torch.manual_seed(0)
    g, d = nn.Sequential(nn.Conv2d(1, 1, 3, padding=1)), nn.Conv2d(1, 1, 8)
    images = F.interpolate(torch.rand(64, 1, 3, 3), size=8, mode="bilinear") + 10
    seen = []
    g[0].register_forward_pre_hook(lambda _, inputs: seen.append(int((inputs[0].mean((1, 2, 3)) > 5).sum())))
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, share_data=share_data and rank == 1, **options)
    refused = []

    def attempt(name, call):
        try:
            call()
        except ValueError as error:
            refused.append(name if "share_data=True" in str(error) else str(error))

    def train_epoch(make_inputs, loss):
        for real, fake in gan.samples(images.split(4) if rank else None, inputs=make_inputs):
            descend(g_adam, loss(fake, real))

    train_epoch(lambda real: torch.randn_like(real), lambda fake, _: -d(fake).mean())
    if rank == 1:
        attempt("preview", lambda: gan.preview(images[:2]))
    attempt(
        "evaluate",
        lambda: gan.evaluate(
            images if rank else None,
            lambda _: images[:25],
            features=nn.Flatten(),
            value_range=(-20, 20),
            count=25,
        ),
    )
    with suppress(PeerError):
        attempt(
            "inputs",
            lambda: train_epoch(lambda real: real + torch.rand_like(real), lambda fake, _: -d(fake).mean()),
        )
    with suppress(ZeroDivisionError):  # as in a script that has failed, which waits for no peer
        try:
            raise ZeroDivisionError
        finally:
            gan.close()
    return refused if rank else sum(seen)


@pytest.mark.parametrize("method", ["auto", "pipeline"])
def test_real_images_leave_a_site_only_with_its_consent(method):
    assert run_ranks(send_images, 2, SERVED[method], False) == [
        0,
        ["preview", "evaluate", "inputs"],
    ]
    num_seen, refused = run_ranks(send_images, 2, SERVED[method], True)
    assert num_seen > 64
    assert refused == []


def save_at_a_server(rank, folder):
    os.chdir(folder)
    for options in SERVED.values():
        g, d, *_ = networks = build(rank)
        gan = attach(*networks, **options)
        untrained = copy.deepcopy(d.state_dict())
        train_epoch(gan, networks, make_loader(rank) if rank else None)
        for is_closed in (False, True):
            if is_closed:
                gan.close()
            saves = [
                d.state_dict,
                d[-1].state_dict,
                copy.deepcopy(d).state_dict,
                partial(torch.save, d, io.BytesIO()),
            ]
            for save in saves if rank == 0 else ():
                with pytest.raises(ValueError, match="discriminator is untrained") as raised:
                    save()
                rescued = torch.load(Path(str(raised.value).rpartition(" ")[2]))
                torch.testing.assert_close(rescued, g.state_dict(), rtol=0, atol=0)
        d.load_state_dict(untrained)
        torch.testing.assert_close(pickle.loads(pickle.dumps(d)).state_dict(), untrained)


def test_a_rank_0_without_data_cannot_save_its_discriminator_and_keeps_its_generator(tmp_path):
    run_ranks(save_at_a_server, 2, tmp_path)
    assert len(list(tmp_path.iterdir())) == len(SERVED)
