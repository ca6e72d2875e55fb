"""Arguments that count nodes are spelled with "nodes". Those with "ranks" or "sites" are aliases."""

from __future__ import annotations


def choose_min_nodes(min_nodes: int | None, alias: str, alias_value: int) -> int:
    """Returns ``min_nodes`` if it was given, and otherwise the value of its ``alias``, whose default is 1."""
    if min_nodes is None:
        return alias_value
    if alias_value not in (1, min_nodes):
        raise ValueError(
            f"attach: min_nodes={min_nodes!r} and {alias}={alias_value!r} are one setting; leave out {alias}"
        )
    return min_nodes
