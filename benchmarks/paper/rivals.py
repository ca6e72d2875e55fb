"""The rivals whose sites hold both networks: FL-GAN, and sites that train alone."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice

import torch
import torch.distributed as dist
from torch import Tensor, nn

import dance
from benchmarks.paper.nodes import Method, Node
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
            node.nets.step(real)
            node.average.update()


@dataclass(frozen=True, kw_only=True)
class FlGan(Method):
    """A hub averages both networks (Hardy et al. 2019)."""

    every: int
    codec: str
    has_sectors: bool = True
    overlaps: bool = False
    """Whether the sites train on while their changes travel, as those of a pipeline do."""

    def train(self, node: Node) -> None:
        averager = Averager(nn.ModuleList([node.nets.g, node.nets.d]), self.codec, overlaps=self.overlaps)
        if self.has_sectors:
            node.nets.randn = Sectors(node.rank, dict.fromkeys(node.sites, 1.0)).randn
        node.start_clock()
        while node.rank == _HUB:
            averager.serve(node.sites)
            node.average.update(self.every)
        while True:
            for real in islice(node.draw_batches(), self.every):
                node.nets.step(real)
            averager.contribute()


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

    def contribute(self) -> None:
        """Ends a round at a site. The mean change replaces its own, now or at the end of the next round."""
        weights = read_vector(self._parameters)
        correction = self._thread.submit(self._exchange, weights - self._start, read_vector(self._buffers))
        due_correction = self._late_correction if self._overlaps else correction
        self._late_correction = correction
        if due_correction is not None:
            weights += due_correction.result()
        write_vector(self._parameters, weights)
        self._start = weights

    def _exchange(self, change: Tensor, buffers: Tensor) -> Tensor:
        upload = to_tensor(self._feedback.encode(change, f"site {dist.get_rank()}"))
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
