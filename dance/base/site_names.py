"""Site names and addresses of a run, for processes started with an invitation (`dance.sites`).

The names come from a file that lists the site of each rank. Messages to the user may call a rank a node.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from ipaddress import IPv4Address
from pathlib import Path
from typing import TypedDict

FOLDER_VARIABLE = (
    "DANCE_SITES"  # environment variable: a private folder with the run's plan and the tunnel's socket
)
INVITATION_VARIABLE = "DANCE_INVITATION"  # environment variable: the invitation file of this site
ABSENT_VARIABLE = "DANCE_ABSENT_NODES"  # environment variable: the nodes that will not come, such as "2,5"
PLAN_FILE = "plan.json"
SOCKET_FILE = "tunnel"
PATH_ESTIMATE_FILE = "path.json"  # what the tunnel has measured of its connections
# The ranks of the groups that this thread makes.
NEW_GROUP_RANKS: ContextVar[Sequence[int]] = ContextVar("forming")
_LOOPBACK_START = IPv4Address("127.0.0.0")
_LOOPBACK_SIZE = 1 << 24
# Matches "node 2", "nodes 1, 2", "nodes [1, 2]", and "node-2" outside of paths.
_NODES = re.compile(r"\b(?:[Nn]odes \[?\d+(?:, \d+)*\]?|[Nn]ode \d+\b)|(?<![/\w])node-\d+\b(?!/)")


class _Plan(TypedDict):
    ranks: list[str]  # the site of each rank
    withdrawn: list[str]  # the sites whose invitations were withdrawn


def is_invited() -> bool:
    """Returns whether traffic between sites passes through a hub, which has rank 0."""
    return FOLDER_VARIABLE in os.environ


def get_rank_address(network: int, rank: int) -> str:
    """Returns the loopback address of a rank, which is the same on all machines.

    Addresses descend because gloo connects from the higher to the lower one: the hub connects to all others.
    """
    hub_offset = (network << 8) + 254  # 127.x.y.254, where x.y is `network`
    return str(_LOOPBACK_START + (hub_offset - rank) % _LOOPBACK_SIZE)


def add_site_names(text: str) -> str:
    """Returns ``text`` with the site after each node, as in "node 2 (clinic-b)"; unchanged without sites."""
    sites = _read_plan().get("ranks")
    if not sites:
        return text

    def add_sites(match: re.Match[str]) -> str:
        mention = match[0]
        nodes = [int(number) for number in re.findall(r"\d+", mention)]
        if max(nodes) >= len(sites):
            return mention
        names = ", ".join(dict.fromkeys(sites[node] for node in nodes))
        if mention.startswith("node-"):  # a default name, which the site's replaces
            return names
        return f"{mention} ({names})"

    return _NODES.sub(add_sites, text)


def get_site_names(ranks: Sequence[int]) -> list[str]:
    """Returns the site of each rank, and skips ranks that the run does not have."""
    sites = _read_plan().get("ranks", [])
    return [sites[rank] for rank in ranks if rank in range(len(sites))]


def get_withdrawn_ranks() -> frozenset[int]:
    """Returns the ranks that are declared absent, or no longer invited; nobody waits for them."""
    text = os.environ.get(ABSENT_VARIABLE, "")
    numbers = text.replace(",", " ").split()
    if not all(number.isdecimal() for number in numbers):
        raise ValueError(f"{ABSENT_VARIABLE}: expected ranks such as 2,5, got {text!r}")
    plan = _read_plan()
    ranks = frozenset(rank for rank, site in enumerate(plan.get("ranks", [])) if site in plan["withdrawn"])
    return ranks.union(map(int, numbers))


def _read_plan() -> _Plan:
    """Returns the plan of the run; an empty one without an invitation."""
    with suppress(KeyError, OSError):
        plan: _Plan = json.loads(Path(os.environ[FOLDER_VARIABLE], PLAN_FILE).read_bytes())
        return plan
    return _Plan(ranks=[], withdrawn=[])
