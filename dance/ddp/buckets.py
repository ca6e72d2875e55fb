"""Buckets of gradients: their division into parts that get the same codec, and access to those parts.

A `Bucket` describes one of DDP's flat buffers, and a `Batch` pairs it with the gradients of one step.

The parts of a bucket are the same in every step, so they are found once. With thousands of small parameters,
looking at each of them in every step would take longer than compressing all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import is_
from typing import Any

import torch

from dance.plan import Span

_SHORT_RUN_NUMEL = 256  # for shorter runs, an index of all elements is faster than one copy per run


@dataclass(kw_only=True)
class BucketPart[Method]:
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
        self._spans_by_name = dict(zip(names, spans, strict=True))
        self._strides = {} if strides is None else strides
        self._parts: list[BucketPart[Any]] = []  # the latest result of `parts`
        self._settings: Sequence[object] = ()  # for which it was made

    def get_view(self, name: str, buffer: torch.Tensor) -> torch.Tensor:
        """Returns the flat gradient of a parameter in ``buffer``."""
        start, stop = self._spans_by_name[name]
        return buffer[start:stop]

    def order_by_shape(self, buffer: torch.Tensor) -> None:
        """Puts the elements of each gradient in ``buffer`` in the order of its shape.

        Blocks, rows and residuals then do not depend on a parameter's memory format.
        """
        for position, strides in self._strides.items():
            start, stop = self.spans[position]
            grad = buffer[start:stop]
            shaped_grad = grad.as_strided(self.shapes[position], strides)
            grad.copy_(shaped_grad.contiguous().view(-1))

    def order_as_parameters(self, buffer: torch.Tensor) -> None:
        """Undoes `order_by_shape`."""
        for position, strides in self._strides.items():
            start, stop = self.spans[position]
            grad = buffer[start:stop]
            shape = self.shapes[position]
            shaped_copy = grad.clone().view(shape)
            grad.as_strided(shape, strides).copy_(shaped_copy)

    def parts[Method](
        self, settings: Sequence[object], choose: Callable[[str, torch.Size], Method]
    ) -> list[BucketPart[Method]]:
        """Groups the gradients by the method that ``choose(name, shape)`` returns, a part per method.

        The result is cached until any of the ``settings`` is another object than before.
        """
        if self._parts and all(map(is_, settings, self._settings)):
            return self._parts
        methods: dict[object, Method] = {}
        positions: dict[object, list[int]] = {}
        for position, (name, shape) in enumerate(zip(self.names, self.shapes, strict=True)):
            method = choose(name, shape)
            is_policy = hasattr(method, "choose")  # an object that picks a codec for each call
            # Policies are compared by identity, even if they define equality.
            key = id(method) if is_policy else method
            methods.setdefault(key, method)
            positions.setdefault(key, []).append(position)
        self._parts = [self._make_part(method, positions[key]) for key, method in methods.items()]
        self._settings = settings
        return self._parts

    def _make_part[Method](self, codec: Method, positions: Sequence[int]) -> BucketPart[Method]:
        """Returns the part of the gradients at ``positions``, with adjacent ones merged into runs."""
        runs: list[Span] = []
        previous_stop = None
        for position in positions:
            start, stop = self.spans[position]
            if start == previous_stop:
                start, _ = runs.pop()  # this gradient continues the last run
            runs.append((start, stop))
            previous_stop = stop
        return BucketPart(
            codec=codec,
            positions=positions,
            names=tuple(self.names[position] for position in positions),
            shapes=tuple(torch.Size([self.shapes[position].numel()]) for position in positions),
            runs=runs,
        )


def is_permuted(param: torch.Tensor) -> bool:
    """Returns whether ``param`` is dense, but not in the order of its shape, as with channels_last."""
    if param.is_contiguous():
        return False
    outer_to_inner = sorted(
        range(param.dim()), key=lambda dim: (param.stride(dim), param.shape[dim], dim), reverse=True
    )
    return param.detach().permute(outer_to_inner).is_contiguous()


def strides_in_bucket(parameters: Sequence[torch.Tensor]) -> dict[int, tuple[int, ...]]:
    """Returns the strides of the permuted parameters by position; DDP gives their gradients the same."""
    return {position: param.stride() for position, param in enumerate(parameters) if is_permuted(param)}


@dataclass(kw_only=True)
class Batch:
    """The gradients of one step, in the ``buffer`` of a ``bucket``."""

    bucket: Bucket
    buffer: torch.Tensor

    def get_grad(self, position: int) -> torch.Tensor:
        """Returns the flat gradient at ``position``."""
        start, stop = self.bucket.spans[position]
        return self.buffer[start:stop]

    def take[Method](self, part: BucketPart[Method], *, whole: bool = False) -> list[torch.Tensor]:
        """Returns the gradients of ``part`` as flat tensors; with ``whole``, as a single one.

        They may be copies, so call `put_back` after changing them.
        """
        index = part.index(self.buffer.device)
        if index is not None:
            return [self.buffer.index_select(0, index)]
        views = self._get_views(part)
        return [torch.cat(views)] if whole and len(views) > 1 else views

    def put_back[Method](self, part: BucketPart[Method], grads: Sequence[torch.Tensor]) -> None:
        """Copies the result of `take` to its place, if it was a copy."""
        index = part.index(self.buffer.device)
        if index is not None:
            self.buffer.index_copy_(0, index, grads[0])
        elif len(grads) == 1:
            views = self._get_views(part)
            if len(views) > 1:  # `take` has concatenated them
                sizes = [view.numel() for view in views]
                for view, grad in zip(views, torch.split(grads[0], sizes), strict=True):
                    view.copy_(grad)

    def _get_views[Method](self, part: BucketPart[Method]) -> list[torch.Tensor]:
        return [self.buffer[start:stop] for start, stop in part.runs]
