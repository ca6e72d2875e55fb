"""`attach`: the run of `dance.attach` with other defaults, and with a least number of nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import nn
from torch.optim import Optimizer

from dance.base.spelling import choose_min_nodes
from dance.codecs import Like
from dance.distributed.members import Members
from dance.lowrank.look_ahead import Length
from dance.synchronous.ddp.run import ElasticRun, join_run
from dance.synchronous.loop import Quorum


def attach(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    members: Members,
    codec: Like = "lowrank",
    look_ahead: Length | None = None,
    min_nodes: int | None = None,
    min_ranks: int = 1,
    wait_s: float = 600.0,
    save: Callable[[int], object] | None = None,
) -> ElasticRun:
    """Trains ``model`` on the mean gradient of the nodes that are alive. Every node calls it.

    It starts the run of `dance.attach`. So all nodes have equal weights when it returns, and the gradients
    are their mean when ``backward()`` returns, unless that is under ``run.no_sync()``. By default a step
    waits for all directions, and buffers are averaged only in every tenth step.

    With ``Members.from_env()`` each process is a node, and needs LOCAL_RANK to find its GPU. Choose batches
    by the step and ``members.node``, and save at every node.

    Args:
        model: The model, which needs no DDP wrapper. A ModuleList or ModuleDict is one model too.
        optimizer: Its optimizer, or a list of them.
        members: The nodes of the run, such as ``Members.from_env()``.
        codec: "lowrank", "lowrank:bits=0.25", "none", or a codec such as "int8".
        look_ahead: The updates by which the optimizer keeps the weights ahead. By default "lowrank" follows
            the optimizer's momentum, and other codecs have none.
        min_nodes: With fewer nodes the run calls ``save``, waits for more, and then raises PeerError.
        min_ranks: An alias of ``min_nodes``.
        wait_s: How long it waits for them.
        save: Writes a checkpoint, given the number of steps done; such as the method of `Checkpoints`.

    Returns:
        The object whose `ElasticRun.steps` drives the loop.

    Raises:
        ValueError: An argument is invalid, or the model is sharded.

    Example::

        run = dance.synchronous.attach(model, optimizer, members=Members.from_env())
        run.register(scheduler=scheduler)
        for step in run.steps(1000):
            ...
    """
    quorum = Quorum(min_nodes=choose_min_nodes(min_nodes, "min_ranks", min_ranks), wait_s=wait_s, save=save)
    optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    return join_run(model, optimizers, members, codec, look_ahead, quorum, equal_buffers=False, as_one=True)
