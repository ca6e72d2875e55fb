"""Local SGD among nodes that are killed and come back, without a restart of the others."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL
from typing import Any

import pytest
import torch
import torch.distributed as dist
from faults import SILENCE_S, nodes
from torch import nn

import dance
from dance.distributed.members import Members
from dance.elastic import Checkpoints
from dance.errors import NonFiniteError
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes

ALL = (0, 1, 2)
WAITS = 4  # rounds, until node 2 waits to be killed


def digest(model: nn.Module) -> str:
    return hashlib.sha256(
        b"".join(each.detach().numpy().tobytes() for each in model.parameters())
    ).hexdigest()


def train(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Says which round has ended, who took part and what the model is, until node 2 is lost, and when it is
    back.
    """
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    members = Members(store, node, ALL, timeout_s=SILENCE_S)
    torch.manual_seed(node)
    model = nn.Sequential(nn.Linear(20, 300), nn.Tanh(), nn.Linear(300, 1))
    owed: dict[str, torch.Tensor] = {}
    kept = []

    local = LocalSGD(model, members=members, every=3, codec="int4:block=64")
    rebuild = local._replica.rebuild

    def watched(roster: Any) -> None:
        former = local._replica._world
        rebuild(roster)
        now = local.feedback.state_dict()["residuals"]
        share = len(local.nodes) / former
        kept.append(all(torch.equal(now[name], each * share) for name, each in owed.items()))

    local._replica.rebuild = watched
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    say((local.round, local.nodes, digest(model), []))
    told: tuple[int, ...] = ()
    while True:
        if node == 2 and local.round == WAITS and local._rounds.schedule.steps_in_round == 2:
            say("waits")
            hear()
        x = torch.randn(8, 20) + 0.1 * node
        optimizer.zero_grad()
        (model(x) - x.mean(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        if local.step():
            owed = local.feedback.state_dict()["residuals"]
            if local.round <= WAITS or local.nodes != told:
                told = local.nodes
                say((local.round, local.nodes, digest(model), kept))
                kept = []


def test_the_others_go_on_and_a_lost_node_returns() -> None:
    with nodes(train, *ALL) as run:
        for round in range(WAITS + 1):
            answers = run.next(*ALL)
            assert [answer[:2] for answer in answers] == [(round, ALL)] * 3
            assert len({answer[2] for answer in answers}) == 1
        assert run.next(2) == ["waits"]
        time.sleep(0.3)  # the others have sent what they learned, and wait for node 2
        run.signal(SIGKILL, 2)
        answers = run.next(0, 1)
        assert [answer[:2] for answer in answers] == [(WAITS + 1, (0, 1))] * 2
        assert answers[0][2] == answers[1][2]
        # What the broken outer step had added to the residuals is taken back.
        assert [answer[3] for answer in answers] == [[True]] * 2
        run.start(2)
        round, there, *_ = run.next(2)[0]
        assert round > WAITS
        assert there == ALL
        answers = run.next(*ALL)
        assert {answer[:2] for answer in answers} == {(answers[0][0], ALL)}
        assert len({answer[2] for answer in answers}) == 1


def meet(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    members = Members(store, node, ALL, timeout_s=SILENCE_S)
    difference = hear() if node == 2 else None
    model = nn.Linear(3, 4 if difference == "model" else 3)
    if difference == "version":
        dance.__version__ = "9.9"
    try:
        local = LocalSGD(model, members=members, every=1)
    except ValueError as error:
        say(str(error))
        return
    local.step()
    say((local.round, local.nodes))
    hear()


@pytest.mark.parametrize(
    ("difference", "message"),
    [("model", "other settings: model="), ("version", f"{dance.__version__} at node 0, 9.9 here; upgrade")],
    ids=["model", "version"],
)
def test_a_node_that_differs_is_refused_and_the_others_go_on(difference: str, message: str) -> None:
    with nodes(meet, *ALL) as run:
        run.tell(difference, 2)
        assert message in run.next(2)[0]
        assert run.next(0, 1) == [(1, (0, 1))] * 2


def spoils(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Weights and statistics of node 1 turn to NaN once; the weights of node 2 do so in every step."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    local = LocalSGD(model, every=4, delay=hear(), members=Members(store, node, ALL, timeout_s=SILENCE_S))
    steps = 0
    while local.round < 12:
        steps += 1
        spoilt = (node == 1 and steps == 7) or (node == 2 and steps >= 21)
        with torch.no_grad():
            model(torch.randn(8, 4) * (torch.nan if spoilt else 1.0))
            model[0].weight += torch.nan if spoilt else 1.0
        try:
            local.step()
        except NonFiniteError as error:
            say(str(error))
            return
    local.sync()
    say((local.nodes, model[0].weight.mean().item(), model[1].running_mean.isfinite().all().item()))
    hear()


@pytest.mark.parametrize("delay", [None, 2])
def test_nan_at_one_node_does_not_harm_the_others(delay: int | None) -> None:
    with nodes(spoils, *ALL) as run:
        run.tell(delay, *ALL)
        assert "weights of node 2 were not finite 3 times" in run.next(2)[0]
        first, second = run.next(0, 1)
        assert first == second
        assert (first[0], first[2]) == ((0, 1), True)
        assert 30.0 < first[1] < 60.0  # 48 steps that add 1, less those that nodes 1 and 2 have lost


def saves(port: int, node: int, say: Callable[[Any], None], hear: Callable[[], Any]) -> None:
    """Adds 1 to its weight in each round, and saves as often as it is told."""
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    method, folder, rounds, save = hear()
    model, members = nn.Linear(1, 1, bias=False), Members(store, node, (0, 1), timeout_s=SILENCE_S)
    nn.init.zeros_(model.weight)
    if method == "gossip":
        method = dance.ChocoGossip(model, dance.topology.ring(2), "none", members=members)
    else:
        method = LocalSGD(model, every=1, codec="none", members=members)
    saved = Checkpoints(folder, model=model, method=method)
    step = saved.resume()
    while method.round < rounds:
        model.weight.data += 1.0
        method.step()
        if method.round in save:
            saved.save(method.round)
    say((step, model.weight.item()))
    hear()


@pytest.mark.parametrize("method", ["local", "gossip"])
def test_after_the_loss_of_all_nodes_the_newest_checkpoint_of_any_counts(method: str, tmp_path: Path) -> None:
    with nodes(saves, 0, 1) as run:
        run.tell((method, tmp_path, 6, ()), 0)
        run.tell((method, tmp_path, 6, (3, 5)), 1)
        assert run.next(0, 1) == [(0, 6.0)] * 2
    with nodes(saves, 0, 1) as run:
        run.tell((method, tmp_path, 10, ()), 0, 1)
        (none, first), (step, second) = run.next(0, 1)
    assert (none, step) == (0, 5)
    assert first == pytest.approx(second)
    assert 8.0 <= first <= 10.0  # in gossip a regrouping takes the number of a round


def test_members_exclude_a_group() -> None:
    with pytest.raises(ValueError, match="not both"):
        LocalSGD(nn.Linear(1, 1), every=4, members=object(), group=object())
