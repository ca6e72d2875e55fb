"""FL-GAN's settings, Gossip GAN, and "auto" for the rivals: oracles, exact bytes, equivalences."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from tiny_gan import BASE, SHAPE, model_of, parts
from torch import Tensor

import dance
from dance.bandwidth import parse_links
from dance.data import ImageData
from dance.distributed.exchange import SimulatedExchange
from dance.gan.builtin.algorithms.base import Algorithm, build
from dance.gan.builtin.algorithms.flgan import Flgan, fegan_weights
from dance.gan.builtin.algorithms.gossipgan import Gossipgan, peer_of
from dance.gan.builtin.algorithms.mdgan import Mdgan
from dance.gan.builtin.algorithms.network import LINK, Network
from dance.gan.builtin.algorithms.whole_gans import Standalone
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import FlganConfig, GossipganConfig, MdganConfig
from dance.gan.builtin.data.node_data import NodeData, run_data
from dance.gan.builtin.models import FlatModule

pytestmark = pytest.mark.usefixtures("one_thread")
TINY = replace(BASE, r1=0.5, r1_every=2)
EPOCH = 4  # rounds: 20 images in batches of 5


def labelled(config: RunConfig, labels: list[Tensor]) -> list[NodeData]:
    return [NodeData(images=own, labels=row) for own, row in zip(parts(config), labels, strict=True)]


def built(config: RunConfig, links: str | None = None) -> object:
    return build(config, SimulatedExchange(config.num_nodes, parse_links(links)), parts(config))


def nets(nodes: Algorithm, node: int) -> tuple[FlatModule, FlatModule]:
    return nodes.generators[node].net, nodes.discriminators[node].net


def trained(config: RunConfig, rounds: int, links: str | None = None) -> object:
    algorithm = built(config, links)
    for r in range(rounds):
        algorithm.round(r)  # type: ignore[attr-defined]
    return algorithm


# ---- a worker alone ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("algorithm", ["fl-gan", "gossip-gan"])
def test_a_worker_alone_is_standalone_bit_for_bit(algorithm: str) -> None:
    config = replace(TINY, d_nodes=1, d_optimizer="adam")
    alone = trained(replace(config, algorithm="standalone"), 2 * EPOCH)
    nodes = trained(replace(config, algorithm=algorithm), 2 * EPOCH)  # type: ignore[arg-type]
    assert isinstance(alone, Standalone)
    assert isinstance(nodes, Flgan | Gossipgan)
    ((node, d),) = nodes.discriminators.items()
    assert torch.equal(nodes.generators[node].net.theta, alone.generators[0].net.theta)
    assert torch.equal(d.net.theta, alone.discriminators[0].net.theta)
    assert torch.equal(nodes.generator.sample(3, raw=True), alone.generator.sample(3, raw=True))


# ---- FL-GAN ------------------------------------------------------------------------------------------------


def test_up_and_down_have_codecs_of_their_own() -> None:
    config = replace(TINY, algorithm="fl-gan", codecs={"model": "int8", "average": "fp16"})
    nodes = trained(config, EPOCH)
    assert isinstance(nodes, Flgan)
    counts = nodes.network.exchange.counts
    assert counts.of(kind="model").sent_bytes == 3 * dance.codec("int8").packet_nbytes(
        len(nodes.average.reference)
    )
    assert counts.of(kind="average").sent_bytes == 3 * dance.codec("fp16").packet_nbytes(
        len(nodes.average.reference)
    )
    assert nodes.codecs(0) == {"average": "fp16"}
    assert nodes.codecs(1) == {"model": "int8:block=256"}


def test_fegans_weights_are_the_exponential_of_each_workers_share_of_skew() -> None:
    histograms = torch.tensor([[10.0, 10.0, 0.0], [0.0, 0.0, 20.0], [30.0, 20.0, 10.0]])
    total = histograms.double().numpy().sum()
    union = histograms.double().numpy().sum(0) / total
    scores = []
    for row in histograms.double().numpy():
        own = row / row.sum()
        skew = sum(p * np.log(p / q) for p, q in zip(own, union, strict=True) if p > 0)
        scores.append(np.exp(row.sum() / total * skew))
    np.testing.assert_allclose(fegan_weights(histograms).numpy(), np.array(scores) / sum(scores), rtol=1e-12)


def test_histograms_leave_a_node_once_and_only_when_fegan_asks_for_them() -> None:
    config = replace(TINY, algorithm="fl-gan")
    labels = [torch.tensor([0, 1] * 10), torch.tensor([2] * 20), torch.tensor([0, 1, 2, 2] * 5)]
    for weights, messages in (("images", 0), ("fegan", 3)):
        asked = replace(config, flgan=FlganConfig(weights=weights))  # type: ignore[arg-type]
        nodes = build(asked, SimulatedExchange(4), labelled(config, labels))
        assert isinstance(nodes, Flgan)
        for r in range(2 * EPOCH):
            nodes.round(r)
        counts = nodes.network.exchange.counts.of(kind="histogram")
        assert counts.sent_messages == messages
        assert counts.sent_bytes == messages * dance.codec("none").packet_nbytes(3)
        counted = torch.stack([torch.bincount(own, minlength=3) for own in labels])
        expected = fegan_weights(counted).tolist() if messages else [1 / 3] * 3
        assert list(nodes.shares.values()) == pytest.approx(expected)
        again = build(asked, SimulatedExchange(4), labelled(config, labels))
        again.restore(0, *nodes.state(0))
        assert isinstance(again, Flgan)
        assert again.shares == nodes.shares


def test_fegan_without_labels_is_refused() -> None:
    config = replace(TINY, algorithm="fl-gan", flgan=FlganConfig(weights="fegan"))
    images = torch.zeros(60, *SHAPE)
    data = ImageData(
        name="mine", images=images, labels=None, test_images=images, test_labels=None, num_classes=0
    )
    with pytest.raises(ValueError, match=r"fegan needs labelled data, mine has none.*--flgan.weights images"):
        run_data(config, data)


def test_the_average_counts_workers_as_fegan_weighs_them() -> None:
    config = replace(TINY, algorithm="fl-gan", flgan=FlganConfig(weights="fegan"))
    labels = [torch.tensor([0] * 20), torch.tensor([0, 1] * 10), torch.tensor([1] * 10 + [2] * 10)]
    nodes = build(config, SimulatedExchange(4), labelled(config, labels))
    apart = build(replace(config, flgan=FlganConfig(epochs=100)), SimulatedExchange(4), parts(config))
    assert isinstance(nodes, Flgan)
    assert isinstance(apart, Flgan)
    for r in range(EPOCH):
        nodes.round(r)
        apart.round(r)
    weights = fegan_weights(torch.stack([torch.bincount(own, minlength=3) for own in labels]))
    models = torch.stack([model_of(apart, node).double() for node in apart.discriminators])
    found = model_of(nodes, 1).double()
    torch.testing.assert_close(found, weights @ models, rtol=1e-5, atol=1e-7)


def test_uncompressed_deltas_are_the_plain_average() -> None:
    config = replace(TINY, algorithm="fl-gan")
    plain = trained(config, 3 * EPOCH)
    deltas = trained(replace(config, flgan=FlganConfig(deltas=True)), 3 * EPOCH)
    assert isinstance(plain, Flgan)
    assert isinstance(deltas, Flgan)
    for node in plain.discriminators:
        torch.testing.assert_close(model_of(deltas, node), model_of(plain, node), rtol=1e-4, atol=1e-5)


def test_what_coarse_deltas_lose_is_sent_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """int4 there and back: all hold the same average, and it is off by what is left in the residuals."""
    flgan = FlganConfig(deltas=True)
    nodes = built(replace(TINY, algorithm="fl-gan", flgan=flgan, codecs={"model": "int4", "average": "int4"}))
    assert isinstance(nodes, Flgan)
    average = nodes.average.average
    given: list[Tensor] = []
    mean = average.mean

    def seen(vectors: Mapping[int, Tensor], *args: Any, **options: Any) -> Tensor | None:
        given.extend(vector.double() for vector in vectors.values())
        return mean(vectors, *args, **options)

    monkeypatch.setattr(average, "mean", seen)
    start = nodes.average.reference.double()
    for r in range(4 * EPOCH):
        nodes.round(r)
    sent = nodes.average.reference.double() - start
    rest = torch.stack([average.residuals[node].double() for node in nodes.discriminators]).mean(0)
    rest += average.residuals[0].double()
    torch.testing.assert_close(sent + rest, torch.stack(given).sum(0) / 3, rtol=1e-4, atol=1e-5)
    assert float(rest.norm()) > 0.01 * float(sent.norm()), "int4 loses nothing here: this shows nothing"
    for node in nodes.discriminators:
        assert torch.equal(model_of(nodes, node), nodes.average.reference)


# ---- Gossip GAN --------------------------------------------------------------------------------------------


def test_peers_are_others_evenly_drawn_and_known_to_all() -> None:
    drawn = [peer_of(0, r, 2, 5) for r in range(2000)]
    assert set(drawn) == {0, 1, 3, 4}
    # Four peers, 2,000 draws: 500 each, deviation 19.4; five of them.
    assert all(abs(drawn.count(peer) - 500) < 97 for peer in set(drawn))
    assert drawn == [peer_of(0, r, 2, 5) for r in range(2000)]


def test_who_is_sent_a_model_averages_it_and_nobody_else_changes() -> None:
    config = replace(TINY, algorithm="gossip-gan", d_nodes=4)
    settings = GossipganConfig(period=3)
    nodes = built(replace(config, gossipgan=settings))
    apart = built(replace(config, gossipgan=replace(settings, period=1000)))
    assert isinstance(nodes, Gossipgan)
    assert isinstance(apart, Gossipgan)
    for r in range(3):
        nodes.round(r)
        apart.round(r)
    for part in (0, 1):
        expected = {node: nets(apart, node)[part].theta.double() for node in apart.discriminators}
        before = dict(expected)
        targets = [peer_of(config.seed, 2, source, 4) for source in range(4)]
        for source, target in enumerate(targets):
            expected[target] = (expected[target] + before[source]) / 2
        for node in nodes.discriminators:
            theta = nets(nodes, node)[part].theta
            torch.testing.assert_close(theta.double(), expected[node], rtol=1e-5, atol=1e-7)
            assert torch.equal(theta, nets(apart, node)[part].theta) == (node not in targets)


def test_bytes_of_gossip_gan_are_those_of_its_messages() -> None:
    config = replace(TINY, algorithm="gossip-gan", codecs={"model": "int8"})
    nodes = trained(config, 2 * EPOCH)
    assert isinstance(nodes, Gossipgan)
    assert nodes.period == EPOCH
    sizes = [len(net.theta) for net in nets(nodes, 0)]
    each = dance.codec("int8").packet_nbytes(sum(sizes))
    assert nodes.network.exchange.counts.of().sent_bytes == 2 * 3 * each


# ---- auto --------------------------------------------------------------------------------------------------

AUTO = [
    ("md-gan", "image", 0),
    ("md-gan", "feedback", 1),
    ("fl-gan", "model", 1),
    ("fl-gan", "average", 0),
    ("gossip-gan", "model", 1),
]


@pytest.mark.parametrize(("algorithm", "kind", "node"), AUTO)
def test_auto_follows_the_links_of_a_rival(algorithm: str, kind: str, node: int) -> None:
    config = replace(TINY, algorithm=algorithm, codec="auto", simulate=True, round_ms=100.0)  # type: ignore[arg-type]
    config = replace(config, mdgan=MdganConfig(swap_epochs=1))
    coarse = {"feedback": "sign:block=32", "image": "int4:block=256"}.get(kind, "int8:block=256")
    for links, expected in (("1gbit", "none"), ("5kbit", coarse)):
        nodes = trained(config, 10 * EPOCH, links)
        assert nodes.codecs(node)[kind] == expected  # type: ignore[attr-defined]


def test_a_sender_judges_its_way_by_what_the_receiver_measured() -> None:
    """Fast down, slow up: the server sends images as they are, workers compress what they answer."""
    config = replace(TINY, algorithm="md-gan", codec="auto", simulate=True, round_ms=30.0)
    nodes = built(config)
    assert isinstance(nodes, Mdgan)
    from dance.bandwidth import Link, Links

    fast, slow = Link(rate_mbps=1000.0), Link(rate_mbps=0.05, down_mbps=1000.0)
    links = Links(default=slow, nodes={0: fast})
    nodes = build(config, SimulatedExchange(config.num_nodes, links), parts(config))
    assert isinstance(nodes, Mdgan)
    for r in range(40):
        nodes.round(r)
    assert nodes.codecs(0)["image"] == "none"
    assert nodes.codecs(1)["feedback"] == "sign:block=32"
    told = nodes.network.link_reports[0][1]
    assert told.rate_mbps == pytest.approx(1000.0, rel=0.1), "the way from the server to worker 1"
    assert nodes.network.link_reports[1][0].rate_mbps == pytest.approx(0.05, rel=0.1)
    # Every fifth round, there and back, eight numbers: 96 bytes.
    assert nodes.network.exchange.counts.of(kind=LINK).sent_bytes == 8 * 2 * 3 * 96


def test_with_fixed_codecs_nobody_reports() -> None:
    nodes = trained(replace(TINY, algorithm="md-gan"), 6)
    assert isinstance(nodes, Mdgan)
    assert nodes.network.exchange.counts.of(kind=LINK).sent_messages == 0


def test_a_resumed_node_goes_on_with_what_was_reported_to_it() -> None:
    config = replace(TINY, algorithm="md-gan", codec="auto", simulate=True)
    nodes = trained(config, 10, "10mbit")
    assert isinstance(nodes, Mdgan)
    again = built(config)
    assert isinstance(again, Mdgan)
    assert nodes.network.link_reports[0]
    for node in range(4):
        again.restore(node, *nodes.state(node))
        assert again.network.link_reports[node] == nodes.network.link_reports[node]
        assert again.state(node)[1] == nodes.state(node)[1]


def test_a_network_without_auto_has_the_codecs_of_the_config() -> None:
    config = replace(TINY, algorithm="gossip-gan", codec="int4")
    network = Network(config, SimulatedExchange(3), 32)
    assert not network.is_auto
    assert str(network.codec("model", 100, 0, [1], 0)) == "int4:block=256"
    (expected,) = network.describe_incoming("model", [(0, 1)], (100,), 0)
    assert expected.codec == dance.codec("int4")
