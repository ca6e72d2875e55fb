"""The line that a run prints after an evaluation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.base.write_text import format_bytes

# A higher rate is that of one machine's memory, or of a simulation without links.
_FASTEST_MBPS = 1e6


def describe_metrics(metrics: Mapping[str, Any]) -> str:
    """Returns the losses, scores, traffic and codecs of a line of metrics.jsonl."""
    metrics = {name: value for name, value in metrics.items() if value is not None}
    parts = []
    if "d_loss" in metrics and "g_loss" in metrics:
        parts.append(f"loss D {metrics['d_loss']:.2f} G {metrics['g_loss']:.2f}")
    if "score" in metrics:
        parts.append(f"score {metrics['score']:.2f}")
    if "fid" in metrics:
        parts.append(f"FID {metrics['fid']:.3g}")
    if metrics.get("bytes_sent"):
        parts.append(f"sent {format_bytes(metrics['bytes_sent'])} of {format_bytes(metrics['raw_bytes'])}")
    rate = min(filter(None, metrics.get("link_rate_mbps", {}).values()), default=_FASTEST_MBPS)
    if rate < _FASTEST_MBPS:
        parts.append(f"slowest link {rate:.3g} Mbit/s")
    if codecs := metrics.get("codecs"):
        names = {kind: "exact" if codec == "none" else codec for kind, codec in codecs.items()}
        parts.append(", ".join(f"{kind} {name}" for kind, name in names.items()))
    return "  ".join(parts)
