"""Sparse codecs, which send some of the elements; a dense codec encodes their values.

If a fraction of at least r of ||x||^2 is sent and the ``values`` codec contracts by w, the whole contracts by
r w: ||C(x) - x||^2 <= ||x||^2 - ||sent||^2 + (1 - w) ||sent||^2.

Here C(x) is the decoded array.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from dance.codecs import _native
from dance.codecs.base import Codec, check_choice, check_integer, parse, shorten_float32
from dance.codecs.dense import DENSE, Uncompressed

__all__ = ["Dgc", "RandK", "Sparse", "Threshold", "TopK"]  # SPARSE and their base, for `dance.codecs`

_BLOCK_RANGE = (64, 32768)
_DEFAULT_BLOCK = 4096
_BY_NAME = {codec_class.name: codec_class for codec_class in DENSE}
_BY_ID = {codec_class.id: codec_class for codec_class in DENSE}
_UNCOMPRESSED = Uncompressed()


@dataclass(frozen=True, kw_only=True)
class Sparse(Codec):
    """Base class of sparse codecs; the dense codec ``values`` encodes the elements that are sent."""

    parallel_numel: ClassVar[int] = _native.PARALLEL_SPARSE_NUMEL

    if TYPE_CHECKING:  # a subclass declares it as its last option
        values: Codec | str

    def __post_init__(self) -> None:
        """Parses ``values`` if it is a text, and checks that it is a dense codec.

        Semicolons separate the options of ``values``, because commas separate those of this codec.
        """
        values = self.values
        if isinstance(values, str):
            try:
                object.__setattr__(self, "values", parse(values.replace(";", ","), _BY_NAME))
            except ValueError as error:
                raise ValueError(f"{self.name}: values must be a dense codec: {error}") from None
        elif not isinstance(values, DENSE):
            raise ValueError(f"{self.name}: expected a dense codec for values, got {values!r}")

    @property
    def dense(self) -> Codec:
        """The codec of the values."""
        assert isinstance(self.values, Codec)  # since __post_init__
        return self.values

    @property
    def stochastic(self) -> bool:
        return self.dense.stochastic

    def _make_spec(self, count: int, *, scope: int = 0, argument: float = 0.0) -> _native.Spec:
        """Returns the header's numbers for this codec and that of its values.

        ``scope`` is the size of the blocks to select from, 0 for the whole array. ``argument`` is the value
        of `Threshold`, or the ratio of `Dgc`.
        """
        values_spec = self.dense.spec(numel=0)
        if not 0 <= count < 1 << 32:
            raise ValueError(f"{self.name}: {count} elements exceed 2^32; send the array in parts")
        return _native.Spec(
            id=self.id,
            values=values_spec.id,
            mode=values_spec.mode,
            block=values_spec.block,
            levels=values_spec.levels,
            scope=scope,
            count=count,
            argument=argument,
        )


@dataclass(frozen=True, kw_only=True)
class _Selected(Sparse):
    """Sends a fixed fraction of the whole array, or of each block."""

    main_option: ClassVar[str | None] = "ratio"

    ratio: float = 0.01
    scope: str = "global"
    block: int = _DEFAULT_BLOCK
    values: Codec | str = _UNCOMPRESSED

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_ratio(self)
        check_choice(self.name, "scope", self.scope, ("global", "block"))
        check_integer(self.name, "block", self.block, _BLOCK_RANGE)
        if self.scope == "global" and self.block != _DEFAULT_BLOCK:
            raise ValueError(
                f"{self.name}: block={self.block} has no effect with scope=global; add scope=block"
            )

    def count(self, numel: int) -> int:
        """Returns how many elements are sent of ``numel``, or of each full block where scope=block."""
        if self.scope == "block":
            return max(1, math.ceil(self.ratio * self.block))
        return _count_from_ratio(self.ratio, numel)

    def spec(self, numel: int) -> _native.Spec:
        return self._make_spec(self.count(numel), scope=self.block if self.scope == "block" else 0)

    @classmethod
    def from_spec[S: _Selected](cls: type[S], spec: _native.Spec, numel: int) -> S:
        values = _read_values_codec(spec)
        if spec.scope:
            ratio = _ratio_from_count(spec.count, spec.scope)
            return cls(ratio=ratio, scope="block", block=spec.scope, values=values)
        if numel == 0:
            return cls(values=values)
        return cls(ratio=_ratio_from_count(spec.count, numel), values=values)


@dataclass(frozen=True, kw_only=True)
class TopK(_Selected):
    """``topk``: the ceil(ratio * numel) largest magnitudes, of all or of each block (Stich et al. 2018)."""

    name: ClassVar[str] = "topk"
    id: ClassVar[int] = 5
    examples: ClassVar[tuple[str, ...]] = (
        "topk:ratio=0.01",
        "topk:ratio=0.1,values=int8",
        "topk:ratio=0.02,scope=block,block=64",
        "topk:ratio=0.1,scope=block,values=int4:block=32;rounding=stochastic",
    )

    @property
    def contraction(self) -> float | None:
        # The k largest of n hold at least k / n of the squares. A last, shorter block sends no smaller share.
        values_contraction = self.dense.contraction
        return None if values_contraction is None else self.ratio * values_contraction


@dataclass(frozen=True, kw_only=True)
class RandK(_Selected):
    """``randk``: a random element of each of k strata; the seed replaces the indices (Stich et al. 2018).

    Values are not divided by the ratio: the result is biased towards zero, for use with error feedback.
    """

    name: ClassVar[str] = "randk"
    id: ClassVar[int] = 13
    examples: ClassVar[tuple[str, ...]] = (
        "randk:ratio=0.01",
        "randk:ratio=0.3,values=bf16",
        "randk:ratio=0.1,scope=block,block=100",
        "randk:ratio=0.1,scope=block,values=sign:block=64",
    )
    stochastic = True

    @property
    def contraction(self) -> float | None:
        # A stratum is a run of n consecutive elements, each of which is sent with probability 1 / n. Drawing
        # from 32 bits may lower that by a fraction of n / 2^32; the margin of 2^-20 covers n up to 4096.
        values_contraction = self.dense.contraction
        if values_contraction is None:
            return None
        max_stratum_numel = math.ceil(1.0 / self.ratio)
        return values_contraction * (1.0 - 2.0**-20) / max_stratum_numel


@dataclass(frozen=True, kw_only=True)
class Threshold(Sparse):
    """``threshold``: every element of at least ``value`` in magnitude (Strom 2015).

    On a GPU it temporarily takes 14 bytes of memory per element.
    """

    name: ClassVar[str] = "threshold"
    id: ClassVar[int] = 14
    main_option: ClassVar[str | None] = "value"
    examples: ClassVar[tuple[str, ...]] = ("threshold:value=0.5", "threshold:value=1.0,values=int8:block=32")
    fixed_size = False

    value: float
    values: Codec | str = _UNCOMPRESSED

    def __post_init__(self) -> None:
        super().__post_init__()
        value = self.value
        is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
        with np.errstate(over="ignore"):
            if not is_number or not 0.0 < np.float32(value) < np.inf:
                raise ValueError(f"threshold: expected a positive, finite float32 value, got {value!r}")
        object.__setattr__(self, "value", float(value))

    @property
    def contraction(self) -> None:
        return None

    @property
    def bounded(self) -> bool:
        # Unsent elements are below the threshold; sent ones leave the error of the ``values`` codec.
        return self.dense.bounded

    def spec(self, numel: int) -> _native.Spec:
        return self._make_spec(0, argument=self.value)  # the count is unknown before an encode

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> Threshold:
        return cls(value=shorten_float32(spec.argument), values=_read_values_codec(spec))

    def accepts(self, spec: _native.Spec, numel: int) -> bool:
        """Returns whether a header's ``spec`` is of this codec, with any number of values."""
        expected_spec, _, _ = self.layout(numel)
        return expected_spec.with_count(spec.count).decodes_like(spec)


@dataclass(frozen=True, kw_only=True)
class Dgc(Sparse):
    """``dgc``: the k largest magnitudes and up to k more, by the threshold of a sample of 32,768.

    The other parts of deep gradient compression (Lin et al. 2018) are options of `dance.ErrorFeedback`.
    """

    name: ClassVar[str] = "dgc"
    id: ClassVar[int] = 15
    main_option: ClassVar[str | None] = "ratio"
    examples: ClassVar[tuple[str, ...]] = ("dgc:ratio=0.01", "dgc:ratio=0.1,values=int8")
    fixed_size = False

    ratio: float = 0.01
    scope: str = "global"
    values: Codec | str = _UNCOMPRESSED

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_ratio(self)
        if self.scope == "block":
            raise ValueError("dgc: samples the whole array, so there is no scope=block; use topk:scope=block")
        check_choice(self.name, "scope", self.scope, ("global",))

    @property
    def contraction(self) -> float | None:
        values_contraction = self.dense.contraction  # the k largest elements are always sent
        return None if values_contraction is None else self.ratio * values_contraction

    def count(self, numel: int) -> int:
        """Returns k, the minimum number of elements sent out of ``numel``; the maximum is 2 k."""
        return _count_from_ratio(self.ratio, numel)

    def spec(self, numel: int) -> _native.Spec:
        return self._make_spec(self.count(numel), argument=self.ratio)

    @classmethod
    def from_spec(cls, spec: _native.Spec, numel: int) -> Dgc:
        return cls(ratio=shorten_float32(spec.argument), values=_read_values_codec(spec))

    def accepts(self, spec: _native.Spec, numel: int) -> bool:
        """Returns whether a header's ``spec`` is of this codec, with k to 2 k values."""
        min_count = self.count(numel)
        max_count = min(numel, 2 * min_count)
        expected_spec, _, _ = self.layout(numel)
        if not min_count <= spec.count <= max_count:
            return False
        return expected_spec.with_count(spec.count).decodes_like(spec)


SPARSE: tuple[type[Codec], ...] = (TopK, RandK, Threshold, Dgc)


def _check_ratio(codec: _Selected | Dgc) -> None:
    """Raises ValueError unless the ratio is in (0, 1], and stores it as a float."""
    ratio = codec.ratio
    if isinstance(ratio, bool) or not isinstance(ratio, (int, float)) or not 0.0 < ratio <= 1.0:
        raise ValueError(f"{codec.name}: expected ratio in (0, 1], got {ratio!r}")
    object.__setattr__(codec, "ratio", float(ratio))


def _count_from_ratio(ratio: float, numel: int) -> int:
    return min(numel, max(1, math.ceil(ratio * numel)))


def _ratio_from_count(count: int, numel: int) -> float:
    """Returns a ratio that sends ``count`` of ``numel``: a header carries the count, not the ratio."""
    ratio = count / numel
    while math.ceil(ratio * numel) > count:  # at most a few steps: the rounding of one division
        ratio = math.nextafter(ratio, 0.0)
    return ratio


def _read_values_codec(spec: _native.Spec) -> Codec:
    """Returns the dense codec of the values that a sparse packet's ``spec`` describes."""
    values_spec = _native.Spec(id=spec.values, mode=spec.mode, block=spec.block, levels=spec.levels)
    return _BY_ID[spec.values].from_spec(values_spec, 0)
