"""Graphs of nodes that gossip: mixing matrices over positions 0..n-1, fixed or a periodic sequence.

Weights are those of Metropolis and Hastings (Xiao and Boyd 2004): symmetric and doubly stochastic on any
undirected graph. One-peer exponential graphs are those of Ying et al. 2021.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import isqrt

import numpy as np
import numpy.typing as npt

Matrix = npt.NDArray[np.float64]
Adjacency = npt.NDArray[np.bool_]

_SUM_TOLERANCE = 1e-9
_DRAWS = 1000  # attempts to sample a connected random graph


@dataclass(frozen=True, kw_only=True, eq=False)
class Topology:
    """A mixing matrix, or a periodic sequence of them, as made by the functions of this module.

    Args:
        name: Its name in messages.
        matrices: Position i gives the weight ``weights(step)[i, j]`` to position j.

    Raises:
        ValueError: There is no matrix, shapes differ, or one is not doubly stochastic (mean-preserving).

    Example:
        >>> dance.topology.ring(4).neighbors(0)
        (1, 3)
    """

    name: str
    matrices: tuple[Matrix, ...]

    def __post_init__(self) -> None:
        if not self.matrices:
            raise ValueError(f"{self.name}: expected at least one matrix, got none")
        checked = tuple(_check_and_copy(self.name, matrix, self.num_nodes) for matrix in self.matrices)
        object.__setattr__(self, "matrices", checked)

    @property
    def num_nodes(self) -> int:
        return int(self.matrices[0].shape[0])

    @property
    def period(self) -> int:
        """Number of steps after which the sequence repeats; 1 for a fixed graph."""
        return len(self.matrices)

    @property
    def symmetric(self) -> bool:
        return all(bool(np.array_equal(matrix, matrix.T)) for matrix in self.matrices)

    def weights(self, step: int = 0) -> Matrix:
        """Returns the (n, n) float64 mixing matrix of ``step``, read only."""
        return self.matrices[step % self.period]

    def neighbors(self, rank: int, step: int = 0) -> tuple[int, ...]:
        """Returns the positions that ``rank`` receives from at ``step``, in order."""
        return self._list_peers(self.weights(step), rank)

    def targets(self, rank: int, step: int = 0) -> tuple[int, ...]:
        """Returns the positions that ``rank`` sends to; equal to `neighbors` unless the graph is directed."""
        return self._list_peers(self.weights(step).T, rank)

    def distinct_neighbors(self, rank: int) -> tuple[int, ...]:
        """Returns the positions that ``rank`` receives from at any step of a period."""
        return tuple(sorted({j for step in range(self.period) for j in self.neighbors(rank, step)}))

    def spectral_gap(self) -> float:
        """Returns one minus the second largest eigenvalue in magnitude of W, the product of one period.

        It is exactly 0 if the nodes never reach consensus, and 1 if one period averages exactly. For a
        symmetric matrix, differences between nodes shrink by at least this fraction per step.
        """
        product = np.eye(self.num_nodes)
        for matrix in self.matrices:
            product = matrix @ product
        gap = 1.0 - float(np.abs(np.linalg.eigvals(product - 1.0 / self.num_nodes)).max())
        return 0.0 if gap < 1e-12 else min(1.0, gap)

    def restricted(self, nodes: Sequence[int]) -> Topology:
        """Returns the connected graph over ``nodes``: this one without lost nodes, and with added ones.

        If that is disconnected, an edge joins two components at their nodes of the lowest degree; in a
        sequence that edge gets an extra step.
        """
        if tuple(nodes) == tuple(range(self.num_nodes)):
            return self
        rows = np.minimum(nodes, self.num_nodes)  # added nodes get the empty row of the padding
        steps = []
        for matrix in self.matrices:
            padded_graph = np.pad(matrix > 0.0, (0, 1))
            graph = padded_graph[np.ix_(rows, rows)]
            np.fill_diagonal(graph, False)
            steps.append(graph)
        while (bridge := _find_bridge(steps)) is not None:
            if self.period > 1:
                steps.append(np.zeros_like(steps[0]))
            steps[-1] |= _make_adjacency(len(nodes), [bridge])
        return _make_topology(self.name, *steps)

    def _list_peers(self, matrix: Matrix, rank: int) -> tuple[int, ...]:
        if not 0 <= rank < self.num_nodes:
            raise ValueError(f"{self.name}: expected a position in [0, {self.num_nodes}), got {rank}")
        return tuple(j for j in matrix[rank].nonzero()[0].tolist() if j != rank)

    def __str__(self) -> str:
        return f"{self.name} of {self.num_nodes}"


def ring(num_nodes: int) -> Topology:
    """Makes a ring.

    Args:
        num_nodes: Number of nodes.

    Returns:
        A graph in which each node has two neighbours.

    Raises:
        ValueError: ``num_nodes`` is below 1.

    Example:
        >>> graph = dance.topology.ring(8)
    """
    return _make_topology(
        "ring", _make_adjacency(num_nodes, ((i, i + 1) for i in _list_nodes("ring", num_nodes)))
    )


def torus(num_nodes: int, *, num_rows: int | None = None) -> Topology:
    """Makes a torus.

    Args:
        num_nodes: Number of nodes.
        num_rows: Number of rows; None gives the squarest shape.

    Returns:
        A graph in which each node has up to four neighbours.

    Raises:
        ValueError: ``num_rows`` does not divide ``num_nodes``.

    Example:
        >>> graph = dance.topology.torus(8, num_rows=2)
    """
    nodes = _list_nodes("torus", num_nodes)
    if num_rows is None:
        num_rows = next(rows for rows in range(isqrt(num_nodes), 0, -1) if num_nodes % rows == 0)
    if num_rows < 1 or num_nodes % num_rows:
        raise ValueError(f"torus: expected num_rows to divide {num_nodes} nodes, got {num_rows}")
    width = num_nodes // num_rows
    edges = []
    for node in nodes:
        row, column = divmod(node, width)
        edges.append((node, row * width + (column + 1) % width))
        edges.append((node, node + width))
    return _make_topology("torus", _make_adjacency(num_nodes, edges))


def complete(num_nodes: int) -> Topology:
    """Makes the complete graph.

    Args:
        num_nodes: Number of nodes.

    Returns:
        A graph whose weights are all 1/n: one uncompressed step averages exactly.

    Raises:
        ValueError: ``num_nodes`` is below 1.

    Example:
        >>> graph = dance.topology.complete(8)
    """
    _list_nodes("complete", num_nodes)
    return Topology(name="complete", matrices=(np.full((num_nodes, num_nodes), 1.0 / num_nodes),))


def star(num_nodes: int) -> Topology:
    """Makes a star.

    Args:
        num_nodes: Number of nodes.

    Returns:
        A graph that joins position 0 to all others.

    Raises:
        ValueError: ``num_nodes`` is below 1.

    Example:
        >>> graph = dance.topology.star(8)
    """
    return _make_topology(
        "star", _make_adjacency(num_nodes, ((0, i) for i in _list_nodes("star", num_nodes)))
    )


def exponential(num_nodes: int) -> Topology:
    """Makes the static exponential graph.

    Args:
        num_nodes: Number of nodes.

    Returns:
        An undirected graph that joins i to i + 1, i + 2, i + 4, ... modulo n.

    Raises:
        ValueError: ``num_nodes`` is below 1.

    Example:
        >>> graph = dance.topology.exponential(8)
    """
    edges = ((i, i + hop) for i in _list_nodes("exponential", num_nodes) for hop in _list_hops(num_nodes))
    return _make_topology("exponential", _make_adjacency(num_nodes, edges))


def one_peer_exponential(num_nodes: int, *, directed: bool = False) -> Topology:
    """Makes a sequence in which each node has one peer per step, 1, 2, 4, ... positions away.

    Args:
        num_nodes: Number of nodes.
        directed: False, as gossip requires, pairs i with i XOR 2^k in step k. With True, i receives half from
            i - 2^k and sends half to i + 2^k (Ying et al. 2021).

    Returns:
        The sequence. If ``num_nodes`` is a power of two, one period of uncompressed steps averages exactly.

    Raises:
        ValueError: The graph is undirected and ``num_nodes`` is not a power of two.

    Example:
        >>> graph = dance.topology.one_peer_exponential(8)
    """
    name = "one_peer_exponential"
    nodes = _list_nodes(name, num_nodes)
    hops = _list_hops(num_nodes) or (0,)  # a single node is its own peer
    if directed:
        shifts = [np.roll(np.eye(num_nodes), hop, axis=0) for hop in hops]
        return Topology(name=name, matrices=tuple(0.5 * np.eye(num_nodes) + 0.5 * shift for shift in shifts))
    if num_nodes & (num_nodes - 1):
        raise ValueError(
            f"{name}: matching needs a power of two, got {num_nodes} nodes; "
            "use directed=True, random_matching or exponential"
        )
    return _make_topology(name, *(_make_adjacency(num_nodes, ((i, i ^ hop) for i in nodes)) for hop in hops))


def random_matching(num_nodes: int, *, period: int | None = None, seed: int = 0) -> Topology:
    """Samples random pairings.

    Args:
        num_nodes: Number of nodes; if it is odd, one is idle in each step.
        period: Number of pairings; None: 2 ceil(log2 num_nodes).
        seed: Seed of the pairings.

    Returns:
        A periodic sequence that connects all nodes.

    Raises:
        ValueError: ``period`` is too short to connect the nodes.

    Example:
        >>> graph = dance.topology.random_matching(8, seed=1)
    """
    name = "random_matching"
    _list_nodes(name, num_nodes)
    if period is None:
        period = max(1, 2 * (num_nodes - 1).bit_length())
    if period < 1:
        raise ValueError(f"{name}: expected a period of at least 1, got {period}")
    random = np.random.default_rng(seed)
    for _ in range(_DRAWS):
        orders = [random.permutation(num_nodes) for _ in range(period)]
        steps = [_make_adjacency(num_nodes, zip(order[::2], order[1::2], strict=False)) for order in orders]
        if _find_component(np.logical_or.reduce(steps), 0).all():
            return _make_topology(name, *steps)
    raise ValueError(f"{name}: {period} pairings do not join {num_nodes} nodes; use a longer period")


def erdos_renyi(num_nodes: int, probability: float, *, seed: int = 0) -> Topology:
    """Samples a random graph.

    Args:
        num_nodes: Number of nodes.
        probability: Probability of each edge.
        seed: Seed of the graph.

    Returns:
        A connected graph.

    Raises:
        ValueError: ``probability`` is outside [0, 1], or too low to give a connected graph.

    Example:
        >>> graph = dance.topology.erdos_renyi(8, 0.3)
    """
    name = "erdos_renyi"
    _list_nodes(name, num_nodes)
    if not 0.0 <= probability <= 1.0:
        raise ValueError(f"{name}: expected a probability in [0, 1], got {probability}")
    random = np.random.default_rng(seed)
    pairs = np.transpose(np.triu_indices(num_nodes, k=1))
    for _ in range(_DRAWS):
        graph = _make_adjacency(num_nodes, pairs[random.random(len(pairs)) < probability].tolist())
        if _find_component(graph, 0).all():
            return _make_topology(name, graph)
    raise ValueError(
        f"{name}: no connected graph of {num_nodes} nodes in {_DRAWS} draws; raise probability={probability}"
    )


def from_matrix(matrices: npt.ArrayLike | Sequence[npt.ArrayLike], *, name: str = "from_matrix") -> Topology:
    """Makes a topology from mixing weights.

    Args:
        matrices: A doubly stochastic (n, n) matrix, or a periodic (period, n, n) sequence of them.
        name: Name of the topology.

    Returns:
        The topology, with a copy of the weights.

    Raises:
        ValueError: The shape is wrong, or a matrix is not doubly stochastic.

    Example:
        >>> pair = dance.topology.from_matrix([[0.5, 0.5], [0.5, 0.5]])
    """
    array = np.array(matrices, dtype=np.float64)
    if array.ndim == 2:
        array = array[None]
    if array.ndim != 3 or array.shape[1] != array.shape[2] or array.size == 0:
        raise ValueError(f"{name}: expected shape (n, n) or (period, n, n), got {array.shape}")
    return Topology(name=name, matrices=tuple(array))


_BY_NAME: dict[str, Callable[[int], Topology]] = {
    factory.__name__: factory for factory in (ring, torus, complete, star, exponential, one_peer_exponential)
}


def named(name: str, num_nodes: int, *, seed: int = 0) -> Topology:
    """Makes a topology by name.

    Args:
        name: For example ``ring`` or ``erdos_renyi:0.3``.
        num_nodes: Number of nodes.
        seed: Seed of random graphs.

    Returns:
        The topology that the function of that name returns.

    Raises:
        ValueError: The name is unknown.

    Example:
        >>> graph = dance.topology.named("erdos_renyi:0.3", 8)
    """
    kind, _, option = name.partition(":")
    kind = kind.replace("-", "_")
    if kind in _BY_NAME and not option:
        return _BY_NAME[kind](num_nodes)
    if kind == "random_matching" and not option:
        return random_matching(num_nodes, seed=seed)
    if kind == "erdos_renyi":
        try:
            probability = float(option) if option else 0.5
        except ValueError:
            raise ValueError(f"topology {name!r}: expected erdos_renyi:PROBABILITY, got {option!r}") from None
        return erdos_renyi(num_nodes, probability, seed=seed)
    choices = ", ".join((*_BY_NAME, "random_matching", "erdos_renyi:PROBABILITY"))
    raise ValueError(f"unknown topology {name!r}; choose from {choices}")


def _list_hops(num_nodes: int) -> tuple[int, ...]:
    return tuple(1 << k for k in range((num_nodes - 1).bit_length()))


def _list_nodes(name: str, num_nodes: int) -> range:
    if num_nodes < 1:
        raise ValueError(f"{name}: expected at least 1 node, got {num_nodes}")
    return range(num_nodes)


def _make_adjacency(num_nodes: int, edges: Iterable[tuple[int, int]]) -> Adjacency:
    """Returns the undirected graph without loops; the second end of an edge counts modulo ``num_nodes``."""
    graph = np.zeros((num_nodes, num_nodes), dtype=bool)
    for i, j in edges:
        graph[i, j % num_nodes] = True
        graph[j % num_nodes, i] = True
    np.fill_diagonal(graph, False)
    return graph


def _make_topology(name: str, *graphs: Adjacency) -> Topology:
    matrices = []
    for graph in graphs:
        degree = graph.sum(axis=1)
        weights = np.where(graph, 1.0 / (1.0 + np.maximum.outer(degree, degree)), 0.0)
        # The diagonal is the rest, so that rows sum to one as exactly as float64 allows.
        np.fill_diagonal(weights, 1.0 - weights.sum(axis=1))
        matrices.append(weights)
    return Topology(name=name, matrices=tuple(matrices))


def _find_bridge(steps: Sequence[Adjacency]) -> tuple[int, int] | None:
    """Returns the nodes of the lowest degree in two components; None if ``steps`` connect all nodes."""
    union = np.logical_or.reduce(steps)
    first_component = _find_component(union, 0)
    if first_component.all():
        return None
    second_component = _find_component(union, int(first_component.argmin()))
    degrees = union.sum(axis=1)
    first_node = np.where(first_component, degrees, np.inf).argmin()
    second_node = np.where(second_component, degrees, np.inf).argmin()
    return int(first_node), int(second_node)


def _find_component(graph: Adjacency, start: int) -> Adjacency:
    """Returns a mask of the positions that ``start`` reaches."""
    reached: Adjacency = np.arange(len(graph)) == start
    border = reached
    while border.any():
        border = graph[border].any(axis=0) & ~reached
        reached = reached | border
    return reached


def _check_and_copy(name: str, matrix: Matrix, num_nodes: int) -> Matrix:
    if matrix.shape != (num_nodes, num_nodes) or num_nodes == 0:
        raise ValueError(f"{name}: expected matrices ({num_nodes}, {num_nodes}), got {matrix.shape}")
    if not bool(np.all(np.isfinite(matrix))) or bool(np.any(matrix < 0.0)):
        raise ValueError(f"{name}: expected finite weights of at least 0, got {matrix.min()}")
    for axis, line in ((1, "row"), (0, "column")):
        sums = matrix.sum(axis=axis)
        worst = int(np.argmax(np.abs(sums - 1.0)))
        if abs(float(sums[worst]) - 1.0) > _SUM_TOLERANCE:
            raise ValueError(
                f"{name}: expected every {line} to sum to 1, {line} {worst} sums to {sums[worst]:.9g}; "
                "a matrix that is not doubly stochastic does not preserve the mean"
            )
    matrix = matrix.copy()
    matrix.setflags(write=False)
    return matrix
