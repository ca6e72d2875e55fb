"""`dance.attach`: passes the recommended settings to the package that suits a model or a trainer."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Literal, overload

import torch

import dance.ddp
import dance.fsdp
import dance.integrations
from dance.base import slurm
from dance.base.snapshot import rank_and_world
from dance.base.transcript import announce
from dance.codecs import Codec
from dance.distributed.members import Members
from dance.integrations.options import RECOMMENDED, RECOMMENDED_FOR_REPLICAS
from dance.integrations.report import format_first_line
from dance.integrations.sharded import choose_codec, is_sharded
from dance.lowrank.look_ahead import Length, Optimizers
from dance.synchronous.ddp.run import ElasticRun, join_run
from dance.synchronous.loop import Quorum

_LOG = logging.getLogger("dance")


@overload
def attach(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: Optimizers,
    *,
    members: Members,
    codec: str | Codec = "recommended",
    look_ahead: Length = "auto",
) -> ElasticRun: ...


@overload
def attach(
    model: torch.nn.Module,
    optimizer: Optimizers,
    *,
    codec: str | Codec = "recommended",
    look_ahead: Length = "auto",
) -> dance.ddp.CompressionState | dance.fsdp.Compression: ...


@overload
def attach(
    model: object,
    *,
    members: Members,
    codec: str | Codec = "recommended",
    look_ahead: Length = "auto",
    connect_ranks: Literal[True] = True,
) -> dance.integrations.SynchronousAttachment: ...


@overload
def attach(
    model: object, *, codec: str | Codec = "recommended", look_ahead: Length = "auto"
) -> dance.integrations.Attachment: ...


def attach(
    model: object,
    optimizer: Optimizers | None = None,
    *,
    members: Members | None = None,
    codec: str | Codec = "recommended",
    look_ahead: Length = "auto",
    connect_ranks: Literal[True] = True,
) -> dance.ddp.CompressionState | dance.fsdp.Compression | dance.integrations.Attachment | ElasticRun:
    """Compresses the gradients of a model or a trainer, so that training over a slow link saves time.

    All ranks call it before training starts. It also changes the optimizer's step, which then keeps the
    weights a few updates ahead. It prints one line about both, and later how much the other machines add.

    The rate of "lowrank" is its number of bits per parameter and step. "lowrank:bits=0.25" fixes it.
    Otherwise it starts at a floor, and takes the highest value at which a step is at most 5 % longer than
    there. It falls within three steps after a link has slowed down, and rises within ten after it has
    recovered. The floor is 0.25 bits for matrices of about 384 x 384 or more. It rises to 1 bit for narrow
    ones, such as LoRA adapters, and under Muon. Below 2 bits the factors travel at 3 bits per value. From 2
    to 4 bits whole gradients travel in "eden", at 8 in "int8", at 16 in "bf16", and at 32 as they are. If the
    model fits into one of DDP's buckets, a smaller ``bucket_cap_mb`` allows a higher rate.
    ``stats()["bits"]`` is the present rate, which trainers log as ``dance/bits``; the logger "dance.lowrank"
    reports each change at the level INFO.

    Directions can be late: with "lowrank:bits=0.25,wait=0.125" a step waits for an eighth of each factor, and
    the rest is added to the next gradient. With "wait=auto" it waits for everything on a fast link and under
    Muon, and otherwise for an eighth, at 1/16 to 1 bit. A late step makes about 0.8 times the progress of one
    that waits, and 0.7 with a large batch, which the choice does not notice. Late directions travel over a
    gloo group of their own, so neither your collectives nor ``torch.cuda.synchronize()`` wait for them. If
    gloo cannot connect within 12 seconds, each step waits for everything; set GLOO_SOCKET_IFNAME to the
    interface that reaches the others. ``state_dict()`` saves them. A rollback, ``forget_step()`` and a change
    to 8 bits or to another codec drop them.

    The look-ahead is b / (3 (1 - b)) updates long for a momentum b, and at most 3, so plain SGD gets none. It
    grows to that length over about 20 steps. Under SGD it is at most two updates at 0.5 bits, and one from 1
    bit on. Adam and AdamW take a third of the step without momentum (quasi-hyperbolic Adam, Ma and Yarats
    2019). Other optimizers keep a copy of the latest update, which is dropped when your script replaces the
    weights. It also applies to optimizers that you create later, and to those inside wrappers such as ZeRO
    and SAM. It improves uncompressed training too, so compare with ``codec="none"`` and not only with DDP.

    The residuals of "lowrank" follow the script. The excess of a gradient over three times the usual size
    affects only its own step. A gradient that is not finite gives NaN at all ranks, and a step that is
    skipped for it is never delivered. Rows of an embedding stand still after 16 steps without use, unless it
    is tied to the output layer. `dance.ddp.CompressionState` describes rollbacks, and masked and discarded
    gradients.

    The report is also in ``stats()``, where ``speedup`` is the examples per second relative to this machine
    alone. ``progress`` multiplies that by the estimated worth of a step of "lowrank", and subtracts a tenth
    for overhead that is timed as computing. One machine can also take a smaller batch, so it is called
    probably faster below a ``progress`` of 1.3. Both ratios start anew when a machine leaves or joins.
    Without ``members`` the report assumes equal batches, and counts a slower rank as waiting. Your own
    collectives count as computing. Under HSDP on a GPU it understates the gain. The level WARNING of the
    logger "dance.pace" hides the lines.

    A bit-exact resume needs a fixed rate, the same backend, and the same number of messages per step: up to
    six, or four over NCCL if a round trip takes 5 ms or more. Between machines with several GPUs each, the
    CPU adds up and encodes the late directions.

    Args:
        model: A DistributedDataParallel module, a model under FSDP2, a `transformers.Trainer`, an
            `accelerate.Accelerator` or a Lightning `Trainer`.
        optimizer: The model's optimizer, or a list of them. A trainer's are found by themselves.
        members: The result of `dance.Members.per_machine`. The run then survives lost machines, and returns
            a `dance.synchronous.ElasticRun` that drives the loop. It takes a model with or without DDP, a
            list of models, a transformers Trainer or an Accelerator.
        codec: The recommended one is "lowrank:wait=auto", which follows the link. It needs replicas, so a
            model that FSDP2 shards over all ranks gets "int8".
        look_ahead: The number of updates by which the weights are ahead; 0 leaves the optimizer alone.
        connect_ranks: Has no effect, since the ranks of a trainer are always connected.

    Returns:
        What the `attach` of `dance.ddp`, `dance.fsdp` or `dance.integrations` returns; these have further
        options. It has ``stats()`` and ``close()``. Save a model's ``state_dict()`` with the checkpoints of
        each rank; a trainer does that by itself.

    Raises:
        ValueError: For another kind of model, one without its optimizer, or ranks that differ in settings.

    Example:
        >>> state = dance.attach(DistributedDataParallel(model), optimizer)
    """
    if not connect_ranks:
        raise ValueError(
            f"attach: connect_ranks={connect_ranks!r} would make every machine rank 0; leave it out, and "
            "test is_local_process_zero() or is_local_main_process for what each machine should do"
        )
    if members is not None:
        return _attach_members(model, optimizer, members, codec, look_ahead)
    if not isinstance(model, torch.nn.Module):
        if optimizer is not None:
            raise ValueError(
                f"attach: expected a model with the optimizer, got {type(model).__name__}; pass the module "
                "that DistributedDataParallel or fully_shard returned, or a trainer without its optimizer"
            )
        return dance.integrations.attach(model, codec, look_ahead=look_ahead, report=True)
    if optimizer is None:
        raise ValueError("attach: a model needs its optimizer; call dance.attach(model, optimizer)")
    attach_model = dance.fsdp.attach if is_sharded(model) else dance.ddp.attach
    state = attach_model(
        model, choose_codec(model, codec), optimizer=optimizer, look_ahead=look_ahead, report=True
    )
    rank, world = rank_and_world()
    if slurm.get_local_rank(rank, world) == 0:
        announce(_LOG, format_first_line(model, state, {"report": True}, world))
    return state


def _attach_members(
    model: object,
    optimizer: Optimizers | None,
    members: Members,
    codec: str | Codec,
    look_ahead: Length,
) -> dance.integrations.SynchronousAttachment | ElasticRun:
    if not isinstance(members, Members):
        raise ValueError(f"attach: expected members from dance.Members.per_machine(), got {members!r}")
    if codec == RECOMMENDED:
        codec = RECOMMENDED_FOR_REPLICAS
    if isinstance(model, Sequence):
        model = torch.nn.ModuleList(model)
    if optimizer is None and not isinstance(model, torch.nn.Module):
        return dance.integrations.attach(model, codec, members=members, look_ahead=look_ahead)
    if optimizer is None or not isinstance(model, torch.nn.Module):
        raise ValueError(
            "attach: expected a model with its optimizer, or a trainer without one, got "
            f"{type(model).__name__}"
        )
    optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    return join_run(model, optimizers, members, codec, look_ahead, Quorum())
