"""Bytes of each message of each algorithm: a formula, and what the exchange counted.

    python -m benchmarks.generators.messages      about half a minute; writes benchmarks/results/messages.md

Eight D-Nodes, batches of 16 images of 28 x 28 (random: bytes do not depend on them), the default networks;
20 rounds, 160 images per node, so an epoch has 10 rounds.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import torch

import dance
from dance.distributed.exchange import SimulatedExchange
from dance.gan import AcganConfig, FlganConfig, RunConfig
from dance.gan.builtin.algorithms.acgan.low_rank import LowRankAverage
from dance.gan.builtin.algorithms.base import build
from dance.gan.builtin.algorithms.network import Network
from dance.gan.builtin.algorithms.whole_gans import Standalone
from dance.gan.builtin.config.image_blocks import image_block
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_discriminator_net
from dance.gan.one_shot.experts.method import Experts
from dance.gan.one_shot.experts.summary import CLASS_SIZE, SIZE

PAGE = Path(__file__).parents[1] / "results" / "messages.md"
N, B, ROUNDS, EPOCH = 8, 16, 20, 10
SHAPE = (1, 28, 28)
BASE = RunConfig(layout="model-parallel", d_nodes=N, batch_size=B, simulate=True)
HUB = replace(BASE, codecs={"gossip": "sign"})
FEEDBACK = f"sign:block={image_block(28 * 28)}"


def packet(codec: str, numel: int) -> int:
    return dance.codec(codec).packet_nbytes(numel)


def rows() -> list[tuple[str, RunConfig, dict[str, tuple[str, int]]]]:
    """Name, run, and for each kind of message its formula as text and its value over all rounds."""
    shape_d = B * 28 * 28
    theta = build_discriminator_net(BASE, SHAPE).theta.numel()
    tensors = len(build_discriminator_net(BASE, SHAPE).sizes)
    w = (
        Standalone(replace(BASE, d_nodes=1), SimulatedExchange(1), [torch.zeros((B, *SHAPE))])
        .generators[0]
        .net.theta.numel()
    )
    image, feedback = packet("int4", shape_d), packet(FEEDBACK, shape_d)
    sync = ROUNDS // EPOCH
    hub = {
        "image": ("R N P(b d)", ROUNDS * N * image),
        "feedback": ("R N P(b d)", ROUNDS * N * feedback),
        "gossip": ("R/H 2 N P(theta)", ROUNDS * 2 * N * packet("sign", theta)),
        "moment": ("R/H 2 N P(tensors)", ROUNDS * 2 * N * packet("none", tensors)),
        "control": ("R/(8 H) 2 N", ROUNDS // 8 * 2 * N),
    }
    ring = hub | {
        "gossip": ("R/H 2 N P(theta)", ROUNDS * 2 * N * packet("sign", theta)),
        "control": ("R/(8 H) 2 N", ROUNDS // 8 * 2 * N),
    }
    low_rank = replace(BASE, acgan=AcganConfig(aggregation="low-rank"))
    average = LowRankAverage(
        Network(low_rank, SimulatedExchange(1 + N), 28 * 28),
        build_discriminator_net(BASE, SHAPE),
        low_rank.acgan.rank,
    )
    factors = {
        "d-factor-p": ("R 2 N P(left)", ROUNDS * 2 * N * packet("int8", average.numels[0])),
        "d-factor-q": ("R 2 N P(right)", ROUNDS * 2 * N * packet("int8", average.numels[1])),
    }
    delta = {
        "delta": ("R/H 2 N P(w + theta)", sync * 2 * N * packet("sign", w + theta)),
        "moment": ("R/H 2 N P(tensors)", sync * 2 * N * packet("none", tensors)),
    }
    return [
        (
            "ac-gan, data parallel",
            replace(BASE, layout="data-parallel", acgan=AcganConfig(sync_period=EPOCH)),
            delta,
        ),
        ("ac-gan, low-rank", low_rank, {"image": hub["image"], "feedback": hub["feedback"], **factors}),
        ("ac-gan, hub, sign", HUB, hub),
        ("ac-gan, ring, sign", replace(HUB, topology="ring"), ring),
        (
            "md-gan",
            replace(BASE, algorithm="md-gan", codec="none"),
            {
                "image": ("R N P(2 b d)", ROUNDS * N * packet("none", 2 * shape_d)),
                "feedback": ("R N P(b d)", ROUNDS * N * packet("none", shape_d)),
                "model": ("R/E N P(theta)", sync * N * packet("none", theta)),
            },
        ),
        (
            "fl-gan",
            replace(BASE, algorithm="fl-gan", codec="none"),
            {
                "model": ("R/E N P(w + theta)", sync * N * packet("none", w + theta)),
                "average": ("R/E N P(w + theta)", sync * N * packet("none", w + theta)),
            },
        ),
        (
            "fl-gan, int4 deltas",
            replace(BASE, algorithm="fl-gan", codec="int4", flgan=FlganConfig(deltas=True)),
            {
                "delta": ("R/E N P(w + theta)", sync * N * packet("int4", w + theta)),
                "step": ("R/E N P(w + theta)", sync * N * packet("int4", w + theta)),
            },
        ),
        (
            "gossip-gan",
            replace(BASE, algorithm="gossip-gan", codec="none"),
            {"model": ("R/T N P(w + theta)", sync * N * packet("none", w + theta))},
        ),
        (
            "experts",
            replace(BASE, algorithm="experts"),
            {
                "centre": ("N P(32 t)", N * packet("int8", 32 * (SIZE + CLASS_SIZE))),
                "count": ("N P(32)", N * packet("none", 32)),
                "weight": ("N P(32)", N * packet("none", 32)),
                "expert": ("N P(w)", N * packet("int4", w)),
            },
        ),
    ]


def table() -> list[str]:
    """Returns the lines of the table. Raises AssertionError if a formula differs from what was sent."""
    parts = [torch.rand((EPOCH * B, *SHAPE)) * 2 - 1 for _ in range(N)]
    out = [
        "| algorithm | message | formula | bytes in 20 rounds | per D-Node and round, sent + received |",
        "|---|---|---|---|---|",
    ]
    for name, config, formulas in rows():
        exchange = SimulatedExchange(config.num_nodes)
        if config.spec.is_one_shot:
            experts = Experts(config, exchange, [NodeData(images=images) for images in parts])
            experts.begin()
            experts.train(ROUNDS)
            experts.collect(ROUNDS)
        else:
            algorithm = build(config, exchange, parts)
            for r in range(ROUNDS):
                algorithm.round(r)
        counted = {kind: exchange.counts.of(kind=kind).sent_bytes for kind in exchange.counts.kinds}
        assert counted == {kind: value for kind, (_, value) in formulas.items()}, (name, counted)
        for kind, (text, value) in formulas.items():
            counts = [exchange.counts.of(node, kind) for node in exchange.nodes[-N:]]
            each = sum(count.sent_bytes + count.received_bytes for count in counts) / N / ROUNDS / 1e3
            out.append(f"| {name} | {kind} | `{text}` | {value:,} | {each:.2f} KB |")
    return out


def page() -> str:
    """Returns the text of `PAGE`."""
    words = """# What each GAN algorithm sends

`python -m benchmarks.generators.messages` trains each algorithm for R = 20 rounds with N = 8 D-Nodes,
batches of b = 16 images of d = 28 x 28 values, and the default networks and codecs.
It fails if a formula differs from the bytes that were counted, 64-byte headers included. Whole models of the
baselines are counted uncompressed; their default, `lossless`, saves about a sixth.

P(n) is the size of a packet of n values with the codec of the message; w and theta are the parameters of
generator and discriminator; H, E and T are rounds between two exchanges, here 10 for models and 1 for
gossip (an epoch of Fashion-MNIST with 8 workers has 468). left and right are the thin factors of all
matrices, right also what is sent whole.

The adaptive layout, the default, sends as "data parallel" first and as "low-rank" after its switch. Until
then every worker adds a sketch of 4,160 bytes to each exchange. With a codec `auto`, receivers report
links: 96 bytes every fifth round (message `link`), or every 30th if the hub chooses for all, which answers
in 72 bytes (`recipe`).

Experts send nothing between the plan and the end, however many rounds there are. t = 288 numbers
describe what is seen in an image, and its class."""
    return "\n".join([words, "", *table(), ""])


if __name__ == "__main__":
    torch.set_num_threads(1)
    PAGE.write_text(page(), encoding="utf-8")
