"""The rivals whose sites hold both networks: FL-GAN, and sites that train alone."""

from __future__ import annotations

import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice

import torch
import torch.distributed as dist
from torch import Tensor, nn

import dance
from benchmarks.paper.nodes import Method, Node
from benchmarks.paper.styled import StyledGan
from benchmarks.paper.wire import read_vector, to_tensor, to_values, write_vector
from dance.gan.noise.sectors import Sectors

_HUB = 0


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
    """A hub averages both networks (Hardy et al. 2019)."""

    every: int
    codec: str
    has_sectors: bool = True
    overlaps: bool = False
    """Whether the sites train on while their changes travel, as those of a pipeline do."""

    round_s: float | None = None
    """Gives fast sites extra steps: all train for so long, and until the last round's mean has arrived."""
    counted_steps: int | None = None
    """Scales each site's change to so many steps, or fast sites would outweigh slow ones (FedNova)."""

    def train(self, node: Node) -> None:
        networks = nn.ModuleList([node.nets.g, node.nets.d])
        averager = Averager(networks, self.codec, overlaps=self.overlaps)
        if isinstance(node.nets, StyledGan) and node.rank != _HUB:
            is_private = node.nets.mark_style(node.sites.index(node.rank))
            averager.gains[is_private] = len(node.sites)  # or the mean would dilute a site's style
        if self.has_sectors:
            node.nets.randn = Sectors(node.rank, dict.fromkeys(node.sites, 1.0)).randn
        node.start_clock()
        while node.rank == _HUB:
            averager.serve(node.sites)
            node.average.update(self.every)
        while True:
            steps = self._train_round(node, averager)
            averager.contribute((self.counted_steps or steps) / steps)

    def _train_round(self, node: Node, averager: Averager) -> int:
        """Returns the number of steps."""
        if self.round_s is None:
            for real in islice(node.draw_batches(), self.every):
                node.step_both_networks(real)
            return self.every
        steps = 0
        end_s = time.monotonic() + self.round_s
        while time.monotonic() < end_s or averager.is_busy:
            node.step_both_networks(next(node.draw_batches()))
            steps += 1
        return steps


class Averager:
    """The weights travel as changes, with error feedback in both directions.

    The buffers go to the hub in float32. They do not return, since training does not read them.
    """

    def __init__(self, networks: nn.Module, codec: str, *, overlaps: bool) -> None:
        self._parameters = list(networks.parameters())
        self._buffers = [buffer for buffer in networks.buffers() if buffer.is_floating_point()]
        self._start = read_vector(self._parameters)  # of this round
        self._feedback = dance.ErrorFeedback(codec)
        self._packet_nbytes = dance.codec(codec).packet_nbytes(len(self._start))
        self._overlaps = overlaps
        self._thread = ThreadPoolExecutor(1)
        self._late_correction: Future[Tensor] | None = None
        self.gains = torch.ones_like(self._start)
        """The factors on this site's change."""

    @property
    def is_busy(self) -> bool:
        return self._late_correction is not None and not self._late_correction.done()

    def contribute(self, weight: float) -> None:
        """Ends a round at a site. The mean change replaces its own, now or at the end of the next round."""
        weights = read_vector(self._parameters)
        change = weights - self._start
        correction = self._thread.submit(self._exchange, change, weight, read_vector(self._buffers))
        due_correction = self._late_correction if self._overlaps else correction
        self._late_correction = correction
        if due_correction is not None:
            weights += due_correction.result()
        write_vector(self._parameters, weights)
        self._start = weights

    def _exchange(self, change: Tensor, weight: float, buffers: Tensor) -> Tensor:
        upload = to_tensor(self._feedback.encode(weight * self.gains * change, f"site {dist.get_rank()}"))
        download = torch.empty_like(upload)
        arrival = dist.irecv(download, _HUB)  # gloo sends only after the receiver's notice
        dist.send(torch.cat([buffers.view(torch.uint8), upload]), _HUB)
        _wait(arrival)
        return to_values(download) - change

    def serve(self, sites: range) -> None:
        """Runs a round at the hub, whose networks then have the mean."""
        offset = read_vector(self._buffers).nbytes
        uploads = [torch.empty(offset + self._packet_nbytes, dtype=torch.uint8) for _ in sites]
        _wait(*map(dist.irecv, uploads, sites))
        change = torch.stack([to_values(upload[offset:]) for upload in uploads]).mean(0)
        buffers = torch.stack([upload[:offset].view(torch.float32) for upload in uploads]).mean(0)
        download = to_tensor(self._feedback.encode(change, "mean"))
        _wait(*(dist.isend(download, site) for site in sites))
        self._start += change
        write_vector(self._parameters, self._start)
        write_vector(self._buffers, buffers)


def _wait(*works: dist.Work | None) -> None:
    for work in works:
        assert work is not None
        work.wait()
