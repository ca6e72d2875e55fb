"""Every rank runs the same script: rank 0 as a site, the script's collectives, and the length of an epoch."""

from __future__ import annotations

import io
import logging
import logging.handlers
from copy import deepcopy
from functools import partial

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import BATCH, SCRIPTS, Plain, adams, descend, mlp, seeded
from processes import run_once, run_ranks
from simulated_ranks import on_gpu
from torch import nn

from dance.distributed.members import Members
from dance.gan import attach
from dance.gan.attached.ac_gan import g_node
from dance.gan.attached.diagnostics import stalls

pytestmark = pytest.mark.processes
WORLD, STEPS, RATE, MAX_NORM = 3, 4, 0.125, 0.5
LAYOUTS = ["model-parallel", "data-parallel"]
FORMS = [(layout, main_has_data) for layout in LAYOUTS for main_has_data in (False, True)]


def make_input(rank, step):
    return torch.randn(BATCH, 4, generator=torch.Generator().manual_seed(100 * rank + step)) + rank


def make_networks():
    torch.manual_seed(0)
    g = mlp(4, 8, 3, norm=nn.BatchNorm1d)
    d = mlp(3, 1)
    return g, d, torch.optim.SGD(g.parameters(), RATE), torch.optim.SGD(d.parameters(), RATE)


def update_average(average, g):
    for mean, parameter in zip(average.parameters(), g.parameters(), strict=True):
        mean.data.lerp_(parameter.data, 0.5)


def ddp_like_script(rank):
    """Counts steps, clips, reduces its loss, validates at all ranks, and saves and averages at rank 0."""
    g, d, g_sgd, d_sgd = make_networks()
    average = deepcopy(g)
    gan = attach(g, d, g_sgd, d_sgd, codec="none", main_has_data=True, weight=rank + 1)
    step = 0
    history = []
    while step < STEPS:
        for _ in gan.batches(range(3)):
            loss = (g(make_input(rank, step)) - rank).square().mean()
            g_sgd.zero_grad()
            loss.backward()
            norm = nn.utils.clip_grad_norm_(g.parameters(), MAX_NORM)
            g_sgd.step()
            dist.all_reduce(loss.detach())
            with torch.inference_mode():
                scores = [g.eval()(make_input(9, 0)).sum().item() for _ in range(1 + rank * (step == 1))]
            g.train()
            if gan.is_main:
                update_average(average, g)
                torch.save(g.to("cpu"), file := io.BytesIO())
                saved = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
                for duplicate in (saved, deepcopy(g)):
                    duplicate(make_input(0, 0)).sum().backward()
                    assert type(duplicate[0].weight.grad) is torch.Tensor
            dist.barrier()
            history.append([loss.item(), norm.item(), scores[-1]])
            step += 1
            if step == STEPS:
                break
    assert gan.epoch == 2
    gan.close()
    return history, average.state_dict()


def preview_before_barrier(rank):
    g_node._CATCH_UP_S = 0.1
    g, d, g_sgd, d_sgd = make_networks()
    gan = attach(g, d, g_sgd, d_sgd, main_has_data=True)
    previews = []
    for step in gan.batches(range(2)):
        descend(g_sgd, g(make_input(rank, step)).square().mean())
        if gan.is_main:
            with torch.set_grad_enabled(step == 1):
                previews.append((deepcopy(g)(make_input(9, 0)).detach(), g(make_input(9, 0)).detach()))
        dist.barrier()
    gan.close()
    return previews


def overflow_at_one_site(rank):
    g, d, g_sgd, d_sgd = make_networks()
    gan = attach(g, d, g_sgd, d_sgd, main_has_data=True)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024)
    for step in gan.batches(range(WORLD + 1)):
        g_sgd.zero_grad()
        scaler.scale(g(make_input(rank, step)).mean() * (torch.inf if step == rank else 1)).backward()
        scaler.step(g_sgd)
        scaler.update()
        dist.barrier()
    gan.close()
    return scaler.get_scale()


def gossip(rank):
    g, d, g_sgd, d_sgd = make_networks()
    gan = attach(g, d, g_sgd, d_sgd, codec="none", main_has_data=True)
    start = d[0].bias.item()
    for step in gan.batches(range(40)):
        descend(g_sgd, g(make_input(rank, step)).square().mean())
        if step == 0:
            descend(d_sgd, d[0].bias.sum() * rank**2)
    gan.close()
    return d[0].bias.item() - start


def validate_after_epoch(rank, layout, main_has_data):
    g, d, g_sgd, d_sgd = make_networks()
    gan = attach(g, d, g_sgd, d_sgd, layout=layout, main_has_data=main_has_data)
    loader = range(2 + rank) if rank or main_has_data else None
    lengths = [len(gan.batches(loader))] if rank != 1 else []  # one rank does not ask
    for step in gan.batches(loader):
        descend(g_sgd, g(make_input(rank, step)).square().mean())
    lengths.append(gan.stats()["steps"])
    with torch.no_grad():
        outputs = [g.eval()(make_input(9, 0)) for _ in range(1 + rank)]
    dist.barrier()
    gan.close()
    return lengths, outputs[-1]


def sectors_with_prefetched_noise(rank):
    """The generator returns its noise, so the samples show the sector."""
    g = nn.Linear(1, 1, bias=False)
    nn.init.ones_(g.weight)
    d = mlp(1, 1)
    gan = attach(g, d, *adams(g, d), codec="none", main_has_data=True, noise_only=True)
    samples = [g(gan.randn(50, 1)).detach() for _ in gan.batches(range(3)) for _ in range(2)]
    gan.close()
    return torch.special.ndtr(torch.cat(samples))


class OnlyMainTrains(Plain):
    """Runs a script of `own_gans` at a rank 0 that is the only member, as after the loss of all others."""

    def __init__(self, *networks):
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        gan = attach(*networks, main_has_data=True, members=Members(store, 0, [0], timeout_s=30.0))
        self.batches = gan.batches
        self.close = gan.close


def train_at_main(*_):
    dist.destroy_process_group()
    return {
        script: [network.state_dict() for network in seeded(script, OnlyMainTrains)] for script in SCRIPTS
    }


def run_scripts(rank, _):
    results = {}
    for script in (ddp_like_script, overflow_at_one_site, gossip, sectors_with_prefetched_noise):
        results[script.__name__] = script(rank)
    for form in FORMS:
        results[form] = validate_after_epoch(rank, *form)
    results["preview"] = preview_before_barrier(rank)
    return results


def results_of(key):
    return [results[key] for results in run_once(run_scripts, WORLD)]


def test_a_script_for_ddp_computes_what_one_process_does_on_the_joint_batch():
    g, _, g_sgd, _ = make_networks()
    average = deepcopy(g)
    expected = []
    for step in range(STEPS):
        outputs = g.train()(torch.cat([make_input(rank, step) for rank in range(WORLD)])).split(BATCH)
        losses = torch.stack([(output - rank).square().mean() for rank, output in enumerate(outputs)])
        g_sgd.zero_grad()
        (losses @ torch.tensor([1, 2, 3.0]) / 6).backward()
        norm = nn.utils.clip_grad_norm_(g.parameters(), MAX_NORM)
        assert norm > MAX_NORM
        g_sgd.step()
        update_average(average, g)
        expected.append([losses.sum().item(), norm.item(), g.eval()(make_input(9, 0)).sum().item()])
    for history, _ in results_of("ddp_like_script"):
        torch.testing.assert_close(torch.tensor(history), torch.tensor(expected), rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(results_of("ddp_like_script")[0][1], average.state_dict())


@pytest.mark.usefixtures("one_thread")
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.__name__)
def test_with_all_data_at_rank_0_the_networks_are_those_of_the_plain_script(script):
    plain = [network.state_dict() for network in seeded(script, Plain)]
    torch.testing.assert_close(run_once(train_at_main, 1)[0][script], plain, rtol=0, atol=0)


def test_rank_0_draws_a_preview_while_the_others_wait_in_a_barrier():
    without_grad, with_grad = results_of("preview")[0]
    assert torch.equal(*without_grad)
    assert torch.equal(*with_grad)


def test_all_scalers_back_off_when_one_overflows():
    assert results_of("overflow_at_one_site") == [1024 / 2**WORLD] * WORLD


def test_rank_0_takes_part_in_the_gossip():
    assert results_of("gossip") == pytest.approx([-RATE * (0 + 1 + 4) / 3] * WORLD, abs=1e-5)


def test_prefetched_noise_stays_in_the_sector():
    for rank, quantiles in enumerate(results_of("sectors_with_prefetched_noise")):
        assert rank - 1e-5 < WORLD * quantiles.min() < WORLD * quantiles.max() < rank + 1 + 1e-5


@pytest.mark.parametrize("form", FORMS, ids=str)
def test_ranks_know_the_length_of_the_epoch_and_validate_before_a_collective(form):
    lengths, outputs = zip(*results_of(form), strict=True)
    assert lengths == ([4, 4], [4], [4, 4])
    assert all(torch.equal(output, outputs[0]) for output in outputs)


def collective_without_rank_0(rank, layout):
    stalls.LIMIT_S = 0.0
    log = logging.handlers.BufferingHandler(100)
    logging.getLogger("dance.gan").addHandler(log)
    gan = attach(*make_networks(), layout=layout)
    for _ in gan.batches([0] if rank else None):
        with pytest.raises(RuntimeError):
            dist.all_reduce(torch.ones(1))
    gan.close()
    return " ".join(record.getMessage() for record in log.buffer)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_collective_that_rank_0_never_joins_ends_with_the_remedy(layout):
    assert "give rank 0 a loader" in run_ranks(collective_without_rank_0, 2, layout)[1]


def fail_before_collective(rank):
    stalls.LIMIT_S = 0.0
    gan = attach(*make_networks(), layout="data-parallel")
    try:
        for _ in gan.batches([0, 1]):
            if rank == 1:
                raise MemoryError
            dist.all_reduce(torch.ones(1))
    except (MemoryError, RuntimeError) as error:
        return type(error)
    finally:
        gan.close()


def test_an_exception_at_one_rank_is_raised_although_the_other_waits_in_a_collective():
    assert run_ranks(fail_before_collective, 2) == [RuntimeError, MemoryError]


def test_batches_are_an_iterator_for_one_epoch():
    gan = attach(*make_networks())
    batches = gan.batches(range(3))
    assert (len(batches), next(batches), list(batches)) == (3, 0, [1, 2])
    with pytest.raises(ValueError, match="used up"):
        list(batches)
    with pytest.raises(TypeError, match="no length"):
        len(gan.batches(iter([0])))
    assert gan.epoch == 1
    gan.close()


def resume_on_a_gpu(folder, rank):
    outputs = []
    for epochs in (1, 2):
        g, d, g_sgd, d_sgd = make_networks()
        gan = attach(g, d, g_sgd, d_sgd, codec="int8", main_has_data=True, checkpoints=folder)
        outputs.append(g.eval()(torch.ones(1, 4)).detach())
        for _ in range(gan.epoch, epochs):
            for _ in gan.batches(range(3)):
                descend(g_sgd, (g.train()(gan.randn(128, 4)) - 1).square().mean())
        outputs.append(g.eval()(torch.ones(1, 4)).detach())
        assert outputs[-1].is_cuda
        gan.close()
    return outputs


@pytest.mark.slow
def test_rank_0_trains_and_resumes_on_a_simulated_gpu(tmp_path):
    simulated_gpu.require()
    for untrained, saved, resumed, last in run_ranks(partial(on_gpu, partial(resume_on_a_gpu, tmp_path)), 2):
        assert torch.equal(saved, resumed)
        assert (last - 1).norm() < (untrained - 1).norm()


def train_on_mixed_devices(rank):
    outputs = []
    for gpu_ranks in ([], [0], [1]):
        device = torch.get_default_device() if rank in gpu_ranks else torch.device("cpu")
        with torch.device("cpu"):
            g, d, *_ = make_networks()
            noise = make_input(rank, 0).to(device)
        g_sgd, d_sgd = (torch.optim.SGD(network.to(device).parameters(), RATE) for network in (g, d))
        gan = attach(g, d, g_sgd, d_sgd, codec="int8", main_has_data=True)
        for _ in gan.batches(range(3)):
            descend(g_sgd, d(g(noise)).square().mean())
        outputs.append(g.eval()(noise).detach())
        assert outputs[-1].is_cuda == (rank in gpu_ranks)
        gan.close()
    return outputs


@pytest.mark.slow
def test_ranks_with_and_without_a_gpu_train_together():
    simulated_gpu.require()
    for on_cpus, *mixed in run_ranks(partial(on_gpu, train_on_mixed_devices), 2):
        torch.testing.assert_close(mixed, [on_cpus] * 2)
