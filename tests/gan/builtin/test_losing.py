"""Training with nodes that are lost, come back or join: who is left trains as if it had been alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
from tiny_gan import BASE, parts
from torch import Tensor

from dance.distributed.exchange import Expected, Message, SimulatedExchange
from dance.errors import PeerError
from dance.gan import AcganConfig, FlganConfig, GossipganConfig, MdganConfig, RunConfig
from dance.gan.builtin.algorithms.base import Algorithm, build
from dance.gan.builtin.runner.regrouping import copy_state, rebuild_algorithm

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]

DATA = replace(BASE, layout="data-parallel")
RUNS = {
    "hub": BASE,
    "ring": replace(BASE, topology="ring"),
    "pairs": replace(BASE, topology="random_matching"),
    "two generators": replace(BASE, g_nodes=2, acgan=AcganConfig(feedback_weights="f2u")),
    "sectors": replace(BASE, acgan=AcganConfig(sectors=True)),
    "gradient": replace(BASE, acgan=AcganConfig(aggregation="gradient")),
    "low-rank": replace(BASE, acgan=AcganConfig(aggregation="low-rank")),
    "adaptive": replace(
        BASE, layout="adaptive", acgan=AcganConfig(sync_period=1, switch_after=2, switch_above=-9.0)
    ),
    "models": replace(DATA, acgan=AcganConfig(sync_period=2)),
    "generators gossip": replace(DATA, topology="ring", acgan=AcganConfig(sync_period=2, g_sync="choco")),
    "generators averaged": replace(DATA, acgan=AcganConfig(g_sync="gradient")),
    "md-gan": replace(BASE, algorithm="md-gan", mdgan=MdganConfig(batches=2)),
    "fl-gan": replace(BASE, algorithm="fl-gan"),
    "fl-gan, differences": replace(BASE, algorithm="fl-gan", flgan=FlganConfig(deltas=True)),
    "gossip-gan": replace(BASE, algorithm="gossip-gan", gossipgan=GossipganConfig(period=2)),
}


def _made(config: RunConfig, exchange: SimulatedExchange | None = None) -> Algorithm:
    return build(config, exchange or SimulatedExchange(config.num_nodes), parts(config))


def _thetas(nodes: Algorithm) -> dict[tuple[str, int], Tensor]:
    """Every network of the nodes that are there, in memory of its own."""
    both = {"g": nodes.generators, "d": nodes.discriminators}
    return {
        (kind, node): each.net.theta.clone() for kind, found in both.items() for node, each in found.items()
    }


def _assert_equal(found: Algorithm, expected: Algorithm) -> None:
    left, right = _thetas(found), _thetas(expected)
    assert left.keys() == right.keys()
    assert [key for key in left if not torch.equal(left[key], right[key])] == []


@pytest.mark.parametrize("name", [name for name in RUNS if name != "sectors"])
def test_the_others_train_like_a_run_that_never_had_the_lost_node(name: str) -> None:
    small = RUNS[name]
    large = replace(small, d_nodes=small.d_nodes + 1)
    exchange = SimulatedExchange(large.num_nodes)
    exchange.lost = frozenset({large.num_nodes - 1})
    left, alone = _made(large, exchange), _made(small)
    for round_index in range(4):
        left.round(round_index)
        alone.round(round_index)
    _assert_equal(left, alone)


class _Breaking(SimulatedExchange):
    """Fails at a delivery, after a part of the messages has been encoded and some nodes have moved."""

    left = -1

    def deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        self.left -= 1
        if self.left == 0:
            raise PeerError("a node is gone")
        return super().deliver(outbox, expected)


@pytest.mark.parametrize("name", RUNS)
def test_a_round_that_was_broken_off_leaves_no_trace(name: str) -> None:
    config = RUNS[name]
    exchange = _Breaking(config.num_nodes)
    broken, smooth = _made(config, exchange), _made(config)
    breaks = 0
    for round_index in range(4):
        smooth.round(round_index)
        states = {node: copy_state(broken.state(node)) for node in exchange.nodes}
        for delivery in range(1, 9):  # until the round has fewer
            exchange.left = delivery
            try:
                broken.round(round_index)
            except PeerError:
                breaks += 1
                exchange.left = -1
                broken = rebuild_algorithm(broken, parts(config), states, (), round_index)
            else:
                break
    assert breaks
    _assert_equal(broken, smooth)


def test_who_comes_back_holds_the_average_and_owes_nothing() -> None:
    """Next average: the mean of all workers' own models, by hand, as codec none loses nothing."""
    config = replace(DATA, codec="none", acgan=AcganConfig(sync_period=3))
    exchange = SimulatedExchange(4)
    nodes = _made(config, exchange)
    for round_index in range(3):
        nodes.round(round_index)
    average = nodes.generators[1].net.theta.clone()
    exchange.lost = frozenset({3})
    nodes = rebuild_algorithm(nodes, parts(config), {node: nodes.state(node) for node in (0, 1, 2)}, (), 3)
    nodes.round(3)
    exchange.lost = frozenset()
    nodes = rebuild_algorithm(nodes, parts(config), {node: nodes.state(node) for node in (0, 1, 2)}, {3}, 4)
    assert torch.equal(nodes.generators[3].net.theta, average)
    assert not torch.equal(nodes.generators[1].net.theta, average)  # which has trained since
    own: dict[int, Tensor] = {}
    give = nodes.delta.copy_to_workers  # type: ignore[attr-defined]

    def seen(*arguments: Any) -> None:
        own.update({node: nodes.generators[node].net.theta.clone() for node in (1, 2, 3)})
        give(*arguments)

    nodes.delta.copy_to_workers = seen  # type: ignore[attr-defined]
    nodes.round(4)
    nodes.round(5)
    expected = torch.stack([*own.values()]).double().mean(0)
    torch.testing.assert_close(nodes.generators[0].net.theta.double(), expected, rtol=0, atol=1e-6)
