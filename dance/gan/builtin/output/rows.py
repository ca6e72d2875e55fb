"""The nodes' reports at an evaluation, as a line of metrics.jsonl, and the record of each node's traffic.

Each node reports a `Row`, and the hub combines the rows of one evaluation into a line. The D-Nodes have the
highest ids.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypedDict

import torch

import dance
from dance.base.files import write_atomic
from dance.base.write_text import format_bytes
from dance.distributed.exchange import Exchange, Expected, Message
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.process import say
from dance.gan.builtin.steps.packets import NONE, decode_packet
from dance.gan.scores.evaluator import NOT_MEASURED, Evaluation

# The JSON row that a node reports at an evaluation, one byte per element.
_ROW_NUMEL = 4096
# A row lists at most this many of a node's incoming links, the slowest.
_MAX_RATES = 32
# Rows of the report exist only to write metrics.jsonl; their bytes are excluded from all totals.
REPORT = "report"
# The content of each kind of message; docs/train/privacy.md says what each may reveal.
_CONTENTS = {
    "image": "generated images",
    "feedback": "gradients of its discriminator's loss at generated images",
    "logit": "its discriminator's logits of generated images",
    "gossip": "changes of its discriminator",
    "delta": "changes of its generator and discriminator",
    "step": "changes of the average of all nodes",
    "average": "the average of all nodes",
    "sketch": "sums of those changes",
    "model": "parameters of its networks",
    "copy": "its discriminator as its neighbours know it",
    "joining": "its networks and optimizers, to a node that joins",
    "centre": "means of its image clusters",
    "count": "sizes of its image clusters",
    "clusters": "sizes and classes of its image clusters",
    "means": "means of its image clusters",
    "directions": "principal directions of its image clusters",
    "weight": "sampling weights of a node's clusters",
    "expert": "changes of its generator",
    "histogram": "numbers of its images of each class",
    "moment": "mean squares of gradients",
    "sum": "sums over its images with noise",
    "size": "lengths of those sums",
    "key": "public keys for masks",
    "answer": "what follows from the sums of all nodes",
    "link": "rates of its links",
    "recipe": "codecs to use",
    "control": "whether to continue",
    REPORT: "losses, bytes and link rates",
    **dict.fromkeys(("d-gradient", "d-factor-p", "d-factor-q"), "gradients of its discriminator"),
    **dict.fromkeys(("g-gradient", "g-gossip"), "gradients or changes of its generator"),
}


class Row(TypedDict):
    """A node's report, which travels as JSON."""

    node: int
    counts: dict[str, list[int]]  # by kind of message: bytes sent, bytes received, raw bytes sent
    losses: Sequence[float] | None  # of the discriminator and the generator
    codecs: dict[str, str]  # by kind of message
    rates: dict[str, float]  # Mbit/s of the incoming links, by sender


class _Traffic(TypedDict):
    """The entry of sent.json for one node and one kind of message."""

    messages: int
    bytes: int
    uncompressed_bytes: int
    codec: str
    content: str


class Reporter(Protocol):
    """The nodes of this process, as they describe their training."""

    def losses(self, node: int) -> tuple[float, float] | None:
        """Returns the last losses of D and G at a node that trains."""

    def codecs(self, node: int) -> dict[str, str]:
        """Returns the codec that a node last used for each kind of message."""

    def metrics(self) -> dict[str, Any]:
        """Returns the algorithm's own entries of metrics.jsonl, as known at node 0."""


def gather_rows(exchange: Exchange, reporter: Reporter) -> list[Row]:
    """Returns the nodes' rows, in order: at node 0 those of all nodes, elsewhere of this process's."""
    rows = {node: _make_row(exchange, reporter, node) for node in exchange.nodes}
    if len(rows) < exchange.num_nodes:
        outbox = []
        expected = []
        for node in sorted(set(range(1, exchange.num_nodes)) - exchange.lost):
            if node in rows:
                packet = dance.encode(_encode_row(rows[node]), NONE)
                outbox.append(Message(source=node, target=HUB, kind=REPORT, packet=packet))
            elif HUB in rows:
                expected.append(
                    Expected(source=node, target=HUB, kind=REPORT, shape=(_ROW_NUMEL,), codec=NONE)
                )
        for message in exchange.deliver(outbox, expected):
            rows[message.source] = _decode_row(decode_packet(message.packet))
    return [rows[node] for node in sorted(rows)]


def _encode_row(row: Row) -> torch.Tensor:
    """Returns a row as JSON, with one float per byte, padded with zeros."""
    text = json.dumps(row, allow_nan=False).encode()
    assert len(text) <= _ROW_NUMEL
    return torch.tensor(list(text.ljust(_ROW_NUMEL, b"\0"))).float()


def _decode_row(tensor: torch.Tensor) -> Row:
    text = bytes(tensor.to(torch.uint8).tolist()).rstrip(b"\0")
    row: Row = json.loads(text)
    return row


def _make_row(exchange: Exchange, reporter: Reporter, node: int) -> Row:
    """Returns the report of a local node, without the values that are not finite, which JSON lacks."""
    counts = {
        kind: [count.sent_bytes, count.received_bytes, count.raw_sent_bytes]
        for (counted_node, kind), count in exchange.counts.items()
        if counted_node == node and kind != REPORT
    }
    rates = {source: meter.rate_mbps for (source, target), meter in exchange.links.items() if target == node}
    links = [(rate, source) for source, rate in rates.items() if rate and math.isfinite(rate)]
    losses = reporter.losses(node)
    return {
        "node": node,
        "counts": counts,
        "losses": losses if losses and all(map(math.isfinite, losses)) else None,
        "codecs": reporter.codecs(node),
        "rates": {str(source): round(rate, 3) for rate, source in sorted(links)[:_MAX_RATES]},
    }


def file_row(node: int, kind: str, num_bytes: int) -> Row:
    """Returns the row of a node that has sent one file."""
    counts = {kind: [num_bytes, 0, num_bytes]}
    return {"node": node, "counts": counts, "losses": None, "codecs": {}, "rates": {}}


def make_line(rows: Sequence[Row], config: RunConfig, done: int, seconds: float) -> dict[str, Any]:
    """Returns the line of metrics.jsonl after `done` rounds, with the scores not measured yet."""
    losses = [row["losses"] for row in rows if row["losses"] is not None]
    link_rates = {}
    for row in rows:
        for source, rate in row["rates"].items():
            link_rates[f"{source}->{row['node']}"] = rate
    return {
        "round": done,
        "wall_s": round(seconds, 3),
        **_sum_bytes(rows, config),
        "d_loss": _mean([d_loss for d_loss, _ in losses]),
        "g_loss": _mean([g_loss for _, g_loss in losses]),
        "codecs": _merge_codecs(rows),
        "link_rate_mbps": link_rates,
        **scores(NOT_MEASURED, NOT_MEASURED, None),
    }


def _mean(values: Sequence[float]) -> float | None:
    return sum(values) / len(values) if values else None


def _sum_bytes(rows: Sequence[Row], config: RunConfig) -> dict[str, object]:
    """Returns a line's byte counts; "bytes_per_node" is the mean that a D-Node has sent and received."""
    first_d_id = config.num_nodes - config.d_nodes
    bytes_by_kind: dict[str, int] = {}
    bytes_by_node = {}
    total_raw_bytes = 0
    d_node_bytes = []
    for row in rows:
        node_bytes_by_kind = {}
        two_way_bytes = 0
        for kind, (sent_bytes, received_bytes, raw_bytes) in row["counts"].items():
            node_bytes_by_kind[kind] = sent_bytes
            bytes_by_kind[kind] = bytes_by_kind.get(kind, 0) + sent_bytes
            two_way_bytes += sent_bytes + received_bytes
            total_raw_bytes += raw_bytes
        bytes_by_node[str(row["node"])] = node_bytes_by_kind
        if row["node"] >= first_d_id and not config.spec.pooled:  # with pooled images there are no D-Nodes
            d_node_bytes.append(two_way_bytes)
    return {
        "bytes_sent": sum(bytes_by_kind.values()),
        "raw_bytes": total_raw_bytes,
        "bytes_per_node": sum(d_node_bytes) / max(1, len(d_node_bytes)),
        "bytes_sent_by_kind": dict(sorted(bytes_by_kind.items())),
        "bytes_sent_by_node": bytes_by_node,
    }


def _merge_codecs(rows: Sequence[Row]) -> dict[str, str]:
    """Returns for each kind of message the distinct codecs of the nodes, separated by spaces."""
    codecs_by_kind: dict[str, list[str]] = {}
    for row in rows:
        for kind, codec in row["codecs"].items():
            codecs = codecs_by_kind.setdefault(kind, [])
            if codec not in codecs:
                codecs.append(codec)
    return {kind: " ".join(codecs) for kind, codecs in sorted(codecs_by_kind.items())}


def scores(evaluation: Evaluation, raw_evaluation: Evaluation, fid_real: float | None) -> dict[str, Any]:
    """Returns a line's scores, of the generator with its moving average and (raw) without it."""
    names = ("score", "fid", "kid", "class_histogram", "entropy", "num_images", "num_real")
    values = {name: getattr(evaluation, name) for name in names}
    if evaluation.modes is not None:
        values |= {"modes": evaluation.modes, "near": evaluation.near}
    return values | {"fid_real": fid_real, "fid_raw": raw_evaluation.fid, "score_raw": raw_evaluation.score}


def _count_traffic(exchange: Exchange, reporter: Reporter, node: int) -> dict[str, _Traffic]:
    """Returns an entry for each kind of message that a local node has sent."""
    codecs = reporter.codecs(node)
    contents = dict(_CONTENTS)
    if reporter.losses(node) is None:
        contents[REPORT] = "bytes and link rates"
    traffic = {}
    for (sender, kind), count in exchange.counts.items():
        if sender == node and count.sent_messages:
            traffic[kind] = _Traffic(
                messages=count.sent_messages,
                bytes=count.sent_bytes,
                uncompressed_bytes=count.raw_sent_bytes,
                codec=codecs.get(kind, "none"),
                content=contents.get(kind, kind),
            )
    return traffic


def _describe_traffic(node: int, traffic: Mapping[str, _Traffic]) -> str:
    """Returns a line such as "node 2 sent 3.1 MB in 40 messages: changes of its discriminator 3 MB, ..."."""
    if not traffic:
        return f"node {node} sent nothing"
    total = sum(entry["bytes"] for entry in traffic.values())
    count = sum(entry["messages"] for entry in traffic.values())
    entries = sorted(traffic.values(), key=lambda entry: -entry["bytes"])
    parts = ", ".join(f"{entry['content']} {format_bytes(entry['bytes'])}" for entry in entries)
    return f"node {node} sent {format_bytes(total)} in {count:,} messages: {parts}"


def write_sent(exchange: Exchange, reporter: Reporter, folder: Path, *, tell: bool) -> None:
    """Writes the traffic of this process's nodes to sent.json or sent-NODE.json; `tell` also prints it."""
    traffic_by_node = {node: _count_traffic(exchange, reporter, node) for node in exchange.nodes}
    name = "sent.json" if len(traffic_by_node) == exchange.num_nodes else f"sent-{exchange.nodes[0]}.json"
    write_atomic(folder / name, (json.dumps(traffic_by_node, indent=2) + "\n").encode())
    if tell:
        for node, traffic in traffic_by_node.items():
            say(_describe_traffic(node, traffic))
