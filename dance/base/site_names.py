"""Site names and addresses of a run, for processes started with an invitation (`dance.sites`)."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

FOLDER = "DANCE_SITES"  # environment variable: a private folder with the run's plan and the tunnel's socket
INVITATION = "DANCE_INVITATION"  # environment variable: the invitation file of this site
PLAN, SOCKET = "plan.json", "tunnel"
PATH = "path.json"  # what the tunnel has measured of its connections
FORMING: ContextVar[Sequence[int]] = ContextVar("forming")  # the ranks of the groups that this thread makes
_NODES = re.compile(r"\b(?:[Nn]odes \[?\d+(?:, \d+)*\]?|[Nn]ode \d+\b)|(?<![/\w])node-\d+\b(?!/)")


def is_invited() -> bool:
    """Returns whether traffic between sites passes through a hub, which has rank 0."""
    return FOLDER in os.environ


def address_of(network: int, rank: int) -> str:
    """Returns the loopback address of a rank, which is the same on all machines.

    Addresses descend because gloo connects from the higher to the lower one: the hub connects to all others.
    """
    return str(IPv4Address(127 << 24 | ((network << 8) + 254 - rank) % (1 << 24)))


def named(text: str) -> str:
    """Returns ``text`` with the site after each node, as in "node 2 (clinic-b)"; unchanged without sites."""

    def with_names(match: re.Match[str]) -> str:
        nodes = [int(number) for number in re.findall(r"\d+", match[0])]
        if max(nodes) >= len(ranks):
            return match[0]
        names = ", ".join(dict.fromkeys(ranks[node] for node in nodes))
        return names if "-" in match[0] else f"{match[0]} ({names})"

    ranks = _plan().get("ranks")
    return _NODES.sub(with_names, text) if ranks else text


def sites_of(ranks: Sequence[int]) -> list[str]:
    """Returns the site of each rank that the run has."""
    known = dict(enumerate(_plan().get("ranks", ())))
    return [known[rank] for rank in ranks if rank in known]


def withdrawn() -> frozenset[int]:
    """Returns the ranks whose invitations were withdrawn; nobody waits for them."""
    plan = _plan()
    return frozenset(rank for rank, name in enumerate(plan.get("ranks", ())) if name in plan["withdrawn"])


def _plan() -> Any:
    with suppress(KeyError, OSError):
        return json.loads(Path(os.environ[FOLDER], PLAN).read_bytes())
    return {}
