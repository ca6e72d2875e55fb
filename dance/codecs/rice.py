"""The codec ``rice``: one step for each 4,096 elements, and Rice codes, for any error or any size."""

from __future__ import annotations

import math
from dataclasses import dataclass
from numbers import Real
from typing import ClassVar

import numpy as np

from dance.codecs import _native
from dance.codecs.base import Codec, shorten_float32
from dance.codecs.dense import ROUNDINGS, RoundingOption

# As in csrc/codecs/rice.h.
ERROR_RANGE = (0.001, 4.0)
BITS_RANGE = (0.25, 11.0)
_STOCHASTIC = 1  # the bits of the header's mode
_SIZED = 2
_BLOCK = 64
_MAX_NUMEL = (1 << 32) - 1

_DEFAULT_ERROR = 0.01
_LEAST_CONTRACTING_BITS = 4.0


@dataclass(frozen=True, kw_only=True)
class Rice(RoundingOption, Codec):
    """``rice``: multiples of one step per 4,096 elements, in Rice codes (Rice 1979; Alistarh et al. 2017).

    Large values take many bits and small ones few, so heavy tails make a packet smaller, and not worse.

    ``error=E`` holds for every chunk of 4,096 finite values, and normal ones reach 0.97 E. `packet_nbytes`
    is then an upper bound. The bound is for results in float32: storing them in 16 bits rounds once more,
    which at most doubles the error. Stochastic rounding takes half a bit more for the same error, and no seed
    exceeds 2.5 E. Where a chunk's root mean square is subnormal, E counts as at least 0.002, and a seed can
    reach 5 E.

    With ``bits=B`` the payload has B bits per element, counted in blocks of 64, and up to 19 bytes more. All
    chunks have the same step relative to their root mean square, and usually fill 98 % of the payload or
    more. No step is finer than 1/512 of that root mean square, so mostly zero arrays may fill less. The step
    depends on the noise of stochastic rounding, which leaves a bias of a few parts in the number of elements.
    Below 3 bits, nearest rounding can send nothing of an array whose values have one magnitude and both
    signs, so round stochastically there.

    NCCL without gloo and ``torch.ops.dance`` need ``bits``. Gossip needs an ``error`` below 1 or at least 4
    ``bits``, and so does error feedback, unless ``bits`` is rounded to the nearest. An array has fewer than
    2^32 elements.

    Args:
        error: The bound on ``||decoded - x|| / ||x||``, from 0.001 to 4; with stochastic rounding, on its
            root mean square over seeds. The size of a packet then varies. It is 0.01 unless ``bits`` is set.
        bits: The bits per element instead, from 0.25 to 11. The size is then fixed, and the step is the
            finest that fits.
        rounding: "nearest", or "stochastic", which is unbiased and needs no error feedback.
    """

    name: ClassVar[str] = "rice"
    id: ClassVar[int] = 19
    examples: ClassVar[tuple[str, ...]] = (
        "rice:error=0.01",
        "rice:error=0.4,rounding=stochastic",
        "rice:bits=4.5",
        "rice:bits=1.5,rounding=stochastic",
    )

    error: float | None = None
    bits: float | None = None
    rounding: str = "nearest"

    def __post_init__(self) -> None:
        self._check_rounding()
        if self.bits is None:
            self._set_number("error", _DEFAULT_ERROR if self.error is None else self.error, ERROR_RANGE)
        elif self.error is None:
            self._set_number("bits", self.bits, BITS_RANGE)
        else:
            raise ValueError(f"rice: got error={self.error} and bits={self.bits}; pass only one of them")

    def _set_number(self, option: str, value: object, bounds: tuple[float, float]) -> None:
        low, high = bounds
        if isinstance(value, bool) or not isinstance(value, Real) or not low <= float(value) <= high:
            raise ValueError(f"rice: expected a number in [{low:g}, {high:g}] for {option}, got {value!r}")
        object.__setattr__(self, option, float(value))

    @property
    def contraction(self) -> float | None:
        if self.bits is None:
            assert self.error is not None
            return 1.0 - self.error**2 if self.error < 1.0 else None
        if self.bits < _LEAST_CONTRACTING_BITS:
            return None
        # The relative step is at most 2^(4.78 - bits) (csrc/codecs/rice_search.h), and errors are half of it.
        return float(1.0 - 4.0 ** (3.78 - self.bits))

    @property
    def bounded(self) -> bool:
        # The nearest multiple never enlarges a residual, and with `bits` the largest elements are sent.
        return self.contraction is not None or (self.fixed_size and not self.stochastic)

    @property
    def wants_feedback(self) -> bool:
        # Residuals of stochastic rounding are noise, which costs bits and slows training.
        return self.bounded and not self.stochastic

    @property
    def fixed_size(self) -> bool:
        return self.bits is not None

    def spec(self, numel: int) -> _native.Spec:
        """Returns the parameters, whose count is the payload's words; with ``error`` the encode sets it."""
        if numel > _MAX_NUMEL:
            raise ValueError(f"{self}: {numel} elements exceed 2^32 - 1; encode the array in parts")
        mode = _STOCHASTIC if self.stochastic else 0
        if self.bits is None:
            assert self.error is not None
            return _native.Spec(id=self.id, mode=mode, argument=self.error)
        num_blocks = (numel + _BLOCK - 1) // _BLOCK
        num_words = math.ceil(float(np.float32(self.bits)) * 2 * num_blocks) + 4 if numel else 0
        return _native.Spec(id=self.id, mode=mode | _SIZED, count=num_words, argument=self.bits)

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> Rice:
        rounding = ROUNDINGS[spec.mode & _STOCHASTIC]
        argument = shorten_float32(spec.argument)
        if spec.mode & _SIZED:
            return cls(bits=argument, rounding=rounding)
        return cls(error=argument, rounding=rounding)

    def accepts(self, spec: _native.Spec, numel: int) -> bool:
        """Returns whether a header's ``spec`` is of this codec; its ``error`` or ``bits`` must be equal."""
        expected_spec, _, _ = self.layout(numel)
        return (
            expected_spec.argument == spec.argument and expected_spec.mode == spec.mode and spec.id == self.id
        )
