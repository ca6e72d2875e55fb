"""`SynchronousAttachment`: what `attach` returns with ``members`` and without ``every``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from dance.integrations.attachment import Attachment
from dance.integrations.report import Notices
from dance.integrations.synchronous.node import Node, Options
from dance.integrations.synchronous.scheduled_node import ScheduledNode
from dance.synchronous.training_state import Stateful


class SynchronousAttachment(Attachment):
    """One node of a run in which all step on their mean gradient.

    Attributes:
        states: Its `dance.synchronous.ElasticRun`; empty until training begins.
    """

    def __init__(self, options: Options, node_type: type[Node] = ScheduledNode) -> None:
        super().__init__(None, None, {})
        self.notices = Notices(at_every_rank=True)
        self._settings = options
        self._node_type = node_type
        self._node: Node | None = None
        self._has_left = False
        self._objects: dict[str, Stateful] = {}

    @property
    def step(self) -> int:
        """The number of the run's steps before the present one, equal at all nodes."""
        return 0 if self._node is None else self._node.run.step

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that train now; before the first step only this one."""
        return (self._settings.members.node,) if self._node is None else self._node.run.nodes

    def register(self, **objects: Stateful) -> None:
        """Names state that a new node must copy, beyond what the trainer knows. Call it before training."""
        if self._node is not None:
            self._node.run.register(**objects)
        self._objects.update(objects)

    def steps(self, total: int) -> Iterator[int]:
        """Under Accelerate, yields the run's step numbers below ``total``; the loop chooses its own data."""
        raise ValueError("attach: steps() is for a loop under Accelerate; call trainer.train()")

    def batches(self, loader: Iterable[Any], steps: int) -> Iterator[Any]:
        """Under Accelerate, yields this node's batches of any epoch, until the run has taken ``steps``.

        A step has ``gradient_accumulation_steps`` of them. Nodes with the same data divide it.
        """
        raise ValueError("attach: batches() is for a loop under Accelerate; call trainer.train()")

    def shard_loaders(self) -> None:
        """Has no effect, since ``prepare`` shards loaders wherever the ranks are connected."""

    def stats(self) -> dict[str, Any]:
        """Returns `dance.synchronous.ElasticRun.stats`, ``ddp_bytes``, and the last step's ``ranks``."""
        return {} if self._node is None else self._node.stats()

    def close(self) -> None:
        try:
            self._leave()
        finally:
            super().close()

    def _leave(self) -> None:
        if self._node is not None:
            self._node.close()
        elif not self._has_left:
            self._settings.members.close()
        self._has_left = True

    def _adopt(self, node: Node) -> None:
        self._node = node
        self.states = [node.run]
        node.run.register(**self._objects)
