"""Error feedback: the encoding error is kept and added to the next input (Seide et al. 2014).

Momentum correction, masking and warm-up are those of deep gradient compression (Lin et al. 2018, section 3).

Each key has a residual, a count of its encodes, and with momentum a velocity. The undo log keeps them as they
were when the training step began, so that a skipped step can be taken back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import is_
from typing import Any

from dance.base.snapshot import (
    HasRankState,
    check_snapshot_rank,
    rank_and_world,
    unwrap_snapshot,
    wrap_snapshot,
)
from dance.codecs import Codec, Like, codec
from dance.codecs.arrays import KINDS, Array, Kind, kind_of
from dance.codecs.arrays.errors import describe_type
from dance.codecs.base import DTYPES, dtype_number
from dance.codecs.encoding import encode_feedback_prepared
from dance.codecs.feedback_snapshot import (
    FeedbackState,
    refused,
    reshard,
)
from dance.codecs.migration import convert_pickle
from dance.codecs.momentum import MomentumCorrection, check_momentum, make_warmup_codecs
from dance.codecs.packet import Packet, derive_seed
from dance.codecs.undo_log import Before, restore_arrays
from dance.errors import NonFiniteError

KEY_REQUIRED = (
    "error feedback needs a key, or all tensors would share one residual; give each tensor its own, such as "
    "key='layer1.weight'. A residual that was saved without a key has the key ''"
)

__all__ = ["ErrorFeedback", "reshard"]


class ErrorFeedback(HasRankState):
    """Error feedback with one residual per key, for messages that accumulate, such as gradients.

    Args:
        codec_or_text: A codec with bounded residuals (`Codec.bounded`), or its string. With "auto" or a
            policy, collectives choose a codec for each call.
        momentum: Momentum correction for sparse codecs: u = momentum * u + x is accumulated instead of x. It
            replaces the optimizer's momentum, so train with plain SGD.
        masking: Also clear u where elements were sent. On CUDA this waits for the kernel.
        warmup: Larger ratios to start with, for codecs that have a ratio. Lin et al. (2018) use (0.25,
            0.0625, 0.015625, 0.004) for an epoch each, and then 0.001.
        warmup_steps: Number of encodes of a key for each of these ratios.
        residual_dtype: "float32", "float16" or "bfloat16", whatever the input. bfloat16 loses additions below
            1/512 of the residual.
        undo: Copy residuals so that `forget_step` can restore them; otherwise it clears them.

    Raises:
        ValueError: The codec is unbounded, or momentum is used with a dense codec or 16-bit residuals.

    Example:
        >>> feedback = dance.ErrorFeedback("topk:ratio=0.01")
        >>> packet = feedback.encode(torch.randn(1024), key="layer1.weight")
    """

    def __init__(
        self,
        codec_or_text: Any = "auto",
        *,
        momentum: float = 0.0,
        masking: bool = True,
        warmup: Sequence[float] = (),
        warmup_steps: int = 0,
        residual_dtype: str = "float32",
        undo: bool = True,
    ) -> None:
        is_chosen = codec_or_text == "auto" or hasattr(codec_or_text, "choose")
        self.codec: Any = codec_or_text
        if is_chosen and (momentum or warmup):
            raise ValueError(
                f"ErrorFeedback: momentum and warmup need a sparse codec such as dgc, got {codec_or_text!r}"
            )
        if not is_chosen:
            self.codec = _parse_bounded(codec_or_text)
        check_momentum(self.codec, momentum)
        self._dtype: int = dtype_number("ErrorFeedback", residual_dtype)
        if momentum and self.residual_dtype != "float32":
            raise ValueError(f"ErrorFeedback: momentum needs float32 residuals, got {residual_dtype}")
        self.momentum = float(momentum)
        self.masking = masking
        self.undo = undo
        self._warmup = make_warmup_codecs(self.codec, warmup, warmup_steps)
        self._warmup_steps = warmup_steps
        self._residuals: dict[str | None, Array] = {}
        self._velocities: dict[str | None, Array] = {}
        self._steps: dict[str | None, int] = {}  # encodes per key, which determine warm-up and seeds
        self._empty: set[str | None] = set()  # keys whose residuals are known to be zero
        self._before: Before | None = None  # the undo log; None until `begin_step` is called

    def __repr__(self) -> str:
        momentum = f", momentum={self.momentum:g}" if self.momentum else ""
        return f"ErrorFeedback({str(self.codec)!r}{momentum}; residuals of {len(self._residuals)} keys)"

    def __getstate__(self) -> dict[str, Any]:
        # Collectives make residuals views of one buffer, and pickle would write all of it with each view.
        state = dict(vars(self))
        state["_residuals"] = _copy_arrays(self._residuals)
        state["_velocities"] = _copy_arrays(self._velocities)
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(convert_pickle(state))

    def codec_of(self, key: str | None = "") -> Any:
        """Returns the codec or policy of the next encode of ``key``: `codec`, or one of the warm-up."""
        if not self._warmup:
            return self.codec
        stage = self._steps.get(key, 0) // self._warmup_steps
        return self._warmup[stage] if stage < len(self._warmup) else self.codec

    def encode(
        self,
        x: Array,
        key: str | None = None,
        *,
        seed: int | None = None,
        nonfinite: str = "raise",
        out: Packet | None = None,
    ) -> Packet:
        """Encodes ``x`` with the residual of ``key``, like `dance.encode_feedback`.

        No state changes if the call raises, except with NonFiniteError. Non-finite elements count as 0 in the
        velocity. Velocities saturate, and so does a residual to which one is added.

        Args:
            x: The input.
            key: Name of the residual; required. Give each tensor its own.
            seed: None derives one from the key and its number of encodes. Pass `dance.derive_seed` with the
                rank to make the noise of ranks independent.
            nonfinite, out: As for `dance.encode`.

        Returns:
            The packet.

        Raises:
            ValueError: The key is missing, or was used with another shape or array library.
        """
        if key is None:
            raise ValueError(f"ErrorFeedback: {KEY_REQUIRED}")
        if not isinstance(key, str):
            raise ValueError(f"ErrorFeedback: expected a text as key, got {type(key).__name__}")
        kind = KINDS.get(type(x)) or kind_of(x, "ErrorFeedback")  # KINDS is the cache of `kind_of`
        residual = self._residuals.get(key)
        if residual is None:
            residual = kind.zeros(x, self._dtype)
        elif KINDS.get(type(residual)) is not kind or residual.shape != x.shape:
            _check_library(key, residual, x, kind)
            _check_shape(key, residual, x.shape)
        step_codec = self.codec_of(key)
        if not isinstance(step_codec, Codec):
            raise ValueError(
                f"ErrorFeedback: only collectives can choose a codec by {step_codec!r}; to call encode, name "
                "one, as in ErrorFeedback('int8')"
            )
        step = self._steps.get(key, 0)
        if seed is None:
            seed = _derive_step_seed(key, step) if step_codec.stochastic else 0

        correction = None
        velocity = None
        prepare_residual = None
        if self.momentum:
            velocity = self._velocities.get(key)
            if velocity is None:
                velocity = kind.zeros(residual, self._dtype)
            correction = MomentumCorrection(kind, residual, velocity, self.momentum, x)
            # The encode calls this after its checks. It returns residual + momentum * velocity as a new
            # array, which the encode updates instead of the residual; `commit` copies it back.
            prepare_residual = correction.prepare
        if self._before is not None:
            self.save([key], residual, velocity)

        nonfinite_error = None
        try:
            packet = encode_feedback_prepared(x, residual, step_codec, seed, nonfinite, out, prepare_residual)
        except NonFiniteError as error:  # everything else has been encoded
            nonfinite_error = error
            packet = error.packet

        # There is a packet, so the state may change.
        if correction is not None:
            sent_indices = packet.indices() if self.masking else None
            correction.commit(sent_indices)
            self._velocities[key] = correction.velocity
        self._residuals[key] = residual
        self._empty.discard(key)
        self._steps[key] = step + 1
        if nonfinite_error is not None:
            raise nonfinite_error
        return packet

    def begin_step(self) -> None:
        """Begins a step that `forget_step` can undo.

        From the first call on, residuals and velocities are copied before a step changes them, unless
        ``undo`` is False; this doubles their memory.
        """
        if self._before is None or self._before.copies != self.undo:
            self._before = Before(copies=self.undo)
        self._before.begin()

    def forget_step(self, applied: float = 0.0) -> None:
        """Restores residuals and velocities to their values at `begin_step`. A second call does nothing.

        Args:
            applied: The fraction of the step that was applied to the parameters: 0 for a skipped step,
                max_norm / norm for a clipped one.
        """
        fraction = float(applied)
        if not 0.0 <= fraction <= 1.0:
            raise ValueError(
                f"forget_step: expected the part of the step that was applied, 0 to 1, got {applied!r}; "
                "0 where it was skipped, max_norm / norm where it was clipped"
            )
        if self._before is None:
            raise ValueError("ErrorFeedback: no step was begun; call begin_step before each one")
        if not self._before.copies:  # without copies, the arrays move towards zero instead
            for slots in (self._residuals, self._velocities):
                for key in slots.keys() & self._before.keys:
                    slots[key] *= fraction
        for name, keys, flat_copy in self._before.iterate_copies():
            slots = self._get_slots(name)
            arrays = [slots[key] for key in keys if key in slots]  # a key's first encode may have raised
            # Each array becomes fraction * array + (1 - fraction) * its copy.
            restore_arrays(arrays, flat_copy, fraction)
        self._empty -= self._before.keys
        self._before.begin()

    # For collectives, which encode parts of an array, or many arrays at once, with the same residuals.

    @property
    def drops(self) -> bool:
        """True if `forget_step` clears the residuals of this step, because there are no copies."""
        return self._before is not None and not self._before.copies

    @property
    def residual_dtype(self) -> str:
        """Name of the residuals' dtype."""
        return DTYPES[self._dtype]

    def rescale(self, factor: float) -> None:
        """Multiplies all residuals by ``factor`` in place. `forget_step` does not go back before that."""
        for residual in self._residuals.values():
            residual *= factor
        if self._before is not None:
            self._before.begin()

    def get_or_create(self, key: str | None, like: Array) -> Array:
        """Returns the residual of ``key``, not a copy; a new one is zeros like ``like``.

        Raises ValueError if the key has another shape.
        """
        array = self.slot("residual", key, like.shape)
        if array is None:
            array = kind_of(like, "ErrorFeedback").zeros(like, self._dtype)
            self.put("residual", key, array)
        return array

    def step(self, key: str | None) -> int:
        """Returns how many times ``key`` was encoded."""
        return self._steps.get(key, 0)

    def count(self, key: str | None) -> None:
        """Counts one more encode of ``key``."""
        self.count_all((key,))

    def count_all(self, keys: Iterable[str | None], more: int = 1) -> None:
        """Adds ``more`` to the number of encodes of all ``keys``; a negative value takes some back."""
        steps = self._steps
        for key in keys:
            steps[key] = max(0, steps.get(key, 0) + more)

    def has(self, name: str, keys: Iterable[str | None], arrays: Iterable[Array]) -> bool:
        """Returns whether ``arrays`` are the same objects as the "residual" or "velocity" of ``keys``."""
        slots = self._get_slots(name)
        current_arrays = map(slots.get, keys)  # no loop in Python: there may be thousands
        return all(map(is_, current_arrays, arrays))

    def touch(self, keys: Iterable[str | None]) -> None:
        """Notes that the residuals of ``keys`` may change without a call of `slot` or `put`."""
        self._empty.difference_update(keys)

    def has_residual(self, key: str | None) -> bool:
        """Returns False if residual and velocity of ``key`` are known to be zero."""
        return key in self._residuals and (key not in self._empty or self.momentum > 0.0)

    def has_any_residual(self, keys: Iterable[str | None]) -> bool:
        """Returns whether `has_residual` is True for any of ``keys``; fast for thousands of them."""
        live_keys = self._residuals.keys() & set(keys)
        if self.momentum > 0.0:
            return bool(live_keys)
        return not live_keys.issubset(self._empty)

    def mark_empty(self, key: str | None) -> None:
        """Notes that the residual of ``key`` is zero until its next use."""
        self._empty.add(key)

    def save(
        self, keys: Sequence[str | None], residual: Array, velocity: Array = None
    ) -> tuple[Array, Array]:
        """Copies residuals and velocities before they change, if `forget_step` needs that.

        ``residual`` and ``velocity`` are the concatenated arrays of ``keys``. Returns their values at the
        start of the step, or None for each that was not saved, or was saved with other keys.
        """
        undo_log = self._before
        if undo_log is None:
            return None, None
        if not undo_log.keys.isdisjoint(keys):  # saved in an earlier backward pass of the step
            for key in keys:
                if key not in undo_log.keys:
                    self.save([key], self._residuals[key], self._velocities.get(key))
        elif undo_log.copies:
            undo_log.copy("residual", keys, residual)
            if velocity is not None:
                undo_log.copy("velocity", keys, velocity)
        undo_log.keys.update(keys)
        return undo_log.find_copy("residual", keys), undo_log.find_copy("velocity", keys)

    def save_former(self, keys: Sequence[str | None], former: Sequence[Array]) -> bool:
        """Gives the undo log ``former``, the arrays that held the residuals of ``keys`` until now.

        The caller has just moved the residuals into new memory, so the old arrays can serve as the copies for
        `forget_step`. Returns whether the log took them.
        """
        undo_log = self._before
        if undo_log is None or not undo_log.copies or not former:
            return False
        if not undo_log.keys.isdisjoint(keys):  # the log has older values, which must stay
            return False
        undo_log.borrow(keys, former)
        return True

    def free_spare_copies(self) -> None:
        """Frees the copies of the last step, because the residuals are grouped differently now."""
        if self._before is not None:
            self._before.free_spares()

    def slot(self, name: str, key: str | None, shape: Sequence[int]) -> Array:
        """Returns the "residual" or "velocity" of ``key`` or None; ValueError if it has another shape."""
        array = self._get_slots(name).get(key)
        self._empty.discard(key)  # the caller may change it
        if array is not None:
            _check_shape(key, array, shape)
        return array

    def put(self, name: str, key: str | None, array: Array) -> None:
        """Sets the "residual" or "velocity" of ``key`` to ``array``, without a copy."""
        self._empty.discard(key)
        self._get_slots(name)[key] = array

    def residual(self, key: str | None = "") -> Array:
        """Returns the residual, not a copy; None for an unknown key."""
        return self._residuals.get(key)

    def velocity(self, key: str | None = "") -> Array:
        """Returns the velocity, not a copy; None for an unknown key or without momentum."""
        return self._velocities.get(key)

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot: the codec, and copies of residuals, velocities and numbers of steps by key."""
        return self.make_snapshot(_copy_array)

    def make_snapshot(self, copy: Callable[[Array], Array]) -> dict[str, Any]:
        """Returns `state_dict`, with arrays that ``copy`` has made, for example on another device."""
        state = FeedbackState(
            _copy_arrays(self._residuals, copy), _copy_arrays(self._velocities, copy), self._steps
        )
        is_built_in = isinstance(self.codec, Codec) and not self.codec.is_python  # a reader may lack others
        snapshot = state.to_snapshot(str(self.codec) if is_built_in else "auto")
        snapshot["owed"] = tuple(snapshot["residuals"])  # to detect residuals that were lost while saving
        return wrap_snapshot(dict(snapshot))  # packed for torch.distributed.checkpoint

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a snapshot; arrays are copied. The codec is not restored, because residuals fit any codec.

        Raises ValueError and changes nothing if this is not a snapshot, or one of another rank; if residuals
        have another dtype than here or are missing; if velocities do not match the residuals, or there is no
        momentum here to use them.
        """
        if not isinstance(state, Mapping):
            raise refused(f"expected what state_dict gave, got {type(state).__name__}")
        if "ranks" in state:  # `full_state_dict` has saved all ranks; take this rank's share
            state = reshard(state["ranks"], *rank_and_world())
        check_snapshot_rank(state, "ErrorFeedback")
        new_state = FeedbackState.from_snapshot(
            unwrap_snapshot(state), self._dtype, has_momentum=self.momentum > 0.0
        )
        self._residuals = new_state.residuals
        self._velocities = new_state.velocities
        self._steps = new_state.steps
        self._empty = set()
        if self._before is not None:
            self._before = Before(copies=self.undo)
            self._before.begin()

    def _get_slots(self, name: str) -> dict[str | None, Array]:
        """Returns the residuals by key if ``name`` is "residual", else the velocities."""
        return self._residuals if name == "residual" else self._velocities


def _parse_bounded(codec_or_text: Like) -> Codec:
    parsed = codec(codec_or_text)
    if not parsed.bounded:
        raise ValueError(
            f"ErrorFeedback: the residuals of {parsed} have no bound; choose a codec with a "
            "contraction such as int8, sign or topk, or more levels or smaller blocks"
        )
    return parsed


def _derive_step_seed(key: str, step: int) -> int:
    """Returns the default seed of an encode; it is the same at all ranks."""
    return derive_seed(run_seed=0, step=step, sender=0, key=key, phase="feedback")


def _copy_array(array: Array) -> Array:
    return kind_of(array, "ErrorFeedback").copy(array)


def _copy_arrays(
    slots: Mapping[str | None, Array], copy: Callable[[Array], Array] = _copy_array
) -> dict[str | None, Array]:
    """Returns a dictionary of copies, each with memory of its own."""
    return {key: copy(array) for key, array in slots.items()}


def _check_library(key: str | None, residual: Array, x: Array, input_kind: Kind) -> None:
    """Raises ValueError unless the adapter of the input ``x`` can also handle ``residual``."""
    residual_kind = kind_of(residual, "ErrorFeedback")
    if not isinstance(input_kind, type(residual_kind)):
        raise ValueError(
            f"ErrorFeedback: the residual of {key!r} is a {describe_type(residual)}, the input a "
            f"{describe_type(x)}; pass arrays of the library that the key was first seen in"
        )


def _check_shape(key: str | None, residual: Array, shape: Sequence[int]) -> None:
    if tuple(residual.shape) != tuple(shape):
        raise ValueError(
            f"ErrorFeedback: the residual of {key!r} has shape {tuple(residual.shape)}, "
            f"the input {tuple(shape)}; give each tensor its own key"
        )
