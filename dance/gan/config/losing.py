"""Nodes of a simulated run that are lost for a time: which ones, after how many rounds."""

from __future__ import annotations

import re
from collections.abc import Callable

from dance.gan.config import RunConfig
from dance.gan.config.settings import refusal

_CLAUSE = re.compile(r"(\d+(?:-\d+)?(?:,\d+(?:-\d+)?)*)@(\d+)(?:-(\d+))?")


def parse_losses(config: RunConfig) -> Callable[[int], frozenset[int]]:
    """Returns a function from a number of rounds done to the nodes that the next one goes without.

    Raises ValueError for a text that cannot be read, and for a node that the run cannot do without.
    """
    spans: list[tuple[int, int, float]] = []
    for text in config.lose:
        match = _CLAUSE.fullmatch(text)
        if match is None:
            raise refusal(
                "lose",
                f"cannot read {text!r}; expected nodes and rounds such as 3@200, 5@300-400 or 2,6-9@50",
            )
        start, end = int(match[2]), float(match[3] or "inf")
        if not 1 <= start < end:
            raise refusal("lose", f"{text}: expected a first round of at least 1 and a later last one")
        for group in match[1].split(","):
            first, _, last = group.partition("-")
            for node in range(int(first), int(last or first) + 1):
                _check(config, text, node)
                spans.append((node, start, end))

    def lost(done: int) -> frozenset[int]:
        return frozenset(node for node, start, end in spans if start <= done < end)

    for _, start, _ in spans:
        if len(lost(start)) == config.d_nodes:
            raise refusal("lose", f"no D-Node is left after round {start}; keep one")
    return lost


def _check(config: RunConfig, text: str, node: int) -> None:
    """Raises ValueError for a node that cannot be lost."""
    first_d = config.num_nodes - config.d_nodes
    if config.spec.pooled:
        raise refusal("lose", f"{text}: {config.algorithm} has one node; use another --algorithm")
    if config.spec.private:
        text = f"{text}: the sums of {config.algorithm} need every node; use another --algorithm"
        raise refusal("lose", text)
    if node == 0 and first_d == 0:
        raise refusal("lose", f"{text}: the generator of node 0 is the one that is evaluated; lose another")
    if not first_d <= node < config.num_nodes:
        nodes = f"D-Nodes are {max(1, first_d)} to {config.num_nodes - 1}"
        what = "is a G-Node" if node < first_d else "does not exist"
        raise refusal("lose", f"{text}: node {node} {what}; {nodes}")
