"""`SynchronousAttachment`: what `attach` returns with ``members`` and without ``every``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from dance.integrations.attachment import Attachment
from dance.integrations.report import Notices
from dance.integrations.synchronous.node import Node, Options
from dance.state.optimizer_states import Stateful


class SynchronousAttachment(Attachment):
    """One node of a run in which all step on their mean gradient.

    Under Accelerate the loop is this; divide the steps by any accumulation:

        attached = dance.attach(accelerator, members=members)
        model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
        for batch in attached.batches(loader, steps=epochs * len(loader)):
            ...

    Returning nodes copy the weights, the optimizer, the scheduler, the loss scale, the step and the state of
    early stopping. Node 0 saves as usual, and each other node into a subfolder such as ``out/node-0002``. Any
    node's checkpoint resumes with any number of nodes. The log has the number of nodes as ``dance/ranks``.

    Only rank 0 is the main process, which runs the trackers, ``save_model`` and uploads; ``is_main_process``,
    ``is_world_process_zero()`` and ``args.should_save`` hold there. To act at each machine, test
    ``is_local_main_process`` or ``is_local_process_zero()``, or pass ``save_on_each_node=True``. If training
    ends without the first machine, the first one that is left becomes the main process, but gets no trackers.

    The nodes with the same data divide each epoch in the order of ``data_seed``, in batches of any size
    unless the sampler is a custom one, whose batches stay whole. The last step has smaller batches, and may
    repeat a few examples. A node with data of its own continues where it stopped. Each reads the whole of a
    stream, and the run waits while a returning node reads up to its position. With fewer than ``min_nodes`` a
    Trainer saves, waits ``wait_s`` for more, and raises PeerError; under Accelerate, pass ``save``.

    With ``Members.per_machine()`` each machine is a node, and the script gets the ranks, collectives and
    sharded loaders of DDP. Epochs become the number of steps that DDP would take, so a run reads fewer
    examples while a machine is away. An evaluation over a prepared loader or ``get_eval_dataloader()`` then
    lacks that machine's examples, but ``trainer.evaluate`` and ``trainer.predict`` read all examples at each
    rank, whose default group then has no other, except in callbacks. With ``load_best_model_at_end``, a
    machine that lacks the best checkpoint copies the weights from another. A further Trainer in the script is
    a single process. Within ``get_train_dataloader`` and while a Trainer saves, ``args.world_size`` is 1, and
    only torch.distributed reaches the other ranks. Each gather takes a round trip, also those of the logged
    loss; TRL's metrics of each step stay this rank's own. ``torch.distributed.checkpoint`` writes a whole
    checkpoint at each machine, so give each its own folder.

    With ``Members.from_env()`` each process is a node, whose trainer is a single process. It is rank 0 of a
    default group without others, so tell the nodes apart by the trainer's ``process_index``, which is the
    node's number. Give a Trainer ``max_steps``, and use none of its collectives before ``attach``. Each node
    evaluates the whole evaluation set, and logs its own loss.

    Attributes:
        states: Its `dance.synchronous.ElasticRun`; empty until training begins.
    """

    def __init__(self, options: Options) -> None:
        super().__init__(None, None, {})
        self.notices = Notices(at_every_rank=True)
        self._settings = options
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
