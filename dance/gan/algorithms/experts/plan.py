"""The hub's plan: a linear program that gives each expert a few similar clusters of images."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.gan.algorithms.experts.summary import Summary
from dance.gan.models.gaussians import k_means

Floats = NDArray[np.float64]

_STARTS, _STEPS = 8, 20
_CLEAR = 16  # up to this many clusters match well between nodes with IID data


class Plan(NamedTuple):
    """Each node's sampling weights, and the share of all images that its generator represents."""

    weights: list[Tensor]
    """For each node (clusters,), float32: the sampling weight of each of its clusters; 1: unchanged."""
    shares: list[float]


class _Problem(NamedTuple):
    """The linear program's input: m parts, each merging the clusters that one node has in one group."""

    centres: Floats  # (m, d)
    mass: Floats  # (m,): the share of all images
    owner: NDArray[np.int64]  # (m,)
    group: NDArray[np.int64]  # (m,)
    cap: Floats  # (m,): the largest share that a part may be given
    far: Floats  # (m,): its squared distance to its group's centre
    part: NDArray[np.int64]  # the part of each cluster, node by node


def planned(summaries: Sequence[Summary], sizes: Sequence[int], *, least: int, seed: int) -> Plan:
    """Returns the plan for the nodes with these summaries.

    sizes: the numbers of images of the nodes. least: the minimum number of images to train an expert on, if
    its node has that many. A node whose summary is empty learns its images as they are.

    K-means over the clusters of all nodes finds groups. With c a node's part of a group g, x_c its mean and
    h_c its share of all images, each expert i has a target t_i, and the plan is the shares a_c that minimise
        sum_c a_c (|x_c - t_i|^2 + |x_c - x_g|^2) + P sum_i |s_i - 1/N|,   s_i = sum of a_c at node i
        with the sum of a_c over each group unchanged, and 0 <= a_c <= r_i h_c,
    alternating with t_i = the weighted mean of the parts of expert i. r_i is the largest oversampling factor
    of node i, from 1 to 2 N; P is the largest distance.
    """
    total = sum(sizes)
    known = [summary.counts > 0 for summary in summaries]
    natural = Plan([torch.ones(len(own)) for own in known], [size / total for size in sizes])
    taking_part = [node for node, own in enumerate(known) if bool(own.any())]
    if len(taking_part) < 2:
        return natural
    problem = _problem([summaries[node] for node in taking_part], least, seed)
    shares = _best(problem, len(taking_part), seed)
    part = sum(sizes[node] for node in taking_part) / total
    ratio = shares / problem.mass
    ratio[np.abs(ratio - 1) < 1e-6] = 1.0  # unchanged weights, up to rounding
    weights = torch.from_numpy(ratio[problem.part]).float()
    counts = [int(known[node].sum()) for node in taking_part]
    for place, (node, own) in enumerate(zip(taking_part, torch.split(weights, counts), strict=True)):
        natural.weights[node][known[node]] = own
        natural.shares[node] = part * float(shares[problem.owner == place].sum())
    return natural


def _problem(summaries: Sequence[Summary], least: int, seed: int) -> _Problem:
    kept = [summary.counts > 0 for summary in summaries]
    centres = torch.cat([summary.centres[own] for summary, own in zip(summaries, kept, strict=True)])
    counts = torch.cat([summary.counts[own] for summary, own in zip(summaries, kept, strict=True)])
    owner = np.repeat(np.arange(len(kept)), [int(own.sum()) for own in kept])
    # As many groups as a node has clusters, so that with IID data it has one in each group. Many clusters
    # match less well between nodes: with three quarters as many groups most nodes still have one in each.
    clusters = len(centres) / len(kept)
    groups = _groups(centres, counts, round(max(min(clusters, _CLEAR), 0.75 * clusters)), seed)
    group = torch.cdist(centres, groups).argmin(1).numpy()
    pairs, part = np.unique(np.stack([owner, group], 1), axis=0, return_inverse=True)
    part = part.reshape(-1)
    mass = np.bincount(part, counts.double().numpy()).astype(np.float64)
    means = np.zeros((len(pairs), centres.shape[1]))
    np.add.at(means, part, (centres * counts.unsqueeze(1)).double().numpy())
    means /= mass[:, None]
    images = np.bincount(pairs[:, 0], mass)
    often = np.clip(np.minimum(images, images.mean()) / least, 1, 2 * len(kept))
    mass = mass / images.sum()
    far = np.square(means - groups.double().numpy()[pairs[:, 1]]).sum(1)
    return _Problem(means, mass, pairs[:, 0], pairs[:, 1], often[pairs[:, 0]] * mass, far, part)


def _groups(centres: Tensor, counts: Tensor, k: int, seed: int) -> Tensor:
    """Returns the best of several k-means."""
    found = []
    for number in range(5):
        groups = k_means(centres, k, torch.Generator().manual_seed(seed + number), counts, steps=30)
        cost = float((torch.cdist(centres, groups).min(1).values.square() * counts).sum())
        found.append((cost, number, groups))
    return min(found)[2]


def _best(problem: _Problem, num_nodes: int, seed: int) -> Floats:
    """Returns the cheapest shares over several starting targets: the nodes' means, then distant clusters."""
    random = np.random.default_rng(seed)
    best: tuple[float, Floats] | None = None
    for start in range(_STARTS):
        targets = _means(problem, problem.mass, num_nodes)
        if start:
            targets = _spread_targets(problem, targets, random)
        last = np.inf
        for _ in range(_STEPS):
            shares, cost = _transport(problem, targets)
            targets = _means(problem, shares, num_nodes, targets)
            if last - cost <= 1e-6 * abs(last):
                break
            last = cost
        if best is None or cost < best[0] * (1 - 1e-9):
            best = cost, shares
    assert best is not None
    return best[1]


def _means(problem: _Problem, shares: Floats, num_nodes: int, before: Floats | None = None) -> Floats:
    """Returns each expert's weighted mean, (N, d); an expert without a share keeps its row of `before`."""
    sums = np.zeros((num_nodes, problem.centres.shape[1]))
    np.add.at(sums, problem.owner, problem.centres * shares[:, None])
    total = np.bincount(problem.owner, shares, num_nodes)[:, None]
    means: Floats = np.where(
        total > 1e-12, sums / np.maximum(total, 1e-12), 0.0 if before is None else before
    )
    return means


def _spread_targets(problem: _Problem, targets: Floats, random: np.random.Generator) -> Floats:
    """Returns clusters that are far from each other, each given to a node that has many images like it."""
    from scipy.optimize import linear_sum_assignment

    num_nodes, num_clusters = len(targets), len(problem.mass)
    chosen = [int(random.choice(num_clusters, p=problem.mass / problem.mass.sum()))]
    while len(chosen) < num_nodes:
        seeds = problem.centres[chosen]
        distance = np.square(problem.centres[:, None] - seeds).sum(2).min(1) * problem.mass
        odds = distance if distance.sum() > 0 else problem.mass
        chosen.append(int(random.choice(num_clusters, p=odds / odds.sum())))
    held = np.zeros((num_nodes, problem.group.max() + 1))
    np.add.at(held, (problem.owner, problem.group), problem.mass)
    held /= held.sum(1, keepdims=True)
    nodes, places = linear_sum_assignment(-held[:, problem.group[chosen]])
    spread: Floats = targets.copy()
    spread[nodes] = problem.centres[np.array(chosen)[places]]
    return spread


def _transport(problem: _Problem, targets: Floats) -> tuple[Floats, float]:
    """Returns the best shares (m,) for fixed targets, and their cost."""
    from scipy.optimize import linprog
    from scipy.sparse import coo_matrix

    num_nodes, num_clusters = len(targets), len(problem.mass)
    cost = np.square(problem.centres - targets[problem.owner]).sum(1) + problem.far
    clusters, nodes = np.arange(num_clusters), np.arange(num_nodes)
    # A row for each group, then one for each node, with slack variables for its share's excess and deficit.
    num_groups = int(problem.group.max()) + 1
    rows = [problem.group, num_groups + problem.owner, num_groups + nodes, num_groups + nodes]
    columns = [clusters, clusters, num_clusters + nodes, num_clusters + num_nodes + nodes]
    ones = np.ones(2 * num_clusters)
    entries = np.concatenate([ones, -np.ones(num_nodes), np.ones(num_nodes)])
    matrix: Any = coo_matrix((entries, (np.concatenate(rows), np.concatenate(columns))))
    wanted = np.concatenate(
        [np.bincount(problem.group, problem.mass, num_groups), np.full(num_nodes, 1 / num_nodes)]
    )
    penalty = np.full(2 * num_nodes, cost.max())
    upper = np.concatenate([problem.cap, np.full(2 * num_nodes, np.inf)])
    found = linprog(
        np.concatenate([cost, penalty]),
        A_eq=matrix.tocsr(),
        b_eq=wanted,
        bounds=np.column_stack([np.zeros(len(upper)), upper]),
        method="highs",
    )
    if found.status != 0:  # the unchanged shares are always feasible, up to rounding
        return problem.mass, float("inf")
    shares: Floats = np.clip(found.x[:num_clusters], 0.0, problem.cap)
    return shares, float(found.fun)
