"""Partitions a dataset over nodes: IID, by classes, or by Dirichlet shares."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fractions import Fraction
from operator import index
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import torch

Indices = NDArray[np.int64]


def partition(
    labels_or_n: Sequence[int] | NDArray[Any] | torch.Tensor | int, spec: str, num_nodes: int, seed: int
) -> list[Indices]:
    """Splits a dataset over nodes, reproducibly.

    Args:
        labels_or_n: The labels, or the number of images.
        spec: "iid", "classes:K" or "dirichlet:ALPHA". "classes:K" cuts the images, sorted by shuffled class,
            into equal pieces if that gives each node K classes; a piece may then include a few images of
            another class. Otherwise each node gets equal shares of exactly K classes. "dirichlet:ALPHA" draws
            each class's shares from a symmetric Dirichlet distribution; a small ALPHA is more skewed.
        num_nodes: Number of nodes.
        seed: Seed of the split.

    Returns:
        The sorted indices of each node; every index appears once.

    Raises:
        ValueError: ``spec`` is unknown or needs labels, or there are fewer images than nodes.

    Example:
        >>> parts = dance.data.partition([0, 0, 1, 1], "classes:1", num_nodes=2, seed=0)
    """
    if num_nodes < 1:
        raise ValueError(f"partition: expected at least one node, got {num_nodes}")
    given = np.asarray(labels_or_n)
    labels, n = (given, len(given)) if given.ndim else (None, index(given.item()))
    num_nodes, seed = index(num_nodes), index(seed)  # NumPy's integers overflow
    if n < num_nodes:
        raise ValueError(f"partition: {n} images cannot be divided over {num_nodes} nodes; use fewer nodes")
    kind, _, parameter = spec.partition(":")
    random = np.random.default_rng([seed & (2**64 - 1), 0x70617274])
    if spec == "iid":
        return [np.sort(piece) for piece in np.array_split(random.permutation(n), num_nodes)]
    if kind not in ("classes", "dirichlet") or not parameter:
        raise ValueError(
            f"unknown partition {spec!r}; use iid, classes:K (say classes:2) or dirichlet:ALPHA "
            "(say dirichlet:0.2)"
        )
    if labels is None:
        raise ValueError(f"partition {spec!r} needs labels, and these images have none; use iid")
    values = np.unique(labels)
    members = [random.permutation(np.flatnonzero(labels == value)) for value in values]
    if kind == "classes":
        return _by_classes(spec, members, _number(spec, parameter, int), num_nodes, random)
    return _by_dirichlet(spec, members, _number(spec, parameter, float), num_nodes, random)


def _number(spec: str, parameter: str, kind: Callable[[str], Any]) -> Any:
    try:
        value = kind(parameter)
    except ValueError:
        raise ValueError(
            f"partition {spec!r}: {parameter!r} is not a number; say classes:2 or dirichlet:0.2"
        ) from None
    if not 0 < value < float("inf"):
        raise ValueError(f"partition {spec!r}: expected a number above 0, got {parameter}")
    return value


def _by_classes(
    spec: str, members: list[Indices], classes: int, num_nodes: int, random: np.random.Generator
) -> list[Indices]:
    num_classes = len(members)
    if classes > num_classes:
        raise ValueError(
            f"partition {spec!r}: the data has {num_classes} classes; use classes:{num_classes} at most"
        )
    if classes * num_nodes < num_classes:
        least = -(-num_classes // num_nodes)
        raise ValueError(
            f"partition {spec!r}: {num_nodes} nodes with {classes} classes each cannot hold all "
            f"{num_classes} classes; use classes:{least} or {-(-num_classes // classes)} nodes"
        )
    members = [members[c] for c in random.permutation(num_classes)]
    shares = _contiguous(classes, num_classes, num_nodes)
    if any(len({c for c, _, _ in piece}) != classes for piece in shares):
        shares = _cyclic(classes, num_classes, num_nodes)
    elif classes > 1 and classes * num_nodes < 2 * num_classes:  # one lap: a plain cut into equal pieces
        return [np.sort(piece) for piece in np.array_split(np.concatenate(members), num_nodes)]
    nodes = []
    for node, piece in enumerate(shares):
        parts = [
            members[c][int(low * len(members[c])) : int(high * len(members[c]))] for c, low, high in piece
        ]
        nodes.append(np.sort(np.concatenate(parts)))
        if not len(nodes[-1]):
            raise ValueError(
                f"partition {spec!r}: node {node} of {num_nodes} would get no images; use fewer nodes"
            )
    return nodes


_Share = tuple[int, Fraction, Fraction]  # (position in the class order, from, to), fractions of that class


def _contiguous(classes: int, num_classes: int, num_nodes: int) -> list[list[_Share]]:
    """Concatenates `laps` passes over the classes, each with an equal share of each, and cuts them evenly."""
    laps = classes * num_nodes // num_classes
    length = Fraction(num_classes * laps, num_nodes)
    pieces: list[list[_Share]] = []
    for node in range(num_nodes):
        at, end = node * length, (node + 1) * length
        piece: list[_Share] = []
        while at < end:
            lap, position = divmod(int(at), num_classes)
            start = int(at)
            stop = min(end, Fraction(start + 1))
            piece.append((position, (lap + at - start) / laps, (lap + stop - start) / laps))
            at = stop
        pieces.append(piece)
    return pieces


def _cyclic(classes: int, num_classes: int, num_nodes: int) -> list[list[_Share]]:
    """Gives each node the next K classes, and divides a class equally over its nodes."""
    shares: list[_Share] = []
    for slot in range(classes * num_nodes):
        lap, position = divmod(slot, num_classes)
        takers = len(range(position, classes * num_nodes, num_classes))
        shares.append((position, Fraction(lap, takers), Fraction(lap + 1, takers)))
    return [shares[k : k + classes] for k in range(0, len(shares), classes)]


def _by_dirichlet(
    spec: str, members: list[Indices], alpha: float, num_nodes: int, random: np.random.Generator
) -> list[Indices]:
    # A small alpha may leave a node without images; the shares are then sampled again.
    for _ in range(100):
        pieces: list[list[Indices]] = [[] for _ in range(num_nodes)]
        for part in members:
            shares = random.dirichlet(np.full(num_nodes, alpha))
            cuts = np.floor(np.cumsum(shares)[:-1] * len(part)).astype(np.int64)
            for node, indices in enumerate(np.split(part, np.clip(cuts, 0, len(part)))):
                pieces[node].append(indices)
        nodes = [np.sort(np.concatenate(piece)) for piece in pieces]
        if all(len(node) for node in nodes):
            return nodes
    raise ValueError(
        f"partition {spec!r}: 100 tries all left one of {num_nodes} nodes without images; use a larger ALPHA"
    )
