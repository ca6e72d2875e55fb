"""Each node reports a `Row`, and the hub combines those of one evaluation into a line of metrics.jsonl."""

from __future__ import annotations

import json
import math
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Any, TypedDict

from dance.base.files import write_atomic
from dance.distributed.exchange import Count
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.process import say
from dance.gan.scores.scorer import Evaluation

# The kinds in summary.json, where they are not the engine's kinds of tensors.
KINDS = {"sample": "image", "discriminator": "gossip", "swap": "model"}
_MAX_RATES = 32  # A row lists only the slowest links.
REPORT = "report"  # These messages exist only to write metrics.jsonl, so no total includes them.
# The content of each kind of message; docs/privacy.md says what each may reveal.
_CONTENTS = {
    "image": "generated images",
    "feedback": "gradients of its discriminator's loss at generated images",
    "gossip": "changes of its discriminator",
    "model": "parameters of its networks",
    "joining": "its networks and optimizers, to a node that joins",
    "centre": "means of its image clusters",
    "count": "sizes of its image clusters",
    "clusters": "sizes and classes of its image clusters",
    "means": "means of its image clusters",
    "directions": "principal directions of its image clusters",
    "weight": "sampling weights of a node's clusters",
    "expert": "changes of its generator",
    "sum": "sums over its images with noise",
    "size": "lengths of those sums",
    "key": "public keys for masks",
    "answer": "what follows from the sums of all nodes",
    REPORT: "bytes, link rates, and any losses",
}


class Sent(TypedDict):
    messages: int
    bytes: int
    uncompressed_bytes: int


class Row(TypedDict):
    """A node's report, which travels as JSON."""

    node: int
    sent: dict[str, Sent]  # by kind of message
    received_bytes: int
    losses: list[float] | None  # of the discriminator and the generator
    codecs: dict[str, str]  # by kind of message
    rates: dict[str, float]  # in Mbit/s, by link, such as "1->0"


def build_row(
    node: int,
    counts: Mapping[str, Count],
    rates: Mapping[tuple[int, int], float | None],
    losses: Sequence[float] | None,
    codecs: Mapping[str, str],
) -> Row:
    """Leaves out the values that are not finite, which JSON lacks. ``rates`` are by source and target."""
    links = sorted((rate, link) for link, rate in rates.items() if rate and math.isfinite(rate))
    return Row(
        node=node,
        sent={
            kind: Sent(
                messages=count.sent_messages, bytes=count.sent_bytes, uncompressed_bytes=count.raw_sent_bytes
            )
            for kind, count in sorted(counts.items())
            if count.sent_messages
        },
        received_bytes=sum(count.received_bytes for kind, count in counts.items() if kind != REPORT),
        losses=list(losses) if losses and all(map(math.isfinite, losses)) else None,
        codecs=dict(codecs),
        rates={f"{source}->{target}": round(rate, 3) for rate, (source, target) in links[:_MAX_RATES]},
    )


def make_line(rows: Sequence[Row], config: RunConfig, rounds_done: int, seconds: float) -> dict[str, Any]:
    """Returns a line of metrics.jsonl, with the scores not measured yet."""
    bytes_by_node = {str(row["node"]): _list_bytes(row, "bytes") for row in rows}
    bytes_by_kind = sum(map(Counter, bytes_by_node.values()), Counter[str]())
    losses = [row["losses"] for row in rows if row["losses"] is not None]
    codecs: dict[str, dict[str, None]] = {}  # the distinct ones of each kind
    for row in rows:
        for kind, codec in row["codecs"].items():
            codecs.setdefault(kind, {})[codec] = None
    return {
        "round": rounds_done,
        "wall_s": round(seconds, 3),
        "bytes_sent": bytes_by_kind.total(),
        "raw_bytes": sum(sum(_list_bytes(row, "uncompressed_bytes").values()) for row in rows),
        "bytes_per_node": _count_bytes_per_node(rows, config),
        "bytes_sent_by_kind": dict(sorted(bytes_by_kind.items())),
        "bytes_sent_by_node": bytes_by_node,
        "d_loss": fmean(pair[0] for pair in losses) if losses else None,
        "g_loss": fmean(pair[1] for pair in losses) if losses else None,
        "codecs": {kind: " ".join(names) for kind, names in sorted(codecs.items())},
        "link_rate_mbps": {link: rate for row in rows for link, rate in row["rates"].items()},
        **scores(Evaluation(), Evaluation(), None),
    }


def _list_bytes(row: Row, field: str) -> dict[str, int]:
    sent: Mapping[str, Any] = row["sent"]
    return {kind: entry[field] for kind, entry in sent.items() if kind != REPORT}


def _count_bytes_per_node(rows: Sequence[Row], config: RunConfig) -> float:
    d_rows = [row for row in rows if row["node"] != HUB or not config.has_hub]
    totals = [sum(_list_bytes(row, "bytes").values()) + row["received_bytes"] for row in d_rows]
    return fmean(totals) if totals else 0.0


def is_spent(config: RunConfig, list_rows: Callable[[], Sequence[Row]], seconds: float) -> bool:
    """Returns whether --virtual-seconds ends the run, or --megabytes, which the mean D-Node may use."""
    if config.virtual_seconds is not None and seconds >= config.virtual_seconds:
        return True
    return (
        config.megabytes is not None and _count_bytes_per_node(list_rows(), config) / 1e6 >= config.megabytes
    )


def scores(evaluation: Evaluation, raw_evaluation: Evaluation, fid_real: float | None) -> dict[str, Any]:
    """Returns a line's scores, of the generator with its moving average and (raw) without it."""
    names = ("score", "fid", "kid", "class_histogram", "entropy", "num_images", "num_real")
    values = {name: getattr(evaluation, name) for name in names}
    if evaluation.modes is not None:
        values |= {"modes": evaluation.modes, "near": evaluation.near}
    return values | {"fid_real": fid_real, "fid_raw": raw_evaluation.fid, "score_raw": raw_evaluation.score}


def write_sent(rows: Sequence[Row], config: RunConfig) -> None:
    """Writes sent.json for all nodes, or sent-NODE.json for one. A site of its own names the file."""
    records = {
        row["node"]: {
            kind: {**entry, "codec": row["codecs"].get(kind, "none"), "content": _CONTENTS.get(kind, kind)}
            for kind, entry in row["sent"].items()
        }
        for row in rows
    }
    has_all_nodes = config.simulate or config.num_nodes == 1
    name = "sent.json" if has_all_nodes else f"sent-{rows[0]['node']}.json"
    write_atomic(config.folder / name, (json.dumps(records, indent=2) + "\n").encode())
    if not has_all_nodes and RUN not in os.environ:
        say(f"what has left node {rows[0]['node']}: {config.folder / name}")
