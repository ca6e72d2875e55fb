"""The adversarial algorithms of `dance train`, as rows of arguments for `gan.attach`.

`training.py` runs a row on the engine, and `simulate.py` over simulated links.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.topology import Topology

NEVER = 10**9  # rounds
SECOND_ROWS = ("model-parallel", "data-parallel")  # of the adaptive layout
SKEW_EXCHANGES = 11  # after which the engine has measured the skew


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """The arguments of `gan.attach` with these names."""

    method: Literal["ac-gan", "md-gan", "fl-gan", "gossip-gan"]
    layout: Literal["model-parallel", "data-parallel"]
    pipeline: int | Literal["auto"] | None = None
    every: int | None = None
    topology: str | Topology | None = None


def _ac_gan(config: RunConfig, _epoch: int) -> Recipe:
    """Weighted feedback needs all verdicts on one batch, which a lag would mix up."""
    recipe = Recipe(method="ac-gan", layout="model-parallel", pipeline="auto", every=config.acgan.period)
    if config.acgan.feedback_weights != "mean":
        recipe = replace(recipe, pipeline=0)
    if config.acgan.sectors:
        return replace(recipe, every=config.acgan.period or NEVER)
    return replace(recipe, topology=config.graph() or "hub")


def _data_parallel(config: RunConfig, _epoch: int) -> Recipe:
    graph = config.graph()
    method: Literal["fl-gan", "gossip-gan"] = "fl-gan" if graph is None else "gossip-gan"
    return Recipe(method=method, layout="data-parallel", every=config.acgan.sync_period, topology=graph)


def _adaptive(config: RunConfig, _epoch: int) -> Recipe:
    """The first stage, which exchanges often enough to know the skew when it ends."""
    every = min(config.acgan.sync_period, max(1, config.acgan.switch_after // SKEW_EXCHANGES))
    return Recipe(method="fl-gan", layout="data-parallel", every=every)


def _md_gan(config: RunConfig, epoch: int) -> Recipe:
    every = config.mdgan.swap_epochs * epoch if config.mdgan.period is None else config.mdgan.period
    return Recipe(method="md-gan", layout="model-parallel", every=every or NEVER)


def _fl_gan(config: RunConfig, epoch: int) -> Recipe:
    return Recipe(
        method="fl-gan", layout="data-parallel", every=config.flgan.period or config.flgan.epochs * epoch
    )


def _gossip_gan(config: RunConfig, epoch: int) -> Recipe:
    return Recipe(method="gossip-gan", layout="data-parallel", every=config.gossipgan.period or epoch)


def _standalone(_config: RunConfig, _epoch: int) -> Recipe:
    return Recipe(method="fl-gan", layout="data-parallel", every=NEVER)


# By algorithm, and for ac-gan by layout. A row takes the settings, and the rounds of an epoch.
RECIPES: Mapping[str, Callable[[RunConfig, int], Recipe]] = {
    "model-parallel": _ac_gan,
    "data-parallel": _data_parallel,
    "adaptive": _adaptive,
    "md-gan": _md_gan,
    "fl-gan": _fl_gan,
    "gossip-gan": _gossip_gan,
    "standalone": _standalone,
}


def choose_recipe(config: RunConfig, site_sizes: Sequence[int], row: str | None = None) -> Recipe:
    """Returns the run's first recipe, or that of another ``row``, for D-Nodes with so many images."""
    row = row or (config.layout if config.algorithm == "ac-gan" else config.algorithm)
    epoch = max(1, sum(site_sizes) // len(site_sizes) // (config.batch_size * config.local_steps))
    return RECIPES[row](config, epoch)


def find_switch_round(config: RunConfig) -> int | None:
    """Returns the round after which the adaptive layout takes another row, or None for all other runs."""
    if (config.algorithm, config.layout) != ("ac-gan", "adaptive"):
        return None
    return max(config.acgan.switch_after, SKEW_EXCHANGES)


def choose_second_row(config: RunConfig, skew: float | None) -> str:
    """Returns the row with which the adaptive layout continues."""
    return "model-parallel" if skew is not None and skew > config.acgan.switch_above else "data-parallel"


def weigh_sites(config: RunConfig, parts: Sequence[NodeData]) -> list[float]:
    """Returns the ``weight`` of each D-Node.

    Those of fegan are exp(share of the images * KL(own labels || all labels)) (Guerraoui et al. 2020).
    """
    if config.algorithm != "fl-gan":
        return [1.0] * len(parts)
    if config.flgan.weights == "images":
        return [float(len(part)) for part in parts]
    labels = [part.labels.long() for part in parts if part.labels is not None]
    num_classes = 1 + max(int(own.max()) for own in labels)
    counts = torch.stack([torch.bincount(own, minlength=num_classes) for own in labels]).double()
    own_shares = counts / counts.sum(1, keepdim=True)
    all_shares = counts.sum(0) / counts.sum()
    divergences = (torch.xlogy(own_shares, own_shares) - torch.xlogy(own_shares, all_shares)).sum(1)
    return torch.softmax(counts.sum(1) / counts.sum() * divergences, 0).tolist()
