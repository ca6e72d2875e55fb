"""Averages a batch of gradients over all ranks, by compressed collectives, "lowrank" or PowerSGD.

A batch is divided into parts, one per method: a codec, a policy, or a role in PowerSGD.

PowerSGD sends a matrix as two thin factors. The left ones travel at once, the right ones of all buckets after
the last bucket (`LowRank.finish`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias, cast

import torch
import torch.distributed as dist
from torch.futures import Future

from dance.codecs import Codec
from dance.ddp.algorithm import UNCOMPRESSED
from dance.ddp.buckets import Batch, BucketPart
from dance.ddp.futures import run_after
from dance.ddp.low_rank import make_peers, start_tiles
from dance.ddp.overlap import submit_bucket
from dance.ddp.powersgd import Matrices
from dance.ddp.powersgd_settings import PowerSGD
from dance.ddp.state import CompressionState
from dance.distributed.request import Bundle, Request
from dance.distributed.residuals import Residual, add_keeping_rounding_error, is_used_up
from dance.lowrank.settings import LowRankCodec
from dance.policy import Policy

Futures: TypeAlias = list[Future[torch.Tensor]]
CodecPart: TypeAlias = BucketPart[Codec | Policy]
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


_PowerSgdMethod: TypeAlias = _AsFactors | _BesideFactors | Codec | Policy


def reduce_batch(state: CompressionState, batch: Batch) -> Futures:
    """Starts the reduction of ``batch``, in place. It ends when the futures do, after `LowRank.finish`."""
    parts: list[CodecPart]
    if dist.get_world_size(state.module.group) == 1:
        parts = batch.bucket.parts("none", UNCOMPRESSED, lambda name, shape: UNCOMPRESSED)
    elif isinstance(state.codec, PowerSGD) and batch.nbytes >= state.min_bytes:
        return _reduce_powersgd(state, batch, state.codec)
    elif isinstance(state.codec, LowRankCodec) and batch.nbytes >= state.min_bytes:
        return _reduce_low_rank(state, batch)
    else:
        parts = batch.bucket.parts("codec", state.codec, lambda name, shape: state.codec_of(name, len(shape)))
    return _reduce_encoded(state, batch, parts)


def _reduce_low_rank(state: CompressionState, batch: Batch) -> Futures:
    """Reduces parameters with a rule by its codec, and the others as the rate of this step demands."""
    encoding = state.low_rank.encoding
    plain_codec = encoding.choose_plain_codec(batch.get_grad(0).element_size())

    def choose_codec(name: str, shape: torch.Size) -> Codec | Policy | None:
        if plain_codec is None and name in state.fine_names:
            return state.codec_of(name, len(shape))
        return state.find_rule(name) or plain_codec

    parts = batch.bucket.parts("lowrank", encoding, choose_codec)
    codec_parts = []
    tile_parts = []
    for part in parts:
        if part.codec is not None:
            codec_parts.append(cast(CodecPart, part))
        elif any(map(torch.Size.numel, part.shapes)):
            tile_parts.append(part)
    futures = _reduce_encoded(state, batch, codec_parts) if codec_parts else []
    for part in tile_parts:
        futures.append(start_tiles(state, batch, cast(BucketPart[Codec | None], part)))
    return futures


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
    world = dist.get_world_size(state.module.group)
    grads_by_part = [batch.take(part) for part in parts]
    bundles = []
    for part, grads in zip(parts, grads_by_part, strict=True):
        for grad in grads:
            grad.mul_(1.0 / world)  # the same bits as DDP; a quotient or _foreach_mul_ has others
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


def _choose_powersgd_method(
    state: CompressionState, settings: PowerSGD, name: str, shape: torch.Size
) -> _PowerSgdMethod:
    """Returns how the gradient of a parameter is sent in a step with PowerSGD."""
    codec = state.codec_of(name, len(shape))
    if codec != UNCOMPRESSED:  # the user's rules give this parameter a codec of its own
        return codec
    if settings.rank_of(shape) == 0:  # a vector, or a matrix whose factors would save too little
        return _BesideFactors()
    # For small matrices calls take longer than copies, so those of one shape are computed together.
    if shape.numel() <= _SMALL_MATRIX_NUMEL:
        return _AsFactors(rows=shape[0], group=shape.numel())
    return _AsFactors(rows=shape[0], group=name)


def _reduce_powersgd(state: CompressionState, batch: Batch, settings: PowerSGD) -> Futures:
    """Reduces matrices by PowerSGD, vectors in the same messages, and parameters with a rule by its codec."""
    parts = batch.bucket.parts("factors", settings, partial(_choose_powersgd_method, state, settings))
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

    state.factors.settings = settings  # they may change between steps
    future = state.factors.start(matrices, dense_grads, make_peers(state))
    _, first_grads = parts_and_grads[0]
    return [*futures, run_after([future], store_results, result=first_grads[0])]


def _add_old_residuals(state: CompressionState, batch: Batch, part: BucketPart[_PowerSgdMethod]) -> None:
    """Adds residuals that another codec has left to gradients that are sent uncompressed.

    What a 16-bit gradient cannot hold stays in the residual, for the next step.
    """
    for position, name in zip(part.positions, part.names, strict=True):
        if state.residuals.has_residual(name):
            grad = batch.get_grad(position)
            residual = state.residual(name, grad)
            # Residuals stem from gradients that were divided by the world size, which this one is not yet.
            add_keeping_rounding_error(grad, residual.view(-1), scale=dist.get_world_size(state.module.group))
            if is_used_up(residual, grad.dtype):
                state.residuals.mark_empty(name)
