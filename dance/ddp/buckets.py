"""Buckets of gradients: which of their parts get the same codec, and how they are grouped in a resumed run.

The parts of a bucket are the same in every step, so they are found once. With thousands of small parameters,
looking at each of them in every step would take longer than compressing all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch.futures import Future

from dance.ddp.futures import after

_SHORT = 256  # elements: for shorter stretches, an index of all elements is faster than one copy per stretch


@dataclass(kw_only=True)
class BucketPart:
    """Gradients of a bucket that are reduced as one vector with ``codec``.

    ``numbers`` are their positions in the bucket, ``shapes`` their sizes as flat tensors, and ``stretches``
    the first element and the one past the last of each contiguous run.
    """

    codec: Any
    numbers: Sequence[int]
    names: tuple[str, ...]
    shapes: tuple[torch.Size, ...]
    stretches: Sequence[tuple[int, int]]
    _index: torch.Tensor | None = field(default=None, repr=False)

    def index(self, device: torch.device) -> torch.Tensor | None:
        """Returns the positions of all elements if the stretches are many and short, else None."""
        if len(self.stretches) == 1:
            return None
        if self._index is None:
            numel = sum(stop - start for start, stop in self.stretches)
            if numel >= _SHORT * len(self.stretches):
                return None
            self._index = torch.cat(
                [torch.arange(*each, dtype=torch.int64, device=device) for each in self.stretches]
            )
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
        spans: Sequence[tuple[int, int]],
        strides: Mapping[int, tuple[int, ...]] | None = None,
    ) -> None:
        self.names, self.shapes, self.spans = tuple(names), tuple(shapes), tuple(spans)
        self._strides = strides or {}
        self._parts: dict[str, tuple[object, list[BucketPart]]] = {}

    def order_by_shape(self, buffer: torch.Tensor) -> None:
        """Puts the elements of each gradient in ``buffer`` in the order of its shape.

        Blocks, rows and residuals then do not depend on a parameter's memory format.
        """
        for k, strides in self._strides.items():
            start, stop = self.spans[k]
            place = buffer[start:stop]
            place.copy_(place.as_strided(self.shapes[k], strides).contiguous().view(-1))

    def order_as_parameters(self, buffer: torch.Tensor) -> None:
        """Undoes `order_by_shape`."""
        for k, strides in self._strides.items():
            start, stop = self.spans[k]
            place = buffer[start:stop]
            place.as_strided(self.shapes[k], strides).copy_(place.clone().view(self.shapes[k]))

    def parts(
        self, purpose: str, settings: object, choose: Callable[[str, torch.Size], Any]
    ) -> list[BucketPart]:
        """Returns a part for each codec, policy or text that ``choose(name, shape)`` returns.

        It is called again only when ``settings`` are another object than in the last call for ``purpose``.
        """
        known = self._parts.get(purpose)
        if known is None or known[0] is not settings:
            chosen: dict[Any, tuple[Any, list[int]]] = {}
            for k, (name, shape) in enumerate(zip(self.names, self.shapes, strict=True)):
                each = choose(name, shape)
                # Policies are compared by identity, even if they define equality.
                chosen.setdefault(id(each) if hasattr(each, "choose") else each, (each, []))[1].append(k)
            known = self._parts[purpose] = settings, [self._part(*each) for each in chosen.values()]
        return known[1]

    def _part(self, codec: Any, numbers: Sequence[int]) -> BucketPart:
        stretches: list[tuple[int, int]] = []
        for k in numbers:
            start, stop = self.spans[k]
            if stretches and stretches[-1][1] == start:
                start = stretches.pop()[0]
            stretches.append((start, stop))
        return BucketPart(
            codec=codec,
            numbers=numbers,
            names=tuple(self.names[k] for k in numbers),
            shapes=tuple(torch.Size([self.shapes[k].numel()]) for k in numbers),
            stretches=stretches,
        )


def strides_in_bucket(parameters: Sequence[torch.Tensor]) -> dict[int, tuple[int, ...]]:
    """Returns the strides, by position, of tensors that are dense, but not in the order of their shape."""
    found = {}
    for k, each in enumerate(parameters):
        if not each.is_contiguous():
            order = sorted(range(each.dim()), key=lambda dim: (each.stride(dim), each.shape[dim], dim))
            if each.detach().permute(order[::-1]).is_contiguous():
                found[k] = each.stride()
    return found


@dataclass(kw_only=True)
class Batch:
    """Gradients of one step that are reduced together.

    They are in the ``buffer`` of a bucket, or are the parameters' own ``pieces`` from several buckets.
    """

    bucket: Bucket
    buffer: torch.Tensor | None = None
    pieces: Sequence[torch.Tensor] = ()

    @classmethod
    def of(cls, names: Sequence[str], shapes: Sequence[torch.Size], pieces: Sequence[torch.Tensor]) -> Batch:
        ends = [0, *accumulate(shape.numel() for shape in shapes)]
        return cls(bucket=Bucket(names, shapes, list(pairwise(ends))), pieces=pieces)

    @property
    def nbytes(self) -> int:
        return sum(each.nbytes for each in ((self.buffer,) if self.buffer is not None else self.pieces))

    def piece(self, k: int) -> torch.Tensor:
        """Returns the flat gradient at position ``k``."""
        if self.buffer is None:
            return self.pieces[k]
        start, stop = self.bucket.spans[k]
        return self.buffer[start:stop]

    def take(self, part: BucketPart, *, whole: bool = False) -> list[torch.Tensor]:
        """Returns the gradients of ``part`` as flat tensors, with ``whole`` as one. They may be copies: call
        `put_back` after changing them.
        """
        index = self._index(part)
        if index is not None:
            assert self.buffer is not None
            return [self.buffer.index_select(0, index)]
        views = self._views(part)
        return [torch.cat(views)] if whole and len(views) > 1 else views

    def put_back(self, part: BucketPart, taken: Sequence[torch.Tensor]) -> None:
        """Copies the result of `take` to its place, if it was a copy."""
        index = self._index(part)
        if index is not None:
            assert self.buffer is not None
            self.buffer.index_copy_(0, index, taken[0])
        elif len(taken) == 1:
            views = self._views(part)
            if len(views) > 1:
                for view, each in zip(views, torch.split(taken[0], [v.numel() for v in views]), strict=True):
                    view.copy_(each)

    def _index(self, part: BucketPart) -> torch.Tensor | None:
        return None if self.buffer is None else part.index(self.buffer.device)

    def _views(self, part: BucketPart) -> list[torch.Tensor]:
        if self.buffer is None:
            return [self.pieces[k] for k in part.numbers]
        return [self.buffer[start:stop] for start, stop in part.stretches]


class Layout:
    """The names of the parameters in each bucket. A resumed run groups its first step like the last one.

    Blocks and selections of a codec extend over everything that is encoded together, so the bits of a step
    depend on the buckets. DDP begins with one layout and rebuilds it after the first step of each instance.
    """

    def __init__(self) -> None:
        self.buckets: list[list[str]] = []  # of the last step
        self.arrived: list[list[str]] = []  # in this step, without those that are held
        self._expected: list[list[str]] = []  # in this step; empty: as DDP has them
        self._held: list[tuple[Batch, torch.Tensor, Future[torch.Tensor]]] = []

    def expect(self, buckets: Sequence[Sequence[str]]) -> None:
        """Groups the next step like ``buckets``, unless its parameters differ."""
        self.buckets = self._expected = [list(names) for names in buckets]

    @property
    def holds(self) -> bool:
        """Whether the buckets of this step wait for its last one."""
        return bool(self._expected)

    def hold(self, batch: Batch, buffer: torch.Tensor) -> Future[torch.Tensor]:
        """Keeps a bucket until the last one; `release` completes the future."""
        result: Future[torch.Tensor] = Future(devices=[buffer.device] if buffer.is_cuda else None)
        self._held.append((batch, buffer, result))
        return result

    def batches(self) -> list[Batch]:
        """Returns all held gradients, grouped as expected."""
        found = {}
        for batch, _, _ in self._held:
            for k, name in enumerate(batch.bucket.names):
                found[name] = batch.bucket.shapes[k], batch.piece(k)
        if sorted(found) != sorted(name for names in self._expected for name in names):
            return [batch for batch, _, _ in self._held]
        return [
            Batch.of(names, *zip(*map(found.__getitem__, names), strict=True)) for names in self._expected
        ]

    def release(self, reductions: Sequence[Future[Any]]) -> None:
        """Completes the futures of all held buckets, when their ``reductions`` are done."""
        held, self._held = self._held, []

        def reorder() -> None:
            for batch, buffer, _ in held:
                batch.bucket.order_as_parameters(buffer)

        def complete(done: Future[Any]) -> None:
            try:
                done.wait()
            except Exception as error:
                for _, _, result in held:
                    result.set_exception(error)  # type: ignore[arg-type]
                return
            for _, buffer, result in held:
                result.set_result(buffer)

        if held:
            after(reductions, reorder, held[0][1]).add_done_callback(complete)

    def abandon(self) -> None:
        """Drops the buckets of a step that will not end."""
        self.arrived, self._held = [], []

    def end_step(self) -> None:
        if not self._expected:
            self.buckets = self.arrived
        self.arrived, self._expected = [], []
