"""Measurements that advise a user: the bytes of both layouts, the skew of the sites' data, equal seeds."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan import skew
from dance.gan.attached import tensors, trees
from dance.gan.attached.codecs import MODEL, Codecs
from dance.gan.attached.role import AVERAGE_EVERY, LOG, MAIN, Side
from dance.plan import plan

_MOST_SKEW = 0.3  # benchmarks/results/skew.md has up to 0.2 for equal data, and from 0.8 for separate classes


def compare_layouts(used: str, nbytes: float, other_nbytes: float) -> None:
    """Logs the bytes a step of the layout in use, and of the other one with its codecs for slow links."""
    other = "data-parallel" if used == "model-parallel" else "model-parallel"
    LOG.warning(
        f"dance.gan: a site sends and receives {nbytes / 1e3:,.1f} kB a step in the {used} layout with its "
        f"present codecs; layout={other!r} would need about {other_nbytes / 1e3:,.1f} kB with its coarsest"
    )


def noise_digest() -> int:
    """Returns 24 bits that are equal at ranks whose torch would draw the same random numbers."""
    return zlib.crc32(torch.get_rng_state().numpy().tobytes()) >> 8


def compare_noise(digests: Mapping[int, int]) -> None:
    """Warns if several sites have the same `noise_digest`."""
    values = [*digests.values()]
    if same := [str(site) for site in sorted(digests) if values.count(digests[site]) > 1]:
        warnings.warn(
            f"attach: ranks {', '.join(same)} share a random seed, so they draw the same noise, and from "
            "equal loaders the same batches; call torch.manual_seed(seed + gan.rank) after attach, and give "
            "each site its own data",
            stacklevel=4,
        )


def averaging_nbytes(both: Side, codecs: Codecs, sites: int) -> float:
    """Returns the bytes that a site of the data parallel layout would send and receive a step."""
    numel = sum(each.numel() for each in both.trained())
    return 2 * plan("all_reduce", codecs.coarsest(MODEL), numel, sites + 1).bytes_sent / AVERAGE_EVERY


class RemoteBytes:
    """Adds up in ``nbytes`` what the calls of a local generator would send if it were at a G-Node."""

    def __init__(self, g: Side, d: Side, codecs: Codecs) -> None:
        self.nbytes, self._generators, self._codecs = 0, g.modules, codecs
        self._gossip_nbytes = self._packet("discriminator", sum(each.numel() for each in d.trained()))
        # A hook on the generator itself would be copied and pickled with it.
        self._hook = nn.modules.module.register_module_forward_hook(self._count)

    def close(self, sites: int) -> int:
        """Stops counting; returns the bytes that a site's gossip would add to each step."""
        self._hook.remove()
        return 2 * min(2, max(0, sites - 1)) * self._gossip_nbytes

    def _count(self, module: nn.Module, args: Any, output: Any) -> None:
        if module in self._generators:
            with suppress(ValueError):  # such a generator could not be remote
                self.nbytes += sum(self._packet("input", each.numel()) for each in trees.split(args)[1])
                for each in trees.split(output)[1]:
                    self.nbytes += self._packet(tensors.kind_of(each, "sample"), each.numel())
                    self.nbytes += each.requires_grad * self._packet("feedback", each.numel())

    def _packet(self, kind: str, numel: int) -> int:
        return self._codecs.coarsest(kind).packet_nbytes(numel)


class SkewMeter:
    """Measures in some early rounds whether each site keeps pulling the networks in a direction of its own.

    ``table`` has a row of `WIDTH` numbers for each rank, and is averaged between `note` and `measure`.
    """

    WIDTH = 1 + skew.SIZE
    ROUNDS = range(5, 11)  # the first ones barely depend on the data

    def __init__(self, table: Tensor, node: int) -> None:
        self.rounds = 0
        self.value: float | None = None
        self._table, self._node, self._sketches = table, node, list[Tensor]()

    def note(self, change: Tensor) -> None:
        if self.rounds in self.ROUNDS:
            with torch.device("cpu"):
                sketch = skew.Sketcher(len(change), 0)(change)
            self._table.zero_()[self._node] = torch.cat([sketch.new_ones(1), sketch])

    def measure(self, sites: Sequence[int]) -> None:
        self.rounds += 1
        if self.rounds - 1 not in self.ROUNDS or len(sites) < 2:
            return
        rows = self._table[[*sites]]
        self._sketches = [each for each in self._sketches if len(each) == len(sites)]
        self._sketches.append((rows[:, 1:] / rows[:, :1]).nan_to_num(0.0, 0.0, 0.0))
        if self.rounds < self.ROUNDS.stop or len(self._sketches) < 2:
            return
        self.value = median(skew.skew(*pair) for pair in pairwise(self._sketches))
        if self.value > _MOST_SKEW and self._node == MAIN:
            warnings.warn(
                f"attach: the sites' data differ (skew {self.value:.2f}; it is near 0 for equal data), so "
                "each site pulls the generator its own way, and their average may resemble none. Check the "
                "samples; if they are poor, average more often with a smaller `every`, or pass "
                'layout="model-parallel" with a discriminator that has no BatchNorm',
                stacklevel=4,
            )
