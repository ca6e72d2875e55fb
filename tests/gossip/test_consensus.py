"""Consensus on a ring of 8 in 2,000 dimensions, recursion and kernels: rates, the proved bound, the mean."""

from __future__ import annotations

from itertools import islice

import numpy as np
import pytest
import torch
from gossip_oracle import COMPRESS, Array, disagreement, recursion

import dance
from dance import topology
from dance.gossip import GossipOptions, theory_step_size
from dance.gossip.node import GossipNode
from dance.gossip.step_size import default_step_size
from dance.topology import Topology

pytestmark = [pytest.mark.slow]

NODES, NUMEL, ROUNDS = 8, 2000, 600
RING = topology.ring(NODES)

# Sum of squared distances to the mean after 600 rounds, end / start, from the authors' runs.
RATES = {
    ("none", 0.7): 2e-31,
    ("sign", 1.0): 6e-29,
    ("topk:ratio=0.1", 0.3): 6e-31,
    ("topk:ratio=0.01", 0.02): 2e-3,
}
FLOOR = 1e-24  # what float64 can say: below it a smaller error is rounding, not a rate
# Codecs that lose so little that gossip is as fast as without one.
FINE = [("fp16", 0.9), ("bf16", 0.9), ("int8", 0.9)]
SETTINGS = [*RATES, *FINE, ("none", 1.0), ("sign", 0.5)]
GRAPHS = [
    RING,
    topology.complete(8),
    topology.star(8),
    topology.one_peer_exponential(8),
    topology.random_matching(7, seed=1),
]


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)
    dance.set_num_threads(1)


def start(nodes: int = NODES) -> Array:
    return np.random.default_rng(0).standard_normal((nodes, NUMEL)).astype(np.float32).astype(np.float64)


def errors(x: Array, text: str, step_size: float, rounds: int = ROUNDS) -> Array:
    """Returns disagreement / disagreement at the start, after each round of the float64 recursion."""
    run = recursion(x, RING.weights(), COMPRESS[text], step_size)
    return np.array([disagreement(state) for state, _ in islice(run, rounds)]) / disagreement(x)


class Kernels:
    """The same run on the package's kernels: one GossipNode a row."""

    def __init__(self, x: Array, graph: Topology, **options: object) -> None:
        self.thetas = [torch.from_numpy(row.astype(np.float32)) for row in x]
        self.nodes = [
            GossipNode(theta, graph, k, GossipOptions(**options), reference=torch.zeros(x.shape[1]))  # type: ignore[arg-type]
            for k, theta in enumerate(self.thetas)
        ]

    @property
    def x(self) -> Array:
        return torch.stack(self.thetas).double().numpy()

    def round(self) -> None:
        sent = [node.encode() for node in self.nodes]
        for k, node in enumerate(self.nodes):
            node.receive({peer: sent[peer][k] for peer in node.peers})

    def drift(self, x: Array) -> float:
        """Returns how far the mean moved, relative to the size of the nodes' vectors (root mean square)."""
        size = np.sqrt((x**2).sum(axis=1).mean())
        return float(np.linalg.norm(self.x.mean(axis=0) - x.mean(axis=0)) / size)

    def assert_copies_equal(self) -> None:
        for node in self.nodes:
            for peer in node.topology.distinct_neighbors(node.position):
                assert torch.equal(node.sent_to(peer), self.nodes[peer].received_from(node.position))


@pytest.mark.parametrize(("text", "step_size"), RATES)
def test_the_recursion_has_the_known_rate(text: str, step_size: float) -> None:
    end, known = errors(start(), text, step_size)[-1], RATES[text, step_size]
    assert end <= 10 * known
    if known > FLOOR:
        assert end >= known / 10


@pytest.mark.parametrize(("text", "step_size"), FINE)
def test_fine_codecs_are_as_fast_as_none(text: str, step_size: float) -> None:
    ratio = errors(start(), text, step_size, 90) / errors(start(), "none", step_size, 90)
    assert np.all(np.abs(np.log10(ratio)) < 1.0)
    assert errors(start(), text, step_size, 90)[-1] < 1e-12


@pytest.mark.parametrize(("text", "step_size"), SETTINGS)
@pytest.mark.sampled(2)
def test_the_kernels_follow_the_recursion_down_to_1e_12(text: str, step_size: float) -> None:
    x = start()
    expected = errors(x, text, step_size)
    run = Kernels(x, RING, codec=text, step_size=step_size)
    got = []
    for _ in range(ROUNDS):
        run.round()
        got.append(disagreement(run.x) / disagreement(x))
    reached = np.flatnonzero(expected < 1e-12)
    last = int(reached[0]) if reached.size else ROUNDS
    assert np.all(np.abs(np.log10(np.array(got[:last]) / expected[:last])) < 1.0)
    assert np.all(np.array(got[last:]) < 1e-11), "and it stays there"
    assert last == ROUNDS or got[-1] < 1e-12
    assert run.drift(x) <= 1e-6
    run.assert_copies_equal()


@pytest.mark.parametrize("text", ["rice:error=0.3", "rice:error=0.5,rounding=stochastic", "rice:bits=4"])
def test_rice_agrees_on_the_mean_with_the_default_step_size(text: str) -> None:
    x = start()
    run = Kernels(x, RING, codec=text)
    for _ in range(150):
        run.round()
    assert disagreement(run.x) < 1e-3 * disagreement(x)
    assert run.drift(x) <= 1e-6
    run.assert_copies_equal()


def test_rice_without_a_contraction_is_refused_with_a_remedy() -> None:
    with pytest.raises(ValueError, match="rice with an error below 1"):
        default_step_size("rice:bits=2", RING)


@pytest.mark.parametrize("text", COMPRESS)
def test_at_theorys_step_size_every_codec_obeys_its_bound(text: str) -> None:
    step_size = theory_step_size(text, RING)
    contraction = dance.codec(text).contraction
    assert contraction is not None
    rate = 1.0 - RING.spectral_gap() ** 2 * contraction / 82.0
    x = start()

    def error(state: Array, copies: Array) -> float:
        return disagreement(state) + float(((state - copies) ** 2).sum())

    e = e_0 = error(x, np.zeros_like(x))
    for t, (state, copies) in enumerate(
        islice(recursion(x, RING.weights(), COMPRESS[text], step_size), 300), 1
    ):
        e = error(state, copies)
        assert e <= rate**t * e_0 * (1 + 1e-12)
    run = Kernels(x, RING, codec=text, step_size=step_size)
    for t in range(1, 101):
        run.round()
        copies = torch.stack([node.reference for node in run.nodes]).double().numpy()
        assert error(run.x, copies) <= rate**t * e_0 * (1 + 1e-6)


def test_what_a_step_may_be_does_not_follow_the_spectral_gap() -> None:
    """Top-10 % at the step of a ring: graphs with more gap diverge, one with less does not; ours never do."""
    text, ring_step = "topk:ratio=0.1", 0.3
    graphs = {"complete": topology.complete(8), "star": topology.star(8), "ring": topology.ring(32)}
    gaps = {name: graph.spectral_gap() for name, graph in graphs.items()}
    assert gaps == pytest.approx({"complete": 1.0, "star": 1 / 8, "ring": 1 / 78}, rel=0.01)
    for name, graph in graphs.items():
        x = np.random.default_rng(0).standard_normal((graph.num_nodes, 1000))
        for step_size in (ring_step, default_step_size(text, graph)):
            *_, (state, _) = islice(recursion(x, graph.weights(), COMPRESS[text], step_size), 600)
            diverged = step_size == ring_step and name != "ring"
            assert (disagreement(state) > 1e3 * disagreement(x)) == diverged
            assert diverged or disagreement(state) < 0.01 * disagreement(x)


@pytest.mark.parametrize("text", COMPRESS)
def test_nodes_preserve_the_mean_at_any_step_size_and_approach_it_like_the_recursion(text: str) -> None:
    """A round rounds each weight once, by at most 2^-24 of it, and the sum of its edges' updates as much."""
    rounds, x = 30, start()
    for graph in GRAPHS[:3]:
        for step_size in (0.01, default_step_size(text, graph)):
            run = Kernels(x, graph, codec=text, step_size=step_size, guard=False)
            for _ in range(rounds):
                run.round()
            assert run.drift(x) <= rounds * 2.0**-23
            *_, (state, _) = islice(recursion(x, graph.weights(), COMPRESS[text], step_size), rounds)
            gain, expected = (disagreement(x) - disagreement(each) for each in (run.x, state))
            assert gain == pytest.approx(expected, rel=1 / 127)  # a level of int8, which rounds at random


@pytest.mark.parametrize(
    ("graph", "text", "rounds"),
    [
        *((RING, text, 1000) for text in COMPRESS),
        *(
            (graph, text, 300)
            for graph in GRAPHS[1:]
            for text in ("none", "sign", "topk:ratio=0.1", "topk:ratio=0.01")
        ),
    ],
    ids=str,
)
@pytest.mark.sampled(4)
def test_the_kernels_preserve_the_mean_and_all_holders_agree(graph: Topology, text: str, rounds: int) -> None:
    x = start(graph.num_nodes)
    run = Kernels(x, graph, codec=text)
    for t in range(rounds):
        if t == rounds // 2:
            run.assert_copies_equal()
        run.round()
    run.assert_copies_equal()
    assert run.drift(x) <= 1e-6
    assert disagreement(run.x) < disagreement(x)
    assert len({node.step_size for node in run.nodes}) == 1, "no guard fired"


def test_switching_the_codec_every_few_rounds_keeps_all_of_this() -> None:
    x = start()
    run = Kernels(x, RING, codec="sign", step_size=0.03)  # one for all: codecs differ between nodes
    texts = list(COMPRESS)
    for t in range(400):
        for k, node in enumerate(run.nodes):
            node.codec = texts[(t // 7 + k // 4) % len(texts)]  # two codecs at a time
        run.round()
    run.assert_copies_equal()
    assert run.drift(x) <= 1e-6
    assert disagreement(run.x) < 1e-2 * disagreement(x)


@pytest.mark.parametrize("text", ["none", "int8", "sign", "topk:ratio=0.1"])
def test_sums_follow_too_but_drift_by_their_rounding(text: str) -> None:
    x = start()
    sums = Kernels(x, RING, codec=text, memory="sum", rebuild_every=40)
    copies = Kernels(x, RING, codec=text, memory="copies")
    for _ in range(100):
        sums.round()
        copies.round()
        ratio = disagreement(sums.x) / (disagreement(copies.x) + 1e-9 * disagreement(x))
        assert 0.1 < ratio < 10.0 or disagreement(sums.x) < 1e-9 * disagreement(x)
    assert copies.drift(x) < sums.drift(x) < 2e-5  # the law's 1e-6 is for copies
    assert len({node.step_size for node in sums.nodes}) == 1, "no guard fired"


def test_rebuilding_the_sum_is_exact() -> None:
    """A round that rebuilds sends the public copies as they are, and s is their weighted sum to rounding."""
    x = start()
    run = Kernels(x, RING, codec="sign", memory="sum", rebuild_every=5)
    for t in range(6):
        before = [node.reference.clone() for node in run.nodes]
        assert run.nodes[0].expected()[0].codec == (dance.codec("none") if t == 5 else None)
        run.round()
    copies = torch.stack(before).double().numpy()
    for k, node in enumerate(run.nodes):
        assert torch.equal(node.reference, before[k])
        expected = (RING.weights() @ copies)[k]
        np.testing.assert_allclose(node.state_dict()[f"received.{k}"].numpy(), expected, atol=1e-6)
