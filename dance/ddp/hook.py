"""The communication hook of DDP: `attach` registers it, `compress_hook` reduces a bucket of gradients."""

# No `from __future__ import annotations`: DDP compares the annotations of a hook with these types.

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future

import dance.distributed as dd
from dance.codecs import DTYPES, Codec
from dance.ddp.buckets import Batch, Bucket, BucketPart, strides_in_bucket
from dance.ddp.futures import after
from dance.ddp.overlap import submit_bucket
from dance.ddp.parameters import ddp_in
from dance.ddp.powersgd_settings import PowerSGD
from dance.ddp.state import NONE, Algorithm, CompressionState
from dance.distributed.group import group_and_state
from dance.distributed.request import Bundle, Request
from dance.distributed.residuals import Residual, add_keeping_rounding_error, is_used_up
from dance.distributed.settings_check import check_same, common_seed

_UNCOMPRESSED = "with the left factors"
_SMALL = 1 << 14  # elements; larger matrices are reduced one by one
_WINDOW_NBYTES = 1 << 23  # holds one of DDP's usual buckets of 25 MB in int8
_FLOATS = tuple(getattr(torch, name) for name in DTYPES)


@dataclass(frozen=True)
class _Factors:
    """The choice of PowerSGD's factors for matrices of ``rows`` rows; equal ones are computed together."""

    rows: int
    group: int | str


def attach(
    ddp: torch.nn.Module,
    codec: Algorithm = "auto",
    *,
    state: CompressionState | None = None,
    **options: Any,
) -> CompressionState:
    """Registers a communication hook that compresses the gradients of ``ddp``. All ranks call it.

    A copy of a DDP module (deepcopy, pickle, torch.save) sends uncompressed gradients until it is attached
    too; it then continues with the original's residuals.

    Args:
        ddp: A DistributedDataParallel module, or a wrapper of one, such as the result of `torch.compile`.
        codec: A codec, its string, a policy, "auto" or "powersgd:rank=4".
        state: An existing state to continue with, instead of ``codec`` and ``options``. The model must have
            the same parameter names.
        **options: Arguments of `CompressionState`.

    Returns:
        The state of the hook, for statistics and checkpoints.

    Raises:
        ValueError: ``ddp`` already has a hook, or ranks differ in codec, rules or other settings.

    Example:
        >>> ddp = DistributedDataParallel(model)
        >>> state = dance.ddp.attach(ddp, codec="int8", rules={"*.bias": "none"})
    """
    ddp = ddp_in(ddp)
    copied = None
    if ddp._comm_hooks:
        hook, other = ddp._comm_hooks[0]
        remedy = "wrap the model in a new DistributedDataParallel"
        if isinstance(other, CompressionState):
            copied = other if other.is_copy else None
            remedy = f"change its codec with state.codec = {str(codec)!r}, or {remedy} for another state"
        if copied is None:
            raise ValueError(
                f"attach: a DDP module keeps its first hook, and this one has {hook.__name__}; {remedy}"
            )
    if getattr(ddp, "skip_all_reduce_unused_params", False):
        raise ValueError("attach: skip_all_reduce_unused_params hides the end of a step; leave it False")
    if state is None:
        state = CompressionState(codec, **options)
        if copied is not None:
            state.load_state_dict(copied.state_dict())
    elif options or codec != "auto":
        raise ValueError("attach: state has a codec and options of its own; pass no others, set state.codec")
    try:
        state.check_loaded(ddp)
    except ValueError as error:
        if copied is None:
            raise
        raise ValueError(
            f"attach: this copy of a DDP module has residuals of another rank ({error}); wrap its .module "
            "in a new DistributedDataParallel to continue without them"
        ) from error
    device = next(ddp.parameters()).device
    check_same("attach", state.settings(), ddp.process_group, device)
    state.seed = common_seed(state.seed, ddp.process_group, device)
    listed = list(ddp._comm_hooks)
    ddp._comm_hooks.clear()
    try:
        ddp.register_comm_hook(state, compress_hook)
    except RuntimeError as error:  # DDP does not list built-in hooks
        ddp._comm_hooks[:] = listed
        raise ValueError(
            "attach: a DDP module keeps its first hook, and this one has a built-in one; "
            "wrap the model in a new DistributedDataParallel"
        ) from error
    state.bind(ddp)
    return state


def compress_hook(state: CompressionState, bucket: dist.GradBucket) -> Future[torch.Tensor]:  # type: ignore[name-defined]
    """Replaces the gradients in ``bucket`` by their mean over all ranks, in place.

    It waits for other ranks only at the last bucket of a step with PowerSGD, and when a policy that learns
    shares its measurements. If a gradient is not finite at any rank, it becomes NaN at all ranks, with
    everything that was encoded together with it, so that every rank's GradScaler skips the step. Residuals
    stay finite. Sparse, float64 and complex gradients are reduced uncompressed.
    """
    parameters = bucket.parameters()
    known = _lookup(state, bucket, parameters)
    with group_and_state(state.module.group)[1].beside(parameters[0].device):
        state.begin(parameters[0])
        return _reduce_bucket(state, bucket, known)


def _reduce_bucket(state: CompressionState, bucket: Any, known: Bucket | None) -> Future[torch.Tensor]:
    buffer = bucket.buffer()
    if known is None:
        future = _reduce_uncompressed(state.module.group, bucket)
    else:
        known.order_by_shape(buffer)
        batch = Batch(bucket=known, buffer=buffer)
        if state.layout.holds:
            future = state.layout.hold(batch, buffer)
        else:
            state.layout.arrived.append(list(known.names))
            future = after(_reduce(state, batch), partial(known.order_as_parameters, buffer), buffer)
    if bucket.is_last():
        if state.layout.holds:
            futures = [each for batch in state.layout.batches() for each in _reduce(state, batch)]
            state.layout.release(futures)
        if state.has_factors():
            state.factors.finish()
        state.end_step()
    return future


def _lookup(state: CompressionState, bucket: Any, parameters: Sequence[torch.Tensor]) -> Bucket | None:
    """Returns names and layout of ``bucket``, None if its gradients cannot be compressed."""
    buffer = bucket.buffer()
    known = state.module.bucket(parameters)
    if known is None:
        names = state.names_of(parameters)
        complexes = any(each.is_complex() for each in parameters)  # pairs of floats in the buffer
        if complexes or buffer.layout != torch.strided or buffer.dtype not in _FLOATS:
            return None
        gradients = bucket.gradients()
        starts = [each.storage_offset() - buffer.storage_offset() for each in gradients]
        spans = [(start, start + each.numel()) for start, each in zip(starts, gradients, strict=True)]
        known = Bucket(names, [each.shape for each in gradients], spans, strides_in_bucket(parameters))
        state.module.keep(parameters, known)
    return known


def _reduce_uncompressed(group: dist.ProcessGroup | None, bucket: Any) -> Future[torch.Tensor]:
    buffer = bucket.buffer()
    if buffer.layout != torch.strided:
        return allreduce_hook(group, bucket)  # type: ignore[arg-type]
    buffer.mul_(1.0 / dist.get_world_size(group))  # as DDP does without a hook; torch's hook divides
    work: Any = dist.all_reduce(buffer, group=group, async_op=True)
    return work.get_future().then(lambda _: buffer)  # type: ignore[no-any-return]


def _reduce(state: CompressionState, batch: Batch) -> list[Future[Any]]:
    """Starts the reduction of ``batch``, in place. It ends when the futures do, after `LowRank.finish`."""
    if state.step < state.start_step or dist.get_world_size(state.module.group) == 1:
        return _encode(state, batch, batch.bucket.parts("none", NONE, lambda name, shape: NONE))
    if isinstance(state.codec, PowerSGD) and batch.nbytes >= state.min_bytes:
        return _factor(state, batch, state.codec)
    parts = batch.bucket.parts("codec", state.codec, lambda name, shape: state.codec_of(name, len(shape)))
    return _encode(state, batch, parts)


def _encode(state: CompressionState, batch: Batch, parts: Sequence[BucketPart]) -> list[Future[Any]]:
    """Reduces ``parts`` by compressed collectives: one call for those with residuals, one for the others."""
    world = dist.get_world_size(state.module.group)
    futures = []
    for keeps in (True, False):
        some = [part for part in parts if state.keeps_residual(part.codec) is keeps]
        if not some:
            continue
        taken = [batch.take(part) for part in some]
        tensors = [tensor for each in taken for tensor in each]
        for tensor in tensors:
            tensor.mul_(1.0 / world)  # the same bits as DDP; a quotient or _foreach_mul_ has others
        bundles = [
            Bundle(part.codec, each, part.names if keeps else (None,) * len(part.names), part.shapes)
            for part, each in zip(some, taken, strict=True)
        ]
        request = Request(
            collective="all_reduce",
            inputs=bundles,
            op=dist.ReduceOp.SUM,
            async_op=True,
            feedback=state.residuals if keeps else None,
            min_bytes=state.min_bytes,
            seed=state.seed,
            nonfinite="zero",
            hierarchical=state.hierarchical,
            two_hops=keeps,
            window_nbytes=_WINDOW_NBYTES,
        )
        work = submit_bucket(request, state.module.group, state.sites)
        done = work.get_future()
        done.add_done_callback(partial(_count, state, work))  # failed calls too
        futures.append(after([done], partial(_end, work, batch, some, taken), tensors[0]))
    state.calls += futures
    return futures


def _count(state: CompressionState, work: dd.Work, done: Future[Any]) -> None:
    state.count(work)


def _end(
    work: dd.Work,
    batch: Batch,
    parts: Sequence[BucketPart],
    taken: Sequence[Sequence[torch.Tensor]],
) -> None:
    """Puts the results in their places; fills them with NaN if any input was non-finite."""
    for part, each in zip(parts, taken, strict=True):
        for tensor in each:
            work.stats().fill_nan_if_nonfinite(tensor)
        batch.put_back(part, each)


def _factor(state: CompressionState, batch: Batch, settings: PowerSGD) -> list[Future[Any]]:
    """Reduces matrices by PowerSGD, vectors in the same messages, and parameters with a rule by `_encode`."""
    from dance.ddp.powersgd import Matrices

    def choose(name: str, shape: torch.Size) -> Any:
        codec = state.codec_of(name, len(shape))
        if codec != NONE:
            return codec
        if not settings.rank_of(shape):
            return _UNCOMPRESSED
        # For small matrices calls take longer than copies, so those of one shape are computed together.
        return _Factors(rows=shape[0], group=shape.numel() if shape.numel() <= _SMALL else name)

    parts = batch.bucket.parts("factors", settings, choose)
    matrices: list[Matrices] = []
    dense: list[torch.Tensor] = []
    taken: list[tuple[BucketPart, list[torch.Tensor]]] = []
    for part in parts:
        if isinstance(part.codec, _Factors):
            [gradient] = each = batch.take(part, whole=True)
            residual = Residual(state.residuals, part.names, part.shapes, gradient.device).values
            rows = part.codec.rows
            matrices.append(Matrices(names=part.names, gradient=gradient, residual=residual, rows=rows))
        elif part.codec is _UNCOMPRESSED:
            if state.residuals.has_any_residual(part.names):
                _add_old_residuals(state, batch, part)
            each = batch.take(part)
            dense += each
        else:
            continue
        taken.append((part, each))
    futures = _encode(state, batch, [part for part in parts if isinstance(part.codec, Codec)])
    if taken:
        state.factors.settings, state.factors.group = settings, state.module.group
        state.factors.sites, state.factors.hierarchical = state.sites, state.hierarchical

        def end() -> None:
            for part, each in taken:
                batch.put_back(part, each)

        futures.append(after([state.factors.start(matrices, dense)], end, taken[0][1][0]))
        flats = [flat for _, each in taken for flat in each]
        state.count_factored(sum(each.numel() for each in flats), str(flats[0].dtype).removeprefix("torch."))
    return futures


def _add_old_residuals(state: CompressionState, batch: Batch, part: BucketPart) -> None:
    """Adds residuals that another codec has left to gradients that are sent uncompressed."""
    for k, name in zip(part.numbers, part.names, strict=True):
        if state.residuals.has_residual(name):
            flat = batch.piece(k)
            residual = state.residual(name, flat)
            add_keeping_rounding_error(flat, residual.view(-1), dist.get_world_size(state.module.group))
            if is_used_up(residual, flat.dtype):
                state.residuals.mark_empty(name)
