"""Decides which nodes go on if their reports show that they read their data differently."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Mapping

from dance.synchronous.ddp.averaging import Report

_LOG = logging.getLogger("dance.synchronous")


def check_signatures(
    reports: Mapping[int, Report], own_node: int, earlier_nodes: Collection[int], mismatch: str
) -> None:
    """Raises ValueError at the nodes that differ from most ``earlier_nodes``, and tells the others.

    So a new node cannot end a run. But if no two earlier nodes agree, each may have only its own part of the
    data, and all raise. ``mismatch`` says what differs, and the remedy.
    """
    own_signature = reports[own_node].signature
    other_nodes = [node for node, report in reports.items() if report.signature != own_signature]
    if not other_nodes:
        return
    voters = sorted(reports.keys() & earlier_nodes or reports)
    [(signature, num_votes)] = Counter(reports[node].signature for node in voters).most_common(1)
    message = f"unlike node {own_node}, nodes {other_nodes} {mismatch}"
    if signature != own_signature or num_votes < min(2, len(voters)):
        raise ValueError(f"attach: {message}")
    _LOG.warning("dance: %s", message)
