"""Measurements that advise a user: the bytes of both layouts, the skew of the sites' data, equal seeds."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from statistics import median

import torch
from torch import Tensor, nn

from dance.gan import skew
from dance.gan.attached import tensors, trees
from dance.gan.attached.codecs import MODEL, Codecs
from dance.gan.attached.role import AVERAGE_EVERY, LOG, Side
from dance.plan import plan

_MOST_SKEW = 0.3  # benchmarks.generators.skew finds up to 0.2 for equal data, from 0.8 for separate classes


def compare_layouts(used: str, nbytes: float, other_nbytes: float) -> None:
    """Logs the bytes per step of the layout in use, and of the other one with its codecs for slow links."""
    other = "data-parallel" if used == "model-parallel" else "model-parallel"
    LOG.warning(
        f"dance.gan: a site sends and receives {nbytes / 1e3:,.1f} kB per step in the {used} layout with "
        f"its present codecs; layout={other!r} would need about {other_nbytes / 1e3:,.1f} kB with "
        "its coarsest"
    )


def log_catch_up(points: Mapping[int, tuple[int, int]]) -> None:
    """Logs that the ranks have resumed from these different epochs and steps."""
    listing = ", ".join(f"rank {rank} from epoch {epoch}" for rank, (epoch, _) in sorted(points.items()))
    epoch, step = max(points.values())
    LOG.warning(f"dance.gan: resumed {listing}; all continue with epoch {epoch}, at step {step}")


def noise_digest() -> int:
    """Returns 24 bits that are equal at ranks whose torch would draw the same random numbers."""
    return zlib.crc32(torch.get_rng_state().numpy().tobytes()) >> 8


def compare_noise(digests: Mapping[int, int]) -> None:
    """Warns if several sites have the same `noise_digest`."""
    values = [*digests.values()]
    if same := [str(site) for site in sorted(digests) if values.count(digests[site]) > 1]:
        warnings.warn(
            f"attach: ranks {', '.join(same)} share a random seed, so torch.randn and dropout draw the "
            "same values there; call torch.manual_seed(seed + gan.rank) after attach, and give "
            "each site its own data",
            stacklevel=4,
        )


def averaging_nbytes(both: Side, codecs: Codecs, sites: int) -> float:
    """Returns the bytes that a site of the data parallel layout would send and receive per step."""
    numel = sum(parameter.numel() for parameter in both.trained())
    return 2 * plan("all_reduce", codecs.coarsest(MODEL), numel, sites + 1).bytes_sent / AVERAGE_EVERY


class RemoteBytes:
    """Adds up in ``nbytes`` what the calls of a local generator would send if it were at a G-Node."""

    def __init__(self, g: Side, d: Side, codecs: Codecs) -> None:
        self.nbytes = 0
        self._generators = g.modules
        self._codecs = codecs
        numel = sum(parameter.numel() for parameter in d.trained())
        self._gossip_nbytes = self._packet_nbytes("discriminator", numel)
        # A hook on the generator itself would be copied and pickled with it.
        self._hook = nn.modules.module.register_module_forward_hook(self._count)

    def close(self, sites: int) -> int:
        """Stops counting; returns the bytes that a site's gossip would add to each step."""
        self._hook.remove()
        return 2 * min(2, max(0, sites - 1)) * self._gossip_nbytes

    def _count(self, module: nn.Module, args: object, output: object) -> None:
        if module not in self._generators:
            return
        with suppress(ValueError):  # such a generator could not be remote
            _, inputs = trees.split(args)
            for tensor in inputs:
                self.nbytes += self._packet_nbytes("input", tensor.numel())
            _, samples = trees.split(output)
            for sample in samples:
                self.nbytes += self._packet_nbytes(tensors.kind_of(sample, "sample"), sample.numel())
                if sample.requires_grad:
                    self.nbytes += self._packet_nbytes("feedback", sample.numel())

    def _packet_nbytes(self, kind: str, numel: int) -> int:
        return self._codecs.coarsest(kind).packet_nbytes(numel)


class SkewMeter:
    """Measures in some early rounds whether each site keeps pulling the networks in a direction of its own.

    ``table`` has a row of `WIDTH` numbers for each rank, and is averaged between `note` and `measure`.
    The changes that it notes have the size and the device of ``weights``.
    """

    WIDTH = 1 + skew.SIZE
    ROUNDS = range(5, 11)  # the first ones barely depend on the data

    def __init__(self, table: Tensor, node: int, weights: Tensor) -> None:
        self.rounds = 0
        self.value: float | None = None
        self._table = table
        self._node = node
        self._sketches: list[Tensor] = []
        self._sketcher: skew.Sketcher | None = skew.Sketcher(len(weights), 0, weights.device)

    def note(self, change: Tensor) -> None:
        if self.rounds >= self.ROUNDS.stop:
            self._sketcher = None  # it is larger than the weights
        elif self.rounds in self.ROUNDS:
            if self._sketcher is None:  # an earlier checkpoint was loaded
                self._sketcher = skew.Sketcher(len(change), 0, change.device)
            self._table.zero_()
            self._table[self._node, 0] = 1.0
            self._table[self._node, 1:].copy_(self._sketcher(change))

    def measure(self, sites: Sequence[int]) -> float | None:
        """Reads the sketches of a round. Returns the skew once, when the measurement is complete."""
        self.rounds += 1
        if self.rounds - 1 not in self.ROUNDS or len(sites) < 2:
            return None
        rows = self._table[list(sites)]
        self._sketches = [sketches for sketches in self._sketches if len(sketches) == len(sites)]
        self._sketches.append((rows[:, 1:] / rows[:, :1]).nan_to_num(0.0, 0.0, 0.0))
        if self.rounds < self.ROUNDS.stop or len(self._sketches) < 2:
            return None
        self.value = median(skew.skew(*pair) for pair in pairwise(self._sketches))
        return self.value


def warn_about_skew(measured_skew: float, generators: Side) -> None:
    if measured_skew <= _MOST_SKEW:
        return
    message = (
        f"attach: the sites' data differ (skew {measured_skew:.2f}; it is near 0 for equal data), so each "
        "site pulls the generator its own way, and their average may resemble none. If the generator takes "
        'only noise, draw it with gan.randn in place of torch.randn, best with layout="model-parallel"'
    )
    if generators.has_batch_norm():
        message += (
            ". If it takes labels, the generator's BatchNorm sees only those of one site; leave BatchNorm "
            "out, or use that layout"
        )
    warnings.warn(message, stacklevel=5)
