"""`attach`: checks the arguments, and builds a `SynchronousRun`."""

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
from dance.synchronous.loop import Quorum
from dance.synchronous.run import SynchronousRun
from dance.synchronous.training_state import TrainingState, list_params

_ADVICE = ". With dance.attach(model, optimizer, members=members), gradients behave as under DDP"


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
) -> SynchronousRun:
    """Trains ``model`` on the mean gradient of the nodes that are alive. Every node calls it.

    It sends nothing: the first step joins the run, with whatever the script has loaded by then.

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
        The object whose `SynchronousRun.steps` drives the loop.

    Raises:
        ValueError: An argument is invalid, or the model is wrapped or sharded.

    Example::

        run = dance.synchronous.attach(model, optimizer, members=Members.from_env())
        run.register(scheduler=scheduler)
        for step in run.steps(1000):
            ...
    """
    quorum = Quorum(min_nodes=choose_min_nodes(min_nodes, "min_ranks", min_ranks), wait_s=wait_s, save=save)
    return SynchronousRun(make_state(model, optimizer, members, codec, look_ahead, quorum), members, quorum)


def make_state(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    members: Members,
    codec: Like,
    look_ahead: Length | None,
    quorum: Quorum,
) -> TrainingState:
    """Checks the arguments of `attach`, and returns the state that they describe."""
    optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    check_arguments(model, optimizers, members)
    if any(isinstance(layer, nn.parallel.DistributedDataParallel) for layer in model.modules()):
        raise ValueError(
            "attach: DistributedDataParallel is tied to one process group, and cannot survive a lost node; "
            "pass the plain model, or call dance.attach"
        )
    min_nodes = quorum.min_nodes
    if isinstance(min_nodes, bool) or not isinstance(min_nodes, int) or min_nodes < 1:
        raise ValueError(f"attach: expected min_nodes to be a number of nodes, at least 1, got {min_nodes!r}")
    settings = parse_gradient_codec(codec)
    if look_ahead is None:
        look_ahead = "auto" if isinstance(settings, LowRankCodec) else 0
    params = dict.fromkeys(param for each in optimizers for param in list_params(each))
    groups = {"the model": params}
    return TrainingState(
        model, optimizers, groups, codec=settings, look_ahead=LookAhead(look_ahead), advice=_ADVICE
    )


def check_arguments(model: nn.Module, optimizers: Sequence[object], members: object) -> None:
    """Raises ValueError for what no run with members can train."""
    if not isinstance(members, Members):
        raise ValueError(f"attach: expected members such as Members.from_env(), got {members!r}")
    has_optimizers = optimizers and all(isinstance(optimizer, Optimizer) for optimizer in optimizers)
    if not isinstance(model, nn.Module) or not has_optimizers:
        types = ", ".join(type(value).__name__ for value in (model, *optimizers))
        raise ValueError(f"attach: expected a torch Module and its Optimizer, got {types}")
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in model.modules()):
        raise ValueError(
            "attach: SyncBatchNorm is tied to one process group, and cannot survive a lost node; pass the "
            "plain model, with its BatchNorm layers"
        )
    for optimizer in optimizers:
        if hasattr(optimizer, "consolidate_state_dict") and getattr(optimizer, "world_size", None) != 1:
            raise ValueError(
                f"attach: {type(optimizer).__name__} is sharded, so a lost node would take a part of its "
                "state along; pass the optimizer that it wraps, or leave members out"
            )
    for name, param in model.named_parameters():
        if nn.parameter.is_lazy(param):
            raise ValueError(f"attach: {name} has no size yet; call the model once before attach")
        if hasattr(param, "to_local"):
            raise ValueError(
                f"attach: {name} is sharded, so a lost node would take a part of it along; use dance.fsdp"
            )
