"""In the model parallel layout, the BatchNorm of averaged discriminators can see the batches of all sites."""

import os
import signal

import faults
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import adams, d_loss, descend
from processes import run_ranks, wait_for
from torch import nn

from dance.distributed.members import Members
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.filterwarnings("ignore:attach")]
STEPS = 13  # per epoch; offsets arrive after the second mean, in the second epoch
# Site r always has this batch, and the weight r + 1.
REALS = [torch.randn(8, 2, 2, 2, generator=torch.Generator().manual_seed(r)) + 3 * r for r in range(3)]
JOINED = torch.cat([real for rank, real in enumerate(REALS) for _ in range(rank + 1)])


def normalize(rank, batch):
    """Returns this site's images as BatchNorm gives them within ``batch``."""
    variance, mean = torch.var_mean(batch, (0, 2, 3), correction=0, keepdim=True)
    return (REALS[rank] - mean) / (variance + 1e-5).sqrt()


def train(rank, epochs=2, state=None, *, habit="plain", device="cpu", on_batch=lambda gan: None, **options):
    """Returns the last output of the BatchNorm on real images, the weights, the state, and the method."""
    torch.manual_seed(rank)
    dtype = torch.bfloat16 if habit == "bfloat16" else torch.float32
    generator = nn.Sequential(nn.Linear(4, 8), nn.Unflatten(1, (2, 2, 2))).to(device, dtype)
    norm = nn.BatchNorm2d(2, affine=False).train(habit != "frozen")
    discriminator = nn.Sequential(norm, nn.Conv2d(2, 3, 2), nn.Tanh(), nn.Conv2d(3, 1, 1)).to(device, dtype)
    judge = torch.compile(discriminator, backend="eager") if habit == "compile" else discriminator
    outputs = []
    norm.register_forward_hook(lambda _, __, output: outputs.append(output.detach().float().cpu()))
    g_adam, d_adam = adams(generator, discriminator)
    options = {
        "main_has_data": True,
        "weight": rank + 1,
        "codec": "none",
        "batch_norm": "all-sites",
        **options,
    }
    gan = attach(generator, discriminator, g_adam, d_adam, **options)
    randn = torch.randn if habit == "plain noise" else gan.randn
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(STEPS)):
            on_batch(gan)
            outputs.clear()
            real = REALS[rank].to(device, dtype, copy=True).requires_grad_()
            fake = generator(randn(8, 4, dtype=dtype, device=device))
            scores = judge(real)
            loss = d_loss(scores, judge(fake.detach()))
            if habit == "penalty":
                loss = loss + torch.autograd.grad(scores.sum(), real, create_graph=True)[0].square().mean()
            descend(d_adam, loss)
            descend(g_adam, -judge(fake).mean())
    state = gan.state_dict()
    gan.close()
    assert "forward" not in vars(norm)
    return outputs[0], nn.utils.parameters_to_vector(discriminator.parameters()), state, state["method"]


def check_rule(rank):
    output, weights, _, method = train(rank, 3)
    torch.testing.assert_close(output, normalize(rank, JOINED))
    assert (method["sharing"], method["batch_norm"], method["blending"]) == ("mean", "all-sites", False)
    assert torch.equal(train(rank, 3, train(rank, 2)[2])[1], weights)

    output, *_, method = train(rank, batch_norm="local")
    torch.testing.assert_close(output, normalize(rank, REALS[rank]))
    assert (method["sharing"], method["batch_norm"]) == ("mean", "local")

    output, *_, method = train(rank, habit="plain noise", batch_norm="auto")
    torch.testing.assert_close(output, normalize(rank, JOINED))
    assert (method["sharing"], method["batch_norm"]) == ("mean", "all-sites")

    output, *_, method = train(rank, habit="plain noise", batch_norm="local")
    torch.testing.assert_close(output, normalize(rank, REALS[rank]))
    assert (method["sharing"], method["batch_norm"]) == ("gossip", "local")

    output, *_, method = train(rank, habit="frozen")
    torch.testing.assert_close(output, REALS[rank] / (1 + 1e-5) ** 0.5)
    assert method["sharing"] == "mean"


def test_it_normalizes_as_on_the_weighted_union_and_resumes_exactly():
    run_ranks(check_rule, 3)


def check_habits(rank, folder):
    expected = normalize(rank, JOINED)
    for habit in ("penalty", "compile"):
        torch.testing.assert_close(train(rank, habit=habit)[0], expected)
    # Inputs of up to 8 are rounded by 2^-6 and divided by 2.4; outputs of up to 4 are rounded by 2^-7.
    torch.testing.assert_close(train(rank, habit="bfloat16")[0], expected, rtol=0, atol=2**-5)
    torch.testing.assert_close(train(rank, 4, extra_steps=1)[0], expected, rtol=0, atol=1.0)

    states = [train(rank, epochs)[2] for epochs in (1, 2)]
    torch.testing.assert_close(train(rank, 4, states[rank == 1])[0], expected)
    train(rank, 2, checkpoints=folder)
    assert torch.equal(train(rank, 3, checkpoints=folder)[1], train(rank, 3)[1])


@pytest.mark.slow
def test_it_works_with_the_habits_of_scripts(tmp_path):
    run_ranks(check_habits, 3, tmp_path)


def check_gpus(rank, library):
    simulated_gpu.start(library)
    output, *_ = train(rank, device="cpu" if rank == 1 else "cuda:1")
    torch.testing.assert_close(output, normalize(rank, JOINED))
    assert simulated_gpu.faults() == []


@pytest.mark.slow
def test_it_works_with_gpus():
    simulated_gpu.require()
    run_ranks(check_gpus, 3, simulated_gpu.build())


def script(port, node, say, hear):
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=30.0)

    def pause(gan):
        if node == 0 and gan.step in (15, 35):
            say(gan.step)
            if hear() == "wait for a site":
                wait_for(members.waiting)

    say(train(node, 6, on_batch=pause, members=members)[0].tolist())


@pytest.mark.slow
def test_a_site_that_was_killed_gets_its_offsets_again():
    with faults.nodes(script, 0, 1, 2) as running:
        assert running.next(0) == [15]
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", 0)
        assert running.next(0) == [35]
        running.start(2)
        running.tell("wait for a site", 0)
        for rank, output in enumerate(running.next(0, 1, 2)):
            torch.testing.assert_close(torch.tensor(output), normalize(rank, JOINED))
