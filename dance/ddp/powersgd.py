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
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar

from dance.errors import PeerError, needed_by

with needed_by(__name__):
    import torch
    import torch.distributed as dist
    from torch.futures import Future

from dance.base.snapshot import Copyable
from dance.codecs.packet import derive_seed
from dance.ddp.parameters import GroupRef
from dance.ddp.powersgd_settings import PowerSGD as PowerSGD
from dance.ddp.stacks import Stacks
from dance.distributed.execution import submit
from dance.distributed.group import group_and_state
from dance.distributed.hierarchy import Sites, place_between_sites
from dance.distributed.request import Request, one_bundle
from dance.distributed.residuals import Spikes
from dance.distributed.staging import working_device
from dance.distributed.streams import Download
from dance.plan import plan

_CHUNK_NUMEL = 1 << 16  # elements that are decoded at a time, in cache
_STATS = ("bytes_sent", "bytes_received", "seconds", "encode_s", "decode_s", "nonfinite")
_EXPONENT = 0x7F800000  # these bits of a float32 are the power of two below its magnitude
_LARGEST = 2.0**120  # in Q: with larger values the product P Q' might not be finite
_DEGENERATE = 1e-14  # of the norm of a float64 row: a smaller remainder after projection is rounding error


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
class _Factored:
    """k matrices that are being reduced: ``value`` (k, n, m) is gradient / world + residual in float32.

    The factors are views into messages.
    """

    matrices: Matrices
    value: torch.Tensor
    left: torch.Tensor  # (k, rank, n)
    right: torch.Tensor  # (k, rank, m)


@dataclass(kw_only=True)
class _Underway:
    """The messages of one `LowRank.start`; ``dense`` holds each tensor with its part of the message."""

    factored: list[_Factored]
    dense: list[tuple[torch.Tensor, torch.Tensor]]
    work: Any
    timed: Future[None]
    result: Future[Any]


class LowRank(Copyable):
    """Reduces gradients to their approximate mean over ``group``; `state_dict` holds the factors by name.

    A step is any number of `start`, such as one per bucket, and one `finish`. All ranks call them in the same
    order, on the thread that also makes the other calls on the group, because collectives are matched by
    their order. All ranks get the same bits. If a gradient is not finite at any rank, the mean of that matrix
    is NaN at all ranks, and its residual and factors do not change; nor do they if the mean is a spike
    (`dance.distributed.residuals.Spikes`).
    """

    _recreated: ClassVar = {"_lock": threading.Lock, "_group": GroupRef, "_underway": list, "_finite": list}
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
        self._underway: list[_Underway] = []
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
        begun_s = time.perf_counter()
        share = self._share = 1.0 / dist.get_world_size(self.group)
        device = self._device = (matrices[0].gradient if matrices else dense[0]).device
        values = [_value(each, share) for each in matrices]
        rights = [self._right(each.names, value) for each, value in zip(matrices, values, strict=True)]
        lefts = [(*right.shape[:2], each.rows) for each, right in zip(matrices, rights, strict=True)]
        message, parts = _message([*lefts, *(tuple(each.shape) for each in dense)], device)
        factored = []
        for each, value, right in zip(matrices, values, rights, strict=True):
            left = _product(right, value.transpose(1, 2), next(parts))
            factored.append(_Factored(matrices=each, value=value, left=left, right=right))
        pairs = list(zip(dense, parts, strict=True))
        for tensor, part in pairs:
            part.copy_(tensor).mul_(share)
        result: Future[Any] = Future(devices=[device] if device.type == "cuda" else [])
        self._count(encode_s=time.perf_counter() - begun_s)
        work = self._all_reduce(message)
        timed = work.get_future().then(lambda _: self._count(seconds=time.perf_counter() - begun_s))
        self._underway.append(
            _Underway(factored=factored, dense=pairs, work=work, timed=timed, result=result)
        )
        return result

    def abandon(self) -> None:
        """Drops a step that will not end; residuals and factors stay as they were before it."""
        underway, self._underway = self._underway, []
        for each in underway:
            with suppress(RuntimeError, PeerError):  # the error that ended the step
                each.work.wait()

    def finish(self) -> None:
        """Waits for the left factors of the step, and sends all right factors in one message."""
        self.stats()  # counts the previous step
        underway, self._underway = self._underway, []
        for each in underway:
            each.work.wait()
            each.timed.wait()
        begun_s = time.perf_counter()
        factored = [low for each in underway for low in each.factored]
        if not factored:
            self._complete(underway, begun_s)
            return
        make_orthonormal([low.left for low in factored])
        for low in factored:
            low.left *= _share_of(low.matrices.rows)
        message, parts = _message([tuple(low.right.shape) for low in factored], factored[0].value.device)
        for low in factored:
            low.right = _product(low.left, low.value, next(parts))
        self._count(encode_s=time.perf_counter() - begun_s)
        work = self._all_reduce(message)
        if not message.is_cpu:
            # NCCL only enqueues. Factors are read, and freed, in the order of the stream that made them.
            work.wait()
            self._complete(underway, begun_s)
        else:
            work.get_future().then(lambda future: self._complete(underway, begun_s, future))

    def _complete(
        self, underway: Sequence[_Underway], begun_s: float, reduced: Future[Any] | None = None
    ) -> None:
        """Writes all results; for CPU tensors on a thread of the process group."""
        try:
            if reduced is not None:
                reduced.value()  # raises the error of the collective
            decoding_s = time.perf_counter()
            self._put(underway)
            now_s = time.perf_counter()
            self._count(decode_s=now_s - decoding_s, seconds=now_s - begun_s)
        except Exception as error:
            for each in underway:
                each.result.set_exception(error)
            return
        for each in underway:
            # A future of GPU tensors records an event on the device of its value.
            each.result.set_result(
                [low.matrices.gradient for low in each.factored] + [tensor for tensor, _ in each.dense]
            )

    def _put(self, underway: Sequence[_Underway]) -> None:
        for each in underway:
            for tensor, part in each.dense:
                tensor.copy_(part)
            nonfinite, finites = False, []
            for low in each.factored:
                names, share = low.matrices.names, _share_of(low.matrices.rows)
                size = torch.linalg.vector_norm(low.right, ord=math.inf, dim=(1, 2))  # NaN if any is
                finite = size <= _LARGEST * share
                keeps = finite & self._spikes.ordinary(names, size)
                low.left *= share**-2
                _decode(low, self._share, finite, keeps)
                kept = self._kept(names, low.right)
                self._factors.put(names, torch.where(keeps[:, None, None], _unit(low.right), kept))
                nonfinite |= not finite.is_cuda and not bool(finite.all())  # reading from a GPU would wait
                finites += [finite] if finite.is_cuda else []
            self._count(nonfinite=int(nonfinite))
            if finites:
                self._finite.append(Download(torch.cat(finites)))

    def _all_reduce(self, message: torch.Tensor) -> Any:
        ring = self.ring_nbytes(message.numel())
        self._count(bytes_sent=ring, bytes_received=ring)
        state = group_and_state(self.group)[1]
        if self._place() is None and not (state.over_host and state.wire.is_distant):
            return dist.all_reduce(message, group=self.group, async_op=True)
        inputs = [one_bundle(message, "none", None)]
        request = Request(collective="all_reduce", inputs=inputs, op=dist.ReduceOp.SUM, async_op=True)
        request.hierarchical = self.hierarchical
        return submit(request, self.group, sites=self.sites)

    def _place(self) -> tuple[int, int, range, int] | None:
        return place_between_sites(self.group, self._device, self.sites) if self.hierarchical else None

    def ring_nbytes(self, numel: int, dtype: str = "float32") -> int:
        """Returns the bytes this rank sends in an uncompressed all-reduce; with sites, to other sites."""
        place, world = self._place(), dist.get_world_size(self.group)
        if place is not None:
            _, world, lanes, num_lanes = place
            numel = numel * len(lanes) // num_lanes
        return plan("all_reduce", "none", numel, world, dtype=dtype).bytes_sent

    def _count(self, **more: float) -> None:
        with self._lock:
            for name, value in more.items():
                self._stats[name] += value

    def stats(self) -> dict[str, float]:
        """Returns totals of this rank.

        Bytes are those of float32 rings. ``encode_s`` and ``decode_s`` are parts of ``seconds``, which do not
        count the time between `start` and `finish` without a running message. ``nonfinite`` counts the calls
        of `start` with a matrix that was not finite at any rank; it waits for those on a GPU.
        """
        with self._lock:
            while self._finite:
                self._stats["nonfinite"] += not self._finite.pop().wait().all()
            return dict(self._stats)

    def _right(self, names: tuple[str, ...], value: torch.Tensor) -> torch.Tensor:
        """Returns the directions to start from: those of the last step, noise for new and lost ones."""
        like = value.new_empty(len(names), self.settings.rank_of(value.shape[1:]), value.shape[2])
        kept = self._kept(names, like)
        # A direction that became zero would stay zero.
        return torch.where(kept.any(dim=2, keepdim=True), kept, self._drawn(names, like))

    def _kept(self, names: tuple[str, ...], like: torch.Tensor) -> torch.Tensor:
        """Returns the directions of the last step; noise if there was none, or another number of them."""
        return self._factors.of(names, like.shape[1:], like.device, lambda k: self._drawn(names, like)[k])

    def _drawn(self, names: tuple[str, ...], like: torch.Tensor) -> torch.Tensor:
        """Returns random directions, with seeds from the names."""

        def draw(k: int) -> torch.Tensor:
            # Uniform numbers have the same bits everywhere; torch's normal numbers depend on the CPU.
            seed = derive_seed(self._seed, 0, 0, names[k], "powersgd") >> 1
            generator = torch.Generator().manual_seed(seed)
            drawn = torch.rand(like.shape[1:], generator=generator, dtype=torch.float32, device="cpu")
            return _unit(drawn.mul_(2.0).sub_(1.0))

        return self._noise.of(names, like.shape[1:], like.device, draw)

    def begin_step(self) -> None:
        """Saves the factors that `forget_step` restores."""
        self._before = self._factors.copy()

    def forget_step(self) -> None:
        """Restores the factors from before the step; call it at all ranks."""
        self._factors = self._before.copy()

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot: settings, and copies of the factors by name."""
        return {
            "settings": str(self.settings),
            "factors": {name: factor.clone() for name, factor in self._factors.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the factors of a snapshot, as copies; the next step replaces those of another matrix rank."""
        self._factors = Stacks({name: _unit(factor) for name, factor in state["factors"].items()})
        self._before = self._factors.copy()
        self._spikes = Spikes()


def make_orthonormal(matrices: Sequence[torch.Tensor]) -> None:
    """Makes the rows of each (rank, n) float32 matrix orthonormal, in place.

    A row that depends on earlier rows becomes zero. A tensor (k, rank, n) holds k such matrices. This is
    Gram-Schmidt with every row projected twice, in float64 and by elementwise operations: a matrix gets the
    same bits on every CPU, alone and together with others. Matrices of similar length are computed together.
    """
    alike: dict[tuple[int, int], list[torch.Tensor]] = {}
    for given in matrices:
        each = given if given.dim() == 3 else given[None]
        _, rank, n = each.shape
        alike.setdefault((rank, 1 << (n - 1).bit_length()), []).append(each)
    for (rank, padded), group in alike.items():
        counts, device = [len(each) for each in group], working_device(group[0].device)
        rows = torch.zeros(sum(counts), rank, padded, dtype=torch.float64, device=device)
        for part, each in zip(torch.split(rows, counts), group, strict=True):
            part[:, :, : each.shape[2]] = each.to(device)
        for r in range(rank):
            row = rows[:, r]
            before = _sum(row * row).sqrt()
            for _ in range(2):
                along = _sum(rows[:, :r] * row[:, None])
                for earlier in range(r):
                    row -= rows[:, earlier] * along[:, earlier, None]
            after = _sum(row * row).sqrt()
            # A comparison with NaN is false, so rows that are not finite stay so.
            scale = torch.where(after <= _DEGENERATE * before, 0.0, 1.0 / after)
            row *= scale[:, None]
        for part, each in zip(torch.split(rows, counts), group, strict=True):
            each.copy_(part[:, :, : each.shape[2]].float())


def _unit(rows: torch.Tensor) -> torch.Tensor:
    """Returns each row divided by a power of two, which is exact; zeros for a row of subnormal numbers.

    The magnitudes in a row then sum to 1 at most, and the largest is at least 1 / (4 length).
    """
    largest = rows.abs().amax(dim=-1, keepdim=True)
    power = largest.view(torch.int32).bitwise_and(_EXPONENT).view(torch.float32)
    room = 0.5 ** (rows.shape[-1].bit_length() + 1)
    return torch.where(power > 0.0, rows / power * room, 0.0)


def _share_of(rows: int) -> float:
    """Returns a power of two. Times it, the magnitudes of a unit vector of ``rows`` elements sum to <= 1."""
    return 0.5 ** ((rows.bit_length() + 1) // 2)


def _sum(x: torch.Tensor) -> torch.Tensor:
    """Returns sums over the last dimension, a power of two, always with the same additions: by halves."""
    while x.shape[-1] > 1:
        half = x.shape[-1] // 2
        x = x[..., :half] + x[..., half:]
    return x[..., 0]


def _message(
    shapes: Sequence[tuple[int, ...]], device: torch.device
) -> tuple[torch.Tensor, Iterator[torch.Tensor]]:
    """Returns a flat float32 buffer, and views into it of these shapes."""
    sizes = [math.prod(shape) for shape in shapes]
    message = torch.empty(sum(sizes), dtype=torch.float32, device=device)
    return message, (
        part.view(shape) for part, shape in zip(torch.split(message, sizes), shapes, strict=True)
    )


def _product(a: torch.Tensor, b: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    """Returns the products of matrices in ``out``; all (k, ...)."""
    if len(a) == 1:
        torch.mm(a[0], b[0], out=out[0])
    else:
        torch.bmm(a, b, out=out)
    return out


def _value(matrices: Matrices, share: float) -> torch.Tensor:
    """Returns share * gradient + residual as (k, n, m), in the memory of a float32 gradient."""
    value = matrices.gradient.float()
    torch.add(matrices.residual, value, alpha=share, out=value)
    return value.view(len(matrices.names), matrices.rows, -1)


def _decode(low: _Factored, share: float, finite: torch.Tensor, keep: torch.Tensor) -> None:
    """Writes gradient = left' right and residual = value - share * gradient.

    Matrices that are not ``finite`` get NaN as gradient; those that do not ``keep`` have the old residual.
    """
    k, n, m = low.value.shape
    gradient, residual = (each.view(k, n, m) for each in (low.matrices.gradient, low.matrices.residual))
    chunk = low.value.numel() if low.value.is_cuda else _CHUNK_NUMEL
    along = int(k == 1)  # one matrix is divided by rows, several are divided into groups
    step = max(1, chunk // (m if along else n * m))
    product, term = (torch.empty_like(low.value.narrow(along, 0, min(step, (k, n)[along]))) for _ in range(2))
    for first in range(0, (k, n)[along], step):
        size = min(step, (k, n)[along] - first)
        value, kept, applied = (each.narrow(along, first, size) for each in (low.value, residual, gradient))
        out, other = (each.narrow(along, 0, size) for each in (product, term))
        some = slice(None) if along else slice(first, first + size)
        left, right = low.left[some, :, first : first + size] if along else low.left[some], low.right[some]
        fine, changes = finite[some, None, None], keep[some, None, None]
        torch.mul(left[:, 0, :, None], right[:, 0, None], out=out)
        for r in range(1, left.shape[1]):
            out += torch.mul(left[:, r, :, None], right[:, r, None], out=other)
        if gradient.dtype != torch.float32:
            out.copy_(out.to(gradient.dtype))  # the values that the optimizer gets
            changes = changes & out.isfinite()  # float16 may overflow
        torch.sub(value, out, alpha=share, out=other)
        torch.where(changes, other, kept, out=kept)
        applied.copy_(torch.where(fine, out, math.nan))
