"""The residuals of error feedback as one vector, in the order of a call's tensors.

A rank keeps one residual per tensor, in units of the sum over ranks. For the elements that it sends, the
residual is the encoding error (Seide et al. 2014). For the shard that it owns, whose own part it does not
send, it is the error of re-encoding the sum. So the sum of all residuals is exactly the part of the inputs'
sum that is still unsent, and another algorithm, codec, grouping or world size does not change that.

Residuals and velocities are saved before a step, so that it can be undone if it was a spike. If the feedback
``drops``, nothing is saved, and a step is undone by clearing the residuals. A key is marked as empty while
its residual is known to be zero.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import torch

from dance.codecs import Codec
from dance.codecs.arrays import kind_of
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.packet import Packet
from dance.distributed.engine.group import GroupState
from dance.distributed.engine.pieces import FlatBuffer, as_vector
from dance.distributed.engine.request import Bundle, Request
from dance.distributed.engine.spikes import Spikes
from dance.plan import CHUNK_NUMEL, Span

_SAMPLE_RUNS = 16
_SAMPLE_RUN_NUMEL = 1 << 10
_SPIKES: WeakKeyDictionary[ErrorFeedback, Spikes] = WeakKeyDictionary()

Keys = Sequence["str | None"]
Shapes = Sequence[torch.Size]


class CallFeedback:
    """The error feedback of one call, whose ``residuals`` are on ``device``."""

    def __init__(
        self, residuals: ErrorFeedback, request: Request, state: GroupState, device: torch.device
    ) -> None:
        self.residuals = residuals
        self._state = state
        self._device = device
        self._sends = request.num_targets != 0
        self._is_in_place = request.outputs is None

    def begin(self, bundles: Sequence[Bundle], in_order: bool) -> list[int]:
        """Checks and counts an encoded call before anything is sent; returns the step of each bundle.

        A step is the number of earlier encodes of a key, which ``count_all`` raises by one.
        ``in_order``: the call runs after the earlier ones of the group's thread anyway.
        """
        if not in_order:
            self._state.wait_for_residuals(self.residuals, [key for bundle in bundles for key in bundle.keys])
        steps = [self.residuals.step(bundle.keys[0]) for bundle in bundles]
        for bundle in bundles:
            check_shapes(self.residuals, bundle.keys, bundle.shapes, self._device)
            self.residuals.count_all(bundle.keys)
        return steps

    def residual(self, bundle: Bundle) -> Residual | None:
        """Returns the residual to encode ``bundle`` with; None at a rank that sends nothing."""
        return Residual(self.residuals, bundle.keys, bundle.shapes, self._device) if self._sends else None

    def add_to_input(self, bundle: Bundle) -> FlatBuffer:
        """Counts an uncompressed call, and returns its input plus the residuals."""
        self._state.wait_for_residuals(self.residuals, bundle.keys)
        tensors = bundle.tensors
        has_residuals = self._sends and self.residuals.has_any_residual(bundle.keys)
        if has_residuals and not self._is_in_place:  # the caller's input must not change
            tensors = [tensor.detach().clone(memory_format=torch.contiguous_format) for tensor in tensors]
        flat_input = FlatBuffer(tensors, self._device)
        if has_residuals:
            add_residuals(self.residuals, bundle.keys, bundle.shapes, flat_input.values)
        self.residuals.count_all(bundle.keys)
        return flat_input


class Residual:
    """Residuals of ``keys`` as one vector ``values``; new keys begin with zeros.

    The arrays in ``feedback`` become views of that vector, which the next call with the same keys finds
    again. A call with other keys makes a new vector of them.
    """

    def __init__(self, feedback: ErrorFeedback, keys: Keys, shapes: Shapes, device: torch.device) -> None:
        self._feedback = feedback
        self._keys = keys
        replaced_arrays: list[torch.Tensor] = []
        self.values = _join_arrays(feedback, "residual", keys, shapes, device, replaced_arrays)
        self.momentum = feedback.momentum
        velocity = None
        if self.momentum:
            self.velocity = _join_arrays(feedback, "velocity", keys, shapes, device)
            velocity = self.velocity

        # Keep the state from before the step for `drop_spike`. If the residuals have just moved into a new
        # vector, their old arrays still hold that state: `save_former` returns whether the feedback keeps
        # those instead of a copy. `save` returns its copies, or None where it has none of the whole vector.
        self._replaced_arrays: list[torch.Tensor] = []
        if not self.momentum and feedback.save_former(keys, replaced_arrays):
            self._replaced_arrays = replaced_arrays
        self._saved_values, self._saved_velocity = feedback.save(keys, self.values, velocity)
        # `drop_spike` measures the size of this step on a sample. None: the feedback keeps spikes.
        start_values = self._saved_values
        if start_values is None and (feedback.drops or self._replaced_arrays):
            start_values = self.values
        self._start_sample = None if start_values is None else _take_sample(start_values).float().clone()

    def part(self, take: Callable[[torch.Tensor], torch.Tensor]) -> Residual:
        """Returns the residual of the elements that ``take`` picks from a vector; it drops no spikes."""
        part = copy.copy(self)
        part.values = take(self.values)
        part._start_sample = None
        if self.momentum:
            part.velocity = take(self.velocity)
        return part

    def correct_momentum(self, x: torch.Tensor) -> None:
        """Applies momentum correction (Lin et al. 2018), before ``x`` is encoded.

        The residual gains ``momentum * velocity``, and the velocity becomes ``momentum * velocity + x``.
        """
        if self.momentum:
            kind = kind_of(self.values, "residual")  # the codecs' adapter for torch tensors
            values, velocity = kind.apply_momentum(self.values, self.velocity, self.momentum, x)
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
        if self._start_sample is None or not self.values.numel():
            return
        spikes = _SPIKES.setdefault(self._feedback, Spikes())
        change = _take_sample(self.values).float() - self._start_sample
        # Per codec, because a coarser one leaves a larger residual.
        key = (self._keys[0], self.values.numel(), codec)
        is_ordinary = spikes.accept_size(key, torch.linalg.vector_norm(change))
        if not is_ordinary.is_cuda and is_ordinary:  # reading the flag from a GPU would block
            return

        saved_values = self._saved_values
        if self._replaced_arrays:
            saved_values = torch.cat([array.reshape(-1) for array in self._replaced_arrays])
        _restore_unless(is_ordinary, self.values, saved_values)
        if self.momentum:
            _restore_unless(is_ordinary, self.velocity, self._saved_velocity)


class RoundingErrors(Residual):
    """The residual of a single call, which belongs to no feedback."""

    def __init__(self, values: torch.Tensor) -> None:
        self.values = values
        self.momentum = 0.0
        self._start_sample = None


def _restore_unless(condition: torch.Tensor, values: torch.Tensor, saved: torch.Tensor | None) -> None:
    """Sets ``values`` to ``saved`` (None: zeros) unless ``condition``, which the host does not read."""
    if saved is None:
        saved = values.new_zeros(())
    torch.where(condition, values, saved, out=values)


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
    chunk_numel = max(1, x.numel()) if x.is_cuda else CHUNK_NUMEL  # of the intermediate results
    for chunk, residual_chunk in zip(
        torch.split(x, chunk_numel), torch.split(residual, chunk_numel), strict=True
    ):
        total = chunk.float() + residual_chunk.float() * scale
        chunk.copy_(total)
        rounding_error = (total - chunk.float()) / scale
        residual_chunk.copy_(torch.where(torch.isfinite(rounding_error), rounding_error, residual_chunk))


def check_shapes(feedback: ErrorFeedback, keys: Keys, shapes: Shapes, device: torch.device) -> None:
    """Raises ValueError if a residual of ``keys`` has another shape."""
    if _find_joined(feedback, "residual", keys, shapes, device) is None:
        for key, shape in zip(keys, shapes, strict=True):
            feedback.slot("residual", key, shape)  # the lookup checks the shape


@dataclass
class _JoinedArrays:
    """A feedback's ``arrays`` of ``shapes``, which are views of ``vector``."""

    vector: torch.Tensor
    shapes: Shapes
    arrays: Sequence[torch.Tensor]


# By "residual" or "velocity", and keys. Checking thousands of arrays one by one takes longer than encoding.
_JOINED: WeakKeyDictionary[ErrorFeedback, dict[tuple[str, Keys], _JoinedArrays]] = WeakKeyDictionary()


def _find_joined(
    feedback: ErrorFeedback, name: str, keys: Keys, shapes: Shapes, device: torch.device
) -> torch.Tensor | None:
    """Returns the vector that was made of these arrays, if they are still views of it."""
    joined = _JOINED.get(feedback, {}).get((name, keys))
    if joined is None or joined.shapes != shapes or joined.vector.device != device:
        return None
    return joined.vector if feedback.has(name, keys, joined.arrays) else None


def _join_arrays(
    feedback: ErrorFeedback,
    name: str,
    keys: Keys,
    shapes: Shapes,
    device: torch.device,
    replaced_arrays: list[torch.Tensor] | None = None,
) -> torch.Tensor:
    """Returns the arrays of ``keys`` as one vector, and makes them views of it.

    If that replaces all of them, the arrays as they were are appended to ``replaced_arrays``.
    """
    vector = _find_joined(feedback, name, keys, shapes, device)
    feedback.touch(keys)  # they no longer count as empty, since the caller may write to the vector
    if vector is not None:
        return vector
    arrays = [feedback.slot(name, key, shape) for key, shape in zip(keys, shapes, strict=True)]
    for key, array in zip(keys, arrays, strict=True):
        if array is not None and not isinstance(array, torch.Tensor):
            raise ValueError(
                f"ErrorFeedback: the {name} of {key!r} is of another library than torch; use one for each"
            )

    if all(array is not None and array.device == device for array in arrays):
        vector = as_vector(arrays)  # None unless they are adjacent in memory
        # A part of a larger vector would keep all of it alive.
        if vector is not None and vector.nbytes < vector.untyped_storage().nbytes():
            vector = None
        if vector is None and replaced_arrays is not None:
            feedback.free_spare_copies()  # those saved for the last step do not fit the new grouping
            replaced_arrays.extend(arrays)
    if vector is None:
        vector, arrays = _copy_into_vector(arrays, shapes, getattr(torch, feedback.residual_dtype), device)
        for key, array in zip(keys, arrays, strict=True):
            feedback.put(name, key, array)

    cache = _JOINED.setdefault(feedback, {})
    for (cached_name, cached_keys), joined in list(cache.items()):
        if not feedback.has(cached_name, cached_keys, joined.arrays):
            del cache[cached_name, cached_keys]  # frees its memory
    cache[name, keys] = _JoinedArrays(vector, shapes, arrays)
    return vector


def _copy_into_vector(
    arrays: Sequence[torch.Tensor | None], shapes: Shapes, dtype: torch.dtype, device: torch.device
) -> tuple[torch.Tensor, list[torch.Tensor]]:
    """Returns a new vector of ``arrays``, with zeros for missing ones, and its views of ``shapes``."""
    sizes = [shape.numel() for shape in shapes]
    with torch.inference_mode(False):  # tensors made in inference mode cannot be changed outside it
        vector = torch.zeros(sum(sizes), dtype=dtype, device=device)
    views = []
    for array, shape, part in zip(arrays, shapes, torch.split(vector, sizes), strict=True):
        if array is not None:
            part.copy_(array.reshape(-1))
            if array.is_cuda:  # it is about to be freed, and may have been loaded in another stream
                array.record_stream(torch.cuda.current_stream(array.device))
        views.append(part.view(shape))
    return vector, views


def _take_sample(x: torch.Tensor) -> torch.Tensor:
    """Returns evenly spaced runs of ``x``: measuring all elements would cost a pass over memory."""
    stride = x.numel() // _SAMPLE_RUNS
    if stride <= _SAMPLE_RUN_NUMEL:
        return x
    rows = x[: _SAMPLE_RUNS * stride].view(_SAMPLE_RUNS, stride)
    return rows[:, :_SAMPLE_RUN_NUMEL]
