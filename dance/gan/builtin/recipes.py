"""The adversarial algorithms of `dance train`, as rows of arguments for `gan.attach`.

`training.py` runs a row on the engine, and `simulate.py` over simulated links.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch

from dance.codecs import Like
from dance.gan.attached.base.codecs import GOSSIP_CODEC, LIMITS, Setting, count_bits
from dance.gan.attached.links.policy import Adaptive
from dance.gan.builtin.config import ROUND_MS, RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.policy.base import Policy, Send
from dance.topology import Topology

NEVER = 10**9  # rounds
_PAINTER_PERIOD = 10  # its heads have ten times the bytes of a round's images and feedback


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """The arguments of `gan.attach` with these names."""

    method: Literal["ac-gan", "md-gan", "fl-gan", "gossip-gan"]
    layout: Literal["model-parallel", "data-parallel"]
    pipeline: int | Literal["auto"] | None = None
    every: int | None = None
    topology: str | Topology | None = None


def _ac_gan(config: RunConfig, _epoch: int) -> Recipe:
    no_lag = 0 if config.topology is None else None  # None awaits the gossip, in the paper's order
    topology = config.graph() or (None if config.acgan.sectors else "hub")
    period = config.acgan.period or (_PAINTER_PERIOD if config.paints else None)
    return Recipe(
        method="ac-gan",
        layout="model-parallel",
        pipeline="auto" if config.acgan.pipeline else no_lag,
        every=NEVER if config.acgan.sectors else period,
        topology=topology,
    )


def _data_parallel(config: RunConfig, _epoch: int) -> Recipe:
    return Recipe(method="fl-gan", layout="data-parallel", every=config.acgan.sync_period)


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
    "adaptive": _data_parallel,  # until `adaptive.py` has chosen one of the two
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


class _WithinRound(Adaptive):
    """The engine's policy, with a time for each message that the user has set."""

    def __init__(self, budget_s: float) -> None:
        super().__init__()
        self._budget_s = budget_s

    def choose(self, send: Send) -> Like:
        return super().choose(replace(send, budget_s=self._budget_s))


class _FittingMean(Policy):
    """The mean of the discriminators is most of the traffic, and cannot wait as the engine's gossip does.

    So a site's change takes the coarsest safe codec, unless the usual one fits into ``budget_s``.
    """

    def __init__(self, budget_s: float) -> None:
        self._budget_s = budget_s

    def choose(self, send: Send) -> Like:
        fits = count_bits(GOSSIP_CODEC) * send.numel <= 1e6 * send.rate_mbps * self._budget_s
        return GOSSIP_CODEC if fits or not send.rate_mbps else LIMITS["discriminator"].safe


def choose_codec(config: RunConfig, recipe: Recipe) -> Setting:
    """Returns the argument ``codec``. All messages of a round share its ``round_ms`` equally."""
    setting = config.attach_codec()
    if config.round_ms is None:
        if recipe.topology != "hub" or config.codec_of("gossip") != "auto":
            return setting
        mean = _FittingMean(ROUND_MS / 1000 / 4 * (recipe.every or 1))
        return {**(setting if isinstance(setting, Mapping) else {}), "discriminator": mean}
    rounds_per_message = 1 / 4 if recipe.layout == "model-parallel" else (recipe.every or 1) / 2
    policy = _WithinRound(config.round_ms / 1000 * rounds_per_message)
    if isinstance(setting, Mapping):
        return {kind: policy if codec == "auto" else codec for kind, codec in setting.items()}
    return policy if setting == "auto" else setting


def matches_images(config: RunConfig) -> bool:
    """Returns whether samples may travel so coarsely that real images need `AttachedGan.match`."""
    return config.codec_of("image") not in ("none", "int8")


def sends_orders(config: RunConfig) -> bool:
    """Returns whether a hub with the generator draws a site's inputs.

    A painter's come from the site's images, and gossip depends on the engine's knowledge of sectors.
    """
    return not (config.paints or (config.sectors and config.topology is not None))


def weigh_sites(config: RunConfig, parts: Sequence[NodeData]) -> list[float]:
    """Returns the ``weight`` of each D-Node.

    Those of fegan are exp(share of the images * KL(own labels || all labels)) (Guerraoui et al. 2020).
    """
    if config.algorithm != "fl-gan":
        return [1.0] * len(parts)
    if config.flgan.weights == "images":
        return [float(len(part)) for part in parts]
    labels = [part.labels.long() for part in parts if part.labels is not None]
    num_classes = 1 + max(int(site_labels.max()) for site_labels in labels)
    counts = torch.stack([site_labels.bincount(minlength=num_classes) for site_labels in labels]).double()
    site_shares = counts / counts.sum(1, keepdim=True)
    all_shares = counts.sum(0) / counts.sum()
    divergences = (torch.xlogy(site_shares, site_shares) - torch.xlogy(site_shares, all_shares)).sum(1)
    return torch.softmax(counts.sum(1) / counts.sum() * divergences, 0).tolist()
