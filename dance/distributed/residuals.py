"""The residuals of error feedback as one vector, in the order of a call's tensors.

A rank keeps one residual per tensor, in units of the sum over ranks. For the elements that it sends, the
residual is the encoding error (Seide et al. 2014). For the shard that it owns, whose own part it does not
send, it is the error of re-encoding the sum. So the sum of all residuals is exactly the part of the inputs'
sum that is still unsent, and another algorithm, codec, grouping or world size does not change that.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch

from dance.codecs import Codec
from dance.codecs.arrays import kind_of
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.packet import Packet
from dance.distributed.group import GroupState
from dance.distributed.pieces import FlatBuffer, as_vector
from dance.distributed.request import Bundle, Request
from dance.plan import CHUNK_NUMEL, Span

Keys = Sequence["str | None"]
Shapes = Sequence[torch.Size]


class CallFeedback:
    """The error feedback of one call, whose ``residuals`` are on ``device``."""

    def __init__(
        self, residuals: ErrorFeedback, request: Request, state: GroupState, device: torch.device
    ) -> None:
        self.residuals, self._state, self._device = residuals, state, device
        self._sends, self._is_in_place = request.num_targets != 0, request.outputs is None

    def begin(self, bundles: Sequence[Bundle], in_order: bool) -> list[int]:
        """Checks and counts an encoded call before anything is sent; returns the step of each bundle.

        ``in_order``: the call runs after the earlier ones of the group's thread anyway.
        """
        if not in_order:
            self._state.wait_for_residuals(self.residuals, [key for each in bundles for key in each.keys])
        steps = [self.residuals.step(each.keys[0]) for each in bundles]
        for each in bundles:
            check_shapes(self.residuals, each.keys, each.shapes, self._device)
            self.residuals.count_all(each.keys)
        return steps

    def residual(self, bundle: Bundle) -> Residual | None:
        """Returns the residual to encode ``bundle`` with; None at a rank that sends nothing."""
        return Residual(self.residuals, bundle.keys, bundle.shapes, self._device) if self._sends else None

    def added(self, bundle: Bundle) -> FlatBuffer:
        """Counts an uncompressed call, and returns its input plus the residuals."""
        self._state.wait_for_residuals(self.residuals, bundle.keys)
        tensors, adds = bundle.tensors, self._sends and self.residuals.has_any_residual(bundle.keys)
        if adds and not self._is_in_place:  # the caller's input must not change
            tensors = [each.detach().clone(memory_format=torch.contiguous_format) for each in tensors]
        given = FlatBuffer(tensors, self._device)
        if adds:
            add_residuals(self.residuals, bundle.keys, bundle.shapes, given.values)
        self.residuals.count_all(bundle.keys)
        return given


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
