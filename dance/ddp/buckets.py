"""Buckets of gradients: which of their parts get the same codec, and how they are grouped in a resumed run.

The parts of a bucket are the same in every step, so they are found once. With thousands of small parameters,
looking at each of them in every step would take longer than compressing all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any, Generic, TypeVar

import torch
from torch.futures import Future

from dance.ddp.futures import run_after
from dance.plan import Span

Method = TypeVar("Method")  # how gradients are reduced: a codec, a policy, or a role in PowerSGD

_SHORT_RUN_NUMEL = 256  # for shorter runs, an index of all elements is faster than one copy per run


@dataclass(kw_only=True)
class BucketPart(Generic[Method]):
    """Gradients of a bucket that are reduced as one vector with ``codec``.

    ``positions`` are their positions in the bucket, ``shapes`` their sizes as flat tensors, and ``runs``
    the first element and the one past the last of each contiguous run.
    """

    codec: Method
    positions: Sequence[int]
    names: tuple[str, ...]
    shapes: tuple[torch.Size, ...]
    runs: Sequence[Span]
    _index: torch.Tensor | None = field(default=None, repr=False)

    def index(self, device: torch.device) -> torch.Tensor | None:
        """Returns the positions of all elements if the runs are many and short, else None."""
        if len(self.runs) == 1:
            return None
        if self._index is None:
            numel = sum(stop - start for start, stop in self.runs)
            if numel >= _SHORT_RUN_NUMEL * len(self.runs):
                return None
            ranges = [
                torch.arange(start, stop, dtype=torch.int64, device=device) for start, stop in self.runs
            ]
            self._index = torch.cat(ranges)
        return self._index


class Bucket:
    """Names and shapes of a bucket's parameters, and its division into parts.

    ``spans`` hold the first element of each gradient and the one past its last. ``strides`` hold, by
    position, the strides of gradients whose order in memory, which is that of the parameter, is not that of
    their shape.
    """

    def __init__(
        self,
        names: Sequence[str],
        shapes: Sequence[torch.Size],
        spans: Sequence[Span],
        strides: Mapping[int, tuple[int, ...]] | None = None,
    ) -> None:
        self.names = tuple(names)
        self.shapes = tuple(shapes)
        self.spans = tuple(spans)
        self._strides = strides or {}
        # By purpose: the latest result of `parts`, and the settings that it was made for.
        self._parts: dict[str, list[BucketPart[Any]]] = {}
        self._settings: dict[str, object] = {}

    def order_by_shape(self, buffer: torch.Tensor) -> None:
        """Puts the elements of each gradient in ``buffer`` in the order of its shape.

        Blocks, rows and residuals then do not depend on a parameter's memory format.
        """
        for position, strides in self._strides.items():
            start, stop = self.spans[position]
            grad = buffer[start:stop]
            grad.copy_(grad.as_strided(self.shapes[position], strides).contiguous().view(-1))

    def order_as_parameters(self, buffer: torch.Tensor) -> None:
        """Undoes `order_by_shape`."""
        for position, strides in self._strides.items():
            start, stop = self.spans[position]
            grad = buffer[start:stop]
            grad.as_strided(self.shapes[position], strides).copy_(grad.clone().view(self.shapes[position]))

    def parts(
        self, purpose: str, settings: object, choose: Callable[[str, torch.Size], Method]
    ) -> list[BucketPart[Method]]:
        """Returns a part for each codec, policy or text that ``choose(name, shape)`` returns.

        It is called again only when ``settings`` are another object than in the last call for ``purpose``.
        """
        if purpose in self._parts and self._settings[purpose] is settings:
            return self._parts[purpose]
        methods: dict[object, Method] = {}
        positions: dict[object, list[int]] = {}
        for position, (name, shape) in enumerate(zip(self.names, self.shapes, strict=True)):
            method = choose(name, shape)
            # Policies are compared by identity, even if they define equality.
            key = id(method) if hasattr(method, "choose") else method
            methods.setdefault(key, method)
            positions.setdefault(key, []).append(position)
        self._parts[purpose] = [self._make_part(method, positions[key]) for key, method in methods.items()]
        self._settings[purpose] = settings
        return self._parts[purpose]

    def _make_part(self, codec: Method, positions: Sequence[int]) -> BucketPart[Method]:
        runs: list[Span] = []
        for position in positions:
            start, stop = self.spans[position]
            if runs and runs[-1][1] == start:
                start, _ = runs.pop()  # this gradient continues the last run
            runs.append((start, stop))
        return BucketPart(
            codec=codec,
            positions=positions,
            names=tuple(self.names[position] for position in positions),
            shapes=tuple(torch.Size([self.shapes[position].numel()]) for position in positions),
            runs=runs,
        )


def strides_in_bucket(parameters: Sequence[torch.Tensor]) -> dict[int, tuple[int, ...]]:
    """Returns the strides, by position, of tensors that are dense, but not in the order of their shape."""
    strides = {}
    for position, param in enumerate(parameters):
        if not param.is_contiguous():
            inner_to_outer = sorted(
                range(param.dim()), key=lambda dim: (param.stride(dim), param.shape[dim], dim)
            )
            if param.detach().permute(inner_to_outer[::-1]).is_contiguous():
                strides[position] = param.stride()
    return strides


@dataclass(kw_only=True)
class Batch:
    """Gradients of one step that are reduced together.

    They are in the ``buffer`` of a bucket, or are the parameters' own ``pieces`` from several buckets.
    """

    bucket: Bucket
    buffer: torch.Tensor | None = None
    pieces: Sequence[torch.Tensor] = ()

    @classmethod
    def from_gradients(
        cls, names: Sequence[str], shapes: Sequence[torch.Size], pieces: Sequence[torch.Tensor]
    ) -> Batch:
        """Returns a batch of the flat gradients ``pieces``, as if they formed one bucket."""
        offsets = accumulate((shape.numel() for shape in shapes), initial=0)
        return cls(bucket=Bucket(names, shapes, list(pairwise(offsets))), pieces=pieces)

    @property
    def nbytes(self) -> int:
        if self.buffer is not None:
            return self.buffer.nbytes
        return sum(piece.nbytes for piece in self.pieces)

    def piece(self, position: int) -> torch.Tensor:
        """Returns the flat gradient at ``position``."""
        if self.buffer is None:
            return self.pieces[position]
        start, stop = self.bucket.spans[position]
        return self.buffer[start:stop]

    def take(self, part: BucketPart[Method], *, whole: bool = False) -> list[torch.Tensor]:
        """Returns the gradients of ``part`` as flat tensors, with ``whole`` as one. They may be copies: call
        `put_back` after changing them.
        """
        index = self._get_index(part)
        if index is not None:
            assert self.buffer is not None
            return [self.buffer.index_select(0, index)]
        views = self._get_views(part)
        return [torch.cat(views)] if whole and len(views) > 1 else views

    def put_back(self, part: BucketPart[Method], grads: Sequence[torch.Tensor]) -> None:
        """Copies the result of `take` to its place, if it was a copy."""
        index = self._get_index(part)
        if index is not None:
            assert self.buffer is not None
            self.buffer.index_copy_(0, index, grads[0])
        elif len(grads) == 1:
            views = self._get_views(part)
            if len(views) > 1:
                sizes = [view.numel() for view in views]
                for view, grad in zip(views, torch.split(grads[0], sizes), strict=True):
                    view.copy_(grad)

    def _get_index(self, part: BucketPart[Method]) -> torch.Tensor | None:
        return None if self.buffer is None else part.index(self.buffer.device)

    def _get_views(self, part: BucketPart[Method]) -> list[torch.Tensor]:
        if self.buffer is None:
            return [self.pieces[position] for position in part.positions]
        return [self.buffer[start:stop] for start, stop in part.runs]


@dataclass
class _HeldBucket:
    """A bucket that waits for the last one of its step; DDP waits for ``future``."""

    batch: Batch
    buffer: torch.Tensor
    future: Future[torch.Tensor]


class Layout:
    """The names of the parameters in each bucket. A resumed run groups its first step like the last one.

    Blocks and selections of a codec extend over everything that is encoded together, so the bits of a step
    depend on the buckets. DDP begins with one layout and rebuilds it after the first step of each instance.
    """

    def __init__(self) -> None:
        self.buckets: list[list[str]] = []  # of the last step
        self.arrived: list[list[str]] = []  # in this step, without those that are held
        self._expected: list[list[str]] = []  # in this step; empty: as DDP has them
        self._held: list[_HeldBucket] = []

    def expect(self, buckets: Sequence[Sequence[str]]) -> None:
        """Groups the next step like ``buckets``, unless its parameters differ."""
        self.buckets = self._expected = [list(names) for names in buckets]

    @property
    def holds(self) -> bool:
        """Whether the buckets of this step wait for its last one."""
        return bool(self._expected)

    def hold(self, batch: Batch, buffer: torch.Tensor) -> Future[torch.Tensor]:
        """Keeps a bucket until the last one; `release` completes the future."""
        future: Future[torch.Tensor] = Future(devices=[buffer.device] if buffer.is_cuda else None)
        self._held.append(_HeldBucket(batch, buffer, future))
        return future

    def batches(self) -> list[Batch]:
        """Returns all held gradients, grouped as expected."""
        shapes = {}
        grads = {}
        for held in self._held:
            for position, name in enumerate(held.batch.bucket.names):
                shapes[name] = held.batch.bucket.shapes[position]
                grads[name] = held.batch.piece(position)
        expected_names = [name for names in self._expected for name in names]
        if sorted(grads) != sorted(expected_names):
            return [held.batch for held in self._held]

        batches = []
        for names in self._expected:
            batch_shapes = [shapes[name] for name in names]
            batch_grads = [grads[name] for name in names]
            batches.append(Batch.from_gradients(names, batch_shapes, batch_grads))
        return batches

    def release(self, reductions: Sequence[Future[torch.Tensor]]) -> None:
        """Completes the futures of all held buckets, when their ``reductions`` are done."""
        held_buckets = self._held
        self._held = []
        if not held_buckets:
            return

        def reorder() -> None:
            for held in held_buckets:
                held.batch.bucket.order_as_parameters(held.buffer)

        def complete(reordered: Future[torch.Tensor]) -> None:
            try:
                reordered.wait()
            except Exception as error:
                for held in held_buckets:
                    held.future.set_exception(error)  # type: ignore[arg-type]
                return
            for held in held_buckets:
                held.future.set_result(held.buffer)

        run_after(reductions, reorder, held_buckets[0].buffer).add_done_callback(complete)

    def abandon(self) -> None:
        """Drops the buckets of a step that will not end."""
        self.arrived = []
        self._held = []

    def end_step(self) -> None:
        if not self._expected:
            self.buckets = self.arrived
        self.arrived = []
        self._expected = []
