"""The rows that nodes report at an evaluation, and metrics.jsonl's line and summary.json made of them."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from dance.gan.algorithms.base import Algorithm
from dance.gan.config import RunConfig
from dance.gan.metrics import Evaluation
from dance.gan.nodes.network import NONE

# The JSON row that a node reports at an evaluation, one byte per element.
_ROW_NUMEL = 4096
# Of a node's incoming links a row names the slowest.
_MAX_RATES = 32
# Rows of the report exist only to write metrics.jsonl; they are counted apart and are no part of any total.
REPORT = "report"
_EVALUATED = ("score", "fid", "kid", "class_histogram", "entropy", "num_images", "num_real")


def gathered(algorithm: Algorithm, round_index: int) -> list[dict[str, Any]]:
    """Returns the nodes' rows, in order: at node 0 those of all nodes, elsewhere of this process's."""
    network = algorithm.network
    rows = {node: _row(algorithm, node) for node in network.exchange.nodes}
    if len(rows) < network.exchange.num_nodes:
        edges = [
            (node, 0) for node in range(1, network.exchange.num_nodes) if node not in network.exchange.lost
        ]
        outgoing = {(node, 0): _packed(row) for node, row in rows.items() if node}
        arrived = network.transfer(
            REPORT, outgoing, edges, (_ROW_NUMEL,), round_index, codec=NONE, reports=False
        )
        texts = {source: bytes(row.to(torch.uint8).tolist()) for (source, _), row in arrived.items()}
        rows |= {source: json.loads(text.rstrip(b"\0")) for source, text in texts.items()}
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


def _packed(row: Mapping[str, Any]) -> Tensor:
    text = json.dumps(row, allow_nan=False).encode()
    assert len(text) <= _ROW_NUMEL, f"a node's row has {len(text)} bytes"
    return torch.tensor([*text, *bytes(_ROW_NUMEL - len(text))], dtype=torch.float32)


def line(rows: Sequence[Mapping[str, Any]], config: RunConfig, evaluation: Evaluation) -> dict[str, Any]:
    """Returns one line of metrics.jsonl, in which the caller sets round and time."""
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
        "round": 0,
        "wall_s": 0.0,
        "bytes_sent": sum(sent_by_kind.values()),
        "raw_bytes": sum(raw for row in rows for _, _, raw in row["counts"].values()),
        "bytes_per_node": sum(touched) / max(1, len(d_rows)),
        "bytes_sent_by_kind": dict(sorted(sent_by_kind.items())),
        "bytes_sent_by_node": {
            str(row["node"]): {kind: sent for kind, (sent, _, _) in row["counts"].items()} for row in rows
        },
        "d_loss": _mean([d for d, _ in losses]),
        "g_loss": _mean([g for _, g in losses]),
        "codecs": {kind: " ".join(texts) for kind, texts in sorted(codecs.items())},
        "link_rate_mbps": {f"{s}->{row['node']}": rate for row in rows for s, rate in row["rates"].items()},
        **{name: getattr(evaluation, name) for name in _EVALUATED},
        **({} if evaluation.modes is None else {"modes": evaluation.modes, "near": evaluation.near}),
    }


# Fields of metrics.jsonl that summary.json has under other names, or leaves out.
_NOT_SUMMARISED = {"round", "wall_s", "bytes_sent_by_node", "d_loss", "g_loss", "link_rate_mbps", "entropy"}


def summary(config: RunConfig, last: Mapping[str, Any], interrupted: bool) -> dict[str, Any]:
    """Returns the content of summary.json from the last line of metrics.jsonl."""
    return {
        "algorithm": config.algorithm,
        "data": config.data,
        "partition": config.partition,
        "nodes": config.num_nodes,
        "rounds": last["round"],
        "seconds": last["wall_s"],
        **{name: value for name, value in last.items() if name not in _NOT_SUMMARISED},
        "seed": config.seed,
        "interrupted": interrupted,
    }


def _mean(values: Sequence[float]) -> float | None:
    return sum(values) / len(values) if values else None
