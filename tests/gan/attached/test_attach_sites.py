"""`attach` at three sites, against oracles that compute the same in one process."""

from __future__ import annotations

import io
import logging
import warnings
from copy import deepcopy
from functools import partial
from itertools import count, islice

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import BATCH, SCRIPTS, adams, d_loss, descend, mlp, seeded
from processes import run_once, run_ranks
from simulated_ranks import on_gpu
from torch import nn

from benchmarks.outside import tcp_bytes
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
LAYOUTS = ("model-parallel", "data-parallel")
SITES, STEPS, RATE = (1, 2, 3), 4, 0.125
JOBS = {}


def job(*cases):
    """Registers a function of the rank, for each of some arguments; all run in one set of processes."""

    def register(function):
        JOBS.update({(function.__name__, *case): function for case in cases or [()]})
        return function

    return register


def each_layout(*more):
    return job(*((layout, *rest) for layout in LAYOUTS for rest in ([(each,) for each in more] or [()])))


class Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        self.lines.append(record.getMessage())


def at_ranks(rank, _):
    found = {}
    logging.getLogger("dance.gan").addHandler(log := Lines())
    for key, function in JOBS.items():
        log.lines = []
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            torch.manual_seed(0)
            result = function(rank, *key[1:])
        found[key] = result, [*log.lines, *(str(each.message) for each in warned)]
    return found


def results(*key):
    return [each[key][0] for each in run_once(at_ranks, 4)]


def said(*key):
    lines = [line for each in run_once(at_ranks, 4) for line in each[key][1]]
    lines = [line for line in lines if "steps per second" not in line and "in total" not in line]
    lines = [line for line in lines if not line.startswith("dance.gan: method")]
    return [line for line in lines if key[0] == "seeds" or "share a random seed" not in line]


def vector(module):
    return torch.cat([each.detach().flatten() for each in module.parameters()])


def sgd(*networks):
    return [torch.optim.SGD(each.parameters(), RATE) for each in networks]


def given(site, step, *shape):
    return torch.randn(BATCH, *shape, generator=torch.Generator().manual_seed(100 * site + step)) + site


def usual_step(g, d, g_optimizer, d_optimizer, real, noise=None):
    fake = g(torch.randn(len(real), 4) if noise is None else noise)
    descend(d_optimizer, d_loss(d(real), d(fake.detach())))
    descend(g_optimizer, -d(fake).mean())


# ---- what is computed


def regression(g, site, step):
    return (g(given(site, step, 4)) - site).square().mean()


@each_layout(1.0, "data")
def weighted(rank, layout, weight):
    g, d = mlp(4, 8, 3), mlp(3, 1)
    g_sgd, d_sgd = sgd(g, d)
    gan = attach(g, d, g_sgd, d_sgd, layout=layout, codec="none", every=1, weight=weight)
    loader = torch.utils.data.DataLoader(range(rank * STEPS), rank) if rank else None
    for step, _ in enumerate(gan.batches(loader)):
        descend(g_sgd, regression(g, rank, step))
    gan.close()
    return vector(g) if gan.is_main else None


@pytest.mark.parametrize("weight", [1.0, "data"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_generator_descends_the_weighted_mean_of_the_losses(layout, weight):
    torch.manual_seed(0)
    g = mlp(4, 8, 3)
    (optimizer,), shares = sgd(g), [site / 6 if weight == "data" else 1 / 3 for site in SITES]
    for step in range(STEPS):
        descend(optimizer, sum(w * regression(g, k, step) for w, k in zip(shares, SITES, strict=True)))
    torch.testing.assert_close(results("weighted", layout, weight)[0], vector(g))


class FixedBatch(nn.Module):
    def forward(self, x):
        return x.view(BATCH, 3)


@job((False,), (True,))
def batch_norm(rank, is_fixed):
    g, d = (
        nn.Sequential(mlp(4, 8, 3, norm=nn.BatchNorm1d), FixedBatch() if is_fixed else nn.Identity()),
        mlp(3, 2, 1, norm=nn.BatchNorm1d),
    )
    gan = attach(g, d, *sgd(g, d), codec="none")
    samples = [g(given(rank, 0, 4)).detach() for _ in gan.batches([0] if rank else None)]
    gan.close()
    return samples


@pytest.mark.parametrize("is_fixed", [False, True])
def test_batch_statistics_cover_all_sites_unless_the_batch_size_is_fixed(is_fixed):
    torch.manual_seed(0)
    g, inputs = mlp(4, 8, 3, norm=nn.BatchNorm1d), [given(site, 0, 4) for site in SITES]
    expected = torch.cat([*map(g, inputs)]) if is_fixed else g(torch.cat(inputs))
    torch.testing.assert_close(torch.cat([each[0] for each in results("batch_norm", is_fixed)[1:]]), expected)
    [decision] = said("batch_norm", is_fixed)
    assert ("a joint pass has failed" if is_fixed else "all sites as one") in decision


@job(("none",), ("eden:bits=1",))
def gossip(rank, codec):
    """Each site moves its discriminator once, by its rank; the networks start from different seeds."""
    torch.manual_seed(rank)
    g, d = mlp(4, 3), nn.Linear(500, 1, bias=False)
    g_sgd, d_sgd = sgd(g, d)
    gan = attach(g, d, g_sgd, d_sgd, codec=codec, every=1)
    start = vector(d)
    for step in gan.batches(range(120) if rank else None):
        if step == 0:
            descend(d_sgd, d(given(rank, 0, 500)[0]).sum())
    gan.close()
    return start, vector(d)


@pytest.mark.parametrize("codec", ["none", "eden:bits=1"])
def test_discriminators_start_equal_and_gossip_to_the_mean_of_what_they_learn(codec):
    (start, _), *_ = sites = results("gossip", codec)[1:]
    mean = start - RATE * torch.stack([given(site, 0, 500)[0] for site in SITES]).mean(0)
    for own_start, end in sites:
        assert torch.equal(own_start, start)
        torch.testing.assert_close(end, mean, rtol=0, atol=1e-3)  # of differences of 0.2


@each_layout()
def all_scripts(rank, layout):
    """Three sites with their own seeds, and the codecs for slow links."""
    kept = [
        seeded(script, partial(attach, layout=layout, codec="eden:bits=1", share_data=True), rank)[bool(rank)]
        for script in SCRIPTS
    ]
    return [bool(vector(each).isfinite().all()) for each in kept]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_script_runs_at_three_sites_with_compression(layout):
    assert results("all_scripts", layout) == [[True] * len(SCRIPTS)] * 4


# ---- loaders


LOADERS = {
    "unequal": (
        lambda rank: range(2 * rank + 1),
        [[0, 1, 2, 0, 1, 2, 0], [0, 1, 2, 3, 4, 0, 1], [*range(7)]],
    ),
    "a site without data": (lambda rank: None if rank == 2 else range(3), [[0, 1, 2], [], [0, 1, 2]]),
    "streams": (lambda rank: iter(range(2 * rank)), [[0, 1], [0, 1, 2, 3], [*range(6)]]),
    "endless": (lambda _: count(), [[*range(8)]] * 3),
    "one breaks": (lambda rank: count() if rank == 1 else range(12), [[*range(8)], *[[*range(12)]] * 2]),
}


@each_layout(*LOADERS)
def loaders(rank, layout, name):
    g, d = mlp(4, 3), mlp(3, 1)
    optimizers = adams(g, d)
    gan = attach(g, d, *optimizers, layout=layout, every=2)
    epochs = []
    for _ in range(2):
        epochs.append([])
        for batch in gan.batches(LOADERS[name][0](rank) if rank else None):
            epochs[-1].append(batch)
            if rank == 1 and batch % 2:  # a preview that only one site makes
                g(torch.randn(2, 4))
            if rank != 3 or batch not in (1, 2, 3):  # batches that it skips
                usual_step(g, d, *optimizers, given(rank, batch, 3))
            if batch == 7 and (name == "endless" or rank == 1):
                break
    gan.close()
    return epochs


@pytest.mark.parametrize("name", LOADERS)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_epoch_lasts_as_long_as_the_longest_loader(layout, name):
    assert results("loaders", layout, name) == [[each] * 2 for each in ([], *LOADERS[name][1])]


# ---- bytes and round trips


@job(("int8", 1, False), ("int8", 3, False), ("int8", 3, True))
def traffic(rank, codec, calls, noise_only):
    g, d = (
        nn.Sequential(mlp(4, 1024), nn.Unflatten(1, (1, 32, 32))),
        nn.Sequential(nn.Flatten(), mlp(1024, 8, 1)),
    )
    optimizers = adams(g, d)
    gan = attach(g, d, *optimizers, codec=codec, noise_only=noise_only, every=1)
    stats = []
    for steps in (5, 10, 30):
        for _ in gan.batches(range(steps) if rank else None):
            for _ in range(calls - 1):
                descend(optimizers[1], d(g(torch.randn(64, 4)).detach()).mean())
            usual_step(g, d, *optimizers, torch.zeros(64, 1, 32, 32))
        dist.barrier()
        stats.append({**gan.stats(), "tcp": tcp_bytes()})
        dist.barrier()
    gan.close()
    return stats


@pytest.mark.parametrize(("calls", "noise_only", "trips"), [(1, False, 1), (3, False, 3), (3, True, 1)])
def test_a_step_costs_one_round_trip_for_each_call_or_one_in_all(calls, noise_only, trips):
    first, second, third = (
        each["messages_sent"] for each in results("traffic", "int8", calls, noise_only)[0]
    )
    assert (third - second) - (second - first) == 20 * len(SITES) * trips


def test_bytes_are_those_of_the_codecs_and_of_the_kernel():
    """It has its own processes, since the sockets of other jobs may close at any time."""
    main, site, *_ = ranks = run_ranks(traffic, 4, "eden:bits=1", 1, False)
    assert main[2]["codecs"] == {"image": "int4:block=256"}
    assert site[2]["links"][0]["codecs"]["input"] == "int8:block=256"
    assert site[2]["links"][2]["codecs"] == {"discriminator": "eden:bits=1"}
    sent = main[2]["bytes_sent"] - main[1]["bytes_sent"]
    assert 1.0 < sent / (30 * len(SITES) * 64 * 1024 * 4.125 / 8) < 1.02
    # A timed message is four transfers: itself, two probes of 12 bytes, and their invitation of 1. gloo adds
    # up to three frames of 48 bytes to each, dance 9 bytes to the message, and a rank receives as many.
    overhead = 4 * 3 * 48 + 2 * 12 + 1 + 9
    for _, before, after in ranks:
        counted, messages = (after[name] - before[name] for name in ("bytes_sent", "messages_sent"))
        assert counted < after["tcp"] - before["tcp"] < counted + overhead * messages + 2000


@each_layout((0, 0, 1, 2), (5, 7, 6, 7))
def seeds(rank, layout, of_ranks):
    g, d = mlp(4, 8, 2), mlp(2, 1)
    gan = attach(g, d, *(optimizers := sgd(g, d)), layout=layout)
    torch.manual_seed(of_ranks[rank])
    for _ in range(2):
        for real in gan.batches([given(rank, 0, 2)] if rank else None):
            usual_step(g, d, *optimizers, real)
        assert gan.has_data == (rank > 0)
    gan.close()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_sites_with_one_seed_get_one_warning(layout):
    assert not [line for line in said("seeds", layout, (0, 0, 1, 2)) if "seed" in line]
    (warning,) = (line for line in said("seeds", layout, (5, 7, 6, 7)) if "seed" in line)
    assert "ranks 1, 3 share" in warning


# ---- faults and resuming


@each_layout("data", "inputs", "weights")
def nan_at_one_site(rank, layout, where):
    g, d = mlp(4, 8, 3, norm=nn.BatchNorm1d), mlp(3, 8, 1)
    optimizers = adams(g, d)
    gan = attach(g, d, *optimizers, layout=layout, every=2)
    start = vector(g) if gan.is_main else None
    for step in gan.batches(range(9) if rank else None):
        poison = {where: torch.nan} if rank == 2 and step == 2 else {}
        d[0].bias.data += poison.get("weights", 0)
        real, noise = (
            given(rank, step, 3) + poison.get("data", 0),
            torch.randn(BATCH, 4) + poison.get("inputs", 0),
        )
        usual_step(g, d, *optimizers, real, noise)
    gan.close()
    assert start is None or not torch.equal(start, vector(g))
    return (g if gan.is_main else d).state_dict()


@pytest.mark.parametrize("where", ["data", "inputs", "weights"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_nan_at_one_site_harms_no_other_and_that_site_recovers(layout, where):
    for state in results("nan_at_one_site", layout, where):
        assert all(each.isfinite().all() for each in state.values())
    assert any("site 2 has NaN" in line for line in said("nan_at_one_site", layout, where))


def trained(rank, layout, epochs, state=None):
    torch.manual_seed(rank)
    g, d = mlp(4, 64, 64, norm=lambda k: nn.Sequential(nn.BatchNorm1d(k), nn.Dropout())), mlp(64, 8, 1)
    optimizers = adams(g, d)
    gan = attach(g, d, *optimizers, layout=layout, codec="eden:bits=1", every=2)
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        for real in gan.batches(islice((torch.randn(BATCH, 64) for _ in count()), 5) if rank else None):
            optimizers[0].param_groups[0]["lr"] *= 0.9
            usual_step(g, d, *optimizers, real)
    state = gan.state_dict()
    gan.close()
    return state


@each_layout()
def resumed(rank, layout):

    torch.save(trained(rank, layout, 1), file := io.BytesIO())
    state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    return trained(rank, layout, 3), trained(rank, layout, 3, state), deepcopy(state)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_resumed_run_has_the_bits_of_an_uninterrupted_one(layout):
    for whole, parts, first in results("resumed", layout):
        torch.testing.assert_close(whole["role"]["tensors"], parts["role"]["tensors"], rtol=0, atol=0)
        assert not torch.equal(whole["role"]["tensors"][0], first["role"]["tensors"][0])
        assert (whole["epoch"], whole["step"]) == (parts["epoch"], parts["step"]) == (3, 15)


# ---- GPUs


def on_a_gpu(rank):
    found = []
    for layout in LAYOUTS:
        torch.manual_seed(0)
        g, d = mlp(4, 8, 3), mlp(3, 1)
        g_sgd, d_sgd = sgd(g, d)
        gan = attach(g, d, g_sgd, d_sgd, layout=layout, codec="int8", every=1)
        for _ in gan.batches([torch.zeros(128, 4)] * 12 if rank else None):
            fake = g(torch.ones(128, 4) * (rank - 0.5))  # ones would be taken for labels
            assert fake.is_cuda
            noise = gan.randn(8, 1)
            assert noise.is_cuda
            assert (noise.cpu() > 0).tolist() == [[rank == 2]] * 8
            descend(d_sgd, d(fake.detach()).sum())
            descend(g_sgd, (fake - 1).square().mean())
        gan.load_state_dict(gan.state_dict())
        found.append(g(torch.ones(1, 4)).detach())
        gan.close()
    return found


def test_on_simulated_gpus_with_nccl_as_the_default_backend():
    simulated_gpu.require()
    for outputs in run_ranks(partial(on_gpu, on_a_gpu), 3):
        for each in outputs:
            assert (each - 1).abs().max() < 0.3  # from about 1 at the start
