"""Codecs, topologies and traces as the text of a setting, which is saved, compared and sent to other nodes.

A topology without a name, and any trace, is written as JSON. Of a policy or a loss, only a mark is saved.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from typing import Any

import numpy as np

from dance import topology
from dance.bandwidth import Link, Links, Trace, parse_links
from dance.base.records import convert
from dance.codecs import Codec
from dance.gan.builtin.config.settings import Loss
from dance.policy.base import Policy

FROM_PYTHON = "from Python"  # stands for a policy or a loss in saved settings
_MAX_RATES = 10_000  # every checkpoint repeats the settings


@dataclass(frozen=True)
class _Columns:
    times_s: list[float]
    mbps: list[float]


def to_text(value: object, num_nodes: int, seed: int) -> object:
    """Returns the text of a codec, of a topology of the D-Nodes or of a trace; other values as they are."""
    if isinstance(value, Codec):
        return str(value)
    if isinstance(value, topology.Topology):
        with suppress(ValueError):
            if np.array_equal(topology.named(value.name, num_nodes, seed=seed).matrices, value.matrices):
                return value.name  # which also suits the nodes that are left after a loss
        return json.dumps([matrix.tolist() for matrix in value.matrices])
    if isinstance(value, Trace):
        if len(value.mbps) > _MAX_RATES:
            raise ValueError(
                f"links: the trace has {len(value.mbps):,} rates, and a setting takes {_MAX_RATES:,}; call "
                "its save(path), and pass that path"
            )
        return json.dumps({"times_s": value.times_s[:-1].tolist(), "mbps": value.mbps.tolist()})
    return value


def to_json(value: object) -> Any:
    """Returns a setting, or a group of them, as JSON values."""
    if isinstance(value, (Policy, Loss)):
        return FROM_PYTHON
    if is_dataclass(value):
        value = vars(value)
    if isinstance(value, Mapping):
        return {name: to_json(member) for name, member in value.items()}
    return list(value) if isinstance(value, tuple) else value


def parse_topology(text: str, num_nodes: int, seed: int) -> topology.Topology:
    """Returns the graph of a setting. Raises ValueError if it is unknown, or has other nodes."""
    if not text.startswith("["):
        return topology.named(text, num_nodes, seed=seed)
    graph = topology.from_matrix(convert(json.loads(text), list[list[list[float]]]))
    if graph.num_nodes != num_nodes:
        raise ValueError(
            f"the graph has {graph.num_nodes} nodes, and the run {num_nodes} D-Nodes; match them"
        )
    return graph


def parse_run_links(text: str | None, num_nodes: int) -> Links:
    """Returns the links of a setting; a trace is that of all nodes. Raises ValueError for invalid text."""
    if text is None or not text.startswith('{"'):
        return parse_links(text, num_nodes)
    columns = convert(json.loads(text), _Columns)
    link = Link(trace=Trace(times_s=np.array(columns.times_s), mbps=np.array(columns.mbps)))
    return Links(nodes=dict.fromkeys(range(num_nodes), link))
