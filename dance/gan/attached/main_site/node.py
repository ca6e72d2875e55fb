"""Rank 0 of the model parallel layout, if it has a loader: a site whose requests drive the G-Node.

The G-Node executes the requests of all sites in a fixed order. Here both are in one process, so the script's
thread does the G-Node's work whenever it makes a request. In between, the G-Node's standby thread answers
validation calls.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TypeVar, cast

from dance.distributed.recovery import Roster
from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.cluster.groups import MainStatus
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.d_node.node import Aggregation, DNode, DNodeState
from dance.gan.attached.g_node.node import GNode, GNodeState
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.main_site.hosted import HostedGenerator
from dance.gan.attached.protocol.requests import Envelope, Header

_T = TypeVar("_T")


class MainSiteState(DNodeState, GNodeState):
    """The saved state of a `MainSite`."""


class MainSite(DNode):
    """The site at rank 0. Its ``g_node`` shares its connections, but counts its own progress."""

    _generator_class = HostedGenerator
    _generator: HostedGenerator

    def __init__(self, setup: RankSetup, links: Links, aggregation: type[Aggregation], g_node: GNode) -> None:
        super().__init__(
            replace(setup, progress=replace(g_node.progress)), links, aggregation, g_node.sectors
        )
        self.models = setup.generators + setup.discriminators
        self.site_waits = g_node.site_waits
        self.site_steps = g_node.site_steps
        self._g_node = g_node
        self._nodes = setup.cluster.group.nodes
        links.follow(self.progress)
        setup.cluster.hand_over(self, self.progress)

    def run_with_retries(self, work: Callable[[], _T]) -> _T:
        """Runs ``work`` as any site does, while the standby thread keeps off the connections."""
        with self._g_node.standby.pause():
            return super().run_with_retries(work)

    def _deliver(self, header: Header, envelopes: Sequence[Envelope]) -> list[object]:
        """Hands requests to the local G-Node instead of sending them, and returns its answers."""
        # The other sites wait while the generator runs, so that time does not make rank 0 the slowest.
        wait_s = self._links.wait_s + self._g_node.busy_s
        header = replace(header, wait_ms=round(1000 * wait_s))
        # The script's generator has stubs that make requests; the G-Node needs it without them.
        with self._generator.lend():
            return self._g_node.serve_main(header, envelopes)

    def begin_epoch(self, length: int, weight: float) -> int | None:
        """Moves the G-Node to this site's epoch and step, and then begins the epoch as any site does."""
        if not self.is_behind_run:  # otherwise the others have ended this epoch, and it is skipped
            self._g_node.move_to(self.progress)
        return super().begin_epoch(length, weight)

    def status(self) -> MainStatus:
        """Returns the step and the epoch that the other ranks adopt after a rank was lost or has joined."""
        epoch = max(self._g_node.status()["epoch"], self.progress.epoch)
        return {"round": self.progress.step, "epoch": epoch}

    def _connect(self, roster: Roster, neighbours: Sequence[int]) -> None:
        """Lets the G-Node connect to all sites of a new group, which include this site's ``neighbours``."""
        self._g_node.rebuild(roster)

    def state_dict(self) -> MainSiteState:
        return {**super().state_dict(), "joining": self._g_node.forward_passes.joining.state_dict()}

    def load_state_dict(self, state: ModelState) -> None:
        super().load_state_dict(state)
        self._g_node.forward_passes.joining.load_state_dict(cast(MainSiteState, state)["joining"])

    def close(self, *, failed: bool) -> None:
        """Restores the plain generator, and lets the G-Node serve the last requests and leave the run."""
        self._end_loop()
        self._release_discriminator()
        self._g_node.close(failed=failed and not self._has_followed_to_end)
