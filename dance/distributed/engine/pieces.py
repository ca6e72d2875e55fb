"""Several tensors as one vector: `FlatBuffer` has all of it in memory, `Pieces` reads and writes spans."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from itertools import accumulate

import torch

from dance.codecs import _native
from dance.distributed.devices.streams import record_event
from dance.distributed.engine.request import FLOATS
from dance.plan import CHUNK_NUMEL, Span

_NO_CONTEXT = nullcontext()
_MIN_PERMUTED_NUMEL = 1 << 11  # smaller tensors are left to torch

GPU_SPAN_NUMEL = 1 << 24
"""Elements that a GPU works on at a time. There a kernel launch costs more than a cache miss."""


def span_numel_for(device: torch.device) -> int:
    """Returns how many elements to compute with at a time on ``device``."""
    return GPU_SPAN_NUMEL if device.type == "cuda" else CHUNK_NUMEL


class FlatBuffer:
    """One or more tensors of one dtype as the vector ``values`` on ``device``, without a copy if possible.

    Read ``values`` after `wait_for_copy`; `copy_back` writes it to the tensors. Tensors on a GPU are copied
    to pinned host memory in the current stream, and back in a separate stream. Copies of other
    accelerators block.
    """

    def __init__(self, tensors: Sequence[torch.Tensor], device: torch.device, *, read: bool = True) -> None:
        self._tensors = [tensor.detach() for tensor in tensors]
        self._event: torch.cuda.Event | None = None
        first = self._tensors[0]
        view = as_vector(self._tensors) if first.device == device else None
        self._copied = view is None
        if view is not None:
            self.values = view
            return
        total = sum(tensor.numel() for tensor in self._tensors)
        self._staged = first.is_cuda and device.type == "cpu"
        self.values = torch.empty(total, dtype=first.dtype, device=device, pin_memory=self._staged)
        self._parts = unflatten_like(self.values, self._tensors)
        if read:
            copy_each(self._parts, self._tensors, non_blocking=first.is_cuda)
        if self._staged:  # results are written after the work that the caller has enqueued
            self._event = record_event(first.device)

    def wait_for_copy(self) -> None:
        """Waits until ``values`` holds the elements of the tensors."""
        if self._event is not None:
            self._event.synchronize()

    def copy_back(self) -> torch.cuda.Event | None:
        """Writes ``values`` to the tensors; returns the event of a copy from the host to a GPU."""
        if not self._copied:
            return None
        if not self._staged:
            self._write()
            return None
        device = self._tensors[0].device
        # A new thread's current device is GPU 0. Without this block, leaving the stream would switch back
        # to it, and create a CUDA context of half a gigabyte there.
        with torch.cuda.device(device):
            stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
            assert self._event is not None
            stream.wait_event(self._event)
            with torch.cuda.stream(stream):
                self._write()
                event = record_event(device)
            event.synchronize()  # before the pinned memory is freed
        return event

    def _write(self) -> None:
        with allow_writes(self._tensors):
            copy_each(self._tensors, self._parts, non_blocking=self._tensors[0].is_cuda)


def allow_writes(tensors: Iterable[torch.Tensor]) -> AbstractContextManager[object]:
    """Returns a context in which any thread may write to ``tensors``, also if made in inference mode."""
    return torch.inference_mode() if any(map(torch.Tensor.is_inference, tensors)) else _NO_CONTEXT


def may_overlap(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Returns whether the ranges of addresses of two tensors meet."""
    return first.data_ptr() < _find_end(second) and second.data_ptr() < _find_end(first)


def _find_end(tensor: torch.Tensor) -> int:
    if tensor.is_contiguous():
        return tensor.data_ptr() + tensor.nbytes
    last_offset = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr() + (last_offset + 1) * tensor.element_size()


def find_headroom(num_addends: int) -> int:
    """Returns the power of two by which addends must be divided so that their sum cannot overflow.

    That division rounds only subnormal numbers, so a mean keeps the bits of the sum over the count.
    """
    return 1 << (num_addends - 1).bit_length()


def divide_in_any_mode(values: torch.Tensor, divisor: float) -> None:
    """Does `divide_exactly`, also to an inference tensor; the divisor 1 costs nothing."""
    if divisor != 1:
        with allow_writes([values]):
            divide_exactly(values, divisor)


@contextmanager
def divided(tensors: Sequence[torch.Tensor | None], headroom: int) -> Iterator[None]:
    """Divides ``tensors`` in place by a power of two, and undoes that after the block."""
    present = [tensor for tensor in tensors if tensor is not None]
    for tensor in present:
        divide_in_any_mode(tensor, headroom)
    try:
        yield
    finally:
        for tensor in present:
            divide_in_any_mode(tensor, 1 / headroom)


def divide_exactly(values: torch.Tensor, divisor: float) -> None:
    """Divides in place, with the same bits on any device. CUDA would multiply by a number's reciprocal."""
    if values.is_cuda and not math.log2(divisor).is_integer():  # the reciprocal of a power of two is exact
        values.div_(torch.full((), divisor, dtype=torch.float32, device=values.device))
    elif values.is_cpu and values.dtype == torch.float32:
        values.div_(_make_scalar(divisor))
    else:
        values.div_(divisor)


@lru_cache(maxsize=64)
def _make_scalar(number: float) -> torch.Tensor:
    """torch takes longer to convert a number than to divide a small tensor."""
    with torch.inference_mode(False):
        return torch.tensor(number, dtype=torch.float32, device="cpu")


def as_vector(tensors: Sequence[torch.Tensor]) -> torch.Tensor | None:
    """Returns a view of all tensors as one vector; None unless they are adjacent in memory."""
    first = tensors[0]
    if len(tensors) == 1:
        if not first.is_contiguous() or first.is_neg() or first.is_conj():
            return None
        return first if first.dim() == 1 else first.view(-1)
    end = first.data_ptr()
    storage = first.untyped_storage().data_ptr()
    for tensor in tensors:
        if not tensor.is_contiguous() or tensor.is_neg() or tensor.data_ptr() != end:
            return None
        if tensor.untyped_storage().data_ptr() != storage:
            return None  # adjacent by chance
        end += tensor.numel() * tensor.element_size()
    return first.as_strided((sum(tensor.numel() for tensor in tensors),), (1,))


class Pieces:
    """The elements of ``tensors``, one tensor after another, each in the order of its shape.

    The tensors may differ in dtype and have any strides. Threads may write spans that do not overlap.
    """

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self.tensors = [tensor for tensor in tensors if tensor.numel()]
        self._ends = list(accumulate(tensor.numel() for tensor in self.tensors))
        self.numel = self._ends[-1] if self._ends else 0

    def is_flat_cpu_float32(self) -> bool:
        """Returns whether all tensors are contiguous float32 in the CPU's memory."""
        return all(
            tensor.dtype is torch.float32 and tensor.is_cpu and tensor.is_contiguous() and not tensor.is_neg()
            for tensor in self.tensors
        )

    def spans(self, span_numel: int = CHUNK_NUMEL) -> Iterator[Span]:
        """Yields spans that cover the vector; by default each is small enough to stay in a CPU's cache."""
        for start in range(0, self.numel, span_numel):
            yield start, min(start + span_numel, self.numel)

    def views(self, span: Span) -> list[torch.Tensor]:
        """Returns views of the tensors that hold the elements of ``span``, in order."""
        start, stop = span
        views = []
        index = bisect_right(self._ends, start)
        while start < stop:
            tensor = self.tensors[index]
            end = self._ends[index]
            offset = end - tensor.numel()
            views += slice_elements(tensor, start - offset, min(stop, end) - offset)
            start = end
            index += 1
        return views

    def gather(self, span: Span, dtype: torch.dtype | None = None, *, read: bool = True) -> torch.Tensor:
        """Returns the elements of ``span`` as a vector: a view if possible, else a copy.

        Call `scatter` after changing it. Without ``read`` a copy is left uninitialised.
        """
        views = self.views(span)
        first = views[0]
        if len(views) == 1 and dtype in (None, first.dtype) and first.is_contiguous() and not first.is_neg():
            return first if first.dim() == 1 else first.view(-1)
        values = first.new_empty(span[1] - span[0], dtype=dtype)
        if read:
            copy_each(unflatten_like(values, views), views)
        return values

    def copy_to(self, vector: torch.Tensor) -> None:
        """Copies all elements to ``vector``."""
        copy_each(unflatten_like(vector, self.tensors), self.tensors)

    def scatter(self, span: Span, values: torch.Tensor) -> None:
        """Writes the vector ``values`` to the elements of ``span``, unless it is a view of them."""
        index = bisect_right(self._ends, span[0])
        first = self.tensors[index]
        offset = span[0] - (self._ends[index] - first.numel())
        if first.data_ptr() + offset * first.element_size() == values.data_ptr():
            return  # the common case, recognized without making views
        views = self.views(span)
        if views[0].data_ptr() != values.data_ptr():
            with allow_writes(views):
                copy_each(views, unflatten_like(values, views))


def copy_each(
    targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], *, non_blocking: bool = False
) -> None:
    """Copies each source to its target, with one call for each pair of dtypes.

    Before torch 2.11, ``torch._foreach_copy_`` on CUDA may write all targets in the dtype of the first.
    """
    groups: dict[tuple[torch.dtype, torch.dtype], tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        if target.numel() >= _MIN_PERMUTED_NUMEL and _copy_permuted(target, source):
            continue
        group_targets, group_sources = groups.setdefault((target.dtype, source.dtype), ([], []))
        group_targets.append(target)
        group_sources.append(source)
    for group_targets, group_sources in groups.values():
        torch._foreach_copy_(group_targets, group_sources, non_blocking)


def _copy_permuted(target: torch.Tensor, source: torch.Tensor) -> bool:
    """Has the core transpose floats, which takes torch several times as long; returns whether it did."""
    if target.is_contiguous() == source.is_contiguous() or target.dtype not in FLOATS:
        return False
    for x in (target, source):
        is_alike = x.dtype == target.dtype and x.shape == target.shape
        if not (is_alike and type(x) is torch.Tensor and x.is_cpu and all(x.stride())) or x.is_neg():
            return False
        if x.untyped_storage().data_ptr() == 0:  # it was freed
            return False
    if target.stride(-1) == source.stride(-1) or may_overlap(target, source):
        return False
    dimensions = list(zip(target.shape, target.stride(), source.stride(), strict=True))
    _native.copy_strided(target.data_ptr(), source.data_ptr(), dimensions, target.itemsize)
    return True


def slice_elements(tensor: torch.Tensor, start: int, stop: int) -> list[torch.Tensor]:
    """Returns views of ``tensor`` that hold its elements ``start`` to ``stop``, in the order of its shape."""
    if stop - start == tensor.numel():
        return [tensor]
    if tensor.dim() == 1:
        return [tensor[start:stop]]
    if tensor.is_contiguous():
        return [tensor.view(-1)[start:stop]]
    # The end of one row, then whole rows, then the beginning of another.
    row_numel = tensor.numel() // len(tensor)
    start_row, start_column = divmod(start, row_numel)
    stop_row, stop_column = divmod(stop, row_numel)
    if start_column and start_row == stop_row:
        return slice_elements(tensor[start_row], start_column, stop_column)
    views = []
    if start_column:
        views += slice_elements(tensor[start_row], start_column, row_numel)
        start_row += 1
    if stop_row > start_row:
        views.append(tensor[start_row:stop_row])
    if stop_column:
        views += slice_elements(tensor[stop_row], 0, stop_column)
    return views


def unflatten_like(vector: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns consecutive views of ``vector`` with the shapes of ``like``."""
    return list(torch._utils._unflatten_dense_tensors(vector, like))  # type: ignore[no-untyped-call]
