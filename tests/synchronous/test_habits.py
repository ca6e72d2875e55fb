"""What scripts do beside the plain loop: loss scales, accumulation, buffers and unusual objects."""

from __future__ import annotations

import math
import time
import warnings
from dataclasses import dataclass, replace
from fractions import Fraction

import pytest
import torch
import torch.distributed as dist
from plain_loop import ALL, Script, check, running, start
from torch import nn

import dance.synchronous
from dance.distributed.members import Members
from dance.lowrank.look_ahead import LookAhead
from dance.pace.report import Pace
from dance.synchronous.compression import parse_gradient_codec
from dance.synchronous.mean import RoundMean
from dance.synchronous.repair import Status, plan_start

pytestmark = pytest.mark.processes
slow = pytest.mark.slow
PAIR = (0, 1)


def make_members(port, node, nodes=PAIR):
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    return Members(store, node, nodes, timeout_s=10.0, joins=node not in nodes)


def train_with_scales(port, node, say, hear):
    codec, scales = hear()
    torch.manual_seed(node)
    model = nn.Sequential(nn.Linear(48, 64), nn.Tanh(), nn.Linear(64, 48))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu", scales[0])
    run = dance.synchronous.attach(model, optimizer, members=make_members(port, node), codec=codec)
    run.register(scaler=scaler)
    for step in run.steps(12):
        rows = torch.randn(8, 48)
        optimizer.zero_grad()
        scaler.scale((model(rows) - rows).square().sum(1).mean()).backward()
        scaler.step(optimizer)
        scaler.update(scales[(step + 1) % len(scales)])
    run.close()
    say(nn.utils.parameters_to_vector(model.parameters()).detach().numpy())


def run_with_scales(*arguments):
    with running(dict.fromkeys(PAIR, arguments), train_with_scales) as nodes:
        weights, _ = nodes.next(*PAIR)
    return torch.from_numpy(weights)


@pytest.mark.parametrize("codec", ["lowrank:bits=1", pytest.param("sign", marks=slow)])
def test_a_changing_loss_scale_changes_no_weight(codec):
    steady = run_with_scales(codec, [64.0])
    changing = run_with_scales(codec, [64.0, 1024.0, 1024.0, 4.0])
    assert torch.equal(changing, steady)  # powers of two round nothing


def test_residuals_that_were_saved_without_a_scale_have_that_of_the_next_step():
    params = {"weight": torch.zeros(4)}
    mean = RoundMean(params, parse_gradient_codec("lowrank"), LookAhead(0), Pace(reports=False))
    state = mean.save_shared() | {"idle_rounds": {"weight": 0}}
    del state["loss_scale"]
    mean.load_shared(state)
    mean.load_residuals({"weight": torch.ones(4)})
    for scale, expected in ((1024.0, 1.0), (512.0, 0.5)):
        mean.follow_loss_scale(scale)
        assert mean.residuals.residual("weight").tolist() == [expected] * 4


def step_wrongly(port, node, say, hear):
    hear()
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu")
    run = dance.synchronous.attach(model, optimizer, members=make_members(port, node))
    with run.no_sync():
        scaler.scale(model(torch.ones(4)).sum()).backward()
    with pytest.raises(ValueError, match=r"optimizer\.step\(\) is outside of a step") as outside:
        optimizer.step()
    run.begin_step(1)
    scaler.scale(model(torch.ones(4)).sum()).backward()
    with pytest.raises(ValueError, match="not registered") as unregistered:
        scaler.step(optimizer)
    run.close()
    say(f"{outside.value} {unregistered.value}")


def test_a_step_outside_of_the_loop_and_an_unregistered_scaler_are_refused():
    with running(dict.fromkeys(PAIR, ()), step_wrongly) as nodes:
        message, _ = nodes.next(*PAIR)
    assert "run.steps(total)" in message
    assert "run.register(scaler=scaler)" in message


@slow
def test_weights_are_checked_although_every_tenth_step_only_accumulates():
    script = Script(total=24, accumulates=2, step_s=0.0)
    scripts = dict.fromkeys(ALL, script)
    scripts[2] = replace(script, phase="computing", at_step=12, fault="drift")
    with running(scripts) as nodes:
        nodes.next(2)
        results = nodes.next(*ALL)
    [(cause,)] = results[0].find("They now take the state")
    assert "ranks [2] differ from the others' in step 21" in cause
    assert results[0].weights == results[2].weights


def test_a_restart_prefers_the_run_to_the_step_that_a_dropped_node_has_saved():
    alone = Status(step=100, rounds=100, is_running=False, digest="alone")
    together = Status(step=100, rounds=101, is_running=False, digest="together")
    assert plan_start({0: alone, 1: together, 2: together}).state_donors == {0: 1}


@slow
@pytest.mark.parametrize("setting", [{"codec": "int8"}, {"optimizer": "SGD"}], ids=str)
def test_a_new_node_with_other_settings_is_told_which(setting):
    script = Script(nodes=PAIR, groups=(ALL,), codec="lowrank:bits=1")
    with running({0: script, 1: replace(script, phase="computing", at_step=3, fault="report")}) as nodes:
        nodes.next(1)
        start(nodes, 2, replace(script, burst_s=0.3, **setting))
        [error] = nodes.next(2)
        assert f"has other settings: {next(iter(setting))}" in str(error)
        start(nodes, 2, script)
        check(script, nodes.next(*ALL))


class Features(nn.Module):
    """Has random frequencies that no checkpoint holds, and two caches that training fills."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(0)
        self.linear = nn.Linear(8, 8)
        torch.manual_seed(seed)
        self.register_buffer("frequencies", torch.randn(8), persistent=False)
        self.register_buffer("grown", torch.zeros(2))
        self.register_buffer("made", None)

    def forward(self, rows):
        if self.made is None:
            self.grown = torch.arange(8.0)
            self.made = torch.ones(8)
        return self.linear(torch.sin(rows * self.frequencies + self.grown) * self.made)


class ClosureSGD(torch.optim.SGD):
    def step(self, closure):
        return super().step(closure)


@dataclass
class End:
    step: float = math.inf
    note: object = None

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def train_features(port, node, say, hear):
    """Trains until three nodes have taken part, or until another process has come and gone."""
    habit = hear()
    model = Features(seed=node if habit == "random buffers" else 0)
    optimizer = (ClosureSGD if habit == "closures" else torch.optim.SGD)(model.parameters(), 0.01)
    members = make_members(port, node)
    end = End(note=Fraction(1, 3) if habit == "an unsendable object" else None)
    has_seen_third = False
    try:
        run = dance.synchronous.attach(model, optimizer, members=members, codec="none")
        run.register(end=end)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            while run.begin_step(end.step):
                time.sleep(0.02)
                optimizer.zero_grad()
                optimizer.step(lambda: model(torch.randn(4, 8)).square().mean().backward())
                run.end_step()
                if run.step == 3 and node == 0:
                    say("training")
                if len(run.worker.last_nodes) == 3:
                    end.step = min(end.step, run.step + 2)
                if has_seen_third and 2 not in members.alive():
                    end.step = min(end.step, 100 * (run.step // 100 + 2))
                has_seen_third |= 2 in members.alive()
    except ValueError as error:
        say(error)
        return
    run.close()
    tensors = [tensor.tolist() for tensor in (*model.parameters(), *model.buffers())]
    say((tensors, [str(each.message) for each in caught]))


@slow
@pytest.mark.parametrize("habit", ["caches", "random buffers", "closures"])
def test_a_new_node_ends_with_the_tensors_of_the_others(habit):
    with running(dict.fromkeys(PAIR, habit), train_features) as nodes:
        nodes.next(0)
        start(nodes, 2, habit)
        first, second, third = (tensors for tensors, _ in nodes.next(*ALL))
    assert first == second == third


@slow
def test_a_state_that_cannot_be_sent_ends_the_new_node_and_not_the_run():
    habit = "an unsendable object"
    with running(dict.fromkeys(PAIR, habit), train_features) as nodes:
        nodes.next(0)
        start(nodes, 2, habit)
        error, (first, messages), (second, _) = nodes.next(2, *PAIR)
    assert "['end']['note'] is a Fraction" in str(error)
    assert any("no node can join or return" in message for message in messages)
    assert first == second


def train_own_head(port, node, say, hear):
    hear()
    heads = nn.ModuleList(nn.Linear(1, 1, bias=False) for _ in PAIR)
    nn.utils.vector_to_parameters(torch.zeros(2), heads.parameters())
    optimizer = torch.optim.SGD(heads.parameters(), 1.0)
    run = dance.synchronous.attach(heads, optimizer, members=make_members(port, node), codec="none")
    state = run.state_dict()
    averagers = state["node"][0]["lockstep"]["method"]["averagers"]
    averagers["model 0"] = averagers["model 1"] = averagers.pop("the model")  # as `dance.attach` has them
    with pytest.raises(ValueError, match="attach function that has saved it"):
        run.load_state_dict(state)
    for _ in run.steps(1):
        heads[node](torch.full((1,), 1.0 + node)).backward()
        optimizer.step()
    run.close()
    say([head.weight.item() for head in heads])


def test_a_list_of_heads_is_one_model_of_which_each_node_may_use_another_part():
    with running(dict.fromkeys(PAIR, ()), train_own_head) as nodes:
        assert list(nodes.next(*PAIR)) == [[-0.5, -1.0]] * 2
