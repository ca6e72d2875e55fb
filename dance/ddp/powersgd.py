"""PowerSGD: a gradient matrix is sent as two thin factors (Vogels et al. 2019, algorithms 1 and 2).

The sum of all ranks' matrices V is approximated by its projection on r directions that follow its largest
singular vectors from step to step: P = V Q, reduced and made orthonormal, then Q = V' P, reduced. The result
is P Q'. Both products are linear in V, so torch's own uncompressed all_reduce adds them up, between sites
in two levels. A rank's residual is the difference between its V and P Q'.

The magnitudes of both factors do not depend on those of the gradient: P is orthonormal, and Q is kept in
units of a power of two. So their sums leave the range of float32 only if the gradient does.

Factors are stored transposed, one direction per row, because `torch.mm` of a thin matrix is then 10 to 30
times faster on a CPU. Everything that must be equal at all ranks is computed from reduced factors by
elementwise operations, which have the same bits on every CPU.

In the code V is ``value``, P is ``left`` and Q is ``right``; the rows of Q are the directions. k matrices of
one shape (n, m) are computed together, as a stack. A matrix is *ordinary* if it is finite and no spike.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar, TypedDict

from dance.errors import PeerError, needed_by

with needed_by(__name__):
    import torch
    import torch.distributed as dist
    from torch.futures import Future

from dance.base.snapshot import Copyable
from dance.codecs.packet import derive_seed
from dance.ddp.orthonormal import make_orthonormal
from dance.ddp.parameters import GroupRef
from dance.ddp.powersgd_settings import PowerSGD
from dance.ddp.stacks import Stacks
from dance.distributed.bypass import bypass
from dance.distributed.execution import submit
from dance.distributed.group import get_group_and_state
from dance.distributed.hierarchy import SitePlace, Sites, find_site_place
from dance.distributed.request import Request, make_bundle
from dance.distributed.spikes import Spikes
from dance.distributed.streams import Download
from dance.distributed.work import Work
from dance.plan import plan

_CHUNK_NUMEL = 1 << 16  # elements that are decoded at a time, in cache
_STATS = ("bytes_sent", "bytes_received", "seconds", "encode_s", "decode_s", "nonfinite")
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


class Matrix(Matrices):
    """One gradient; see `Matrices`."""

    def __init__(self, *, name: str, gradient: torch.Tensor, residual: torch.Tensor, rows: int) -> None:
        super().__init__(names=(name,), gradient=gradient, residual=residual, rows=rows)


@dataclass(kw_only=True)
class _Factors:
    """k matrices that are being reduced: ``value`` (k, n, m) is gradient / world + residual in float32.

    The factors are views into messages.
    """

    matrices: Matrices
    value: torch.Tensor
    left: torch.Tensor  # (k, rank, n)
    right: torch.Tensor  # (k, rank, m)


@dataclass(kw_only=True)
class _Reduction:
    """The messages of one `LowRank.start`; ``dense`` holds each tensor with its part of the message."""

    stack_factors: list[_Factors]
    dense: list[tuple[torch.Tensor, torch.Tensor]]
    work: dist.Work | Work  # of the left factors
    timer_future: Future[None]  # done once the seconds of ``work`` are counted
    result: Future[Any]


class LowRank(Copyable):
    """Reduces gradients to their approximate mean over ``group``; `state_dict` holds the factors by name.

    A step is any number of `start`, such as one per bucket, and one `finish`. All ranks call them in the same
    order, on the thread that also makes the other calls on the group, because collectives are matched by
    their order. All ranks get the same bits. If a gradient is not finite at any rank, the mean of that matrix
    is NaN at all ranks, and its residual and factors do not change; nor do they if the mean is a spike
    (`dance.distributed.spikes.Spikes`).
    """

    # Copies and pickles leave these attributes out, and make new ones.
    _attribute_factories: ClassVar = {
        "_lock": threading.Lock,
        "_group": GroupRef,
        "_underway": list,
        "_finite": list,
    }
    hierarchical = True
    sites: Sites | None = None  # None: the machines of torchrun

    def __init__(self, settings: PowerSGD, group: dist.ProcessGroup | None = None, *, seed: int = 0) -> None:
        self.settings = settings
        self.group = group
        self._share = 1.0  # 1 / world size
        self._device = torch.device("cpu")  # of the latest gradients
        self._lock = threading.Lock()
        self._stats: dict[str, float] = dict.fromkeys(_STATS, 0)
        self._seed = seed
        self._factors = Stacks()  # right factors, (rank, m), equal at all ranks
        self._before = Stacks()  # right factors at the last `begin_step`
        self._spikes = Spikes()
        self._noise = Stacks()
        self._underway: list[_Reduction] = []
        self._finite: list[Download] = []  # of each `start` on a GPU, until `stats` counts it

    @property
    def group(self) -> dist.ProcessGroup | None:
        """The process group. This does not keep it alive."""
        return self._group.get()

    @group.setter
    def group(self, group: dist.ProcessGroup | None) -> None:
        self._group = GroupRef(group)

    def start(self, matrices: Sequence[Matrices], dense: Sequence[torch.Tensor] = ()) -> Future[Any]:
        """Sends the left factors and ``dense``, contiguous tensors that become their exact mean.

        Returns at once. The future completes after `finish`, when all results are in place.
        """
        start_s = time.perf_counter()
        self._share = 1.0 / dist.get_world_size(self.group)
        device = matrices[0].gradient.device if matrices else dense[0].device
        self._device = device
        values = [_add_residual(stack, self._share) for stack in matrices]
        left_shapes = []
        for value in values:
            count, rows, columns = value.shape
            left_shapes.append((count, self.settings.rank_of((rows, columns)), rows))
        dense_shapes = [tuple(tensor.shape) for tensor in dense]
        message, views = _allocate_message([*left_shapes, *dense_shapes], device)

        stack_factors = []
        for stack, value in zip(matrices, values, strict=True):
            right = self._choose_start_directions(stack.names, value)
            left = _matmul(right, value.transpose(1, 2), out=next(views))
            stack_factors.append(_Factors(matrices=stack, value=value, left=left, right=right))
        dense_views = list(zip(dense, views, strict=True))  # the views that are left
        for tensor, view in dense_views:
            view.copy_(tensor).mul_(self._share)
        self._count(encode_s=time.perf_counter() - start_s)

        result: Future[Any] = Future(devices=[device] if device.type == "cuda" else [])
        work = self._all_reduce(message)
        timer_future = work.get_future().then(lambda _: self._count(seconds=time.perf_counter() - start_s))
        self._underway.append(
            _Reduction(
                stack_factors=stack_factors,
                dense=dense_views,
                work=work,
                timer_future=timer_future,
                result=result,
            )
        )
        return result

    def abandon(self) -> None:
        """Drops a step that will not end; residuals and factors stay as they were before it."""
        reductions = self._underway
        self._underway = []
        for reduction in reductions:
            with suppress(RuntimeError, PeerError):  # the error that ended the step
                reduction.work.wait()

    def finish(self) -> None:
        """Waits for the left factors of the step, and sends all right factors in one message."""
        self.stats()  # reads and frees the previous step's results from the GPU
        reductions = self._underway
        self._underway = []
        for reduction in reductions:
            reduction.work.wait()
            reduction.timer_future.wait()
        start_s = time.perf_counter()
        stack_factors = []
        for reduction in reductions:
            stack_factors.extend(reduction.stack_factors)
        if not stack_factors:
            self._complete(reductions, start_s)
            return
        message = _compute_right_factors(stack_factors)
        self._count(encode_s=time.perf_counter() - start_s)
        work = self._all_reduce(message)
        if not message.is_cpu:
            # NCCL only enqueues. Factors are read, and freed, in the order of the stream that made them.
            work.wait()
            self._complete(reductions, start_s)
        else:
            work.get_future().then(lambda future: self._complete(reductions, start_s, future))

    def _complete(
        self, reductions: Sequence[_Reduction], start_s: float, right_future: Future[Any] | None = None
    ) -> None:
        """Writes all results; for CPU tensors on a thread of the process group."""
        try:
            if right_future is not None:
                right_future.value()  # raises the error of the collective
            decode_start_s = time.perf_counter()
            self._store_results(reductions)
            now_s = time.perf_counter()
            self._count(decode_s=now_s - decode_start_s, seconds=now_s - start_s)
        except Exception as error:
            for reduction in reductions:
                reduction.result.set_exception(error)
            return
        for reduction in reductions:
            grads = [factors.matrices.gradient for factors in reduction.stack_factors]
            grads.extend(tensor for tensor, _ in reduction.dense)
            reduction.result.set_result(grads)  # a future records an event on the GPU of its value

    def _store_results(self, reductions: Sequence[_Reduction]) -> None:
        """Copies the dense means out of their messages, decodes the factors, and counts non-finite ones."""
        for reduction in reductions:
            for tensor, view in reduction.dense:
                tensor.copy_(view)
            if not reduction.stack_factors:
                continue
            is_finite = torch.cat([self._apply_factors(factors) for factors in reduction.stack_factors])
            if is_finite.is_cuda:  # reading it now would wait
                self._finite.append(Download(is_finite))
            elif not is_finite.all():
                self._count(nonfinite=1)

    def _apply_factors(self, factors: _Factors) -> torch.Tensor:
        """Writes gradients, residuals and the next directions; returns which matrices are finite."""
        names = factors.matrices.names
        scale = _left_scale(factors.matrices.rows)
        magnitudes = torch.linalg.vector_norm(factors.right, ord=math.inf, dim=(1, 2))  # NaN if any is
        is_finite: torch.Tensor = magnitudes <= _LARGEST * scale
        is_ordinary = is_finite & self._spikes.accept_size(names, magnitudes)  # False for a spike
        # `_compute_right_factors` has put the scale into both factors.
        factors.left *= scale**-2
        _decode(factors, self._share, is_finite, is_ordinary)

        last_directions = self._get_last_directions(names, factors.right)
        new_directions = _normalize_rows(factors.right)
        self._factors.put(names, torch.where(is_ordinary[:, None, None], new_directions, last_directions))
        return is_finite

    def _all_reduce(self, message: torch.Tensor) -> dist.Work | Work:
        """Starts an exact sum: torch's own, unless the ranks form sites or have long round trips."""
        num_bytes = self.ring_nbytes(message.numel())
        self._count(bytes_sent=num_bytes, bytes_received=num_bytes)
        _, state = get_group_and_state(self.group)
        work: dist.Work | Work | None
        if self._find_site_place() is None and not (state.has_gloo and state.wire.is_distant):
            with bypass():  # keeps `compress_all` from intercepting the call
                work = dist.all_reduce(message, group=self.group, async_op=True)
        else:
            inputs = [make_bundle(message, codec="none", key=None)]
            request = Request(
                collective="all_reduce",
                inputs=inputs,
                op=dist.ReduceOp.SUM,
                async_op=True,
                hierarchical=self.hierarchical,
            )
            work = submit(request, self.group, sites=self.sites)
        assert work is not None
        return work

    def _find_site_place(self) -> SitePlace | None:
        """Returns this rank's role between the sites; None if the ranks reduce in one level."""
        return find_site_place(self.group, self._device, self.sites) if self.hierarchical else None

    def ring_nbytes(self, numel: int, dtype: str = "float32") -> int:
        """Returns the bytes this rank sends in an uncompressed all-reduce; with sites, to other sites."""
        place = self._find_site_place()
        if place is None:
            world = dist.get_world_size(self.group)
        else:
            world = place.num_sites
            # The vector is divided into equal lanes, and this rank carries some of them between the sites.
            numel = numel * len(place.lanes) // place.num_lanes
        return plan("all_reduce", "none", numel, world, dtype=dtype).bytes_sent

    def _count(self, **amounts: float) -> None:
        """Adds ``amounts`` to the totals of `stats`; may be called on any thread."""
        with self._lock:
            for name, value in amounts.items():
                self._stats[name] += value

    def stats(self) -> dict[str, float]:
        """Returns totals of this rank.

        Bytes are those of float32 rings. ``encode_s`` and ``decode_s`` are parts of ``seconds``, which do not
        count the time between `start` and `finish` without a running message. ``nonfinite`` counts the calls
        of `start` with a matrix that was not finite at any rank; it waits for those on a GPU.
        """
        with self._lock:
            while self._finite:
                is_finite = self._finite.pop().wait()
                if not is_finite.all():
                    self._stats["nonfinite"] += 1
            return dict(self._stats)

    def _choose_start_directions(self, names: tuple[str, ...], value: torch.Tensor) -> torch.Tensor:
        """Returns the directions to start from: those of the last step, noise for new and lost ones."""
        count, rows, columns = value.shape
        template = value.new_empty(count, self.settings.rank_of((rows, columns)), columns)
        directions = self._get_last_directions(names, template)
        is_nonzero = directions.any(dim=2, keepdim=True)  # a direction that became zero would stay zero
        return torch.where(is_nonzero, directions, self._draw_directions(names, template))

    def _get_last_directions(self, names: tuple[str, ...], template: torch.Tensor) -> torch.Tensor:
        """Returns the directions of the last step; noise if there was none, or another number of them."""
        return self._factors.get(
            names,
            template.shape[1:],
            template.device,
            lambda index: self._draw_directions(names, template)[index],
        )

    def _draw_directions(self, names: tuple[str, ...], template: torch.Tensor) -> torch.Tensor:
        """Returns random directions like ``template``, seeded by the names and drawn only once."""

        def draw(index: int) -> torch.Tensor:
            # Uniform numbers have the same bits everywhere; torch's normal numbers depend on the CPU.
            seed = derive_seed(self._seed, step=0, sender=0, key=names[index], phase="powersgd")
            seed >>= 1  # fits an int64
            generator = torch.Generator().manual_seed(seed)
            noise = torch.rand(template.shape[1:], generator=generator, dtype=torch.float32, device="cpu")
            return _normalize_rows(noise.mul_(2.0).sub_(1.0))

        return self._noise.get(names, template.shape[1:], template.device, draw)

    def begin_step(self) -> None:
        """Saves the factors that `forget_step` restores."""
        self._before = self._factors.copy()

    def forget_step(self) -> None:
        """Restores the factors from before the step; call it at all ranks."""
        self._factors = self._before.copy()

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot: settings, and copies of the factors by name."""
        factors = {name: factor.clone() for name, factor in self._factors.items()}
        return dict(LowRankSnapshot(settings=str(self.settings), factors=factors))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the factors of a snapshot, as copies; the next step replaces those of another matrix rank."""
        self._factors = Stacks({name: _normalize_rows(factor) for name, factor in state["factors"].items()})
        self._before = self._factors.copy()
        self._spikes = Spikes()


def _compute_right_factors(stack_factors: Sequence[_Factors]) -> torch.Tensor:
    """Makes each reduced P orthonormal and computes Q = V' P; returns the message that holds all Q."""
    make_orthonormal([factors.left for factors in stack_factors])
    for factors in stack_factors:
        factors.left *= _left_scale(factors.matrices.rows)  # so that Q cannot overflow
    right_shapes = [tuple(factors.right.shape) for factors in stack_factors]
    message, views = _allocate_message(right_shapes, stack_factors[0].value.device)
    for factors in stack_factors:
        factors.right = _matmul(factors.left, factors.value, out=next(views))
    return message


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


def _divide_into_chunks(value: torch.Tensor) -> list[tuple[slice, slice]]:
    """Returns the matrices and rows of each chunk of ``value`` (k, n, m); none is larger than the first."""
    count, rows, columns = value.shape
    chunk_numel = value.numel() if value.is_cuda else _CHUNK_NUMEL
    full_slice = slice(None)
    if count == 1:
        step = max(1, chunk_numel // columns)
        return [(full_slice, slice(start, start + step)) for start in range(0, rows, step)]
    step = max(1, chunk_numel // (rows * columns))
    return [(slice(start, start + step), full_slice) for start in range(0, count, step)]


def _decode(factors: _Factors, share: float, is_finite: torch.Tensor, is_ordinary: torch.Tensor) -> None:
    """Writes gradient = left' right and residual = value - share * gradient.

    Matrices that are not finite get NaN as gradient; those that are not ordinary keep the old residual.
    """
    grads = factors.matrices.gradient.view_as(factors.value)
    residuals = factors.matrices.residual.view_as(factors.value)
    chunks = _divide_into_chunks(factors.value)
    product = torch.empty_like(factors.value[chunks[0]])
    scratch = torch.empty_like(product)
    for matrices, rows in chunks:
        value = factors.value[matrices, rows]
        if value.shape != product.shape:  # the last chunk is shorter
            product = product[: value.shape[0], : value.shape[1]]
            scratch = scratch[: value.shape[0], : value.shape[1]]
        left = factors.left[matrices, :, rows]
        right = factors.right[matrices]
        # A sum of outer products: the bits of torch.mm would depend on the CPU.
        torch.mul(left[:, 0, :, None], right[:, 0, None], out=product)
        for direction in range(1, left.shape[1]):
            product += torch.mul(left[:, direction, :, None], right[:, direction, None], out=scratch)

        updates_residual = is_ordinary[matrices, None, None]
        if grads.dtype != torch.float32:
            product.copy_(product.to(grads.dtype))  # the values that the optimizer gets
            updates_residual = updates_residual & product.isfinite()  # float16 may overflow
        error = torch.sub(value, product, alpha=share, out=scratch)
        residual = residuals[matrices, rows]
        torch.where(updates_residual, error, residual, out=residual)
        grads[matrices, rows].copy_(torch.where(is_finite[matrices, None, None], product, math.nan))
