"""Flat buffers of a call: tensors as one vector, with the residuals of error feedback in the same order.

A rank keeps one residual per tensor, in units of the sum over ranks. For the elements that it sends, the
residual is the encoding error (Seide et al. 2014). For the shard that it owns, whose own part it does not
send, it is the error of re-encoding the sum. So the sum of all residuals is exactly the part of the inputs'
sum that is still unsent, and another algorithm, codec, grouping or world size does not change that.
"""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

import torch

from dance.codecs import DTYPES, SPARSE, Codec, Uncompressed, coding
from dance.codecs.arrays import kind_of
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.pieces import Pieces
from dance.distributed.wire import PacketSpec
from dance.errors import NonFiniteError
from dance.plan import CHUNK_NUMEL, Span

EXACT = Uncompressed()
Keys = Sequence["str | None"]
Shapes = Sequence[torch.Size]


# ------------------------------------------------------------------------------------------------ vectors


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
        if read:
            for part, tensor in zip(self._parts(), self._tensors, strict=True):
                part.copy_(tensor, non_blocking=tensor.is_cuda)
        if self._staged:  # results are written after the work that the caller has enqueued
            self._event = torch.cuda.Event()  # type: ignore[no-untyped-call]
            self._event.record(torch.cuda.current_stream(first.device))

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
        # A thread begins on GPU 0, and returning to it would cost half a gigabyte there.
        with torch.cuda.device(device):
            stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
            assert self._event is not None
            stream.wait_event(self._event)
            with torch.cuda.stream(stream):
                self._write()
                event = torch.cuda.Event()  # type: ignore[no-untyped-call]
                event.record(stream)
            event.synchronize()  # before the pinned memory is freed
        return event

    def _write(self) -> None:
        # Inference mode belongs to the caller's thread; outside of it torch refuses to write to its tensors.
        with torch.inference_mode(any(tensor.is_inference() for tensor in self._tensors)):
            for part, tensor in zip(self._parts(), self._tensors, strict=True):
                tensor.copy_(part, non_blocking=tensor.is_cuda)

    def _parts(self) -> list[torch.Tensor]:
        parts = torch.split(self.values, [tensor.numel() for tensor in self._tensors])
        return [part.view(tensor.shape) for part, tensor in zip(parts, self._tensors, strict=True)]


def as_vector(tensors: Sequence[torch.Tensor]) -> torch.Tensor | None:
    """Returns a view of all tensors as one vector; None unless they are adjacent in memory."""
    first = tensors[0]
    if len(tensors) == 1:
        return first.view(-1) if first.is_contiguous() and not first.is_neg() else None
    end, storage = first.data_ptr(), first.untyped_storage().data_ptr()
    for tensor in tensors:
        if not tensor.is_contiguous() or tensor.is_neg() or tensor.data_ptr() != end:
            return None
        if tensor.untyped_storage().data_ptr() != storage:
            return None  # adjacent by chance
        end += tensor.numel() * tensor.element_size()
    return first.as_strided((sum(tensor.numel() for tensor in tensors),), (1,))


@dataclass
class EncodeBuffer:
    """A vector ``values`` (contiguous) with its codec and residual; encodes all its packets.

    The seeds of stochastic codecs follow from ``seed`` (of the run), ``step`` (number of this encode of
    ``key``) and ``rank`` (the sender). ``nonfinite_at``: index of the first NaN or infinite element that was
    found, or -1. ``encode_s``: seconds spent so far.

    An all-reduce over the host touches the vector only through `read`, `room`, `store`, `residual_of` and
    `keep`. A subclass that overrides them can produce and consume its elements one span at a time.
    """

    codec: Codec
    values: torch.Tensor
    residual: Residual | None = None
    key: str = ""
    seed: int = 0
    step: int = 0
    rank: int = 0
    nonfinite_at: int = -1
    encode_s: float = 0.0
    dtype: int = field(init=False)
    is_one_chunk = False  # whether each shard is sent as one packet, however large
    gathers: ClassVar[bool] = False  # whether the vectors of all ranks go to `store_each`, not added up

    def __post_init__(self) -> None:
        self.dtype = DTYPES.index(str(self.values.dtype).removeprefix("torch."))

    def spec(self, span: Span) -> PacketSpec:
        """Returns the codec, size and dtype of the packet of ``span``."""
        return PacketSpec(self.codec, span[1] - span[0], self.dtype)

    def read(self, span: Span) -> torch.Tensor:
        """Returns the input of ``span``; called once for each."""
        return self.values[span[0] : span[1]]

    def room(self, span: Span) -> torch.Tensor:
        """Returns the vector that the result of ``span`` is written to."""
        return self.values[span[0] : span[1]]

    def store(self, span: Span, result: torch.Tensor) -> None:
        """Takes the result of ``span`` from its `room`; may be called on any thread."""

    def store_sum(self, span: Span, packets: Sequence[Packet], divisor: int) -> None:
        """Takes the sum of ``packets`` as the result of ``span``; ``divisor`` is 1 or the number of ranks."""
        if len(packets) == 1:
            self.store(span, coding.decode(packets[0], out=self.room(span), weight=1.0 / divisor))
        else:
            self.store(span, coding.reduce(packets, mean=divisor > 1, out=self.room(span)))

    def store_each(self, vectors: Sequence[torch.Tensor]) -> None:
        """Takes the decoded vectors of all ranks, in order, if this buffer `gathers` its single span."""

    def residual_of(self, span: Span) -> torch.Tensor | None:
        """Returns the residual of ``span`` for an encode to update; None without feedback."""
        return None if self.residual is None else self.residual.values[span[0] : span[1]]

    def keep(self, span: Span, residual: torch.Tensor, sent: Packet | None) -> None:
        """Takes the updated residual of ``span``. ``sent``: the packet, unless it holds a sum."""
        if self.residual is not None and sent is not None:
            self.residual.mask_momentum(span, sent if isinstance(sent.codec, SPARSE) else None)

    def begin(self) -> None:
        """Corrects momentum, before the first encode."""
        if self.residual is not None:
            self.residual.correct_momentum(self.values)

    def encode(self, span: Span, packet: Packet, seed: int | None = None) -> None:
        """Encodes the elements of ``span`` plus their residual; by default the seed follows from their
        position.
        """
        self._encode(span, packet, self.codec, self.packet_seed("send", span[0]) if seed is None else seed)

    def encode_own(self, span: Span, packet: Packet, *, feedback: bool) -> None:
        """Writes the elements of ``span`` to ``packet`` exactly, with ``feedback`` plus their residual; for
        this rank only. Non-finite ones are written as zeros.
        """
        self._encode(span, packet, EXACT, 0, feedback=feedback)

    def _encode(self, span: Span, packet: Packet, codec: Codec, seed: int, *, feedback: bool = True) -> None:
        x, residual = self.read(span), self.residual_of(span) if feedback else None
        start_s = time.perf_counter()
        try:
            if residual is None:
                coding.encode(x, codec, seed=seed, out=packet)
            else:
                coding.encode_feedback(x, residual, codec, seed=seed, out=packet)
        except NonFiniteError as error:
            self._note_nonfinite(span[0] + error.index)
        if residual is not None:
            self.keep(span, residual, packet)
        self.encode_s += time.perf_counter() - start_s

    def encode_sum(self, packets: Sequence[Packet], span: Span, packet: Packet, seed: int) -> None:
        """Encodes the sum of ``packets``, the elements of ``span`` of all ranks. The residual of ``span`` is
        added, and then holds the error of this encode.
        """
        residual = self.residual_of(span)
        try:
            coding.reduce(packets, codec=self.codec, out=packet, seed=seed, residual=residual)
        except NonFiniteError as error:
            self._note_nonfinite(span[0] + error.index)
        if residual is not None:
            self.keep(span, residual, None)

    def _note_nonfinite(self, index: int) -> None:
        if self.nonfinite_at < 0:
            self.nonfinite_at = index

    def packet_seed(self, phase: str, start: int, *, rank: int | None = None) -> int:
        """Returns the seed of a packet that ``rank`` sends (None: this one), 0 if the codec needs none."""
        if not self.codec.stochastic:
            return 0
        sender = self.rank if rank is None else rank
        return derive_seed(self.seed, self.step, sender, self.key, f"{phase} {start}")


@dataclass(kw_only=True)
class ScatteredBuffer(EncodeBuffer):
    """An `EncodeBuffer` of tensors that are not adjacent in memory; ``values`` is a `placeholder`."""

    pieces: Pieces

    def read(self, span: Span) -> torch.Tensor:
        return self.pieces.gather(span)

    def room(self, span: Span) -> torch.Tensor:
        return self.pieces.gather(span, read=False)

    def store(self, span: Span, result: torch.Tensor) -> None:
        self.pieces.scatter(span, result)


def placeholder(numel: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns a vector that has a size, a dtype and a device, but takes no memory."""
    return torch.empty(1, dtype=dtype, device=device).expand(numel)


# ---------------------------------------------------------------------------------------------- residuals


class Residual:
    """Residuals of ``keys`` as one vector ``values``; new keys begin with zeros.

    The arrays in ``feedback`` become views of that vector, which the next call with the same keys finds
    again. A call with other keys makes a new vector of them.
    """

    def __init__(self, feedback: ErrorFeedback, keys: Keys, shapes: Shapes, device: torch.device) -> None:
        self._feedback = feedback
        self._keys = keys
        former: list[torch.Tensor] = []
        self.values = _joined(feedback, "residual", keys, shapes, device, former)
        self.momentum = feedback.momentum
        if self.momentum:
            self.velocity = _joined(feedback, "velocity", keys, shapes, device)
        self._former: list[torch.Tensor] = []
        if not self.momentum and feedback.save_former(keys, former):
            self._former = former
        self._before = feedback.save(keys, self.values, self.velocity if self.momentum else None)
        start = self._before[0]
        if start is None and (feedback.drops or self._former):
            start = self.values
        self._sample = None if start is None else _sample(start).float().clone()

    def part(self, take: Callable[[torch.Tensor], torch.Tensor]) -> Residual:
        """Returns the residual of the elements that ``take`` picks from a vector; it drops no spikes."""
        part = copy.copy(self)
        part.values, part._sample = take(self.values), None
        if self.momentum:
            part.velocity = take(self.velocity)
        return part

    def correct_momentum(self, x: torch.Tensor) -> None:
        """Corrects the momentum of ``x`` (Lin et al. 2018), before it is encoded."""
        if self.momentum:
            kind = kind_of(self.values, "residual")
            values, velocity = kind.corrected(self.values, self.velocity, self.momentum, x)
            kind.assign(self.values, values)
            kind.assign(self.velocity, velocity)

    def mask_momentum(self, span: Span, sent: Packet | None) -> None:
        """Clears the velocity in ``span``: at the indices of the sparse packet ``sent``; all if None."""
        if self.momentum and self._feedback.masking:
            velocity = self.velocity[span[0] : span[1]]
            if sent is None:
                velocity.zero_()
            else:
                kind_of(velocity, "residual").clear(velocity, sent.indices())

    def drop_spike(self, codec: Codec) -> None:
        """Restores the earlier residual if this step was a spike (`Spikes`); after the last encode."""
        if self._sample is None or not self.values.numel():
            return
        before, velocity = self._before
        spikes = _SPIKES.setdefault(self._feedback, Spikes())
        change = _sample(self.values).float() - self._sample
        # Per codec, because a coarser one leaves a larger residual.
        name = self._keys[0], self.values.numel(), codec
        ordinary = spikes.ordinary(name, torch.linalg.vector_norm(change))
        if not ordinary.is_cuda and ordinary:
            return
        if self._former:
            before = torch.cat([each.reshape(-1) for each in self._former])
        changed = [(self.values, before)]
        if self.momentum:
            changed.append((self.velocity, velocity))
        for values, saved in changed:
            if saved is None:
                saved = values.new_zeros(())
            torch.where(ordinary, values, saved, out=values)


def add_residuals(feedback: ErrorFeedback, keys: Keys, shapes: Shapes, x: torch.Tensor) -> None:
    """Adds the residuals of ``keys`` to ``x``, a vector of tensors of ``shapes`` to be sent uncompressed.

    A residual is unchanged where x is not finite, and keeps the rounding error of a 16-bit x.
    """
    residual = Residual(feedback, keys, shapes, x.device)
    residual.correct_momentum(x)
    residual.mask_momentum((0, x.numel()), None)
    add_keeping_rounding_error(x, residual.values)
    if is_used_up(residual.values, x.dtype):
        for key in keys:
            feedback.mark_empty(key)


def is_used_up(residual: torch.Tensor, dtype: torch.dtype) -> bool:
    """Returns whether `add_keeping_rounding_error` has left nothing to add to later tensors of ``dtype``.

    Reading a GPU would block. float32 leaves a residual only at NaNs; the next compressed call sends it.
    """
    return dtype == torch.float32 if residual.is_cuda else not residual.any()


def add_keeping_rounding_error(x: torch.Tensor, residual: torch.Tensor, scale: float = 1.0) -> None:
    """Adds ``scale * residual`` to ``x`` in place; leaves the error of rounding to x's dtype in ``residual``.

    Where the sum is not finite the residual is unchanged.
    """
    size = max(1, x.numel()) if x.is_cuda else CHUNK_NUMEL  # of the intermediate results
    for part, kept in zip(torch.split(x, size), torch.split(residual, size), strict=True):
        total = part.float() + kept.float() * scale
        part.copy_(total)
        left = (total - part.float()) / scale
        kept.copy_(torch.where(torch.isfinite(left), left, kept))


def check_shapes(feedback: ErrorFeedback, keys: Keys, shapes: Shapes, device: torch.device) -> None:
    """Raises ValueError if a residual of ``keys`` has another shape."""
    if _known(feedback, "residual", keys, shapes, device) is None:
        for key, shape in zip(keys, shapes, strict=True):
            feedback.slot("residual", key, shape)


# Cache of the vectors built from a feedback's arrays, by "residual" or "velocity" and keys, with the arrays'
# shapes and the arrays themselves: checking thousands one by one takes longer than encoding all of them.
_VECTORS: WeakKeyDictionary[
    ErrorFeedback, dict[tuple[str, Keys], tuple[Shapes, torch.Tensor, Sequence[Any]]]
] = WeakKeyDictionary()


def _known(
    feedback: ErrorFeedback, name: str, keys: Keys, shapes: Shapes, device: torch.device
) -> torch.Tensor | None:
    """Returns the vector that was made of these arrays, if they are still views of it."""
    known = _VECTORS.get(feedback, {}).get((name, keys))
    if known is None or known[0] != shapes or known[1].device != device:
        return None
    return known[1] if feedback.has(name, keys, known[2]) else None


def _joined(
    feedback: ErrorFeedback,
    name: str,
    keys: Keys,
    shapes: Shapes,
    device: torch.device,
    former: list[torch.Tensor] | None = None,
) -> torch.Tensor:
    """Returns the arrays of ``keys`` as one vector, and makes them views of it.

    If that replaces all of them, the arrays as they were are appended to ``former``.
    """
    vector = _known(feedback, name, keys, shapes, device)
    feedback.touch(keys)
    if vector is not None:
        return vector
    found = [feedback.slot(name, key, shape) for key, shape in zip(keys, shapes, strict=True)]
    for key, array in zip(keys, found, strict=True):
        if array is not None and not isinstance(array, torch.Tensor):
            raise ValueError(
                f"ErrorFeedback: the {name} of {key!r} is of another library than torch; use one for each"
            )
    if all(array is not None and array.device == device for array in found):
        vector = as_vector(found)
        # A part of a larger vector would keep all of it alive.
        if vector is not None and vector.nbytes < vector.untyped_storage().nbytes():
            vector = None
        if vector is None and former is not None:
            feedback.free_spare_copies()
            former += found
    if vector is None:
        sizes = [shape.numel() for shape in shapes]
        with torch.inference_mode(False):  # tensors made in inference mode cannot be changed outside it
            vector = torch.zeros(sum(sizes), dtype=getattr(torch, feedback.residual_dtype), device=device)
        for key, shape, array, part in zip(keys, shapes, found, torch.split(vector, sizes), strict=True):
            if array is not None:
                part.copy_(array.reshape(-1))
                if array.is_cuda:  # it is freed now, and may have been loaded in another stream
                    array.record_stream(torch.cuda.current_stream(array.device))
            feedback.put(name, key, part.view(shape))
    known = _VECTORS.setdefault(feedback, {})
    for (other, some), (_, _, parts) in list(known.items()):
        if not feedback.has(other, some, parts):
            del known[other, some]  # frees its memory
    arrays = [feedback.slot(name, key, shape) for key, shape in zip(keys, shapes, strict=True)]
    known[name, keys] = shapes, vector, arrays
    return vector


# ------------------------------------------------------------------------------------------------- spikes

_MAX_GROWTH = 30.0  # from the usual size of a step to that of the next; in ordinary training it is below 3
_DECAY = 0.999  # of the usual size, per step
_STRETCHES, _STRETCH = 16, 1 << 10  # sampled to measure a step; all elements would cost a memory pass


class Spikes:
    """Detects steps that are out of proportion to earlier ones, so that error feedback does not repeat them.

    A residual is sent in later steps. After one bad batch, whose gradient is a million times the usual one,
    that would take hundreds of steps, long after the user has skipped or clipped that step. So the residual
    of such a step is dropped. Large steps that persist or recur soon count as usual: only the first few lose
    their residual. The usual sizes are kept in tensors by key, because reading one from a GPU would block.
    """

    def __init__(self) -> None:
        self._usual: dict[Hashable, tuple[torch.Tensor, torch.Tensor]] = {}  # and its largest next growth

    def ordinary(self, key: Hashable, size: torch.Tensor) -> torch.Tensor:
        """Returns whether ``size`` is at most 30 times the usual one, and updates that; elementwise.

        The first size above zero is ordinary. A non-finite size changes nothing. One spike raises the usual
        size 30 times at most, the next in a row 900 times, and so on: after five, any size is usual.
        """
        seen = torch.where(size.isfinite(), size, 0.0)
        usual, growth = self._usual.get(key) or (seen, torch.full_like(seen, _MAX_GROWTH))
        limit = torch.where(usual > 0.0, _MAX_GROWTH * usual, math.inf)
        spike = seen > limit
        self._usual[key] = (
            torch.where(spike, torch.minimum(seen, growth * usual), torch.maximum(seen, _DECAY * usual)),
            torch.where(spike, growth * growth, _MAX_GROWTH),
        )
        return size <= limit


_SPIKES: WeakKeyDictionary[ErrorFeedback, Spikes] = WeakKeyDictionary()


def _sample(x: torch.Tensor) -> torch.Tensor:
    apart = x.numel() // _STRETCHES
    return x if apart <= _STRETCH else x[: _STRETCHES * apart].view(_STRETCHES, apart)[:, :_STRETCH]
