"""`attach`: builds the run of `dance.attach` for a plain model, with a least number of nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import nn
from torch.optim import Optimizer

from dance.base.spelling import choose_min_nodes
from dance.codecs import Like
from dance.distributed.members import Members
from dance.lowrank.look_ahead import Length, LookAhead
from dance.lowrank.settings import LowRankCodec
from dance.synchronous.compression import parse_gradient_codec
from dance.synchronous.ddp.models import check_arguments, take_as_one
from dance.synchronous.ddp.run import ElasticRun
from dance.synchronous.ddp.worker import Worker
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

    It sends nothing: the first step joins the run, with whatever the script has loaded by then. When
    ``backward()`` returns, the gradients are the mean, unless it is under ``run.no_sync()``.

    Each process is a node, and needs LOCAL_RANK to find its GPU. Choose batches by the step and
    ``members.node``, and save at every node.

    Args:
        model: The model, without a DDP wrapper.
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
        ValueError: An argument is invalid, or the model is wrapped or sharded.

    Example::

        run = dance.synchronous.attach(model, optimizer, members=Members.from_env())
        run.register(scheduler=scheduler)
        for step in run.steps(1000):
            ...
    """
    quorum = Quorum(min_nodes=choose_min_nodes(min_nodes, "min_ranks", min_ranks), wait_s=wait_s, save=save)
    optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    return make_run(model, optimizers, members, codec, look_ahead, quorum, equal_buffers=False)


def make_run(
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    members: Members,
    codec: Like,
    look_ahead: Length | None,
    quorum: Quorum,
    *,
    equal_buffers: bool,
) -> ElasticRun:
    """Checks the arguments of `attach`, and returns a run that has not joined the others yet."""
    check_arguments(model, optimizers, members)
    if any(isinstance(layer, nn.parallel.DistributedDataParallel) for layer in model.modules()):
        raise ValueError(
            "attach: DistributedDataParallel is tied to one process group, and cannot survive a lost node; "
            "pass the plain model, or call dance.attach"
        )
    if members.machine.size > 1:
        raise ValueError(
            f"attach: each process is a node here, but this machine has {members.machine.size} ranks; pass "
            "Members.from_env(), or call dance.attach"
        )
    settings = parse_gradient_codec(codec)
    if look_ahead is None:
        look_ahead = "auto" if isinstance(settings, LowRankCodec) else 0
    models = take_as_one(model, optimizers)
    worker = Worker(
        models, optimizers, members, settings, LookAhead(look_ahead), quorum, equal_buffers=equal_buffers
    )
    return ElasticRun(worker, entry="state")
