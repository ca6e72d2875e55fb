"""MD-GAN's sharing: random pairs of sites swap the trained weights of their discriminators."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from dance.base.interrupts import defer_interrupt
from dance.errors import blame_sender
from dance.gan.attached.ac_gan.protocol import Tuning
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.base import weights
from dance.gan.attached.base.codecs import SWAP
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links


def find_partner(site: int, sites: Sequence[int], swap: int) -> int | None:
    """Returns the partner of ``site`` in the swap of this number. Of an odd number of sites, one has none."""
    order = random.Random(swap).sample(sites, len(sites))
    position = order.index(site) ^ 1
    return order[position] if position < len(order) else None


class Swap(Sharing):
    """Unless the sites are in lock step, a site trains on until its partner's weights have arrived."""

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup, links)
        self._every = setup.options.method.every
        self._is_lock_step = setup.options.is_lock_step
        self._sites: list[int] = []
        self._num_swaps = 0
        self._partner: int | None = None  # whose weights are on their way

    def restart(self, sites: Sequence[int], *, are_equal: bool) -> None:
        self._sites = list(sites)
        self.neighbours = tuple(site for site in sites if site != self._links.node)
        self._num_swaps = 0
        self._partner = None

    def send(self, step: int, tuning: Tuning, due_step: int) -> None:
        if (step + 1) % self._every != 0 or self._partner is not None:
            return
        self.repair()
        self._partner = find_partner(self._links.node, self._sites, self._num_swaps)
        self._num_swaps += 1
        if self._partner is None:
            return
        trained = {i: x.detach().flatten() for i, x in enumerate(self._parameters) if self.is_trained(x)}
        self._links.send({self._partner: trained}, dict.fromkeys(trained.values(), SWAP), is_gossip=True)

    def must_mix_before(self, step: int) -> bool:
        return self._partner is not None

    def mix(self, step: float) -> None:
        partner = self._partner
        if partner is None or not (self._is_lock_step or self._links.has_gossip(partner)):
            return
        arrived = self._links.receive(partner, dict[int, Tensor], is_gossip=True)
        with defer_interrupt(), blame_sender(partner):
            self._partner = None
            shapes = {index: (parameter.numel(),) for index, parameter in enumerate(self._parameters)}
            if any(values.shape != shapes.get(index) for index, values in arrived.items()):
                raise ValueError("its weights are of another discriminator")
            for index, values in arrived.items():
                if self.is_trained(self._parameters[index]):
                    weights.assign([self._parameters[index]], values)

    def state_dict(self) -> Mapping[str, Any] | None:
        return {"sites": self._sites, "num_swaps": self._num_swaps} if self._is_lock_step else None

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        if state is not None and state.get("sites") == self._sites:
            self._num_swaps = state.get("num_swaps", 0)
