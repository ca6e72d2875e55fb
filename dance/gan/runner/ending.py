"""Early ends of a run: a spent budget, or training that has diverged."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping

from torch import Tensor

from dance.distributed.exchange import Exchange
from dance.errors import NonFiniteError
from dance.gan.config import RunConfig
from dance.gan.models.build import d_learning_rate, g_learning_rate
from dance.gan.nodes.node import is_sound
from dance.gan.output.commands import resume_command
from dance.gan.output.rows import REPORT

_MB = 1e6


class Budget:
    """The bytes and seconds that the nodes of this process may spend; its state follows from the exchange."""

    def __init__(self, config: RunConfig, exchange: Exchange) -> None:
        self._exchange = exchange
        self._most_mb = config.megabytes
        self._most_s = config.virtual_seconds
        # Under torchrun no node knows the others' traffic, and all must evaluate together.
        self._marks = sorted(config.evaluate_megabytes) if config.simulate else []
        first = 0 if config.spec.pooled else exchange.num_nodes - config.d_nodes
        self._d_nodes = [node for node in exchange.nodes if node >= first]
        self._next = bisect_right(self._marks, self.spent_mb())

    @property
    def limited(self) -> bool:
        """Returns whether the run has a budget besides its rounds."""
        return self._most_mb is not None or self._most_s is not None

    def spent_mb(self) -> float:
        """Returns the MB sent and received by a D-Node of this process, on average (as `bytes_per_node`)."""
        own = set(self._d_nodes)
        total = sum(
            count.sent_bytes + count.received_bytes
            for (node, kind), count in self._exchange.counts.items()
            if node in own and kind != REPORT
        )
        return total / _MB / max(1, len(own))

    def is_spent(self) -> bool:
        elapsed_s = max(map(self._exchange.elapsed_s, self._exchange.nodes))
        if self._most_s is not None and elapsed_s >= self._most_s:
            return True
        return self._most_mb is not None and bool(self._d_nodes) and self.spent_mb() >= self._most_mb

    def passes_mark(self) -> bool:
        """Returns whether one of `evaluate_megabytes` was passed since the last call."""
        if self._next == len(self._marks):
            return False
        before, self._next = self._next, bisect_right(self._marks, self.spent_mb())
        return self._next > before


# Descriptions of a node's state tensors, by name prefix; all other tensors are communication state.
_WHOSE = {
    "w": "the generator's parameters",
    "ema": "the generator's parameters",
    "g_state": "the generator's buffers",
    "g_solver": "the states of the generator's optimizer",
    "theta": "the discriminator's parameters",
    "d_state": "the discriminator's buffers",
    "d_solver": "the states of the discriminator's optimizer",
}


def check_finite(tensors: Mapping[str, Tensor]) -> str | None:
    """Returns the part of a node's state that is not finite, in words, or None."""
    bad = [name for name, tensor in tensors.items() if not is_sound(name, tensor)]
    if not bad:
        return None
    known = [name.partition(".")[0] for name in bad if name.partition(".")[0] in _WHOSE]
    first = min(known, key=list(_WHOSE).index, default=None)
    return "the residuals of a node's messages" if first is None else _WHOSE[first]


def diverged(what: str, config: RunConfig, done: int, saved: int) -> NonFiniteError:
    """Returns the error of a run in which `what` is not finite after `done` rounds, `saved` of them saved."""
    if saved:
        rest = f"the last good checkpoint is of round {saved}: resume with {resume_command(config)} and a"
    else:
        rest = "no checkpoint was written before; start again with a"
    return NonFiniteError(
        f"training has diverged: {what} are no longer finite after round {done}; {rest} lower "
        f"--g-learning-rate (it was {g_learning_rate(config):g}) or --d-learning-rate "
        f"({d_learning_rate(config):g})"
    )
