"""What a run over a network asks of a method: its steps in their order, and its state."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from torch import Tensor

from dance.distributed.exchange import Exchange
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.state import State
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.one_shot.post import Post


class Method(ABC):
    """The hub and the nodes of this process. All processes call `begin`, `collect` and `admit` together.

    `parts` has the images by node; of those in other processes only the count and the shape are known.
    """

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        self.config = config
        self.post = Post(exchange)
        self.parts = dict(enumerate(parts, start=1))
        self.shape = tuple(parts[0].shape[1:])

    @abstractmethod
    def begin(self) -> None:
        """Sends the first messages."""

    def train(self, rounds: int, *, at_most: int | None = None) -> None:  # noqa: B027  # most train nothing
        """Lets each node train alone until it has done `rounds` in total, or `at_most` further ones."""

    def collect(self, rounds_done: int, *, is_preview: bool = False) -> bool:
        """Brings the nodes' generators to the hub. Returns whether it then has a `generator`."""
        return True

    def finish(self) -> bool:
        """Does the hub's slow last work, which a stop may interrupt. Returns whether there was any."""
        return False

    def admit(self, nodes: Collection[int]) -> None:  # noqa: B027
        """Continues with these nodes, which may have missed messages."""

    def roll_back(self, node: int, tensors: Mapping[str, Tensor] | None) -> None:  # noqa: B027
        """Sets a node's networks to those of its checkpoint, or to their beginning. No peer takes part."""

    @property
    @abstractmethod
    def generator(self) -> FinishedGenerator:
        """The generator of the hub."""

    def state(self, node: int) -> State:
        """Returns a node's checkpoint: tensors, and values for JSON."""
        return {}, {"choice": {"used": self.codecs(node)}}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        """Loads a node's checkpoint, as `state` returned it."""
        self.post.codecs[node] = dict(meta["choice"]["used"])

    def losses(self, node: int) -> tuple[float, float] | None:
        """Returns the last losses of D and G at a node that trains."""
        return None

    def codecs(self, node: int) -> dict[str, str]:
        """Returns the codec that a node last used for each kind of packet."""
        return dict(self.post.codecs[node])

    def metrics(self) -> dict[str, Any]:
        """Returns the method's own entries of metrics.jsonl, as known at the hub."""
        return {}
