"""PowerSGD: a gradient matrix is sent as two thin factors (Vogels et al. 2019, algorithms 1 and 2).

The sum of all ranks' matrices V is approximated by its projection on r directions that follow its largest
singular vectors from step to step: P = V Q, reduced and made orthonormal, then Q = V' P, reduced. The result
is P Q'. Both products are linear in V, so an uncompressed all-reduce adds them up.
A rank's residual is the difference between its V and P Q'.

The magnitudes of both factors do not depend on those of the gradient: P is orthonormal, and Q is kept in
units of a power of two. So their sums leave the range of float32 only if the gradient does.

Factors are stored transposed, one direction per row, because `torch.mm` of a thin matrix is then 10 to 30
times faster on a CPU. Everything that must be equal at all ranks is computed from reduced factors by
elementwise operations, which have the same bits on every CPU.

In the code V is ``value``, P is ``left`` and Q is ``right``; the rows of Q are the directions. k matrices of
one shape (n, m) are computed together, as a stack. A matrix is *ordinary* if it is finite and no spike.

All second factors are sent at the last bucket, because the order of callbacks differs between ranks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypedDict

import torch
import torch.distributed as dist
from torch.futures import Future

from dance.base.moved import offer_moved_classes
from dance.codecs.packet import derive_seed
from dance.ddp.migration import convert_low_rank
from dance.ddp.orthonormal import make_orthonormal
from dance.ddp.powersgd_settings import PowerSGD
from dance.distributed.devices.streams import Download
from dance.distributed.engine.request import Request, make_bundle
from dance.distributed.engine.spikes import Spikes
from dance.distributed.work import Work
from dance.errors import PeerError
from dance.lowrank.peers import Peers

_CHUNK_NUMEL = 1 << 16  # elements that a CPU decodes at a time, in cache
_EXPONENT_MASK = 0x7F800000  # these bits of a float32 are the power of two below its magnitude
_LARGEST = 2.0**120  # in Q: with larger values the product P Q' might not be finite


class LowRankSnapshot(TypedDict):
    """The entries of `LowRank.state_dict`."""

    settings: str
    factors: dict[str, torch.Tensor]  # the right factors, by parameter name


@dataclass(kw_only=True)
class Matrices:
    """Gradients of one shape, which are computed together: for small ones, calls take longer than arithmetic.

    ``gradient`` (flat and contiguous, float32, float16 or bfloat16) holds those of all ``names``, one after
    another, and becomes their approximate mean, in place. ``residual`` (flat float32) becomes the difference.
    Each matrix has ``rows`` rows.
    """

    names: tuple[str, ...]
    gradient: torch.Tensor
    residual: torch.Tensor
    rows: int


@dataclass(kw_only=True)
class _Factors:
    """k matrices that are being reduced: ``value`` (k, n, m) is gradient / world + residual in float32.

    Both factors are views into messages, once they are sent.
    """

    matrices: Matrices
    value: torch.Tensor
    left: torch.Tensor  # (k, rank, n)
    right: torch.Tensor  # (k, rank, m); at first the directions of the last step


@dataclass(kw_only=True)
class _Reduction:
    """The messages of one `LowRank.start`; ``dense`` holds each tensor with its part of the message."""

    stack_factors: list[_Factors]
    dense: list[tuple[torch.Tensor, torch.Tensor]]
    peers: Peers
    work: Work  # of the left factors
    result: Future[torch.Tensor]


class LowRank:
    """Reduces gradients to their approximate mean; `state_dict` holds the factors by name.

    A step is any number of `start`, such as one per bucket, and one `finish`. All ranks call them in the same
    order, and get the same bits. If a gradient is not finite at any rank, the mean of that matrix is NaN at
    all ranks, and its residual and factors do not change; nor do they if the mean is a spike
    (`dance.distributed.engine.spikes.Spikes`).
    """

    def __init__(self, settings: PowerSGD) -> None:
        self.settings = settings
        self._factors: dict[str, torch.Tensor] = {}  # right factors, (rank, m), equal at all ranks
        self._before: dict[str, torch.Tensor] = {}  # those at the last `begin_step`
        self._spikes = Spikes()
        self._noise: dict[tuple[object, ...], torch.Tensor] = {}
        self._underway: list[_Reduction] = []
        self._verdicts: list[Download] = []  # which matrices of a step were finite, until that is counted
        self._num_nonfinite = 0

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        vars(self).update(vars(LowRank(state["settings"])), **convert_low_rank(state))

    def start(
        self, matrices: Sequence[Matrices], dense: Sequence[torch.Tensor], peers: Peers
    ) -> Future[torch.Tensor]:
        """Sends the left factors and ``dense``, contiguous tensors that become their exact mean.

        Returns at once. The future completes in `finish`, when all results are in place.
        """
        share = 1.0 / peers.world
        device = matrices[0].gradient.device if matrices else dense[0].device
        values = [_add_residual(stack, share) for stack in matrices]
        left_shapes = [
            (len(value), self.settings.rank_of(value.shape[1:]), value.shape[1]) for value in values
        ]
        message, views = _allocate_message([*left_shapes, *(tensor.shape for tensor in dense)], device)
        stack_factors = []
        for stack, value in zip(matrices, values, strict=True):
            noise = self._draw_directions(stack.names, value)
            right = self._get_last_directions(stack.names, noise)
            is_nonzero = right.any(dim=2, keepdim=True)  # a direction that became zero would stay zero
            left = _matmul(torch.where(is_nonzero, right, noise), value.transpose(1, 2), out=next(views))
            stack_factors.append(_Factors(matrices=stack, value=value, left=left, right=right))
        dense_views = list(zip(dense, views, strict=True))  # the views that are left
        for tensor, view in dense_views:
            view.copy_(tensor).mul_(share)

        result: Future[torch.Tensor] = Future(devices=[device] if device.type == "cuda" else [])
        work = _start_sum(message, peers)
        self._underway.append(
            _Reduction(stack_factors=stack_factors, dense=dense_views, peers=peers, work=work, result=result)
        )
        return result

    def abandon(self) -> None:
        """Drops a step that will not end; residuals and factors stay as they were before it."""
        while self._underway:
            with suppress(RuntimeError, PeerError):  # the error that ended the step
                self._underway.pop().work.wait()

    def finish(self) -> None:
        """Waits for the left factors of the step, sums all right ones at once, and writes the means."""
        reductions = self._underway
        self._underway = []
        for reduction in reductions:
            reduction.work.wait()
            for tensor, view in reduction.dense:
                tensor.copy_(view)
        stack_factors = [factors for reduction in reductions for factors in reduction.stack_factors]
        if stack_factors:
            self._reduce_right_factors(stack_factors, reductions[0].peers)
        for reduction in reductions:
            grads = [factors.matrices.gradient for factors in reduction.stack_factors]
            grads += [tensor for tensor, _ in reduction.dense]
            [message] = reduction.work.result()
            raw_bytes = reduction.work.stats().raw_bytes * sum(grad.nbytes for grad in grads)
            reduction.peers.count(reduction.work, raw_bytes // max(1, message.nbytes))
            reduction.result.set_result(grads[0])  # a future records an event on the GPU of its value

    def _reduce_right_factors(self, stack_factors: Sequence[_Factors], peers: Peers) -> None:
        """Makes each reduced P orthonormal, sums Q = V' P over the ranks, and applies both."""
        make_orthonormal([factors.left for factors in stack_factors])
        last_directions = [factors.right for factors in stack_factors]
        shapes = [directions.shape for directions in last_directions]
        message, views = _allocate_message(shapes, stack_factors[0].value.device)
        for factors in stack_factors:
            factors.left *= _left_scale(factors.matrices.rows)  # so that Q cannot overflow
            factors.right = _matmul(factors.left, factors.value, out=next(views))
        work = _start_sum(message, peers)
        work.wait()
        peers.count(work, 0)
        verdicts = []
        for factors, directions in zip(stack_factors, last_directions, strict=True):
            verdicts.append(self._apply_factors(factors, directions, share=1.0 / peers.world))
        self._verdicts.append(Download(torch.cat(verdicts)))  # reading it now would wait for a GPU

    def _apply_factors(self, factors: _Factors, last_directions: torch.Tensor, share: float) -> torch.Tensor:
        """Writes gradients, residuals and the next directions; returns which matrices are finite."""
        names = factors.matrices.names
        scale = _left_scale(factors.matrices.rows)
        magnitudes = torch.linalg.vector_norm(factors.right, ord=math.inf, dim=(1, 2))  # NaN if any is
        is_finite: torch.Tensor = magnitudes <= _LARGEST * scale
        is_ordinary = is_finite & self._spikes.accept_size(names, magnitudes)  # False for a spike

        factors.left *= scale**-2  # both factors have the scale
        _decode(factors, share, is_finite, is_ordinary)

        directions = torch.where(is_ordinary[:, None, None], _normalize_rows(factors.right), last_directions)
        self._factors.update(zip(names, directions.unbind(), strict=True))
        return is_finite

    def count_nonfinite(self) -> int:
        """Returns the steps in which a matrix was not finite at some rank; it waits for those on a GPU."""
        while self._verdicts:
            self._num_nonfinite += not self._verdicts.pop().wait().all()
        return self._num_nonfinite

    def _get_last_directions(self, names: tuple[str, ...], noise: torch.Tensor) -> torch.Tensor:
        """Returns the directions of the last step; ``noise`` if there was none, or another number of them."""
        rows = []
        for name, noise_row in zip(names, noise.unbind(), strict=True):
            row = self._factors.get(name, noise_row)
            rows.append(row.to(noise.device) if row.shape == noise_row.shape else noise_row)
        return torch.stack(rows)

    def _draw_directions(self, names: tuple[str, ...], value: torch.Tensor) -> torch.Tensor:
        """Returns random directions for the matrices ``value``, seeded by the names and drawn only once."""
        shape = (self.settings.rank_of(value.shape[1:]), value.shape[2])
        key = (names, shape, value.device)
        if key not in self._noise:
            self._noise[key] = torch.stack([_draw_noise(name, shape) for name in names]).to(value.device)
        return self._noise[key]

    def begin_step(self) -> None:
        """Saves the factors that `forget_step` restores."""
        self._before = dict(self._factors)

    def forget_step(self) -> None:
        """Restores the factors from before the step; call it at all ranks."""
        self._factors = dict(self._before)

    def state_dict(self) -> LowRankSnapshot:
        """Returns a snapshot: settings, and copies of the factors by name."""
        factors = {name: factor.clone() for name, factor in self._factors.items()}
        return LowRankSnapshot(settings=str(self.settings), factors=factors)

    def load_state_dict(self, state: LowRankSnapshot) -> None:
        """Loads the factors of a snapshot, as copies; the next step replaces those of another matrix rank."""
        self._factors = {name: _normalize_rows(factor) for name, factor in state["factors"].items()}
        self._before = dict(self._factors)
        self._spikes = Spikes()


def _start_sum(message: torch.Tensor, peers: Peers) -> Work:
    request = Request(
        collective="all_reduce",
        inputs=[make_bundle(message, codec="none", key=None)],
        op=dist.ReduceOp.SUM,
        async_op=True,
        hierarchical=peers.hierarchical,
    )
    return peers.submit(request)


def _draw_noise(name: str, shape: tuple[int, int]) -> torch.Tensor:
    """Uniform numbers have the same bits everywhere; torch's normal numbers depend on the CPU."""
    seed = derive_seed(0, step=0, sender=0, key=name, phase="powersgd") >> 1  # fits an int64
    noise = torch.rand(
        shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float32, device="cpu"
    )
    return _normalize_rows(noise.mul_(2.0).sub_(1.0))


def _normalize_rows(rows: torch.Tensor) -> torch.Tensor:
    """Returns each row divided by a power of two, which is exact; zeros for a row of subnormal numbers.

    The magnitudes in a row then sum to 1 at most, and the largest is at least 1 / (4 length).
    """
    max_magnitude = rows.abs().amax(dim=-1, keepdim=True)
    power = max_magnitude.view(torch.int32).bitwise_and(_EXPONENT_MASK).view(torch.float32)
    headroom = 0.5 ** (rows.shape[-1].bit_length() + 1)
    return torch.where(power > 0.0, rows / power * headroom, 0.0)


def _left_scale(rows: int) -> float:
    """Returns a power of two that scales any unit vector of ``rows`` elements to an L1 norm of at most 1."""
    return 0.5 ** ((rows.bit_length() + 1) // 2)


def _allocate_message(
    shapes: Sequence[tuple[int, ...]], device: torch.device
) -> tuple[torch.Tensor, Iterator[torch.Tensor]]:
    """Returns a flat float32 buffer, and views into it of these shapes."""
    sizes = [math.prod(shape) for shape in shapes]
    message = torch.empty(sum(sizes), dtype=torch.float32, device=device)
    views = [part.view(shape) for part, shape in zip(torch.split(message, sizes), shapes, strict=True)]
    return message, iter(views)


def _matmul(a: torch.Tensor, b: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    """Computes the batched product of ``a`` and ``b`` into ``out``, and returns that."""
    if len(a) == 1:
        torch.mm(a[0], b[0], out=out[0])
    else:
        torch.bmm(a, b, out=out)
    return out


def _add_residual(matrices: Matrices, share: float) -> torch.Tensor:
    """Returns share * gradient + residual as (k, n, m), in the memory of a float32 gradient."""
    value = matrices.gradient.float()
    torch.add(matrices.residual, value, alpha=share, out=value)
    return value.view(len(matrices.names), matrices.rows, -1)


def _decode(factors: _Factors, share: float, is_finite: torch.Tensor, is_ordinary: torch.Tensor) -> None:
    """Writes gradient = left' right and residual = value - share * gradient.

    Matrices that are not finite get NaN as gradient; those that are not ordinary keep the old residual.
    """
    grads = factors.matrices.gradient.view_as(factors.value)
    residuals = factors.matrices.residual.view_as(factors.value)
    count, num_rows, num_columns = factors.value.shape
    chunk_rows = num_rows if grads.is_cuda else max(1, _CHUNK_NUMEL // (count * num_columns))
    for start in range(0, num_rows, chunk_rows):
        rows = slice(start, start + chunk_rows)
        left = factors.left[:, :, rows]

        # A sum of outer products: the bits of torch.mm would depend on the CPU.
        product = left[:, 0, :, None] * factors.right[:, 0, None]
        scratch = torch.empty_like(product)
        for direction in range(1, left.shape[1]):
            product += torch.mul(left[:, direction, :, None], factors.right[:, direction, None], out=scratch)

        updates_residual = is_ordinary[:, None, None]
        if grads.dtype != torch.float32:
            product.copy_(product.to(grads.dtype))  # the values that the optimizer gets
            updates_residual = updates_residual & product.isfinite()  # float16 may overflow
        error = torch.sub(factors.value[:, rows], product, alpha=share, out=scratch)
        residual = residuals[:, rows]
        torch.where(updates_residual, error, residual, out=residual)
        grads[:, rows].copy_(torch.where(is_finite[:, None, None], product, math.nan))


offer_moved_classes(__name__)
