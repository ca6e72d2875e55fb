"""The nodes' reports at an evaluation, as a line of metrics.jsonl, and the record of each node's traffic."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from dance.base.files import write_atomic
from dance.gan.algorithms.base import Algorithm
from dance.gan.config import RunConfig
from dance.gan.metrics import NOT_MEASURED, Evaluation
from dance.gan.nodes.network import HUB
from dance.gan.output.progress import megabytes, say

# The JSON row that a node reports at an evaluation, one byte per element.
_ROW_NUMEL = 4096
# A row lists at most this many of a node's incoming links, the slowest.
_MAX_RATES = 32
# Rows of the report exist only to write metrics.jsonl; their bytes are excluded from all totals.
REPORT = "report"
# The content of each kind of message; docs/privacy.md says what each may reveal.
_WHAT = {
    "image": "generated images",
    "feedback": "gradients of its discriminator's loss at generated images",
    "logit": "its discriminator's logits of generated images",
    "gossip": "changes of its discriminator",
    "delta": "changes of its generator and discriminator",
    "step": "changes of the average of all nodes",
    "average": "the average of all nodes",
    "sketch": "sums of those changes",
    "model": "parameters of its networks",
    "generator": "parameters of its generator",
    "discriminator": "parameters of its discriminator",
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


def gathered(algorithm: Algorithm, round_index: int) -> list[dict[str, Any]]:
    """Returns the nodes' rows, in order: at node 0 those of all nodes, elsewhere of this process's."""
    network, exchange = algorithm.network, algorithm.network.exchange
    rows = {node: _row(algorithm, node) for node in exchange.nodes}
    if len(rows) < exchange.num_nodes:
        edges = [(node, HUB) for node in range(1, exchange.num_nodes) if node not in exchange.lost]
        texts = {node: json.dumps(row, allow_nan=False).encode() for node, row in rows.items() if node}
        assert all(len(text) <= _ROW_NUMEL for text in texts.values())
        outgoing = {
            (n, HUB): torch.tensor([*text.ljust(_ROW_NUMEL, b"\0")]).float() for n, text in texts.items()
        }
        for (node, _), row in network.transfer(REPORT, outgoing, edges, (_ROW_NUMEL,), round_index).items():
            rows[node] = json.loads(bytes(row.to(torch.uint8).tolist()).rstrip(b"\0"))
    return [rows[node] for node in sorted(rows)]


def _row(algorithm: Algorithm, node: int) -> dict[str, Any]:
    exchange = algorithm.network.exchange
    counts = {
        kind: [count.sent_bytes, count.received_bytes, count.raw_sent_bytes]
        for (counted, kind), count in exchange.counts.items()
        if counted == node and kind != REPORT
    }
    rates = {source: meter.rate_mbps for (source, target), meter in exchange.links.items() if target == node}
    measured = [(rate, source) for source, rate in rates.items() if rate and math.isfinite(rate)]
    losses = algorithm.losses(node)
    return {
        "node": node,
        "counts": counts,
        "losses": losses if losses and all(map(math.isfinite, losses)) else None,
        "codecs": algorithm.codecs(node),
        "rates": {str(source): round(rate, 3) for rate, source in sorted(measured)[:_MAX_RATES]},
    }


def file_row(node: int, kind: str, num_bytes: int) -> dict[str, Any]:
    """Returns the row of a node that has sent one file."""
    counts = {kind: [num_bytes, 0, num_bytes]}
    return {"node": node, "counts": counts, "losses": None, "codecs": {}, "rates": {}}


def line(rows: Sequence[Mapping[str, Any]], config: RunConfig, done: int, seconds: float) -> dict[str, Any]:
    """Returns a line of metrics.jsonl, with the scores not measured yet."""
    sent_by_kind: dict[str, int] = {}
    codecs: dict[str, dict[str, None]] = {}  # by kind: its texts, each once, in order
    for row in rows:
        for kind, (sent, _, _) in row["counts"].items():
            sent_by_kind[kind] = sent_by_kind.get(kind, 0) + sent
        for kind, text in row["codecs"].items():
            codecs.setdefault(kind, {})[text] = None
    losses = [row["losses"] for row in rows if row["losses"] is not None]
    first_d = config.num_nodes - config.d_nodes
    d_rows = [row for row in rows if row["node"] >= first_d] if not config.spec.pooled else []
    touched = [sent + received for row in d_rows for sent, received, _ in row["counts"].values()]
    return {
        "round": done,
        "wall_s": round(seconds, 3),
        "bytes_sent": sum(sent_by_kind.values()),
        "raw_bytes": sum(raw for row in rows for _, _, raw in row["counts"].values()),
        "bytes_per_node": sum(touched) / max(1, len(d_rows)),
        "bytes_sent_by_kind": dict(sorted(sent_by_kind.items())),
        "bytes_sent_by_node": {
            str(row["node"]): {kind: sent for kind, (sent, _, _) in row["counts"].items()} for row in rows
        },
        "d_loss": sum(d for d, _ in losses) / len(losses) if losses else None,
        "g_loss": sum(g for _, g in losses) / len(losses) if losses else None,
        "codecs": {kind: " ".join(texts) for kind, texts in sorted(codecs.items())},
        "link_rate_mbps": {f"{s}->{row['node']}": rate for row in rows for s, rate in row["rates"].items()},
        **scores(NOT_MEASURED, NOT_MEASURED, None),
    }


def scores(averaged: Evaluation, raw: Evaluation, fid_real: float | None) -> dict[str, Any]:
    """Returns the fields of a line for the evaluations of the averaged and the raw generator."""
    names = ("score", "fid", "kid", "class_histogram", "entropy", "num_images", "num_real")
    values = {name: getattr(averaged, name) for name in names}
    values |= {} if averaged.modes is None else {"modes": averaged.modes, "near": averaged.near}
    return values | {"fid_real": fid_real, "fid_raw": raw.fid, "score_raw": raw.score}


def sent(algorithm: Algorithm, node: int) -> dict[str, Any]:
    """Returns for each kind of message their number, bytes, last codec and content."""
    codecs = algorithm.codecs(node)
    what = _WHAT if algorithm.losses(node) else {**_WHAT, REPORT: "bytes and link rates"}
    return {
        kind: {
            "messages": count.sent_messages,
            "bytes": count.sent_bytes,
            "uncompressed_bytes": count.raw_sent_bytes,
            "codec": codecs.get(kind, "none"),
            "content": what.get(kind, kind),
        }
        for (counted, kind), count in algorithm.network.exchange.counts.items()
        if counted == node and count.sent_messages
    }


def sent_in_words(node: int, kinds: Mapping[str, Mapping[str, Any]]) -> str:
    """Returns a line such as "node 2 sent 3.1 MB in 40 messages: changes of its discriminator 3 MB, ..."."""
    if not kinds:
        return f"node {node} sent nothing"
    total = sum(each["bytes"] for each in kinds.values())
    count = sum(each["messages"] for each in kinds.values())
    by_size = sorted(kinds.values(), key=lambda each: -each["bytes"])
    parts = ", ".join(f"{each['content']} {megabytes(each['bytes'])}" for each in by_size)
    return f"node {node} sent {megabytes(total)} in {count:,} messages: {parts}"


def write_sent(algorithm: Algorithm, folder: Path, *, tell: bool) -> None:
    """Writes the traffic of this process's nodes to sent.json or sent-NODE.json; `tell` also prints it."""
    exchange = algorithm.network.exchange
    values = {node: sent(algorithm, node) for node in exchange.nodes}
    name = "sent.json" if len(values) == exchange.num_nodes else f"sent-{exchange.nodes[0]}.json"
    write_atomic(folder / name, (json.dumps(values, indent=2) + "\n").encode())
    for node, kinds in values.items() if tell else ():
        say(sent_in_words(node, kinds))
