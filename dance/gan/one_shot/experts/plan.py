"""The hub's plan: a linear program that gives each expert a few similar clusters of images.

Similar clusters of all nodes form a ``group``, and what one node holds of one group is its ``part``. The plan
moves shares between the parts of a group, so the experts together still cover the data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.gan.builtin.models.gaussians import k_means
from dance.gan.one_shot.experts.summary import Summary

Floats = NDArray[np.float64]

_NUM_STARTS = 8
_K_MEANS_RUNS = 5
_FEW_CLUSTERS = 16  # up to this many clusters match well between nodes with IID data


class Plan(NamedTuple):
    """Each node's sampling weights, and the share of all images that its generator represents."""

    weights: list[Tensor]
    """For each node (clusters,), float32: the sampling weight of each of its clusters; 1: unchanged."""
    shares: list[float]


class _Problem(NamedTuple):
    """The linear program's input: m parts, each merging the clusters that one node has in one group."""

    centres: Floats  # (m, d)
    mass: Floats  # (m,): the share of all images
    owner: NDArray[np.int64]  # (m,): the index of its node
    group: NDArray[np.int64]  # (m,): the index of its group
    cap: Floats  # (m,): the largest share that a part may be given
    group_distance: Floats  # (m,): its squared distance to its group's centre
    part: NDArray[np.int64]  # the part of each cluster, node by node


def make_plan(summaries: Sequence[Summary], sizes: Sequence[int], *, min_images: int, seed: int) -> Plan:
    """Returns the plan for the nodes with these summaries.

    sizes: the numbers of images of the nodes. min_images: how many to train an expert on at least, if
    its node has that many. A node whose summary is empty learns its images as they are.

    K-means over the clusters of all nodes finds groups. With c a node's part of a group g, x_c its mean and
    h_c its share of all images, each expert i has a target t_i, and the plan is the shares a_c that minimise
        sum_c a_c (|x_c - t_i|^2 + |x_c - x_g|^2) + P sum_i |s_i - 1/N|,   s_i = sum of a_c at node i
        with the sum of a_c over each group unchanged, and 0 <= a_c <= r_i h_c,
    for the best of a few choices of the targets. r_i is the largest oversampling factor of node i, from 1 to
    2 N; P is the largest distance.
    """
    num_images = sum(sizes)
    masks = [summary.counts > 0 for summary in summaries]  # of the clusters that have images
    plan = Plan(
        weights=[torch.ones(len(mask)) for mask in masks], shares=[size / num_images for size in sizes]
    )
    participants = [node for node, mask in enumerate(masks) if mask.any()]
    if len(participants) < 2:
        return plan

    problem = _build_problem([summaries[node] for node in participants], min_images, seed)
    shares = _optimize_shares(problem, len(participants), seed)
    part_weights = shares / problem.mass
    part_weights[np.abs(part_weights - 1) < 1e-6] = 1.0  # unchanged weights, up to rounding
    cluster_weights = torch.from_numpy(part_weights[problem.part]).float()
    node_weights = torch.split(cluster_weights, [int(masks[node].sum()) for node in participants])
    participants_share = sum(sizes[node] for node in participants) / num_images
    for index, node in enumerate(participants):
        plan.weights[node][masks[node]] = node_weights[index]
        plan.shares[node] = participants_share * float(shares[problem.owner == index].sum())
    return plan


def _build_problem(summaries: Sequence[Summary], min_images: int, seed: int) -> _Problem:
    """Groups the clusters of all nodes, and merges those of the same node and group into one part."""
    num_nodes = len(summaries)
    node_centres = [summary.centres[summary.counts > 0] for summary in summaries]
    centres = torch.cat(node_centres)
    counts = torch.cat([summary.counts[summary.counts > 0] for summary in summaries])
    cluster_owners = np.repeat(np.arange(num_nodes), [len(rows) for rows in node_centres])

    # As many groups as a node has clusters, so that with IID data it has one in each group. Many clusters
    # match less well between nodes: with three quarters as many groups most nodes still have one in each.
    clusters_per_node = len(centres) / num_nodes
    num_groups = round(max(min(clusters_per_node, _FEW_CLUSTERS), 0.75 * clusters_per_node))
    group_centres = _find_groups(centres, counts, num_groups, seed)
    cluster_groups = torch.cdist(centres, group_centres).argmin(1).numpy()

    cluster_pairs = np.stack([cluster_owners, cluster_groups], 1)
    part_pairs, cluster_parts = np.unique(cluster_pairs, axis=0, return_inverse=True)
    cluster_parts = cluster_parts.reshape(-1)
    part_owners, part_groups = part_pairs.T
    part_sizes = np.bincount(cluster_parts, counts.double().numpy()).astype(np.float64)
    part_centres = np.zeros((len(part_pairs), centres.shape[1]))
    np.add.at(part_centres, cluster_parts, (centres * counts.unsqueeze(1)).double().numpy())
    part_centres /= part_sizes[:, None]

    node_sizes = np.bincount(part_owners, part_sizes)
    max_oversampling = np.clip(np.minimum(node_sizes, node_sizes.mean()) / min_images, 1, 2 * num_nodes)
    mass = part_sizes / node_sizes.sum()
    return _Problem(
        centres=part_centres,
        mass=mass,
        owner=part_owners,
        group=part_groups,
        cap=max_oversampling[part_owners] * mass,
        group_distance=np.square(part_centres - group_centres.double().numpy()[part_groups]).sum(1),
        part=cluster_parts,
    )


def _find_groups(centres: Tensor, counts: Tensor, k: int, seed: int) -> Tensor:
    """Returns the centres of k groups, from the best of several runs of k-means."""
    candidates = []
    costs = []
    for run in range(_K_MEANS_RUNS):
        group_centres = k_means(centres, k, torch.Generator().manual_seed(seed + run), counts, steps=30)
        distances = torch.cdist(centres, group_centres).min(1).values
        candidates.append(group_centres)
        costs.append(float((distances.square() * counts).sum()))
    return candidates[costs.index(min(costs))]


def _optimize_shares(problem: _Problem, num_nodes: int, seed: int) -> Floats:
    """Returns the cheapest shares over several targets: the nodes' means, then distant clusters."""
    rng = np.random.default_rng(seed)
    node_means = _expert_means(problem, problem.mass, num_nodes)
    best_shares, best_cost = _solve_transport(problem, node_means)
    for _ in range(_NUM_STARTS - 1):
        shares, cost = _solve_transport(problem, _spread_targets(problem, node_means, rng))
        if cost < best_cost * (1 - 1e-9):  # a gain within the rounding error does not count
            best_shares = shares
            best_cost = cost
    return best_shares


def _expert_means(problem: _Problem, shares: Floats, num_nodes: int) -> Floats:
    """Returns each expert's weighted mean, (N, d); zeros for an expert without a share."""
    sums = np.zeros((num_nodes, problem.centres.shape[1]))
    np.add.at(sums, problem.owner, problem.centres * shares[:, None])
    node_shares = np.bincount(problem.owner, shares, num_nodes)[:, None]
    means: Floats = np.where(node_shares > 1e-12, sums / np.maximum(node_shares, 1e-12), 0.0)
    return means


def _spread_targets(problem: _Problem, targets: Floats, rng: np.random.Generator) -> Floats:
    """Returns clusters that are far from each other, each given to a node that has many images like it."""
    from scipy.optimize import linear_sum_assignment

    num_nodes = len(targets)
    num_parts = len(problem.mass)
    # Draw one part per node as k-means++ does: by its mass and its distance to the earlier ones.
    seed_parts = [int(rng.choice(num_parts, p=problem.mass / problem.mass.sum()))]
    while len(seed_parts) < num_nodes:
        seeds = problem.centres[seed_parts]
        distance = np.square(problem.centres[:, None] - seeds).sum(2).min(1) * problem.mass
        odds = distance if distance.sum() > 0 else problem.mass
        seed_parts.append(int(rng.choice(num_parts, p=odds / odds.sum())))

    # Match nodes with these parts by the fraction of their images in the part's group.
    group_fractions = np.zeros((num_nodes, problem.group.max() + 1))
    np.add.at(group_fractions, (problem.owner, problem.group), problem.mass)
    group_fractions /= group_fractions.sum(1, keepdims=True)
    nodes, seed_indices = linear_sum_assignment(-group_fractions[:, problem.group[seed_parts]])
    new_targets: Floats = targets.copy()
    new_targets[nodes] = problem.centres[np.array(seed_parts)[seed_indices]]
    return new_targets


def _solve_transport(problem: _Problem, targets: Floats) -> tuple[Floats, float]:
    """Returns the best shares (m,) for fixed targets, and their cost."""
    from scipy.optimize import linprog
    from scipy.sparse import coo_matrix

    num_nodes = len(targets)
    num_parts = len(problem.mass)
    cost = np.square(problem.centres - targets[problem.owner]).sum(1) + problem.group_distance
    parts = np.arange(num_parts)
    nodes = np.arange(num_nodes)
    # A row for each group, then one for each node, with slack variables for its share's excess and deficit.
    num_groups = int(problem.group.max()) + 1
    rows = [problem.group, num_groups + problem.owner, num_groups + nodes, num_groups + nodes]
    columns = [parts, parts, num_parts + nodes, num_parts + num_nodes + nodes]
    ones = np.ones(2 * num_parts)
    entries = np.concatenate([ones, -np.ones(num_nodes), np.ones(num_nodes)])
    matrix = coo_matrix((entries, (np.concatenate(rows), np.concatenate(columns))))
    required_sums = np.concatenate(
        [np.bincount(problem.group, problem.mass, num_groups), np.full(num_nodes, 1 / num_nodes)]
    )
    penalty = np.full(2 * num_nodes, cost.max())
    upper_bounds = np.concatenate([problem.cap, np.full(2 * num_nodes, np.inf)])
    solution = linprog(
        np.concatenate([cost, penalty]),
        A_eq=matrix.tocsr(),
        b_eq=required_sums,
        bounds=np.column_stack([np.zeros(len(upper_bounds)), upper_bounds]),
        method="highs",
    )
    if solution.status != 0:  # the unchanged shares are always feasible, up to rounding
        return problem.mass, float("inf")
    shares: Floats = np.clip(solution.x[:num_parts], 0.0, problem.cap)
    return shares, float(solution.fun)
