"""`Graphs`: the argument ``topology`` of `attach`, which gives a graph for whichever sites take part."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NoReturn

from dance.topology import Topology, named


@dataclass(frozen=True)
class Graphs:
    """Raises ValueError unless ``topology`` is None, a name of `dance.topology.named`, or a usable graph."""

    topology: str | Topology | None = None

    def __post_init__(self) -> None:
        if self.topology is None:
            return
        graph = named(self.topology, 1) if isinstance(self.topology, str) else self.topology
        if not isinstance(graph, Topology):
            raise ValueError(
                f'attach: expected topology to be a name such as "ring" or a Topology, got {graph!r}'
            )
        if not graph.symmetric or graph.spectral_gap() == 0:
            raise ValueError(f"attach: expected an undirected topology on which the sites agree, got {graph}")

    def __str__(self) -> str:
        if not isinstance(self.topology, Topology):
            return self.topology or ""
        digest = zlib.crc32(b"".join(matrix.tobytes() for matrix in self.topology.matrices))
        return f"{self.topology} ({digest:08x})"

    @property
    def is_sequence(self) -> bool:
        """Whether the neighbours change from round to round."""
        if isinstance(self.topology, Topology):
            return self.topology.period > 1
        return (self.topology or "").replace("-", "_") in ("one_peer_exponential", "random_matching")

    def check_size(self, num_ranks: int) -> None:
        """Raises ValueError if a given graph cannot suit so many ranks, of which the first may lack data."""
        if isinstance(self.topology, Topology) and self.topology.num_nodes not in (num_ranks - 1, num_ranks):
            self._refuse(f"{num_ranks} ranks")

    def make(self, sites: Sequence[int], default: str) -> Topology:
        """Returns a graph with a position for each of ``sites``. A given one leaves out the lost sites."""
        topology = self.topology or default
        if isinstance(topology, str):
            needs_power_of_two = topology.replace("-", "_") == "one_peer_exponential"
            size = 1 << (len(sites) - 1).bit_length() if needs_power_of_two else len(sites)
            return named(topology, size).restricted(range(len(sites)))
        if len(sites) > topology.num_nodes:
            self._refuse(f"{len(sites)} sites")
        first_site = 1 if sites[0] > 0 and sites[-1] >= topology.num_nodes else 0
        return topology.restricted([site - first_site for site in sites])

    def _refuse(self, actual: str) -> NoReturn:
        raise ValueError(
            f"attach: the topology is a {self.topology}, but the run has {actual}; give it a node for each "
            "rank with data, or pass its name"
        )
