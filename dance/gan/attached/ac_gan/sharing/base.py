"""`Sharing`: what the discriminator of a site exchanges with those of the others."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from dance.distributed.devices.pcie import are_finite
from dance.gan.attached.ac_gan.protocol import Tuning
from dance.gan.attached.base.weights import reset_after_nan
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
        self._parameters = self._models.trained_parameters()
        self._backup = [parameter.detach().clone() for parameter in self._parameters]
        self._stepped: set[Tensor] = set()
        self._hooks = [each.register_step_pre_hook(self._note_stepped) for each in self._models.optimizers]

    def is_trained(self, parameter: Tensor) -> bool:
        """Returns False for a frozen parameter, which must keep its values."""
        return parameter.requires_grad or parameter in self._stepped

    def _note_stepped(self, optimizer: Optimizer, *_: object) -> None:
        """Is a pre hook of each step, since scripts often freeze their discriminator between its steps."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad or parameter.grad is not None:
                    self._stepped.add(parameter)
                else:
                    self._stepped.discard(parameter)

    def repair(self) -> None:
        """Backs the weights up if they are finite, and otherwise returns to the last backup."""
        if are_finite(self._parameters):
            self._backup = [parameter.detach().clone() for parameter in self._parameters]
            return
        reset_after_nan(self._models, self._links.node)
        for parameter, values in zip(self._parameters, self._backup, strict=True):
            parameter.data.copy_(values)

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

    def state_dict(self) -> Mapping[str, Any] | None:
        """Returns the state between two epochs."""
        return None

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Resumes from ``state``, or without one from weights that were just loaded."""

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
