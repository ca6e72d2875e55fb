"""Gossip nodes and their guard: exact averaging, heterogeneous data, resuming, and what is refused."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch

import dance
from dance import topology
from dance.gossip import GossipOptions, theory_step_size
from dance.gossip.node import GossipNode
from dance.gossip.step_size import AGREE_EVERY, default_step_size
from dance.topology import Topology

pytestmark = pytest.mark.medium

CODECS = ["none", "fp16", "bf16", "int8", "sign", "topk:ratio=0.1", "topk:ratio=0.01"]
NUMEL = 1500


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)
    dance.set_num_threads(1)


def vectors(count: int, numel: int = NUMEL, seed: int = 0) -> list[torch.Tensor]:
    random = np.random.default_rng(seed)
    return [torch.from_numpy(random.standard_normal(numel).astype(np.float32)) for _ in range(count)]


def nodes_on(graph: Topology, thetas: Sequence[torch.Tensor], **options: Any) -> list[GossipNode]:
    zero = torch.zeros_like(thetas[0])
    return [
        GossipNode(theta, graph, k, GossipOptions(**options), reference=zero)
        for k, theta in enumerate(thetas)
    ]


def gossip(nodes: Sequence[GossipNode]) -> None:
    sent = [node.encode() for node in nodes]
    for k, node in enumerate(nodes):
        node.receive({peer: sent[peer][k] for peer in node.peers})


def agree(nodes: Sequence[GossipNode]) -> bool:
    """What an exchange's `any` is for: all halve if one asks for it."""
    asked = any(node.alarm for node in nodes)
    for node in nodes if asked else ():
        node.halve()
    return asked


def assert_equal_state(one: Any, other: Any) -> None:
    """Everything in a state: vectors to the bit, and step, round, alarm and what guards saw."""
    first, second = one.state_dict(), other.state_dict()
    assert first.keys() == second.keys()
    for key, value in first.items():
        if isinstance(value, torch.Tensor):
            assert torch.equal(value, second[key]), key
        else:
            assert value == second[key], key


def test_without_compression_a_step_of_one_is_the_mixing_matrix() -> None:
    for graph in (topology.ring(5), topology.star(4), topology.complete(6), topology.erdos_renyi(7, 0.5)):
        thetas = vectors(graph.num_nodes)
        x = torch.stack(thetas).double().numpy()
        gossip(nodes_on(graph, thetas, codec="none", step_size=1.0))
        np.testing.assert_allclose(torch.stack(thetas).numpy(), graph.weights() @ x, atol=1e-6)
    # On the complete graph that is the mean, and after log2(n) matchings too.
    thetas = vectors(8)
    mean = torch.stack(thetas).double().mean(0)
    nodes = nodes_on(topology.one_peer_exponential(8), thetas, codec="none", step_size=1.0)
    for _ in range(3):
        gossip(nodes)
    for theta in thetas:
        np.testing.assert_allclose(theta.numpy(), mean.numpy(), atol=1e-6)


def test_packets_have_seeds_rounds_and_senders_of_their_own() -> None:
    ids = (4, 5, 6)
    graph = topology.ring(3)
    nodes = [
        GossipNode(
            theta, graph, k, GossipOptions(codec="int8", run_seed=9), reference=torch.zeros(NUMEL), ids=ids
        )
        for k, theta in enumerate(vectors(3))
    ]
    seeds = set()
    for number in range(3):
        sent = {node.ids[node.position]: node.encode() for node in nodes}
        for node in nodes:
            own = node.ids[node.position]
            assert set(sent[own]) == set(ids) - {own}
            packet = next(iter(sent[own].values()))
            assert (packet.round, packet.sender) == (number, own)
            assert packet.seed == dance.derive_seed(9, number, own, "gossip", "gossip")
            seeds.add(packet.seed)
            node.receive({peer: sent[peer][own] for peer in node.peers})
    assert len(seeds) == 9


@pytest.mark.parametrize("text", CODECS)
@pytest.mark.slow
@pytest.mark.sampled(2)
def test_heterogeneous_quadratics_reach_the_mean_and_local_steps_do_not(text: str) -> None:
    """f_i(x) = ||x - c_i||^2 / 2, rate 1 / (t / 4 + 20): gossip SGD goes to mean(c), local SGD to c_i."""
    centers = vectors(8, 600)
    target = torch.stack(centers).mean(0)
    thetas = [torch.zeros(600) for _ in centers]
    nodes = nodes_on(topology.ring(8), thetas, codec=text)
    local = [torch.zeros(600) for _ in centers]
    rounds = 2000 if text == "topk:ratio=0.01" else 600

    def update(theta: torch.Tensor, center: torch.Tensor, t: int) -> None:
        theta.sub_((theta - center) / (0.25 * t + 20.0))

    for t in range(rounds):
        for theta, alone, center in zip(thetas, local, centers, strict=True):
            update(theta, center, t)
            update(alone, center, t)
        gossip(nodes)
    size = float(target.norm())
    assert float((torch.stack(thetas).mean(0) - target).norm()) < 1e-3 * size
    far = [float((theta - target).norm()) / size for theta in thetas]
    alone_far = [float((theta - target).norm()) / size for theta in local]
    assert min(alone_far) > 2.0
    assert max(far) < (0.5 if text == "topk:ratio=0.01" else 0.15), far
    assert {node.step_size for node in nodes} == {default_step_size(text, nodes[0].topology)}


GRAPHS = [
    topology.ring(4),
    topology.star(4),
    topology.one_peer_exponential(4),
    topology.random_matching(5, seed=2),
]


@pytest.mark.parametrize(
    ("graph", "options"),
    [
        *((graph, {"codec": "sign"}) for graph in GRAPHS),
        *((graph, {"codec": "topk:ratio=0.05"}) for graph in GRAPHS),
        *((graph, {"codec": "int8", "memory": "sum", "rebuild_every": 3}) for graph in GRAPHS[:2]),
    ],
    ids=str,
)
def test_a_resumed_run_has_the_bits_of_an_uninterrupted_one(graph: Topology, options: dict[str, Any]) -> None:
    whole, parts = vectors(graph.num_nodes), vectors(graph.num_nodes)
    one, two = nodes_on(graph, whole, **options), nodes_on(graph, parts, **options)
    for number in range(7):
        gossip(one)
        gossip(two)
        for node in (*one, *two) if number == 3 else ():
            node.halve()  # and the guards start afresh: some rows are left to be kept
    two[0].alarm = one[0].alarm = True
    states = [node.state_dict() for node in two]
    for _ in range(3):
        gossip(two)  # goes on, and must not touch the states
    resumed = nodes_on(graph, [theta.clone() for theta in whole], **{**options, "codec": "none"})
    for node, state in zip(resumed, states, strict=True):
        node.load_state_dict(state)
        assert str(node.codec) == str(dance.codec(options["codec"]))
        assert node.round == 7
        assert node.alarm == (node.position == 0)
    for _ in range(6):
        gossip(one)
        gossip(resumed)
    for node, other in zip(one, resumed, strict=True):
        assert torch.equal(node.theta, other.theta)
        assert_equal_state(node, other)
        assert any(rows for name, rows in node.state_dict().items() if name.endswith(".rows"))


def test_a_state_that_is_loaded_ends_a_half_done_round() -> None:
    nodes = nodes_on(topology.ring(3), vectors(3), codec="sign")
    state = nodes[0].state_dict()
    nodes[0].encode()
    nodes[0].load_state_dict(state)
    nodes[0].encode()


@pytest.mark.parametrize("kind", ["ring", "matchings"])
def test_a_nonfinite_theta_is_refused_with_nothing_changed(kind: str) -> None:
    """What goes on after the input is mended must be what would have been without the accident."""
    graph = topology.one_peer_exponential(4) if kind == "matchings" else topology.ring(4)
    runs: list[tuple[Any, Any]] = []
    for _ in range(2):
        thetas = vectors(4)
        runs.append(nodes_on(graph, thetas, codec="sign"))

    for number in range(6):
        if number == 3:
            node = runs[1][2]
            kept = node.theta[700:702].clone()
            node.theta[700], node.theta[701] = torch.inf, torch.nan
            name = "element 700 of node 2 is inf"
            with pytest.raises(dance.NonFiniteError, match=name) as error:
                node.encode()
            assert error.value.index == 700
            node.theta[700:702] = kept
        for nodes in runs:
            gossip(nodes)
    for one, other in zip(*runs, strict=True):
        assert torch.equal(one.theta, other.theta)
        assert_equal_state(one, other)


def test_nonfinite_values_can_be_sent_as_zeros() -> None:
    nodes = nodes_on(topology.ring(3), vectors(3), codec="int8", nonfinite="zero")
    nodes[0].theta[5] = torch.nan
    gossip(nodes)
    assert bool(nodes[1].theta.isfinite().all())


def test_all_nodes_of_an_irregular_graph_choose_the_same_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dance.gossip.node._COPIES_NBYTES", 4 * 4 * NUMEL)  # enough for a leaf, not the hub
    thetas = vectors(5)
    nodes = nodes_on(topology.star(5), thetas, codec="int8", rebuild_every=3)
    x = torch.stack(thetas).double()
    for number in range(8):
        codecs = {expected.codec for node in nodes for expected in node.expected()}
        assert codecs == {dance.codec("none") if number in (3, 6) else None}
        gossip(nodes)
    y = torch.stack(thetas).double()
    assert float(((y - y.mean(0)) ** 2).sum()) < float(((x - x.mean(0)) ** 2).sum())


def test_the_guard_leaves_a_run_alone_whose_own_updates_move_it(caplog: pytest.LogCaptureFixture) -> None:
    thetas = [torch.zeros(NUMEL) for _ in range(4)]
    nodes = nodes_on(topology.ring(4), thetas, codec="topk:ratio=0.1")
    for number in range(150):  # updates that grow, so that distances and moves grow with them
        for theta, noise in zip(thetas, vectors(4, seed=number), strict=True):
            theta.add_(noise * 1.05**number)
        gossip(nodes)
    assert not caplog.records


def test_the_guard_fires_on_top_10_percent_with_step_one(caplog: pytest.LogCaptureFixture) -> None:
    x = vectors(8, 2000)
    ends = {}
    for guard in (False, True):
        thetas = [theta.clone() for theta in x]
        nodes = nodes_on(topology.ring(8), thetas, codec="topk:ratio=0.1", step_size=1.0, guard=guard)
        with caplog.at_level(logging.WARNING, logger="dance.gossip"):
            for _ in range(500):
                gossip(nodes)
                agree(nodes)
        stacked = torch.stack(thetas).double()
        ends[guard] = float(((stacked - stacked.mean(0)) ** 2).sum())
        assert bool(caplog.records) == guard
    # Once for each node and halving, with the new value.
    messages = [record.getMessage() for record in caplog.records]
    for k, node in enumerate(nodes):
        own = [message for message in messages if message.startswith(f"node {k}, gossip: ")]
        steps = [0.5**number for number in range(1, len(own) + 1)]
        assert [float(message.rsplit(" ", 1)[1]) for message in own] == steps
        assert node.step_size == steps[-1]
    assert ends[True] < 1e-3 < 1e3 < ends[False]


def test_a_guard_only_raises_the_alarm_and_halving_together_keeps_the_mean() -> None:
    thetas = vectors(8, 2000)
    mean = torch.stack(thetas).double().mean(0)
    options: dict[str, Any] = {"codec": "topk:ratio=0.1", "step_size": 1.0}
    nodes: list[Any] = nodes_on(topology.ring(8), thetas, **options)
    agreed = False
    for number in range(1, 501):
        gossip(nodes)
        assert agreed or {node.step_size for node in nodes} == {1.0}, "a guard never halves alone"
        if number % AGREE_EVERY == 0:
            agreed |= agree(nodes)
            assert len({node.step_size for node in nodes}) == 1
    assert agreed
    assert nodes[0].step_size in {0.25, 0.125}
    size = float(torch.stack(thetas).double().norm(dim=1).mean())
    assert float((torch.stack(thetas).double().mean(0) - mean).norm()) / size < 1e-5


def test_halvings_outlast_a_change_of_codec() -> None:
    node = nodes_on(topology.ring(8), vectors(8), codec="sign")[0]
    fixed = nodes_on(topology.ring(8), vectors(8), codec="sign", step_size=0.3)[0]
    cases: list[tuple[Any, float, float]] = [(node, 0.5, 0.9), (fixed, 0.3, 0.3)]
    for each, before, after in cases:
        each.halve()
        each.halve()
        assert each.step_size == before / 4
        each.codec = "int8"
        assert each.step_size == after / 4
        each.codec = "sign"
        assert each.step_size == before / 4


def test_automatic_step_sizes() -> None:
    ring = topology.ring(8)
    sizes = {text: default_step_size(text, ring) for text in CODECS}
    assert sizes == pytest.approx(
        {
            "none": 1.0,
            "fp16": 0.9,
            "bf16": 0.9,
            "int8": 0.9,
            "sign": 0.5,
            "topk:ratio=0.1": 0.3,
            "topk:ratio=0.01": 0.03,
        }
    )
    assert default_step_size("none", topology.complete(8)) == 1.0
    assert default_step_size("topk:ratio=0.1", topology.complete(8)) == pytest.approx(0.3 * (16 / 21) ** 2)
    # Theory's is proved but 170 to 850 times too small.
    assert 0.3 / theory_step_size("topk:ratio=0.1", ring) == pytest.approx(850, rel=0.01)
    node = nodes_on(ring, vectors(8), codec="sign")[0]
    node.codec = "int8"
    assert node.step_size == 0.9
    with pytest.raises(ValueError, match="never agree"):
        default_step_size("sign", topology.from_matrix(np.eye(3)))


def test_refusals() -> None:
    theta, ring = torch.zeros(10), topology.ring(3)
    directed = topology.one_peer_exponential(3, directed=True)
    cases: list[tuple[Any, str]] = [
        (lambda: GossipNode(theta, directed, 0), "is directed"),
        (lambda: GossipNode(theta.double(), ring, 0), "got torch.float64"),
        (lambda: GossipNode(theta.view(2, 5), ring, 0), r"of shape \(2, 5\)"),
        (lambda: GossipNode(theta.to("meta"), ring, 0), "on the CPU, got one on meta; move it first"),
        (lambda: GossipNode(theta, ring, 3), r"expected a position in \[0, 3\), got 3"),
        (lambda: GossipNode(theta, ring, 0, reference=torch.zeros(9)), r"got \(9,\)"),
        (lambda: GossipNode(theta, ring, 0, ids=(1, 2)), "expected 3 ids"),
        (
            lambda: GossipNode(theta, topology.one_peer_exponential(4), 0, GossipOptions(memory="sum")),
            "fixed graph",
        ),
        (lambda: GossipOptions(step_size=1.5), r"in \(0, 1\] or 'auto', got 1.5"),
        (lambda: GossipOptions(step_size="big"), "got 'big'"),
    ]
    for make, message in cases:
        with pytest.raises(ValueError, match=message):
            make()
    node = GossipNode(theta, ring, 0)
    with pytest.raises(ValueError, match="call encode before receive"):
        node.receive({})
    packets = node.encode()
    for call, message in (
        (node.encode, "already sent"),
        (node.state_dict, "round is under way"),
        (lambda: node.receive({1: packets[1]}), r"from nodes \[1, 2\] in round 0, got \[1\]"),
        (
            lambda: node.receive({1: packets[1], 2: dance.encode(torch.zeros(9), "none")}),
            "10 elements from node 2, got 9",
        ),
    ):
        with pytest.raises(ValueError, match=message):
            call()
    node.receive(packets)
    other = GossipNode(torch.zeros(11), ring, 0)
    with pytest.raises(ValueError, match=r"has no sent.0 of \(11,\)"):
        other.load_state_dict(node.state_dict())
