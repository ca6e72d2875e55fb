"""The communication hook of DDP: `attach` registers it, `compress_hook` reduces a bucket of gradients."""

# No `from __future__ import annotations`: DDP compares the annotations of a hook with these types.

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias, cast

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from dance.codecs import DTYPES, Codec
from dance.ddp.buckets import Batch, Bucket, BucketPart, strides_in_bucket
from dance.ddp.futures import run_after
from dance.ddp.overlap import submit_bucket
from dance.ddp.parameters import ddp_in
from dance.ddp.powersgd import Matrices
from dance.ddp.powersgd_settings import PowerSGD
from dance.ddp.state import NONE, Algorithm, CompressionState
from dance.distributed.bypass import bypass
from dance.distributed.group import group_and_state
from dance.distributed.request import Bundle, Request, dtype_text
from dance.distributed.residuals import Residual, add_keeping_rounding_error, is_used_up
from dance.distributed.settings_check import check_same, common_seed
from dance.policy import Policy

GradBucket: TypeAlias = dist.GradBucket  # type: ignore[attr-defined,name-defined,unused-ignore]
Futures: TypeAlias = list[Future[torch.Tensor]]
CodecPart: TypeAlias = BucketPart[Codec | Policy]
_SMALL_MATRIX_NUMEL = 1 << 14  # larger matrices are reduced one by one
_WINDOW_NBYTES = 1 << 23  # holds one of DDP's usual buckets of 25 MB in int8
_COMPRESSIBLE_DTYPES = tuple(getattr(torch, name) for name in DTYPES)


@dataclass(frozen=True)
class _AsFactors:
    """PowerSGD sends a matrix of ``rows`` rows as factors; those with equal fields are computed together."""

    rows: int
    group: int | str


@dataclass(frozen=True)
class _BesideFactors:
    """PowerSGD sends a gradient uncompressed, in the message of the left factors."""


_LowRankMethod: TypeAlias = _AsFactors | _BesideFactors | Codec | Policy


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
    copied_state = _find_copied_state(ddp, codec)
    if getattr(ddp, "skip_all_reduce_unused_params", False):
        raise ValueError("attach: skip_all_reduce_unused_params hides the end of a step; leave it False")
    if state is None:
        state = CompressionState(codec, **options)
        if copied_state is not None:
            state.load_state_dict(copied_state.state_dict())
    elif options or codec != "auto":
        raise ValueError("attach: state has a codec and options of its own; pass no others, set state.codec")
    try:
        state.check_loaded(ddp)
    except ValueError as error:
        if copied_state is None:
            raise
        raise ValueError(
            f"attach: this copy of a DDP module has residuals of another rank ({error}); wrap its .module "
            "in a new DistributedDataParallel to continue without them"
        ) from error

    device = next(ddp.parameters()).device
    check_same("attach", state.settings(), ddp.process_group, device)
    state.seed = common_seed(state.seed, ddp.process_group, device)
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
        remedy = f"change its codec with state.codec = {str(codec)!r}, or {remedy} for another state"
    raise ValueError(f"attach: a DDP module keeps its first hook, and this one has {hook.__name__}; {remedy}")


def _register_hook(ddp: DistributedDataParallel, state: CompressionState) -> None:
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

    It waits for other ranks only at the last bucket of a step with PowerSGD, and when a policy that learns
    shares its measurements. If a gradient is not finite at any rank, it becomes NaN at all ranks, with
    everything that was encoded together with it, so that every rank's GradScaler skips the step. Residuals
    stay finite. Sparse, float64 and complex gradients are reduced uncompressed.

    Args:
        state: The state that was registered with this hook; each DDP module needs its own.
        bucket: The gradients, as DDP passes them.

    Returns:
        A future of the bucket's buffer.
    """
    parameters = bucket.parameters()
    description = _describe_bucket(state, bucket, parameters)
    _, group_state = group_and_state(state.module.group)
    with group_state.beside(parameters[0].device):
        state.begin(parameters[0])
        if description is None:
            future = _reduce_uncompressed(state.module.group, bucket)
        else:
            future = _reduce_bucket(state, description, bucket.buffer())
        if bucket.is_last():
            _finish_step(state)
    return future


def _reduce_bucket(state: CompressionState, bucket: Bucket, buffer: torch.Tensor) -> Future[torch.Tensor]:
    """Starts the reduction of a bucket; the first step of a resumed run holds it back, to regroup it."""
    bucket.order_by_shape(buffer)
    batch = Batch(bucket=bucket, buffer=buffer)
    if state.layout.holds:
        return state.layout.hold(batch, buffer)
    state.layout.arrived.append(list(bucket.names))
    futures = _reduce_batch(state, batch)
    return run_after(futures, partial(bucket.order_as_parameters, buffer), buffer)


def _finish_step(state: CompressionState) -> None:
    """Sends what has waited for the last bucket: held buckets, and PowerSGD's right factors."""
    if state.layout.holds:
        futures = []
        for batch in state.layout.batches():
            futures.extend(_reduce_batch(state, batch))
        state.layout.release(futures)
    if state.has_factors():
        state.factors.finish()
    state.end_step()


def _describe_bucket(
    state: CompressionState, bucket: GradBucket, parameters: Sequence[torch.Tensor]
) -> Bucket | None:
    """Returns names and layout of ``bucket``, None if its gradients cannot be compressed."""
    description = state.module.find_bucket(parameters)
    if description is not None:
        return description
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
    description = Bucket(names, shapes, spans, strides_in_bucket(parameters))
    state.module.add_bucket(parameters, description)
    return description


@bypass()
def _reduce_uncompressed(group: dist.ProcessGroup | None, bucket: GradBucket) -> Future[torch.Tensor]:
    buffer = bucket.buffer()
    if buffer.layout != torch.strided:
        return allreduce_hook(group, bucket)  # type: ignore[arg-type]
    buffer.mul_(1.0 / dist.get_world_size(group))  # as DDP does without a hook; torch's hook divides
    work = dist.all_reduce(buffer, group=group, async_op=True)
    assert work is not None
    return work.get_future().then(lambda _: buffer)  # type: ignore[no-any-return]


def _reduce_batch(state: CompressionState, batch: Batch) -> Futures:
    """Starts the reduction of ``batch``, in place. It ends when the futures do, after `LowRank.finish`."""
    parts: list[CodecPart]
    if state.step < state.start_step or dist.get_world_size(state.module.group) == 1:
        parts = batch.bucket.parts("none", NONE, lambda name, shape: NONE)
    elif isinstance(state.codec, PowerSGD) and batch.nbytes >= state.min_bytes:
        return _reduce_low_rank(state, batch, state.codec)
    else:
        parts = batch.bucket.parts("codec", state.codec, lambda name, shape: state.codec_of(name, len(shape)))
    return _reduce_encoded(state, batch, parts)


def _reduce_encoded(state: CompressionState, batch: Batch, parts: Sequence[CodecPart]) -> Futures:
    """Reduces ``parts`` by compressed collectives: one call for those with residuals, one for the others."""
    futures = []
    for with_feedback in (True, False):
        call_parts = [part for part in parts if state.keeps_residual(part.codec) is with_feedback]
        if call_parts:
            futures.append(_start_all_reduce(state, batch, call_parts, with_feedback))
    state.calls.extend(futures)
    return futures


def _start_all_reduce(
    state: CompressionState, batch: Batch, parts: Sequence[CodecPart], with_feedback: bool
) -> Future[torch.Tensor]:
    """Averages ``parts`` in one call, and returns a future that completes when they are back in ``batch``."""
    world = dist.get_world_size(state.module.group)
    grads_by_part = [batch.take(part) for part in parts]
    bundles = []
    for part, grads in zip(parts, grads_by_part, strict=True):
        for grad in grads:
            grad.mul_(1.0 / world)  # the same bits as DDP; a quotient or _foreach_mul_ has others
        keys = part.names if with_feedback else (None,) * len(part.names)
        bundles.append(Bundle(part.codec, grads, keys, part.shapes))
    request = Request(
        collective="all_reduce",
        inputs=bundles,
        op=dist.ReduceOp.SUM,
        async_op=True,
        feedback=state.residuals if with_feedback else None,
        min_bytes=state.min_bytes,
        seed=state.seed,
        nonfinite="zero",
        hierarchical=state.hierarchical,
        two_hops=with_feedback,
        window_nbytes=_WINDOW_NBYTES,
    )
    work = submit_bucket(request, state.module.group, state.sites)

    def store_results() -> None:
        for part, grads in zip(parts, grads_by_part, strict=True):
            for grad in grads:
                work.stats().fill_nan_if_nonfinite(grad)
            batch.put_back(part, grads)

    future = work.get_future()
    future.add_done_callback(lambda _: state.count(work))  # failed calls too
    return run_after([future], store_results, grads_by_part[0][0])


def _choose_low_rank_method(
    state: CompressionState, settings: PowerSGD, name: str, shape: torch.Size
) -> _LowRankMethod:
    """Returns how the gradient of a parameter is sent in a step with PowerSGD."""
    codec = state.codec_of(name, len(shape))
    if codec != NONE:
        return codec
    if settings.rank_of(shape) == 0:
        return _BesideFactors()
    # For small matrices calls take longer than copies, so those of one shape are computed together.
    if shape.numel() <= _SMALL_MATRIX_NUMEL:
        return _AsFactors(rows=shape[0], group=shape.numel())
    return _AsFactors(rows=shape[0], group=name)


def _reduce_low_rank(state: CompressionState, batch: Batch, settings: PowerSGD) -> Futures:
    """Reduces matrices by PowerSGD, vectors in the same messages, and parameters with a rule by its codec."""
    parts = batch.bucket.parts("factors", settings, partial(_choose_low_rank_method, state, settings))
    matrices = []
    dense_grads = []
    codec_parts = []
    parts_and_grads = []  # all that PowerSGD's messages carry
    for part in parts:
        if isinstance(part.codec, _AsFactors):
            [grad] = batch.take(part, whole=True)
            residual = Residual(state.residuals, part.names, part.shapes, grad.device).values
            matrices.append(
                Matrices(names=part.names, gradient=grad, residual=residual, rows=part.codec.rows)
            )
            parts_and_grads.append((part, [grad]))
        elif isinstance(part.codec, _BesideFactors):
            if state.residuals.has_any_residual(part.names):
                _add_old_residuals(state, batch, part)
            grads = batch.take(part)
            dense_grads.extend(grads)
            parts_and_grads.append((part, grads))
        else:
            codec_parts.append(cast(CodecPart, part))
    futures = _reduce_encoded(state, batch, codec_parts)
    if not parts_and_grads:
        return futures

    def store_results() -> None:
        for part, grads in parts_and_grads:
            batch.put_back(part, grads)

    low_rank = state.factors
    low_rank.settings = settings
    low_rank.group = state.module.group
    low_rank.sites = state.sites
    low_rank.hierarchical = state.hierarchical
    future = low_rank.start(matrices, dense_grads)

    all_grads = [stack.gradient for stack in matrices] + dense_grads
    futures.append(run_after([future], store_results, all_grads[0]))
    state.count_factored(sum(grad.numel() for grad in all_grads), dtype_text(all_grads[0].dtype))
    return futures


def _add_old_residuals(state: CompressionState, batch: Batch, part: BucketPart[_LowRankMethod]) -> None:
    """Adds residuals that another codec has left to gradients that are sent uncompressed."""
    for position, name in zip(part.positions, part.names, strict=True):
        if state.residuals.has_residual(name):
            grad = batch.piece(position)
            residual = state.residual(name, grad)
            add_keeping_rounding_error(grad, residual.view(-1), dist.get_world_size(state.module.group))
            if is_used_up(residual, grad.dtype):
                state.residuals.mark_empty(name)
