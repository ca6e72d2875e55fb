"""Dense codecs, which send a code for every element; each has its contraction and a proof of it.

Bounds hold where no scale is below the smallest normal float32 and x is in the range of a cast. The factor
`_ARITHMETIC` covers the rounding errors of an encoder's float32 arithmetic.

The variance tau of a stochastic codec bounds E ||C(x) - x||^2 / ||x||^2, where C(x) is the decoded array.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from dance.codecs import _native
from dance.codecs.base import Codec, check_choice, check_integer

__all__ = [  # the classes in DENSE, for `dance.codecs`
    "Bf16",
    "Eden",
    "Fp8",
    "Fp16",
    "Int2",
    "Int4",
    "Int8",
    "Int16",
    "MxFp4",
    "MxFp8",
    "Qsgd",
    "Sign",
    "Ternary",
    "Uncompressed",
]

ROUNDINGS = ("nearest", "stochastic")  # by the lowest bit of the header's mode
_BLOCK_RANGE = (32, 4096)
_MX_BLOCK = 32  # elements per scale in the microscaling formats
_EDEN_BLOCK = 1024
# Each operation rounds within 2^-24 and a code is at most 127 steps of its scale: half a step grows to no
# more than 0.5 + 127 * 2^-22 of one.
_ARITHMETIC = 1.0 + 2.0**-12


@dataclass(frozen=True, kw_only=True)
class Uncompressed(Codec):
    """``none``: no compression; always a candidate of a policy."""

    name: ClassVar[str] = "none"
    id: ClassVar[int] = 0
    examples: ClassVar[tuple[str, ...]] = ("none",)
    contraction = 1.0
    unbiased = True


@dataclass(frozen=True, kw_only=True)
class Fp16(Codec):
    """``fp16``: IEEE binary16, nearest even, saturating at 65504; contracts for magnitudes >= 6.2e-5."""

    name: ClassVar[str] = "fp16"
    id: ClassVar[int] = 1
    examples: ClassVar[tuple[str, ...]] = ("fp16",)
    contraction = 1.0 - 2.0**-22  # each element errs by at most 2^-11 of itself


@dataclass(frozen=True, kw_only=True)
class Bf16(Codec):
    """``bf16``: bfloat16, nearest even, saturating at 0x7f7f; contracts in its normal range."""

    name: ClassVar[str] = "bf16"
    id: ClassVar[int] = 2
    examples: ClassVar[tuple[str, ...]] = ("bf16",)
    contraction = 1.0 - 2.0**-16  # 2^-8 of each element


@dataclass(frozen=True)
class _Fp8Format:
    mode: int  # in the header
    largest: float  # M
    normal_error: float  # u, relative
    subnormal_error: float  # s, absolute


_FP8 = {
    "e4m3": _Fp8Format(mode=0, largest=448.0, normal_error=2.0**-4, subnormal_error=2.0**-10),
    "e5m2": _Fp8Format(mode=1, largest=57344.0, normal_error=2.0**-3, subnormal_error=2.0**-17),
}
_FP8_FORMATS = tuple(_FP8)


@dataclass(frozen=True, kw_only=True)
class Fp8(Codec):
    """``fp8``: OCP 8-bit floats; a float32 scale per block maps the largest magnitude to 448 or 57344."""

    name: ClassVar[str] = "fp8"
    id: ClassVar[int] = 6
    main_option: ClassVar[str | None] = "format"
    examples: ClassVar[tuple[str, ...]] = ("fp8:format=e4m3", "fp8:format=e5m2,block=64")

    format: str = "e4m3"
    block: int = 256

    def __post_init__(self) -> None:
        check_choice(self.name, "format", self.format, _FP8_FORMATS)
        check_integer(self.name, "block", self.block, _BLOCK_RANGE)

    @property
    def contraction(self) -> float:
        # In units where the largest magnitude is M: u of a normal element, s of a subnormal one.
        fp8 = _FP8[self.format]
        subnormal_share = self.block * (fp8.subnormal_error / fp8.largest) ** 2
        return 1.0 - _ARITHMETIC * (fp8.normal_error**2 + subnormal_share)

    def spec(self, numel: int) -> _native.Spec:
        return _native.Spec(id=self.id, mode=_FP8[self.format].mode, block=self.block)

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> Fp8:
        return cls(format=_FP8_FORMATS[spec.mode], block=spec.block)


@dataclass(frozen=True, kw_only=True)
class _Blocks(Codec):
    """A dense codec with a float32 scale for each block."""

    main_option: ClassVar[str | None] = "block"

    block: int = 256

    def __post_init__(self) -> None:
        check_integer(self.name, "block", self.block, _BLOCK_RANGE)

    def spec(self, numel: int) -> _native.Spec:
        return _native.Spec(id=self.id, block=self.block)

    @classmethod
    def from_spec[B: _Blocks](cls: type[B], spec: _native.Spec, numel: int) -> B:
        return cls(block=spec.block)


class RoundingOption:
    """What the option ``rounding`` means. A codec declares that field itself, as its last."""

    name: ClassVar[str]
    rounding: str

    def _check_rounding(self) -> None:
        check_choice(self.name, "rounding", self.rounding, ROUNDINGS)

    @property
    def unbiased(self) -> bool:
        return self.stochastic

    @property
    def stochastic(self) -> bool:
        return self.rounding == "stochastic"


@dataclass(frozen=True, kw_only=True)
class _Integer(RoundingOption, _Blocks):
    """2 L + 1 equal steps between -max|x| and max|x| of each block (Dettmers 2016)."""

    levels: ClassVar[int]  # L: codes are -L to L

    rounding: str = "nearest"

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_rounding()

    @property
    def contraction(self) -> float | None:
        if self.stochastic:
            return _contraction_from_variance(_variance_of_max(self.levels, self.block))
        # The largest element m is exact. Each other has an error of at most e = m / 2L and at most itself, as
        # zero is a level: error <= A and norm >= m^2 + A, where A <= (block - 1) e^2.
        return 1.0 - _ARITHMETIC * (self.block - 1) / (4.0 * self.levels**2 + self.block - 1)

    def spec(self, numel: int) -> _native.Spec:
        return _native.Spec(id=self.id, mode=int(self.stochastic), block=self.block)

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> _Integer:
        return cls(block=spec.block, rounding=ROUNDINGS[spec.mode])


@dataclass(frozen=True, kw_only=True)
class Int16(_Blocks):
    """``int16``: 65,535 equal steps between -max|x| and max|x| of each block, at any scale of float32."""

    name: ClassVar[str] = "int16"
    id: ClassVar[int] = 18
    examples: ClassVar[tuple[str, ...]] = ("int16:block=256", "int16:block=100")

    @property
    def contraction(self) -> float:
        # With the roundings of float32, no error exceeds 0.51 steps, and the norm has at least 32,767.
        return 1.0 - self.block * (0.51 / 32767) ** 2


@dataclass(frozen=True, kw_only=True)
class Int8(_Integer):
    """``int8``: 255 equal steps between -max|x| and max|x| of each block (Dettmers 2016)."""

    name: ClassVar[str] = "int8"
    id: ClassVar[int] = 3
    levels: ClassVar[int] = 127
    examples: ClassVar[tuple[str, ...]] = ("int8:block=256", "int8:block=100,rounding=stochastic")


@dataclass(frozen=True, kw_only=True)
class Int4(_Integer):
    """``int4``: 15 equal steps between -max|x| and max|x| of each block, two elements per byte."""

    name: ClassVar[str] = "int4"
    id: ClassVar[int] = 7
    levels: ClassVar[int] = 7
    examples: ClassVar[tuple[str, ...]] = ("int4:block=256", "int4:block=100,rounding=stochastic")


@dataclass(frozen=True, kw_only=True)
class Int2(_Integer):
    """``int2``: -max|x|, 0 or max|x| of each block, four elements per byte (TernGrad, Wen et al. 2017)."""

    name: ClassVar[str] = "int2"
    id: ClassVar[int] = 8
    levels: ClassVar[int] = 1
    examples: ClassVar[tuple[str, ...]] = ("int2:block=256", "int2:block=100,rounding=stochastic")


@dataclass(frozen=True, kw_only=True)
class MxFp8(Codec):
    """``mxfp8``: OCP microscaling, 8-bit floats and a power-of-two scale for each 32 elements."""

    name: ClassVar[str] = "mxfp8"
    id: ClassVar[int] = 9
    main_option: ClassVar[str | None] = "format"
    examples: ClassVar[tuple[str, ...]] = ("mxfp8:format=e4m3", "mxfp8:format=e5m2")

    format: str = "e4m3"

    def __post_init__(self) -> None:
        check_choice(self.name, "format", self.format, _FP8_FORMATS)

    @property
    def contraction(self) -> float:
        # The largest magnitude is scaled to between 8/7 and 4/7 of M = 1.75 * 2^e: what lies above M
        # saturates and loses up to 1/8 of itself, more than rounding of normal values does.
        fp8 = _FP8[self.format]
        saturation_share = (1.0 / 8.0) ** 2
        subnormal_share = (_MX_BLOCK - 1) * (fp8.subnormal_error / (fp8.largest / 1.75)) ** 2
        return 1.0 - _ARITHMETIC * (saturation_share + subnormal_share)

    def spec(self, numel: int) -> _native.Spec:
        return _native.Spec(id=self.id, mode=_FP8[self.format].mode, block=_MX_BLOCK)

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> MxFp8:
        return cls(format=_FP8_FORMATS[spec.mode])


@dataclass(frozen=True, kw_only=True)
class MxFp4(Codec):
    """``mxfp4``: OCP microscaling, 4-bit floats (e2m1) and a power-of-two scale for each 32 elements."""

    name: ClassVar[str] = "mxfp4"
    id: ClassVar[int] = 10
    examples: ClassVar[tuple[str, ...]] = ("mxfp4",)
    # The largest magnitude is scaled to between 4 and 8: values above M = 6 lose up to 1/4 of themselves, a
    # value below 1 up to 1/4.
    contraction = 1.0 - _ARITHMETIC * (1.0 / 16.0 + (_MX_BLOCK - 1) * (0.25 / 4.0) ** 2)

    def spec(self, numel: int) -> _native.Spec:
        return _native.Spec(id=self.id, block=_MX_BLOCK)


@dataclass(frozen=True, kw_only=True)
class Qsgd(Codec):
    """``qsgd``: an odd number of levels between -m and m, with stochastic rounding (Alistarh et al. 2017).

    m is the largest magnitude of a block, or its Euclidean norm.
    """

    name: ClassVar[str] = "qsgd"
    id: ClassVar[int] = 11
    main_option: ClassVar[str | None] = "levels"
    examples: ClassVar[tuple[str, ...]] = (
        "qsgd:levels=255",
        "qsgd:levels=15,block=64",
        "qsgd:levels=7,norm=l2,block=32",
        "qsgd:levels=129,norm=l2",
    )
    unbiased = True
    stochastic = True

    levels: int = 255
    norm: str = "max"
    block: int = 256

    def __post_init__(self) -> None:
        check_integer(self.name, "levels", self.levels, (3, 255))
        if self.levels % 2 == 0:
            raise ValueError(f"qsgd: expected an odd number of levels, got {self.levels}")
        check_choice(self.name, "norm", self.norm, ("max", "l2"))
        check_integer(self.name, "block", self.block, _BLOCK_RANGE)

    @property
    def contraction(self) -> float | None:
        return _contraction_from_variance(self.variance)

    @property
    def variance(self) -> float:
        """tau with ``E ||C(x) - x||^2 <= tau ||x||^2``; C / (1 + tau) contracts by 1 / (1 + tau)."""
        positive_levels = (self.levels - 1) // 2
        if self.norm == "max":
            return _variance_of_max(positive_levels, self.block)
        return _variance_of_l2(positive_levels, self.block)

    def spec(self, numel: int) -> _native.Spec:
        return _native.Spec(id=self.id, mode=int(self.norm == "l2"), block=self.block, levels=self.levels)

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> Qsgd:
        return cls(levels=spec.levels, norm="l2" if spec.mode else "max", block=spec.block)


@dataclass(frozen=True, kw_only=True)
class Sign(_Blocks):
    """``sign``: one bit per element and the mean magnitude of its block (Karimireddy et al. 2019)."""

    name: ClassVar[str] = "sign"
    id: ClassVar[int] = 4
    examples: ClassVar[tuple[str, ...]] = ("sign:block=256", "sign:block=100")

    @property
    def contraction(self) -> float:
        # ||x||_1^2 / (n ||x||_2^2) of a block, smallest for a single non-zero element; the mean minimises
        # the error, so that rounding it changes nothing in first order. 2^-20 is a margin for the rest.
        return (1.0 - 2.0**-20) / self.block


@dataclass(frozen=True, kw_only=True)
class Ternary(_Blocks):
    """``ternary``: the nearest of -a, 0 and a, with a = 1.5 * the block's mean magnitude (Li & Liu 2016)."""

    name: ClassVar[str] = "ternary"
    id: ClassVar[int] = 12
    examples: ClassVar[tuple[str, ...]] = ("ternary:block=256", "ternary:block=100")

    @property
    def contraction(self) -> float:
        # With a = 1.5 m, m the mean magnitude and S the elements above a/2, the error falls by the sum over S
        # of a (2|x| - a). All others together have at most (n - |S|) a/2 of the total n m, so that the sum is
        # at least a (2 n m - n a) = 0.75 n m^2, and ||x||^2 <= n^2 m^2. 2^-20 is a margin for rounding.
        return 0.75 * (1.0 - 2.0**-20) / self.block


# Random signs and a rotation give each element u the same second moment, 1 in units of the deviation, and a
# fourth of at most 3. The squared distance of u to its level is nowhere above a + b u^2 + c u^4, and
# a + b + 3 c is 0.3248 for 2 bits, 0.0814 for 3 and 0.0281 for 4 (`pytest -k eden_bounds`). For one bit the
# mean magnitude is at least sqrt(1/2) (Khintchine), so that at most 1 - sqrt(2) s + s^2 = 0.5083 is left, the
# level being s = 0.798. Rounding adds less than 0.0003.
_EDEN_CONTRACTION = {1: 0.491, 2: 0.674, 3: 0.918, 4: 0.971}


@dataclass(frozen=True, kw_only=True)
class Eden(Codec):
    """``eden``: blocks of 1,024 elements are randomly rotated, which makes any data nearly Gaussian, and
    quantized to the nearest of 2, 4, 8 or 16 levels tuned for a Gaussian (Vargaftik et al. 2022).

    The relative error is at most 0.603, 0.343, 0.187 or 0.098 on average, for any data.
    """

    name: ClassVar[str] = "eden"
    id: ClassVar[int] = 16
    main_option: ClassVar[str | None] = "bits"
    examples: ClassVar[tuple[str, ...]] = ("eden:bits=4", "eden:bits=3", "eden:bits=2", "eden:bits=1")

    bits: int = 4

    def __post_init__(self) -> None:
        check_integer(self.name, "bits", self.bits, (1, 4))

    @property
    def contraction(self) -> float:
        return _EDEN_CONTRACTION[self.bits]

    @property
    def stochastic(self) -> bool:
        return True

    def spec(self, numel: int) -> _native.Spec:
        return _native.Spec(id=self.id, mode=self.bits - 1, block=_EDEN_BLOCK)

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> Eden:
        return cls(bits=spec.mode + 1)


DENSE: tuple[type[Codec], ...] = (
    Uncompressed,
    Fp16,
    Bf16,
    Fp8,
    Int8,
    Int4,
    Int2,
    MxFp8,
    MxFp4,
    Qsgd,
    Sign,
    Ternary,
    Eden,
    Int16,
)


def _variance_of_max(levels: int, block: int) -> float:
    """Returns tau of stochastic rounding to L levels of m = max|x|.

    In steps m / L an element y errs by y (1 - y) in the mean square if y < 1, and less of its square beyond.
    The other N = block - 1, all at y, maximise N y (1 - y) / (L^2 + N y^2): (sqrt(1 + N / L^2) - 1) / 2.
    """
    return (math.sqrt(1.0 + (block - 1) / levels**2) - 1.0) / 2.0 + _variance_of_noise(levels, block)


def _variance_of_l2(levels: int, block: int) -> float:
    """Returns tau of stochastic rounding to L levels of m = ||x||.

    In steps the squares sum to L^2, and the mean square error sqrt(z) - z of a square z (1/4 from z = 1/4 on)
    is concave: the sum is largest where all are equal.
    """
    ratio = math.sqrt(block) / levels
    rounding_variance = ratio - 1.0 if ratio >= 2.0 else ratio**2 / 4.0
    return rounding_variance + _variance_of_noise(levels, block)


def _variance_of_noise(levels: int, block: int) -> float:
    """Returns the variance that 16-bit noise and float32 may add: 2^-16 of a squared step per element.

    The noise is the random number that decides whether an element is rounded up or down.
    """
    return block * 2.0**-16 / levels**2


def _contraction_from_variance(variance: float) -> float | None:
    return 1.0 - variance if variance < 1.0 else None
