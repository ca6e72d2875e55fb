"""The communication hook of DDP: `attach` registers it, `compress_hook` reduces a bucket of gradients.

DDP passes a `GradBucket` without names, so the hook first describes it as a `Bucket`.

Results depend on which gradients share a bucket, so ``state.layout`` records that for checkpoints, and the
first step of a resumed run follows it.
"""

# No `from __future__ import annotations`: DDP compares the annotations of a hook with these types.

from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from dance.codecs.base import DTYPES
from dance.ddp.algorithm import Algorithm
from dance.ddp.buckets import Batch, Bucket, strides_in_bucket
from dance.ddp.futures import run_after
from dance.ddp.low_rank import announce_bucket
from dance.ddp.parameters import find_ddp_module
from dance.ddp.reduction import reduce_batch
from dance.ddp.state import CompressionState
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.group import get_state
from dance.lowrank.look_ahead import LookAhead, Optimizers
from dance.lowrank.peers import connect_ahead

# DDP compares the hook's annotation with this class, so it cannot be a `type` statement.
GradBucket: TypeAlias = dist.GradBucket  # type: ignore[attr-defined,name-defined,unused-ignore]  # noqa: UP040
_COMPRESSIBLE_DTYPES = tuple(getattr(torch, name) for name in DTYPES)


def attach(
    ddp: torch.nn.Module,
    codec: Algorithm = "auto",
    *,
    optimizer: Optimizers | None = None,
    state: CompressionState | None = None,
    **options: Any,
) -> CompressionState:
    """Registers a communication hook that compresses the gradients of ``ddp``. All ranks call it.

    A copy of a DDP module (deepcopy, pickle, torch.save) sends uncompressed gradients until it is attached
    too; it then continues with the original's residuals.

    Args:
        ddp: A DistributedDataParallel module, or a wrapper of one, such as the result of `torch.compile`.
        codec: "lowrank", "lowrank:bits=0.25", a codec or its string, a policy, "auto" or "powersgd:rank=4".
        optimizer: The model's optimizer, or a list of them. Its steps then keep the weights a few updates
            ahead, which makes up for the delay of error feedback. "lowrank" needs it.
        state: An existing state to continue with, instead of ``codec`` and ``options``. The model must have
            the same parameter names.
        **options: Arguments of `CompressionState`.

    Returns:
        The state of the hook, for statistics and checkpoints.

    Raises:
        ValueError: ``ddp`` already has a hook, or ranks differ in codec, rules or other settings.

    Example:
        >>> ddp = DistributedDataParallel(model)
        >>> state = dance.ddp.attach(ddp, codec="lowrank", optimizer=optimizer)
    """
    if "members" in options:
        raise ValueError("attach: this hook cannot survive a lost node; pass members to dance.attach")
    ddp = find_ddp_module(ddp)
    copied_state = _find_copied_state(ddp, codec)
    if getattr(ddp, "skip_all_reduce_unused_params", False):
        raise ValueError("attach: skip_all_reduce_unused_params hides the end of a step; leave it False")
    if state is None:
        state = CompressionState(codec, optimizer=optimizer, **options)
        if copied_state is not None:
            state.load_state_dict(copied_state.state_dict())
    elif state.is_closed:
        raise ValueError("attach: state is closed; attach without it, and load its state_dict() afterwards")
    elif options or codec != "auto":
        raise ValueError("attach: state has a codec and options of its own; pass no others, set state.codec")
    elif optimizer is not None:
        state.look_ahead = state.look_ahead or LookAhead("auto")
        state.look_ahead.add_optimizers(optimizer)
    elif state.is_copy and state.look_ahead is not None and state.look_ahead.lacks_optimizer:
        raise ValueError("attach: a copy of a state does not know its optimizer; pass optimizer=optimizer")
    if state.look_ahead is not None:
        state.look_ahead.check_parameters(ddp.parameters())
    try:
        state.check_loaded(ddp)  # raises if the state does not fit the model or its ranks
    except ValueError as error:
        if copied_state is None:
            raise
        raise ValueError(
            f"attach: this copy of a DDP module has residuals of another rank ({error}); wrap its .module "
            "in a new DistributedDataParallel to continue without them"
        ) from error

    device = next(ddp.parameters()).device
    state.agree(ddp.process_group, device)
    connect_ahead(ddp.process_group, state.codec, device, hierarchical=state.hierarchical, sites=state.sites)
    _register_hook(ddp, state)
    state.bind(ddp)
    return state


def _find_copied_state(ddp: DistributedDataParallel, codec: Algorithm) -> CompressionState | None:
    """Returns the state that a copy of an attached module lists but does not use.

    None if ``ddp`` lists no hook. Raises ValueError if it has any other hook.
    """
    if not ddp._comm_hooks:
        return None
    hook, hook_state = ddp._comm_hooks[0]
    remedy = "wrap the model in a new DistributedDataParallel"
    if isinstance(hook_state, CompressionState):
        if hook_state.is_copy:
            return hook_state
        if not hook_state.is_closed:
            remedy = f"change its codec with state.codec = {str(codec)!r}, or {remedy} for another state"
    raise ValueError(f"attach: a DDP module keeps its first hook, and this one has {hook.__name__}; {remedy}")


def _register_hook(ddp: DistributedDataParallel, state: CompressionState) -> None:
    """Registers `compress_hook`, in place of the inactive hook that a copied module still lists."""
    copied_hooks = list(ddp._comm_hooks)
    ddp._comm_hooks.clear()
    try:
        ddp.register_comm_hook(state, compress_hook)
    except RuntimeError as error:  # DDP does not list built-in hooks
        ddp._comm_hooks[:] = copied_hooks
        raise ValueError(
            "attach: a DDP module keeps its first hook, and this one has a built-in one; "
            "wrap the model in a new DistributedDataParallel"
        ) from error


def compress_hook(state: CompressionState, bucket: GradBucket) -> Future[torch.Tensor]:
    """Replaces the gradients in ``bucket`` by their mean over all ranks, in place.

    It waits for other ranks only at the last bucket of a step with "lowrank" or PowerSGD, at that of the
    first step after a resume, and when a policy that learns shares its measurements.

    If a gradient is not finite at any rank, it becomes NaN at all ranks, with
    everything that was encoded together with it, so that every rank's GradScaler skips the step. Residuals
    stay finite. Sparse, float64 and complex gradients are reduced uncompressed.
    """
    if state.is_closed:
        return _reduce_uncompressed(state.ddp_group, bucket)
    parameters = bucket.parameters()
    description = _describe_bucket(state, bucket, parameters)
    device = parameters[0].device
    is_first = bucket.index() == 0
    stall = state.begin_stall(device, is_first=is_first)
    is_low_rank = state.uses_low_rank
    if is_low_rank:
        announce_bucket(state, bucket.buffer(), is_first=is_first)
    # On a GPU, the backward pass does not wait for the hook's work.
    if is_low_rank and device.type == "cuda":  # nor does the link wait for the arithmetic of the next message
        stream: AbstractContextManager[None] = state.low_rank.stream.run_after_current(device)
    else:
        stream = get_state(state.group).use_side_stream(device)
    with stream:
        if is_first and not is_low_rank:
            state.low_rank.end_overlap()
        state.begin(device)
        if description is None:
            future = _reduce_uncompressed(state.ddp_group, bucket)
        else:
            state.inspect(description, bucket.buffer())
            future = _reduce_bucket(state, description, bucket.buffer())
            state.suspects.reductions.append(future)
        if bucket.is_last():
            _finish_step(state, device)
    if stall is not None and bucket.is_last():  # the backward pass waits for this future, which ends last
        future.add_done_callback(lambda _: stall.lap())
    elif stall is not None:
        stall.lap()
    return future


def _reduce_bucket(state: CompressionState, bucket: Bucket, buffer: torch.Tensor) -> Future[torch.Tensor]:
    """Starts the reduction of a bucket; the first step of a resumed run holds it back, to regroup it."""
    bucket.order_by_shape(buffer)  # so that results do not depend on memory formats such as channels_last
    batch = Batch(bucket=bucket, buffer=buffer)
    if state.layout.holds_buckets:
        state.layout.hold(batch)
        future: Future[torch.Tensor] = Future(devices=[buffer.device] if buffer.is_cuda else None)
        future.set_result(buffer)
        return future
    state.layout.arrived_buckets.append(list(bucket.names))
    futures = reduce_batch(state, batch)
    restore_order = partial(bucket.order_as_parameters, buffer)
    return run_after(futures, restore_order, result=buffer)


def _finish_step(state: CompressionState, device: torch.device) -> None:
    """Sends what has waited for the last bucket: held buckets, and PowerSGD's right factors."""
    batches = state.layout.regroup() if state.layout.holds_buckets else []
    futures = [future for batch in batches for future in reduce_batch(state, batch)]
    state.factors.finish()
    if state.uses_low_rank:
        state.low_rank.finish_step()
    if batches:
        for future in futures:
            future.wait()
        state.layout.release(batches)
    state.end_step(device)


def _describe_bucket(
    state: CompressionState, bucket: GradBucket, parameters: Sequence[torch.Tensor]
) -> Bucket | None:
    """Returns names and layout of ``bucket``, None if its gradients cannot be compressed."""
    key = tuple(map(id, parameters))
    if key in state.buckets:
        return state.buckets[key]
    names = state.names_of(parameters)
    buffer = bucket.buffer()
    has_complex = any(param.is_complex() for param in parameters)  # pairs of floats in the buffer
    if has_complex or buffer.layout != torch.strided or buffer.dtype not in _COMPRESSIBLE_DTYPES:
        return None

    shapes = []
    spans = []
    for grad in bucket.gradients():
        start = grad.storage_offset() - buffer.storage_offset()
        shapes.append(grad.shape)
        spans.append((start, start + grad.numel()))
    state.buckets[key] = Bucket(names, shapes, spans, strides_in_bucket(parameters))
    return state.buckets[key]


@bypass()
def _reduce_uncompressed(group: dist.ProcessGroup | None, bucket: GradBucket) -> Future[torch.Tensor]:
    """Averages a bucket with torch's own all-reduce, which `bypass` hides from ``compress_all``."""
    buffer = bucket.buffer()
    if buffer.layout != torch.strided:
        return allreduce_hook(group, bucket)  # type: ignore[arg-type]
    buffer.mul_(1.0 / dist.get_world_size(group))  # as DDP does without a hook; torch's hook divides
    work = dist.all_reduce(buffer, group=group, async_op=True)
    assert work is not None
    return work.get_future().then(lambda _: buffer)
