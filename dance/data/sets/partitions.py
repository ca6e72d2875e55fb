"""Partitions a dataset over nodes: IID, by classes, or by Dirichlet shares."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from operator import index
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import torch

Indices = NDArray[np.int64]

_UINT64_MASK = 2**64 - 1
_SEED_TAG = 0x70617274  # "part" in ASCII; it separates this random stream from others with the same seed
_MAX_DIRICHLET_TRIES = 100


class _Share(NamedTuple):
    """The images of one class that a node gets; `start` and `stop` are fractions of that class."""

    class_index: int
    start: Fraction
    stop: Fraction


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
        >>> parts = partition([0, 0, 1, 1], "classes:1", num_nodes=2, seed=0)
    """
    if num_nodes < 1:
        raise ValueError(f"partition: expected at least one node, got {num_nodes}")
    labels = np.asarray(labels_or_n)
    has_labels = labels.ndim > 0
    num_images = len(labels) if has_labels else index(labels.item())
    # NumPy's integers would overflow, so they are converted to Python's.
    num_nodes = index(num_nodes)
    seed = index(seed)
    if num_images < num_nodes:
        raise ValueError(
            f"partition: {num_images} images cannot be divided over {num_nodes} nodes; use fewer nodes"
        )
    kind, _, parameter = spec.partition(":")
    rng = np.random.default_rng([seed & _UINT64_MASK, _SEED_TAG])
    if spec == "iid":
        return _split_evenly(rng.permutation(num_images), num_nodes)
    if kind not in ("classes", "dirichlet") or not parameter:
        raise ValueError(
            f"unknown partition {spec!r}; use iid, classes:K (say classes:2) or dirichlet:ALPHA "
            "(say dirichlet:0.2)"
        )
    if not has_labels:
        raise ValueError(f"partition {spec!r} needs labels, and these images have none; use iid")
    indices_by_class = [rng.permutation(np.flatnonzero(labels == label)) for label in np.unique(labels)]
    if kind == "classes":
        classes_per_node = _parse_positive_number(spec, parameter, int)
        return _split_by_classes(spec, indices_by_class, classes_per_node, num_nodes, rng)
    alpha = _parse_positive_number(spec, parameter, float)
    return _split_by_dirichlet(spec, indices_by_class, alpha, num_nodes, rng)


def _split_evenly(indices: Indices, num_nodes: int) -> list[Indices]:
    return [np.sort(piece) for piece in np.array_split(indices, num_nodes)]


def _parse_positive_number[Number: (int, float)](
    spec: str, parameter: str, convert: Callable[[str], Number]
) -> Number:
    try:
        value = convert(parameter)
    except ValueError:
        raise ValueError(
            f"partition {spec!r}: {parameter!r} is not a number; say classes:2 or dirichlet:0.2"
        ) from None
    if not 0 < value < float("inf"):
        raise ValueError(f"partition {spec!r}: expected a number above 0, got {parameter}")
    return value


def _split_by_classes(
    spec: str,
    indices_by_class: list[Indices],
    classes_per_node: int,
    num_nodes: int,
    rng: np.random.Generator,
) -> list[Indices]:
    """Returns the indices of each node under "classes:K", as `partition` describes it."""
    num_classes = len(indices_by_class)
    if classes_per_node > num_classes:
        raise ValueError(
            f"partition {spec!r}: the data has {num_classes} classes; use classes:{num_classes} at most"
        )
    if classes_per_node * num_nodes < num_classes:
        min_classes = math.ceil(num_classes / num_nodes)
        min_nodes = math.ceil(num_classes / classes_per_node)
        raise ValueError(
            f"partition {spec!r}: {num_nodes} nodes with {classes_per_node} classes each cannot hold all "
            f"{num_classes} classes; use classes:{min_classes} or {min_nodes} nodes"
        )
    indices_by_class = [indices_by_class[label] for label in rng.permutation(num_classes)]
    num_laps = classes_per_node * num_nodes // num_classes
    shares_by_node = _make_contiguous_shares(num_laps, num_classes, num_nodes)
    if any(_count_classes(shares) != classes_per_node for shares in shares_by_node):
        shares_by_node = _make_cyclic_shares(classes_per_node, num_classes, num_nodes)
    elif classes_per_node > 1 and num_laps == 1:
        return _split_evenly(np.concatenate(indices_by_class), num_nodes)

    indices_by_node = [_gather_shares(shares, indices_by_class) for shares in shares_by_node]
    for node, indices in enumerate(indices_by_node):
        if not len(indices):
            raise ValueError(
                f"partition {spec!r}: node {node} of {num_nodes} would get no images; use fewer nodes"
            )
    return indices_by_node


def _count_classes(shares: list[_Share]) -> int:
    return len({share.class_index for share in shares})


def _gather_shares(shares: list[_Share], indices_by_class: list[Indices]) -> Indices:
    """Returns the sorted indices of the images in a node's shares."""
    pieces = []
    for share in shares:
        indices = indices_by_class[share.class_index]
        pieces.append(indices[int(share.start * len(indices)) : int(share.stop * len(indices))])
    return np.sort(np.concatenate(pieces))


def _make_contiguous_shares(num_laps: int, num_classes: int, num_nodes: int) -> list[list[_Share]]:
    """Lines up all classes `num_laps` times, and cuts the line into one equally long piece per node.

    The line consists of slots of length 1, and a slot stands for 1 / `num_laps` of its class.
    """
    length_per_node = Fraction(num_classes * num_laps, num_nodes)
    shares_by_node = []
    for node in range(num_nodes):
        position = node * length_per_node
        end = position + length_per_node
        shares = []
        while position < end:
            slot = int(position)
            lap, class_index = divmod(slot, num_classes)
            next_position = min(end, Fraction(slot + 1))
            start = (lap + position - slot) / num_laps
            stop = (lap + next_position - slot) / num_laps
            shares.append(_Share(class_index, start, stop))
            position = next_position
        shares_by_node.append(shares)
    return shares_by_node


def _make_cyclic_shares(classes_per_node: int, num_classes: int, num_nodes: int) -> list[list[_Share]]:
    """Gives each node the next classes in a cycle, and divides a class equally among its nodes."""
    num_slots = classes_per_node * num_nodes
    shares_by_node: list[list[_Share]] = [[] for _ in range(num_nodes)]
    for slot in range(num_slots):
        lap, class_index = divmod(slot, num_classes)
        num_owners = len(range(class_index, num_slots, num_classes))
        share = _Share(class_index, Fraction(lap, num_owners), Fraction(lap + 1, num_owners))
        shares_by_node[slot // classes_per_node].append(share)
    return shares_by_node


def _split_by_dirichlet(
    spec: str, indices_by_class: list[Indices], alpha: float, num_nodes: int, rng: np.random.Generator
) -> list[Indices]:
    """Divides each class over the nodes in proportions drawn from a symmetric Dirichlet distribution."""
    # A small alpha may leave a node without images; the proportions are then drawn again.
    for _ in range(_MAX_DIRICHLET_TRIES):
        pieces_by_node: list[list[Indices]] = [[] for _ in range(num_nodes)]
        for indices in indices_by_class:
            proportions = rng.dirichlet(np.full(num_nodes, alpha))
            cuts = np.floor(np.cumsum(proportions)[:-1] * len(indices)).astype(np.int64)
            for node, piece in enumerate(np.split(indices, np.clip(cuts, 0, len(indices)))):
                pieces_by_node[node].append(piece)
        indices_by_node = [np.sort(np.concatenate(pieces)) for pieces in pieces_by_node]
        if all(len(indices) for indices in indices_by_node):
            return indices_by_node
    raise ValueError(
        f"partition {spec!r}: {_MAX_DIRICHLET_TRIES} tries all left one of {num_nodes} nodes without images; "
        "use a larger ALPHA"
    )
