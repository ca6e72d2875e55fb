"""Training with nodes that are lost, come back or join: who is left trains as if it had been alone."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_gan import BASE, parts
from torch import Tensor

from dance.distributed.exchange import Expected, Message, SimulatedExchange
from dance.errors import PeerError
from dance.gan import AcganConfig, FlganConfig, GossipganConfig, MdganConfig, RunConfig
from dance.gan.builtin.algorithms.base import Algorithm, build
from dance.gan.builtin.config.simulation import parse_lost_nodes
from dance.gan.builtin.launch.engine import train
from dance.gan.builtin.runner.regrouping import copy_state, rebuild_algorithm

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]

DATA = replace(BASE, layout="data-parallel")
RUNS = {
    "hub": BASE,
    "ring, overlap": replace(BASE, topology="ring", acgan=AcganConfig(order="overlap")),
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


def test_a_run_loses_nodes_and_gets_them_back(tmp_path: Path) -> None:
    config = replace(BASE, d_nodes=4, rounds=8, simulate=True, lose=("2-3@3-6", "4@5"), out=str(tmp_path))
    config = replace(config, batch_size=16, evaluate_every=2, evaluate_images=16, checkpoint_every=5)
    train(config)
    rows = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    early, late = (
        {node: rows[k]["bytes_sent_by_node"][node]["feedback"] for node in "1234"} for k in (0, -1)
    )
    each = early["1"] // 2  # of the first two rounds
    assert {node: total // each for node, total in late.items()} == {"1": 8, "2": 5, "3": 5, "4": 5}
    saved = tmp_path / "checkpoints" / "round-00000005"
    assert sorted(file.stem for file in saved.glob("*.json")) == ["node-000", "node-001", "node-004"]
    train(RunConfig(resume=str(saved), out=str(tmp_path / "again")))
    for file in (tmp_path / "checkpoints" / "round-00000008").glob("*.safetensors"):
        again = tmp_path / "again" / "checkpoints" / "round-00000008" / file.name
        assert file.read_bytes() == again.read_bytes()


@pytest.mark.parametrize(
    ("lose", "changes", "message"),
    [
        ("3", {}, "cannot read '3'"),
        ("3@0", {}, "a first round of at least 1"),
        ("3@9-9", {}, "a later last one"),
        ("0@5", {}, "node 0 is a G-Node; D-Nodes are 1 to 3"),
        ("4@5", {}, "node 4 does not exist"),
        ("1-3@5", {}, "no D-Node is left after round 5"),
        ("0@5", {"algorithm": "gossip-gan"}, "the generator of node 0"),
        ("1@5", {"algorithm": "standalone"}, "standalone has one node"),
    ],
)
def test_losses_that_cannot_be_are_refused(lose: str, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_lost_nodes(replace(BASE, lose=(lose,), **changes))


def test_lost_nodes_follow_from_the_round() -> None:
    lost = parse_lost_nodes(replace(BASE, d_nodes=9, lose=("3@200", "1,5-6@300-400")))
    assert [sorted(lost(done)) for done in (199, 200, 300, 399, 400)] == [
        [],
        [3],
        [1, 3, 5, 6],
        [1, 3, 5, 6],
        [3],
    ]
