"""Averages a batch of gradients over all ranks, by compressed collectives, "lowrank" or PowerSGD.

A batch is divided into parts, one per method: a codec, a policy, "lowrank", or a role in PowerSGD.

PowerSGD sends a matrix as two thin factors. The left ones travel at once, the right ones of all buckets after
the last bucket (`LowRank.finish`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import cast

import torch
import torch.distributed as dist
from torch.futures import Future

from dance.codecs import Codec
from dance.ddp.algorithm import UNCOMPRESSED
from dance.ddp.buckets import Batch, BucketPart
from dance.ddp.futures import run_after
from dance.ddp.overlap import submit_bucket
from dance.ddp.powersgd import Matrices
from dance.ddp.powersgd_settings import PowerSGD
from dance.ddp.state import CompressionState
from dance.distributed.engine.request import Bundle, Request
from dance.distributed.engine.residuals import Residual, add_keeping_rounding_error, is_used_up
from dance.lowrank.settings import LowRankCodec
from dance.policy import Policy

type Futures = list[Future[torch.Tensor]]
type CodecPart = BucketPart[Codec | Policy]
_SMALL_MATRIX_NUMEL = 1 << 14  # larger matrices are reduced one by one
_WINDOW_NBYTES = 1 << 23  # holds one of DDP's usual buckets of 25 MB in int8


@dataclass(frozen=True)
class _AsFactors:
    """PowerSGD sends a matrix of ``rows`` rows as factors; those with equal fields are computed together."""

    rows: int
    group: int | str  # the number of elements of a small matrix; the name of a large one, which stays alone


@dataclass(frozen=True)
class _BesideFactors:
    """PowerSGD sends a gradient uncompressed, in the message of the left factors."""


@dataclass(frozen=True)
class _AsTiles:
    """The gradient is sent by "lowrank"."""


type _Method = _AsFactors | _BesideFactors | _AsTiles | Codec | Policy


def reduce_batch(state: CompressionState, batch: Batch) -> Futures:
    """Starts the reduction of ``batch``, in place. It ends when the futures do, after the last bucket."""
    is_small = batch.buffer.nbytes < state.min_bytes
    settings = (state.codec, state.low_rank.encoding, state.fine_names, is_small)
    parts = batch.bucket.parts(settings, partial(_choose_method, state, batch))
    tile_parts = [part for part in parts if isinstance(part.codec, _AsTiles)]
    factor_parts = [part for part in parts if isinstance(part.codec, (_AsFactors, _BesideFactors))]
    codec_parts = [
        part for part in parts if not isinstance(part.codec, (_AsTiles, _AsFactors, _BesideFactors))
    ]
    futures = _reduce_encoded(state, batch, cast(list[CodecPart], codec_parts)) if codec_parts else []
    futures += [
        _start_tiles(state, batch, part) for part in tile_parts if any(map(torch.Size.numel, part.shapes))
    ]
    if factor_parts:
        futures.append(_start_powersgd(state, batch, factor_parts))
    return futures


def _choose_method(state: CompressionState, batch: Batch, name: str, shape: torch.Size) -> _Method:
    """Returns how the gradient of a parameter is sent in this step."""
    if state.world == 1:
        return UNCOMPRESSED
    codec = state.codec_of(name, len(shape))
    if batch.buffer.nbytes < state.min_bytes:
        return codec
    if isinstance(state.codec, LowRankCodec):
        plain_codec = state.low_rank.encoding.choose_plain_codec(batch.buffer.element_size())
        if plain_codec is None and name in state.fine_names:
            return codec
        return state.find_rule(name) or plain_codec or _AsTiles()
    if not isinstance(state.codec, PowerSGD) or codec != UNCOMPRESSED:  # a rule may name another codec
        return codec
    if state.codec.rank_of(shape) == 0:  # a vector, or a matrix whose factors would save too little
        return _BesideFactors()
    # For small matrices calls take longer than copies, so those of one shape are computed together.
    return _AsFactors(rows=shape[0], group=shape.numel() if shape.numel() <= _SMALL_MATRIX_NUMEL else name)


def _start_tiles(state: CompressionState, batch: Batch, part: BucketPart[_Method]) -> Future[torch.Tensor]:
    [grads] = batch.take(part, whole=True)
    shapes = [batch.bucket.shapes[position] for position in part.positions]
    future = state.start_tiles(part.names, shapes, grads, state.connect(), weight=1.0 / state.world)
    if len(part.runs) == 1:  # `take` has returned a view
        return future
    return run_after([future], partial(batch.put_back, part, [grads]), result=grads)


def _reduce_encoded(state: CompressionState, batch: Batch, parts: Sequence[CodecPart]) -> Futures:
    """Reduces ``parts`` by compressed collectives: one call for those with residuals, one for the others."""
    state.low_rank.settle(batch.bucket.names)  # in the last step they may have been sent as factors
    futures = []
    for with_feedback in (True, False):
        call_parts = [part for part in parts if state.keeps_residual(part.codec) is with_feedback]
        if call_parts:
            futures.append(_start_all_reduce(state, batch, call_parts, with_feedback))
    state.calls.extend(futures)  # the state waits for these before it undoes a failed step
    return futures


def _start_all_reduce(
    state: CompressionState, batch: Batch, parts: Sequence[CodecPart], with_feedback: bool
) -> Future[torch.Tensor]:
    """Averages ``parts`` in one call, and returns a future that completes when they are back in ``batch``."""
    grads_by_part = [batch.take(part) for part in parts]
    bundles = []
    for part, grads in zip(parts, grads_by_part, strict=True):
        for grad in grads:
            grad.mul_(1.0 / state.world)  # the same bits as DDP; a quotient or _foreach_mul_ has others
        keys = part.names if with_feedback else (None,) * len(part.names)  # of the residuals
        bundles.append(Bundle(part.codec, grads, keys, part.shapes))
    request = Request(
        collective="all_reduce",
        inputs=bundles,
        op=dist.ReduceOp.SUM,
        async_op=True,
        feedback=state.residuals if with_feedback else None,
        min_bytes=state.min_bytes,
        seed=state.seed,
        nonfinite="zero",  # `store_results` turns such gradients into NaN, at all ranks
        hierarchical=state.hierarchical,
        # Sums are encoded again for their way back, which saves bytes; the residuals keep that error.
        two_hops=with_feedback,
        window_nbytes=_WINDOW_NBYTES,  # a larger call is sent in several pieces, one after another
    )
    work = submit_bucket(request, state.group, state.sites)

    def store_results() -> None:
        for part, grads in zip(parts, grads_by_part, strict=True):
            for grad in grads:
                work.stats().fill_nan_if_nonfinite(grad)
            batch.put_back(part, grads)

    future = work.get_future()
    future.add_done_callback(lambda _: state.count(work))  # adds to the statistics, also after a failure
    first_grad = grads_by_part[0][0]  # any gradient will do: it gives the future its device
    return run_after([future], store_results, first_grad)


def _start_powersgd(
    state: CompressionState, batch: Batch, parts: Sequence[BucketPart[_Method]]
) -> Future[torch.Tensor]:
    """Reduces matrices by PowerSGD, and vectors in the same messages."""
    matrices = []
    dense_grads = []
    grads_by_part = []
    for part in parts:
        if isinstance(part.codec, _AsFactors):
            grads = batch.take(part, whole=True)
            residual = Residual(state.residuals, part.names, part.shapes, grads[0].device).values
            matrices.append(
                Matrices(names=part.names, gradient=grads[0], residual=residual, rows=part.codec.rows)
            )
        else:
            if state.residuals.has_any_residual(part.names):
                _add_old_residuals(state, batch, part)
            grads = batch.take(part)
            dense_grads.extend(grads)
        grads_by_part.append(grads)

    def store_results() -> None:
        for part, grads in zip(parts, grads_by_part, strict=True):
            batch.put_back(part, grads)

    state.factors.settings = state.codec  # they may change between steps
    future = state.factors.start(matrices, dense_grads, state.connect())
    return run_after([future], store_results, result=grads_by_part[0][0])


def _add_old_residuals(state: CompressionState, batch: Batch, part: BucketPart[_Method]) -> None:
    """Adds residuals that another codec has left to gradients that are sent uncompressed.

    What a 16-bit gradient cannot hold stays in the residual, for the next step.
    """
    for position, name in zip(part.positions, part.names, strict=True):
        if state.residuals.has_residual(name):
            grad = batch.get_grad(position)
            residual = Residual(state.residuals, (name,), (grad.shape,), grad.device).values
            # Residuals stem from gradients that were divided by the world size, which this one is not yet.
            add_keeping_rounding_error(grad, residual, scale=state.world)
            if is_used_up(residual, grad.dtype):
                state.residuals.mark_empty(name)
