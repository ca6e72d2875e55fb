"""Early ends of a run: a spent budget, or training that has diverged.

The exchange counts each node's bytes and seconds. The budget of bytes applies to D-Nodes. Messages of the
kind `REPORT` carry metrics, and do not count.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from typing import Literal

from torch import Tensor

from dance.errors import NonFiniteError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models.build import d_learning_rate, g_learning_rate
from dance.gan.builtin.models.state import has_valid_values
from dance.gan.builtin.output.commands import resume_command
from dance.gan.builtin.output.rows import REPORT
from dance.gan.builtin.session.session import Session

VOTE_EVERY = 10  # rounds between two votes on the end of a run; each costs a message per node
_MB = 1e6

Ending = Literal["spent", "stopped"]


class Budget:
    """The bytes and seconds that the nodes of this process may spend; its state follows from the exchange."""

    def __init__(self, session: Session) -> None:
        config = session.config
        exchange = session.exchange
        self._session = session
        self._exchange = exchange
        self._max_megabytes = config.megabytes
        self._max_seconds = config.virtual_seconds
        first_d_node = 0 if config.spec.pooled else exchange.num_nodes - config.d_nodes
        self._d_nodes = {node for node in exchange.nodes if node >= first_d_node}
        # Marks are the megabytes at which to evaluate. Only a simulation has them: under torchrun no node
        # knows the others' traffic, and all must evaluate together.
        self._marks = sorted(config.evaluate_megabytes) if config.simulate else []
        self._num_passed_marks = bisect_right(self._marks, self._count_megabytes())

    def vote(self) -> Ending | None:
        """Asks whether any node has spent its budget, or has a request to stop that got no answer."""
        is_spent = self.is_spent()
        if not self._exchange.any(is_spent or self._session.stop.is_unanswered):
            return None
        # A second vote finds the reason. A simulation knows it, and sends nothing, so that a resumed run
        # counts equal bytes.
        has_limit = self._max_megabytes is not None or self._max_seconds is not None
        if has_limit and not self._session.has_all_nodes:
            is_spent = self._exchange.any(is_spent)
        return "spent" if is_spent else "stopped"

    def is_spent(self) -> bool:
        """Returns whether the seconds or the megabytes have reached their limit."""
        elapsed_s = max(self._exchange.elapsed_s(node) for node in self._exchange.nodes)
        if self._max_seconds is not None and elapsed_s >= self._max_seconds:
            return True
        if self._max_megabytes is None or not self._d_nodes:
            return False
        return self._count_megabytes() >= self._max_megabytes

    def passes_mark(self) -> bool:
        """Returns whether one of `evaluate_megabytes` was passed since the last call."""
        previous_count = self._num_passed_marks
        if previous_count == len(self._marks):
            return False
        self._num_passed_marks = bisect_right(self._marks, self._count_megabytes())
        return self._num_passed_marks > previous_count

    def _count_megabytes(self) -> float:
        """Returns the MB sent and received per D-Node of this process, like the metric `bytes_per_node`."""
        total_bytes = 0
        for (node, kind), count in self._exchange.counts.items():
            if node in self._d_nodes and kind != REPORT:
                total_bytes += count.sent_bytes + count.received_bytes
        return total_bytes / _MB / max(1, len(self._d_nodes))


# Descriptions of a node's state tensors, by name prefix; all other tensors are communication state.
_STATE_DESCRIPTIONS = {
    "w": "the generator's parameters",
    "ema": "the generator's parameters",
    "g_state": "the generator's buffers",
    "g_solver": "the states of the generator's optimizer",
    "theta": "the discriminator's parameters",
    "d_state": "the discriminator's buffers",
    "d_solver": "the states of the discriminator's optimizer",
}


def describe_nonfinite(tensors: Mapping[str, Tensor]) -> str | None:
    """Returns the part of a node's state that is not finite, in words, or None."""
    invalid_names = [name for name, tensor in tensors.items() if not has_valid_values(name, tensor)]
    if not invalid_names:
        return None
    invalid_prefixes = {name.partition(".")[0] for name in invalid_names}
    for prefix, description in _STATE_DESCRIPTIONS.items():
        if prefix in invalid_prefixes:
            return description
    return "the residuals of a node's messages"


def make_divergence_error(
    subject: str, config: RunConfig, rounds_done: int, saved_round: int
) -> NonFiniteError:
    """Returns the error that says that `subject` is not finite. `saved_round` is 0 without a checkpoint."""
    if saved_round:
        remedy = (
            f"the last good checkpoint is of round {saved_round}: resume with {resume_command(config)} and"
        )
    else:
        remedy = "no checkpoint was written before; start again with"
    return NonFiniteError(
        f"training has diverged: {subject} are no longer finite after round {rounds_done}; {remedy} a lower "
        f"--g-learning-rate (it was {g_learning_rate(config):g}) or --d-learning-rate "
        f"({d_learning_rate(config):g})"
    )
