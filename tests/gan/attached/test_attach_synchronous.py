"""`method="synchronous"` is central training on the joined batch, whatever the step contains."""

from __future__ import annotations

import itertools
import os
import warnings
from copy import deepcopy
from functools import partial

import own_gans
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import Plain, d_loss, descend, mlp
from processes import run_once, run_ranks
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.utils.data import DataLoader

from dance.gan import attach

pytestmark = pytest.mark.processes
SITES, STEPS, EPOCHS = 3, 4, 2
UNEQUAL = (2, 4, 8)  # rows in a batch of each site


class Game:
    """Networks and data that are the same in every process. ``rank`` None trains on the rows of all sites."""

    def __init__(self, rank, sizes=(4, 4, 4), norm=nn.Identity):
        torch.manual_seed(0)
        self.g, self.d = mlp(4, 8, 6, norm=norm), mlp(6, 8, 1, norm=norm)
        self.spare = nn.Linear(6, 1)
        # Adam's step is continuous in the gradient only with such an epsilon.
        self.g_adam = torch.optim.Adam(self.g.parameters(), 1e-2, (0.5, 0.9), eps=1e-3)
        self.d_adam = torch.optim.Adam([*self.d.parameters(), *self.spare.parameters()], 1e-2, eps=1e-3)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        self.site = torch.arange(SITES).repeat_interleave(torch.tensor(sizes))
        self.rows = torch.ones_like(self.site, dtype=torch.bool) if rank is None else self.site == rank
        self.random = torch.Generator().manual_seed(1)

    def noise(self):
        return torch.randn(len(self.site), 4, generator=self.random)[self.rows]

    def real(self):
        return (torch.randn(len(self.site), 6, generator=self.random) + self.site[:, None])[self.rows]

    def d_loss(self):
        return d_loss(self.d(self.real()), self.d(self.g(self.noise()).detach()))

    def g_loss(self):
        return F.softplus(-self.d(self.g(self.noise()))).mean()

    def weights(self):
        networks = (self.g, self.d, self.spare)
        return torch.cat([each.flatten() for network in networks for each in network.state_dict().values()])


def plain(game, _step):
    descend(game.d_adam, game.d_loss())
    descend(game.g_adam, game.g_loss())


def clipping(game, _step):
    for network, adam, loss in ((game.d, game.d_adam, game.d_loss), (game.g, game.g_adam, game.g_loss)):
        adam.zero_grad(set_to_none=False)
        loss().backward()
        assert clip_grad_norm_(network.parameters(), 0.01) > 0.01
        clip_grad_value_(network.parameters(), 0.003)
        adam.step()


def old_style(game, _step):
    for network, adam, loss in ((game.d, game.d_adam, game.d_loss), (game.g, game.g_adam, game.g_loss)):
        for param in network.parameters():
            if param.grad is not None:
                param.grad.data.zero_()
        loss().backward()
        for param in network.parameters():
            param.grad.data.clamp_(-0.01, 0.01)
        adam.step()


def overflow_at_one_site(game, step):
    for adam, loss in ((game.d_adam, game.d_loss), (game.g_adam, game.g_loss)):
        overflows = step == 2 and adam is game.d_adam and bool(game.rows[game.site == 1].any())
        adam.zero_grad()
        game.scaler.scale(loss() * (torch.inf if overflows else 1.0)).backward()
        game.scaler.step(adam)
    game.scaler.update()
    assert game.scaler.get_scale() == (1024.0 if step < 2 else 512.0)


def accumulation(game, _step):
    for adam, loss in ((game.d_adam, game.d_loss), (game.g_adam, game.g_loss)):
        adam.zero_grad()
        for _ in range(3):
            loss().backward()
        adam.step()


def critic_steps_and_penalties(game, step):
    for _ in range(1 + step % 2):
        descend(game.d_adam, game.d_loss())
    if step % 3 == 0:
        real = game.real().requires_grad_()
        (slope,) = torch.autograd.grad(game.d(real).square().sum(), real, create_graph=True)
        descend(game.d_adam, slope.square().sum(1).mean())
    game.d.requires_grad_(False)
    descend(game.g_adam, game.g_loss())
    game.d.requires_grad_(True)


def layer_of_one_site(game, step):
    real = game.real()
    loss = game.d_loss()
    is_used = (game.site == 2)[game.rows]
    if step >= 2 and step != 5 and is_used.any():
        loss = loss + game.spare(real[is_used]).square().sum() / len(real)
    game.d_adam.zero_grad()
    loss.backward()
    clip_grad_norm_([*game.d.parameters(), *game.spare.parameters()], 10.0 if step == 2 else 0.05)
    game.d_adam.step()
    descend(game.g_adam, game.g_loss())


def closures(game, _step):
    def run(adam, loss):
        adam.zero_grad()
        loss().backward()

    game.d_adam.step(partial(run, game.d_adam, game.d_loss))
    game.g_adam.step(closure=partial(run, game.g_adam, game.g_loss))


def log_at_one_site(game, _step):
    game.d_adam.zero_grad()
    game.d_loss().backward()
    if game.rows[0]:
        assert game.d[0].weight.grad.norm() > 0
    game.d_adam.step()
    descend(game.g_adam, game.g_loss())


def assigned_gradients(game, _step):
    for network, adam, loss in ((game.d, game.d_adam, game.d_loss), (game.g, game.g_adam, game.g_loss)):
        params = list(network.parameters())
        for param, grad in zip(params, torch.autograd.grad(loss(), params), strict=True):
            param.grad = grad
        adam.step()


HABITS = [
    *(plain, clipping, old_style, overflow_at_one_site, accumulation, critic_steps_and_penalties),
    *(layer_of_one_site, closures, log_at_one_site, assigned_gradients),
]
CASES = {habit.__name__: (habit, {}, {}) for habit in HABITS}
CASES["weights by data"] = (plain, {"sizes": UNEQUAL}, {"weight": "data"})
CASES["exact BatchNorm"] = (plain, {"norm": nn.BatchNorm1d}, {"batch_norm": "exact"})
CASES["exact BatchNorm, weights and penalties"] = (
    critic_steps_and_penalties,
    {"norm": nn.BatchNorm1d, "sizes": UNEQUAL},
    {"batch_norm": "exact", "weight": "data"},
)


def play(rank, habit, game_options, options, *, first_epoch=0, state=None, epochs=EPOCHS):
    game = Game(rank, **game_options)
    gan = Plain()
    if rank is not None:
        options = {"codec": "none", **options}
        gan = attach(game.g, [game.d, game.spare], game.g_adam, game.d_adam, method="synchronous", **options)
    if state is not None:
        gan.load_state_dict(state[0])
        game.random.set_state(state[1])
    size = int(game.rows.sum())
    for epoch in range(first_epoch, epochs):
        for number, _ in enumerate(gan.batches(DataLoader(range(STEPS * size), size))):
            habit(game, epoch * STEPS + number)
    return game, gan


def play_all_cases(rank, _world):
    warnings.filterwarnings("ignore", ".*share a random seed")
    results = {}
    for name, case in CASES.items():
        game, gan = play(rank, *case)
        results[name] = game.weights(), gan.stats()
        gan.close()
    return results


@pytest.mark.parametrize("name", CASES)
def test_without_compression_it_equals_central_training_on_the_joined_batch(name):
    central, _ = play(None, *CASES[name])
    results = [each[name][0] for each in run_once(play_all_cases, SITES)]
    assert all(torch.equal(each, results[0]) for each in results)
    # Gradients below 10 round by 1e-6. Each step multiplies that by at most lr / eps = 10, in 16 steps.
    torch.testing.assert_close(results[0], central.weights(), rtol=0, atol=2e-4)
    assert (central.weights() - Game(None, **CASES[name][1]).weights()).abs().max() > 0.02


@pytest.mark.parametrize("name", ["plain", "clipping", "old_style", "accumulation", "log_at_one_site"])
def test_a_step_takes_one_round_for_each_optimizer_whatever_it_discards_or_accumulates(name):
    stats = run_once(play_all_cases, SITES)[0][name][1]
    first_rounds = 2  # which find the parameters that have gradients
    assert stats["rounds"] == 2 * STEPS * EPOCHS + 3 * EPOCHS + first_rounds


def run_scripts_compressed(rank, _world):
    def attach_with_data(*arguments):
        gan = attach(*arguments, method="synchronous", codec="lowrank:bits=1")
        gan.main_passes_loader = True
        return gan

    results = {}
    for script in own_gans.SCRIPTS:
        g, d, *_ = own_gans.seeded(script, attach_with_data, seed=rank)
        results[script.__name__] = [
            each.detach().clone() for each in (*g.parameters(), *d.parameters(), *g.buffers())
        ]
    return results


@pytest.mark.parametrize("script", own_gans.SCRIPTS)
@pytest.mark.slow
def test_any_script_ends_with_equal_networks_at_all_sites(script):
    first, *others = (each[script.__name__] for each in run_once(run_scripts_compressed, SITES))
    assert all(each.isfinite().all() for each in first)
    for other in others:
        assert all(map(torch.equal, first, other))


def resume(rank, codec):
    case = (critic_steps_and_penalties, {"norm": nn.BatchNorm1d}, {"codec": codec, "batch_norm": "all-sites"})
    whole, gan = play(rank, *case, epochs=3)
    gan.close()
    half, gan = play(rank, *case, epochs=2)
    state = gan.state_dict(), half.random.get_state()
    gan.close()
    resumed, gan = play(rank, *case, first_epoch=2, state=state, epochs=3)
    gan.close()
    return whole.weights(), resumed.weights()


@pytest.mark.parametrize("codec", ["lowrank:bits=1", "int8"])
def test_it_resumes_bit_for_bit(codec):
    for whole, resumed in run_ranks(resume, SITES, codec):
        assert torch.equal(whole, resumed)


def skips_a_step(game, step):
    if step != 2 or game.rows[0]:
        descend(game.d_adam, game.d_loss())
    descend(game.g_adam, game.g_loss())


def skips_the_last_step(game, step):
    descend(game.d_adam, game.d_loss())
    if step != STEPS - 1 or game.rows[0]:
        descend(game.g_adam, game.g_loss())


def lowers_its_own_rate(game, step):
    if step == 2 and game.rows[0]:
        game.d_adam.param_groups[0]["lr"] /= 2
    plain(game, step)


def reads_discarded_gradients(game, step):
    descend(game.d_adam, game.d_loss())
    game.g_adam.zero_grad()
    game.g_loss().backward()
    if game.rows[0]:
        game.d[0].weight.grad.norm()
    game.g_adam.step()


DISSENTS = [skips_a_step, skips_the_last_step, lowers_its_own_rate, reads_discarded_gradients]


def step_differently(rank, _world):
    messages = {}
    for habit in DISSENTS:
        with pytest.raises(ValueError, match="step differently") as caught:
            play(rank, habit, {}, {"codec": "auto"})
        messages[habit.__name__] = str(caught.value)
    return messages


@pytest.mark.parametrize("habit", DISSENTS)
def test_sites_that_step_differently_all_get_an_error_that_says_where_they_are(habit):
    for messages in run_once(step_differently, SITES):
        assert "ranks [0] are at" in messages[habit.__name__]
        assert "ranks [1, 2] are at" in messages[habit.__name__]


class Codebook(nn.Module):
    """Keeps the moving average of its inputs in a parameter, as taming-transformers does."""

    def __init__(self):
        super().__init__()
        self.mean = nn.Parameter(torch.zeros(6), requires_grad=False)
        self.backbone = nn.Linear(500, 500).requires_grad_(False)

    def forward(self, rows):
        self.mean.data.lerp_(rows.detach().mean(0), 0.1)
        return rows


def train_with_side_effects(rank, _world):
    results = {}
    for name, loader in (("sized", range(25)), ("unsized", itertools.repeat(0, 25))):
        game = Game(rank)
        codebook = Codebook()
        game.d_adam.add_param_group({"params": codebook.parameters()})
        discriminators = [game.d, game.spare, codebook]
        gan = attach(game.g, discriminators, game.g_adam, game.d_adam, method="synchronous", codec="none")
        for _ in gan.batches(loader):
            codebook(torch.full((2, 6), float(rank)))
            plain(game, 0)
            if gan.step == 5 and rank == 1:
                game.g[0].weight.data.add_(0.1)
        results[name] = codebook.mean.detach(), game.weights(), gan.stats()
        gan.close()
    return results


@pytest.mark.parametrize("loader", ["sized", "unsized"])
def test_other_changes_are_averaged_or_repaired_and_frozen_weights_never_travel(loader):
    results = [each[loader] for each in run_once(train_with_side_effects, SITES)]
    for mean, weights, stats in results:
        torch.testing.assert_close(mean, torch.full((6,), 1 - 0.9**25))  # the sites' inputs have the mean 1
        assert torch.equal(weights, results[0][1])
        assert stats["steps"] == 25
        assert stats["bytes_sent"] < 500 * 500 * 4


def train_on_gpus(rank):
    if rank:
        simulated_gpu.start(simulated_gpu.build())
    results = []
    for device in ("cpu", "cuda:0" if rank else "cpu"):
        torch.manual_seed(rank)
        g, d = mlp(4, 64, 64).to(device), mlp(64, 64, 1).to(device)
        g_adam, d_adam = own_gans.adams(g, d)
        gan = attach(g, d, g_adam, d_adam, method="synchronous", codec="lowrank:bits=1")
        for real in gan.batches(torch.randn(3, 8, 64)):
            fake = g(torch.randn(8, 4).to(device))
            descend(d_adam, d_loss(d(real.to(device)), d(fake.detach())))
            descend(g_adam, -d(fake).mean())
        gan.close()
        results.append(deepcopy(g).cpu()[0].weight.detach())
        dist.barrier()
    assert not rank or simulated_gpu.faults() == []
    return results


@pytest.mark.slow
def test_a_site_on_a_gpu_trains_with_one_on_a_cpu():
    simulated_gpu.require()
    (on_cpu, first), (_, second) = run_ranks(train_on_gpus, 2)
    torch.testing.assert_close(first, second)
    torch.testing.assert_close(first, on_cpu, rtol=0, atol=0.06)  # three steps of two updates of 0.01


def train_without_data(rank):
    game = Game(rank)
    gan = attach(game.g, game.d, game.g_adam, game.d_adam, method="synchronous")
    with pytest.raises(ValueError, match="has no data; give it a loader"):
        list(gan.batches(None))


def test_a_rank_without_data_is_refused():
    run_ranks(train_without_data, 2)


def sum_gradients(rank, _world):
    """With SGD at a rate of 1, the change of the weights is the sum of what was delivered."""
    results = {}
    for codec in ("sign", "lowrank:bits=0.5", "lowrank:bits=8", "lowrank:bits=32"):
        g, d = nn.Linear(48, 48, bias=False), nn.Linear(1, 1)
        nn.init.zeros_(g.weight)
        g_sgd, d_sgd = (torch.optim.SGD(each.parameters(), 1.0) for each in (g, d))
        gan = attach(g, d, g_sgd, d_sgd, method="synchronous", codec=codec)
        grads = torch.randn(12, SITES, 48, 48, generator=torch.Generator().manual_seed(0))
        for grad in gan.batches(grads[:, rank]):
            descend(g_sgd, (g.weight * grad).sum())
        state = gan.state_dict()["role"]["lockstep"]
        [residual] = state["residuals"].values()
        results[codec] = -g.weight.detach(), residual, grads.mean(1).sum(0)
        gan.close()
    return results


@pytest.mark.parametrize("codec", ["sign", "lowrank:bits=0.5", "lowrank:bits=8", "lowrank:bits=32"])
def test_what_is_not_delivered_stays_in_the_residuals(codec):
    results = [each[codec] for each in run_once(sum_gradients, SITES)]
    delivered, _, total = results[0]
    unsent = sum(residual for _, residual, _ in results)
    torch.testing.assert_close(
        delivered + unsent, total, rtol=0, atol=1e-4
    )  # 12 roundings of values below 20
    assert (unsent.abs().max() > 0) == (codec != "lowrank:bits=32")


def measure_look_ahead(_rank, _world):
    """Returns for each momentum by how many updates the weights are ahead of those of plain SGD."""
    lengths = {}
    for momentum in (0.0, 0.2, 0.5, 0.9):
        g, d = nn.Linear(1, 1, bias=False), nn.Linear(1, 1)
        g_sgd, d_sgd = (torch.optim.SGD(each.parameters(), 1 / 64, momentum) for each in (g, d))
        gan = attach(g, d, g_sgd, d_sgd, method="synchronous", codec="lowrank:bits=32")
        weight = g.weight.item()
        velocity = 0.0
        for _ in gan.batches(range(80)):  # the length fades in up to 0.9**80 = 0.0002
            descend(g_sgd, g.weight.sum())
            velocity = momentum * velocity - 1 / 64
            weight += velocity
        lengths[momentum] = (g.weight.item() - weight) / velocity
        gan.close()
    return lengths


def test_the_weights_are_ahead_by_the_lag_of_the_momentum_up_to_one_update():
    for lengths in run_once(measure_look_ahead, SITES):
        assert lengths == pytest.approx({0.0: 0.0, 0.2: 0.25, 0.5: 1.0, 0.9: 1.0}, abs=2e-3)


def read_batches_in_advance(rank, folder):
    os.chdir(folder)  # the error saves the generator there
    game = Game(rank)
    gan = attach(game.g, game.d, game.g_adam, game.d_adam, method="synchronous")
    list(gan.batches(range(3)))
    with pytest.raises(ValueError, match="outside of a loop"):
        plain(game, 0)


def test_a_step_outside_of_the_loop_is_refused(tmp_path):
    run_ranks(read_batches_in_advance, 2, tmp_path)
