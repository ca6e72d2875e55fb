"""Under "synchronous", what a script does to gradients gives the central result, or a message that helps."""

from __future__ import annotations

import logging
import warnings
from contextlib import contextmanager
from logging.handlers import BufferingHandler

import pytest
import torch
from own_gans import d_loss, descend, mlp
from processes import run_once
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils import clip_grad_norm_

from dance.gan import attach

pytestmark = pytest.mark.processes
SITES, STEPS = 2, 10
REMEDY = "gan.average_gradients(optimizer)"


class Wrapper(torch.optim.Optimizer):
    """Leaves its base class uninitialized, and replaces the gradients before the inner step."""

    def __init__(self, inner):
        self.inner = inner
        self.param_groups = inner.param_groups

    def zero_grad(self):
        self.inner.zero_grad()

    def step(self):
        for param in self.param_groups[0]["params"]:
            param.grad = torch.full_like(param, 0.01) + param.grad
        self.inner.step()


class Game:
    """``rank`` None trains on the rows of both sites, without dance."""

    def __init__(self, rank):
        torch.manual_seed(0)
        self.g, self.d = mlp(4, 8, 6), mlp(6, 8, 1)
        self.g_adam = torch.optim.Adam(self.g.parameters(), 1e-2, (0.5, 0.9), eps=1e-3)
        self.d_adam = torch.optim.Adam(self.d.parameters(), 1e-2, (0.5, 0.9), eps=1e-3)
        self.rank = rank
        self.average = lambda _optimizer: None
        self.random = torch.Generator().manual_seed(1)
        self.players = [(self.d, self.d_adam, self.d_loss), (self.g, self.g_adam, self.g_loss)]

    def draw(self, width):
        rows = torch.randn(SITES, 4, width, generator=self.random) + torch.arange(SITES).view(-1, 1, 1)
        return rows.flatten(0, 1) if self.rank is None else rows[self.rank]

    def d_loss(self):
        return d_loss(self.d(self.draw(6)), self.d(self.g(self.draw(4)).detach()))

    def g_loss(self):
        return F.softplus(-self.d(self.g(self.draw(4)))).mean()

    def params(self):
        return [*self.g.parameters(), *self.d.parameters()]

    def log(self):
        if self.rank == 0:
            assert all(param.grad.norm() >= 0 for param in self.params() if param.grad is not None)


def assign(network, loss):
    params = list(network.parameters())
    for param, grad in zip(params, torch.autograd.grad(loss, params), strict=True):
        param.grad = grad


def lists_gradients(game, _step):
    for has_bias in (True, False):
        real = game.draw(6).requires_grad_()
        (slope,) = torch.autograd.grad(game.d(real).sum(), real, create_graph=True)
        game.d_adam.zero_grad()
        (game.d_loss() if has_bias else slope.square().sum(1).mean()).backward()
        params = [param for param in game.d.parameters() if param.grad is not None]
        joined = torch.cat([param.grad.flatten() for param in params])
        for param, part in zip(params, joined.split([param.numel() for param in params]), strict=True):
            param.grad = part.view_as(param)
        game.d_adam.step()
    descend(game.g_adam, game.g_loss())


def logs_after_the_steps(game, _step):
    for _, adam, loss in game.players:
        descend(adam, loss())
    game.log()
    if game.rank == 0:
        game.d.cpu().state_dict()


def clips_both_networks_together(game, _step):
    for _, adam, loss in game.players:
        adam.zero_grad()
        loss().backward()
        clip_grad_norm_(game.params(), 0.05)
        adam.step()


def clips_after_the_other_step(game, _step):
    for _ in range(2):
        game.d.zero_grad()
        game.g.zero_grad()
        game.g_loss().backward()
        for network, adam, _ in game.players:
            clip_grad_norm_(network.parameters(), 0.01)
            adam.step()


def repairs_entries(game, _step):
    for network, adam, loss in game.players:
        weight = network[0].weight
        factors = torch.zeros_like(weight)
        if game.rank != 0:
            factors[0, :3] = torch.tensor([torch.nan, torch.inf, -torch.inf])
        adam.zero_grad()
        (loss() + (weight * factors).sum()).backward()
        for param in network.parameters():
            param.grad.nan_to_num_(0.0, 0.5, -0.5)
        game.average(adam)
        adam.step()


def steps_a_wrapper(game, _step):
    descend(Wrapper(game.d_adam), game.d_loss())
    descend(game.g_adam, game.g_loss())


def assigns_and_clips(game, _step):
    for network, adam, loss in game.players:
        assign(network, loss())
        game.average(adam)
        clip_grad_norm_(network.parameters(), 0.01)
        adam.step()


def assigns_over_leftovers(game, _step):
    game.g_adam.zero_grad()
    game.g_loss().backward()
    game.average(game.g_adam)
    game.g_adam.step()
    assign(game.d, game.d_loss())
    game.average(game.d_adam)
    clip_grad_norm_(game.d.parameters(), 0.01)
    game.d_adam.step()


def logs_between_passes(game, _step):
    for _, adam, loss in game.players:
        adam.zero_grad()
        loss().backward()
        game.log()
        loss().backward()
        game.average(adam)
        adam.step()


def replays(game, _step):
    """Runs no hook of autograd or of an optimizer, like a CUDA graph."""
    for network, adam, loss in game.players:
        assign(network, loss())
        game.average(adam)
        for param in network.parameters():
            param.data.sub_(param.grad, alpha=0.05)


def steps_the_generator_seldom(game, step):
    descend(game.d_adam, game.d_loss())
    if step == STEPS - 1:
        descend(game.g_adam, game.g_loss())


def steps_without_gradients(game, _step):
    for _, adam, loss in game.players:
        descend(adam, loss())
        adam.zero_grad()
        adam.step()


def forgets_one_call(game, _step):
    descend(game.d_adam, game.d_loss())
    game.g_adam.zero_grad()
    game.g_loss().backward()
    assert all(type(param.grad) is torch.Tensor for param in game.params())
    game.average(game.g_adam)
    game.g_adam.step()


WATCHED = [
    *(lists_gradients, logs_after_the_steps, clips_both_networks_together, clips_after_the_other_step),
    *(repairs_entries, steps_a_wrapper, steps_the_generator_seldom, steps_without_gradients),
]
ADVISED = [assigns_and_clips, assigns_over_leftovers, replays, logs_between_passes]


@contextmanager
def collect_messages():
    messages = []
    handler = BufferingHandler(1000)
    logging.getLogger("dance.synchronous").addHandler(handler)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            yield messages
        except ValueError as error:
            messages.append(str(error))
    logging.getLogger("dance.synchronous").removeHandler(handler)
    messages += [record.getMessage() for record in handler.buffer if record.levelno >= logging.WARNING]
    messages += [str(each.message) for each in caught if "attach:" in str(each.message)]


def play(rank, habit, *, is_explicit=False, codec="none"):
    game = Game(rank)
    with collect_messages() as messages:
        steps = range(STEPS)
        if rank is not None:
            d_adam = Wrapper(game.d_adam) if habit is steps_a_wrapper else game.d_adam
            gan = attach(game.g, game.d, game.g_adam, d_adam, method="synchronous", codec=codec)
            torch.manual_seed(rank)
            steps = gan.batches(steps)
        if is_explicit:
            game.average = gan.average_gradients
            gan.average_gradients(d_adam)
        for step in steps:
            habit(game, step)
        if rank is not None:
            gan.close()
    return nn.utils.parameters_to_vector(game.params()).detach(), messages


def play_all(rank, _world):
    results = {}
    for habit in (*ADVISED, forgets_one_call):
        results[habit.__name__, "explicit"] = play(rank, habit, is_explicit=True)
    results["compressed", "watched"] = play(rank, repairs_entries, codec="int8")
    results["compressed", "explicit"] = play(rank, repairs_entries, codec="int8", is_explicit=True)
    for habit in (*WATCHED, *ADVISED):  # the last one ends in an error
        results[habit.__name__, "watched"] = play(rank, habit)
    return results


@pytest.mark.parametrize(
    ("habit", "mode"), [*((each, "watched") for each in WATCHED), *((each, "explicit") for each in ADVISED)]
)
def test_it_equals_central_training_and_says_nothing(habit, mode):
    central, _ = play(None, habit)
    assert (central - nn.utils.parameters_to_vector(Game(None).params())).abs().max() > 0.02
    for results in run_once(play_all, SITES):
        weights, messages = results[habit.__name__, mode]
        # Gradients round by 1e-6, and each of 20 steps multiplies that by at most lr / eps = 10.
        torch.testing.assert_close(weights, central, rtol=0, atol=2e-4)
        assert messages == []


@pytest.mark.parametrize("habit", ADVISED)
def test_without_the_explicit_call_a_message_names_it(habit):
    for results in run_once(play_all, SITES):
        _, messages = results[habit.__name__, "watched"]
        assert any(REMEDY in message for message in messages)


def test_an_optimizer_without_the_explicit_call_is_averaged_in_its_step_and_reported():
    central = Game(None)
    for _ in range(STEPS):
        forgets_one_call(central, 0)
    for results in run_once(play_all, SITES):
        weights, [message] = results["forgets_one_call", "explicit"]
        torch.testing.assert_close(
            weights, nn.utils.parameters_to_vector(central.params()), rtol=0, atol=2e-4
        )
        assert "has not averaged discriminator" in message


def test_under_compression_a_nan_entry_is_reported_and_the_remedy_trains():
    central, _ = play(None, repairs_entries)
    move = (central - nn.utils.parameters_to_vector(Game(None).params())).norm()
    for results in run_once(play_all, SITES):
        assert "not finite" in results["compressed", "watched"][1][0]
        weights, messages = results["compressed", "explicit"]
        assert (weights - central).norm() < 0.2 * move
        assert messages == []


FREEZINGS = {
    "requires_grad": lambda weight: weight.requires_grad_(False),
    "zero_": lambda weight: weight.grad.zero_(),
    "hook": lambda weight: weight.register_hook(torch.zeros_like),
}
CODECS = ["none", "sign", "int8", "eden:bits=2", "lowrank:bits=1", "lowrank:bits=8"]


def freeze(rank, _world):
    """Returns by how much a weight moves after it was frozen, and the messages."""
    results = {}
    for codec in CODECS:
        for name, freezing in FREEZINGS.items():
            torch.manual_seed(rank)
            g, d = mlp(4, 8, 30), mlp(30, 30, 1)
            g_sgd, d_sgd = (torch.optim.SGD(each.parameters(), 0.1) for each in (g, d))
            with collect_messages() as messages:
                gan = attach(g, d, g_sgd, d_sgd, method="synchronous", codec=codec)
                for step in gan.batches(range(6)):
                    d_sgd.zero_grad(set_to_none=False)
                    d(torch.randn(8, 30)).square().mean().backward()
                    if step == 2 or (step > 2 and name == "zero_"):
                        freezing(d[0].weight)
                    d_sgd.step()
                    if step == 2:
                        frozen = d[0].weight.detach().clone()
                gan.close()
            results[codec, name] = (d[0].weight - frozen).abs().max().item(), messages
    return results


@pytest.mark.parametrize("freezing", FREEZINGS)
@pytest.mark.parametrize("codec", CODECS)
def test_a_frozen_weight_never_moves(codec, freezing):
    for results in run_once(freeze, SITES):
        assert results[codec, freezing] == (0.0, [])


def test_the_explicit_call_does_nothing_alone_and_refuses_what_it_cannot_average():
    game = Game(None)
    gan = attach(game.g, game.d, game.g_adam, game.d_adam, method="synchronous")
    gan.average_gradients(Wrapper(game.d_adam))
    with pytest.raises(ValueError, match="SGD that attach has not got"):
        gan.average_gradients(torch.optim.SGD(game.d.parameters()))
    gan.close()
    gan = attach(game.g, game.d, game.g_adam, game.d_adam)
    with pytest.raises(ValueError, match='pass method="synchronous"'):
        gan.average_gradients(game.d_adam)
    gan.close()


def attach_two_in_one(rank, _world):
    game = Game(rank)
    wrapper = Wrapper(game.d_adam)
    wrapper.second = torch.optim.SGD(game.d.parameters())
    with pytest.raises(ValueError, match=r"Wrapper .* pass the optimizers inside"):
        attach(game.g, game.d, game.g_adam, wrapper, method="synchronous")


def test_a_wrapper_of_several_optimizers_is_refused_with_the_remedy():
    run_once(attach_two_in_one, SITES)
