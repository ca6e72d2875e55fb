"""The rivals whose sites hold both networks: FL-GAN, and sites that train alone."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor

from benchmarks.paper.nodes import Method, Node
from benchmarks.paper.styled import StyledGan
from dance.gan import attach


@dataclass(frozen=True, kw_only=True)
class Alone(Method):
    """The samples of all sites are pooled. Collecting the generators takes no time."""

    has_hub = False

    def train(self, node: Node) -> None:
        node.start_clock()
        for real in node.draw_batches():
            node.step_both_networks(real)
            node.average.update()


@dataclass(frozen=True, kw_only=True)
class FlGan(Method):
    """A hub averages both networks (Hardy et al. 2019). They travel as changes, with error feedback."""

    every: int
    codec: str
    has_sectors: bool = True
    overlaps: bool = False
    """Whether the sites train on while their changes travel, for as many steps again."""
    extra_steps: int = 0
    """Further steps of fast sites. A change is divided by its steps, so they count no more (FedNova)."""
    averaged_steps: int = 1
    """For how many steps each of the slowest site's counts in the moving average."""

    def train(self, node: Node) -> None:
        nets = node.nets
        extra_steps = self.overlaps * self.every + self.extra_steps
        gan = attach(
            nets.g,
            nets.d,
            nets.g_adam,
            nets.d_adam,
            method="fl-gan",
            every=self.every,
            codec=self.codec,
            extra_steps=extra_steps,
        )
        if self.has_sectors:
            nets.randn = gan.randn
        if gan.is_main:
            nets.g_adam.register_step_post_hook(lambda *_: node.average.update(self.averaged_steps))
        style = None
        if isinstance(nets, StyledGan) and node.rank in node.sites:
            style = OwnWeights(nets.list_style(node.sites.index(node.rank)), len(node.sites))
        node.start_clock()
        for real in gan.batches(None if node.images is None else node.draw_batches()):
            with nullcontext() if style is None else style.train(is_late=gan.is_late):
                node.step_both_networks(real)


class OwnWeights:
    """Keeps the mean of ``num_sites`` from diluting the ``weights`` that only this site trains.

    Between two steps, where a round reads them, their changes are multiplied by the number of sites.
    """

    def __init__(self, weights: Sequence[Tensor], num_sites: int) -> None:
        self._weights = weights
        self._num_sites = num_sites
        self._true = self._shown = self._read()
        self._late_change = torch.zeros_like(self._true)  # which a round keeps on top of the mean

    @contextmanager
    def train(self, *, is_late: bool) -> Iterator[None]:
        shown = self._read()
        if not torch.equal(shown, self._shown):  # a round has ended
            self._true = shown - (self._num_sites - 1) * self._late_change
        if not is_late:
            self._late_change.zero_()
        self._write(self._true)
        yield
        change = self._read() - self._true
        self._true = self._true + change
        self._late_change += is_late * change
        self._shown = shown + self._num_sites * change
        self._write(self._shown)

    def _read(self) -> Tensor:
        return torch.cat([weight.flatten() for weight in self._weights])

    def _write(self, vector: Tensor) -> None:
        parts = vector.split_with_sizes([weight.numel() for weight in self._weights])
        for weight, part in zip(self._weights, parts, strict=True):
            weight.copy_(part.view(weight.shape))
