"""`attach(method="ac-gan")` and `gan.run` against AC-GAN in plain PyTorch, without compression."""

import os
import runpy
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path

import faults
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import d_loss, descend, mlp
from processes import run_ranks, wait_for
from tiny_gan import BASE, SHAPE, d_node_of, name_nodes, parts
from torch.nn.functional import softplus
from torch.nn.utils import parameters_to_vector

from dance.distributed.members import Members
from dance.gan import attach
from dance.gan.builtin.models.weights import read_weights
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.run import train as run_without_export
from dance.gan.builtin.step import GNode

AcGan = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "plain_ac_gan.py"))["AcGan"]
make_sgd = partial(torch.optim.SGD, lr=0.2)
STEPS = 4  # per epoch


def flatten(network):
    return parameters_to_vector(network.parameters()).detach().float().cpu()


def make_networks():
    torch.manual_seed(0)
    return mlp(4, 8, 3), mlp(3, 8, 1)


def train(rank, epochs=2, state=None, *, habit="plain", device="cpu", on_batch=lambda gan: None, **options):
    """Returns the networks' weights, this site's batches of noise and data, its state and its statistics."""
    dtype = torch.bfloat16 if habit == "bfloat16" else torch.float32
    generator, discriminator = (network.to(device, dtype) for network in make_networks())
    judge = torch.compile(discriminator, backend="eager") if habit == "compile" else discriminator
    g_sgd, d_sgd = make_sgd(generator.parameters()), make_sgd(discriminator.parameters())
    options = {"method": "ac-gan", "codec": "none", "main_has_data": True, **options}
    torch.manual_seed(rank)
    gan = attach(generator, discriminator, g_sgd, d_sgd, **options)
    if state is not None:
        gan.load_state_dict(state)
    loader = range(STEPS) if rank or options["main_has_data"] else None
    batches = []
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches([] if habit == "empty site" and rank == 1 else loader):
            on_batch(gan)
            noise = (gan.randn if habit == "sectors" else torch.randn)(8, 4, dtype=dtype)
            real = torch.randn(8, 3, dtype=dtype) + rank
            batches.append((noise, real))
            fake = generator(noise.to(device))
            if habit == "empty site":  # and the generator steps first
                descend(g_sgd, softplus(-judge(fake)).mean())
            if not (habit == "skipped step" and rank == 1 and gan.step == 2):
                descend(d_sgd, d_loss(judge(real.to(device)), judge(fake.detach())))
            if habit != "empty site":
                descend(g_sgd, softplus(-judge(fake)).mean())
            if habit == "break" and rank == 1 and gan.step % STEPS == 1:
                break
    state, stats = gan.state_dict(), gan.stats()
    gan.close()
    return flatten(generator) if rank == 0 else None, flatten(discriminator), batches, state, stats


def check_against_plain(rank, habit, *, main_has_data=True, atol=1e-6, **options):
    """Each of 8 steps rounds weights below 1 a few times by 6e-8."""
    g_weights, d_weights, batches, *_ = train(rank, habit=habit, main_has_data=main_has_data, **options)
    site_batches = [None] * dist.get_world_size()
    dist.all_gather_object(site_batches, [(noise.float(), real.float()) for noise, real in batches])
    site_batches = [batches for batches in site_batches if batches]
    plain = AcGan(*make_networks(), len(site_batches), make_sgd)
    for round_batches in zip(*site_batches, strict=True):
        plain.train_round(*zip(*round_batches, strict=True))
    if rank == 0:
        torch.testing.assert_close(g_weights, flatten(plain.generator), rtol=0, atol=atol)
    if batches:
        site = rank - (not main_has_data)
        torch.testing.assert_close(d_weights, flatten(plain.discriminators[site]), rtol=0, atol=atol)


def check_attach(rank):
    check_against_plain(rank, "plain")
    check_against_plain(rank, "sectors", main_has_data=False)
    with pytest.raises(AssertionError, match="not close"):  # its gossip arrives one step late
        check_against_plain(rank, "plain", method="auto")

    _, weights, _, _, stats = train(rank, codec="eden:bits=1")
    assert stats["codecs"]["discriminator"] == "eden:bits=1"
    assert stats["method"]["name"] == "ac-gan"
    state = train(rank, 1, codec="eden:bits=1")[3]
    assert torch.equal(train(rank, 2, state, codec="eden:bits=1")[1], weights)


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:attach")
def test_attach_equals_it_and_resumes_exactly():
    run_ranks(check_attach, 4)


def check_uneven_sites(rank):
    """A round replaces half of a site's weights by the mean of all three."""
    start = flatten(make_networks()[1])
    for habit in ("empty site", "break", "skipped step"):
        _, weights, _, _, stats = train(rank, habit=habit)
        all_weights = [None] * 3
        dist.all_gather_object(all_weights, weights)
        mean = torch.stack(all_weights).mean(0)
        assert stats["steps"] == 2 * STEPS
        assert (weights - mean).norm() < 0.5 * (mean - start).norm(), habit


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:attach")
def test_sites_that_step_differently_hold_nobody_up():
    run_ranks(check_uneven_sites, 3)


def check_habits(rank):
    check_against_plain(rank, "compile")
    check_against_plain(rank, "bfloat16", atol=17 * 2**-9)  # the start, 8 steps and 8 mixes each round


def check_gpus(rank, library):
    simulated_gpu.start(library)
    check_against_plain(rank, "sectors", device="cpu" if rank == 1 else "cuda:1")
    assert simulated_gpu.faults() == []


@pytest.mark.slow
@pytest.mark.processes
def test_attach_equals_it_with_other_habits_and_on_gpus():
    run_ranks(check_habits, 3)
    simulated_gpu.require()
    run_ranks(check_gpus, 3, simulated_gpu.build())


def script(port, node, say, hear):
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=30.0)

    def pause(gan):
        if node == 0 and gan.step in (2, 6):
            say(gan.step)
            if hear() == "wait for a site":
                wait_for(members.waiting)

    say(train(node, 4, on_batch=pause, members=members)[1].tolist())


@pytest.mark.slow
@pytest.mark.processes
def test_a_killed_site_returns_to_the_ring():
    with faults.nodes(script, 0, 1, 2) as running:
        assert running.next(0) == [2]
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", 0)
        assert running.next(0) == [6]
        running.start(2)
        running.tell("wait for a site", 0)
        weights = torch.tensor(running.next(0, 1, 2))
    mean = weights.mean(0)
    assert (weights - mean).norm(dim=1).max() < 0.5 * (mean - flatten(make_networks()[1])).norm()


@pytest.mark.usefixtures("one_thread")
def test_a_simulated_run_on_a_ring_equals_it(tmp_path):
    config = replace(BASE, codec="none", d_nodes=4, topology="ring", r1=0.0, beta1=0.0, rounds=8)
    config = replace(config, g_optimizer="sgd", d_optimizer="sgd", g_learning_rate=0.2, d_learning_rate=0.2)
    images = parts(config)
    d_nodes = [d_node_of(config, own, node) for node, own in enumerate(images, 1)]
    plain = AcGan(GNode(config, SHAPE).generator, d_nodes[0].discriminator, 4, make_sgd)
    for index in range(config.rounds):
        noises = [d_node.draw_inputs(index)[0] for d_node in d_nodes]
        plain.train_round(noises, [d_node.batches.batch(index) for d_node in d_nodes])
    config = replace(config, simulate=True, partition="folders", image_range=(-1, 1), evaluate_images=16)
    run_without_export(replace(config, out=str(tmp_path)), data=name_nodes(images))
    weights = checkpoint.load(checkpoint.find(tmp_path), 0).tensors["w"]
    torch.testing.assert_close(weights, read_weights(plain.generator), rtol=0, atol=1e-6)
