"""Rank 0 of the model parallel layout with ``main_has_data``: a site whose requests drive the G-Node."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

from dance.distributed.recovery import Roster
from dance.gan.attached.g_node import GNode
from dance.gan.attached.hosted import HostedGenerator
from dance.gan.attached.links import Links
from dance.gan.attached.network import Network
from dance.gan.attached.protocol import Envelope, Header
from dance.gan.attached.role import Progress, Side
from dance.gan.attached.site import Site, SiteOptions

_T = TypeVar("_T")


class MainSite(Site):
    """``g_node`` shares the network and the links, but counts its own progress."""

    _generator_class = HostedGenerator
    _generator: HostedGenerator

    def __init__(
        self,
        generator: Side,
        discriminator: Side,
        progress: Progress,
        network: Network,
        links: Links,
        *,
        options: SiteOptions,
        g_node: GNode,
    ) -> None:
        super().__init__(generator, discriminator, progress, network, links, options=options)
        self.side = generator + discriminator
        self.site_waits = g_node.site_waits
        self._g_node = g_node

    def _run(self, work: Callable[[], _T]) -> _T:
        with self._g_node.standby.pause():
            return super()._run(work)

    def _deliver(self, header: Header, envelopes: Sequence[Envelope]) -> list[object]:
        # The other sites wait while the generator runs, so that time does not make rank 0 the slowest.
        header = replace(header, wait_ms=round(1000 * (self._links.wait_s + self._g_node.busy_s)))
        with self._generator.lend():
            return self._g_node.serve_main(header, envelopes)

    def begin(self, length: int, weight: float) -> int | None:
        if self.progress.epoch >= self.run_epoch:
            self._g_node.move_to(self.progress)
        return super().begin(length, weight)

    def status(self) -> Mapping[str, int]:
        epoch = max(self._g_node.status()["epoch"], self.progress.epoch)
        return {"round": self.progress.step, "epoch": epoch}

    def _connect(self, roster: Roster, neighbours: Sequence[int]) -> None:
        self._g_node.rebuild(roster)

    def close(self, *, failed: bool) -> None:
        self._end_loop()
        self._g_node.close(failed=failed)
