"""`Sharing`: what the discriminator of a site exchanges with those of the others."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dance.gan.attached.ac_gan.protocol import Tuning
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links


class Sharing:
    """The part of one site, whose messages have ``is_gossip``. This base class shares nothing.

    All sites get the same calls of `send` and `mix` in the same order, also in steps without a batch.
    """

    neighbours: tuple[int, ...] = ()
    """The sites to which this one needs links. `restart` sets them."""

    def __init__(self, setup: RankSetup, links: Links) -> None:
        self._models = setup.discriminators
        self._links = links

    def restart(self, sites: Sequence[int], *, are_equal: bool) -> None:
        """Drops what is on its way, and continues with ``sites``, whose weights perhaps ``are_equal``."""

    def send(self, step: int, tuning: Tuning, due_step: int) -> None:
        """Runs after ``step``, and must not wait. What it sends has arrived by about ``due_step``."""

    def mix(self, step: float) -> None:
        """Runs once or twice when all sites have ended the steps before ``step``, and may wait for them."""

    def must_mix_before(self, step: int) -> bool:
        """Returns whether `mix` must precede ``step``. Following it may save a round trip."""
        return False

    def meets_in(self, step: int, tuning: Tuning) -> bool:
        """Returns whether the sites `exchange` after each step of a discriminator within ``step``."""
        return False

    def exchange(self, tuning: Tuning) -> None:
        """Runs at all sites at once, within their steps."""

    def repair(self) -> None:
        """Runs after feedback with NaN or infinity, which may come from the weights."""

    def state_dict(self) -> Mapping[str, Any] | None:
        """Returns the state between two epochs."""
        return None

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Resumes from ``state``, or without one from weights that were just loaded."""

    def close(self) -> None:
        """Removes any hooks."""
